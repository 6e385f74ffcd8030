"""Keeps the list of shipped configs that a study's agents see fixed.

A study records it when it starts, so adding a config changes no existing study.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from jaxlab.system.package import shipped_configs

OPTION = "shipped_configs"
"""The study option that holds the list."""
UNRECORDED = (
    "finetune_hf",
    "gpt_124m",
    "gpt_1b",
    "gpt_bytes",
    "gpt_diloco",
    "gpt_dp",
    "gpt_islands",
    "gpt_noloco",
    "gpt_tiny",
    "gui_miniwob",
    "gui_pix",
    "gui_teach",
    "gui_teach_web",
    "gui_vlm",
    "gui_vlm_tiny",
)
"""The list of studies from before it was recorded (jaxlab 0.2.0); never extend it."""


def listed_configs(options: Mapping[str, Any]) -> Sequence[str]:
    """Returns the names of the configs that were shipped when a study started."""
    return options.get(OPTION, UNRECORDED)


def unlisted_configs(options: Mapping[str, Any]) -> set[str]:
    """Returns the names of the other shipped configs, which a study may still use."""
    return set(shipped_configs()) - set(listed_configs(options))
