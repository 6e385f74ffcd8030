"""Keeps the list of shipped configs that a study's agents see fixed.

A study records it when it starts, so adding a config changes no existing study.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from jaxlab.system.package import shipped_configs

OPTION = "shipped_configs"
"""The study option that holds the list."""


def listed_configs(options: Mapping[str, Any]) -> Sequence[str]:
    """Returns the names of the configs that were shipped when a study started."""
    return options.get(OPTION, list(shipped_configs()))


def unlisted_configs(options: Mapping[str, Any]) -> set[str]:
    """Returns the names of the other shipped configs, which a study may still use."""
    return set(shipped_configs()) - set(listed_configs(options))
