"""Lets a run of `gpt_tiny` resume with the defaults of the release that began it."""

import os
from typing import Any

_GPT_TINY = {
    "model.layers": (4, 3),
    "model.width": (192, 128),
    "steps": (800, 1000),
}
"""Each field's default up to jaxlab 0.4, and its default since."""


def has_changed(config_name: str) -> bool:
    """Returns whether a config, given by name or path, once had other defaults."""
    return os.path.basename(config_name).removesuffix(".py") == "gpt_tiny"


def list_flags(run: Any, previous: Any) -> list[str]:
    """Returns the flags that give `run` the earlier defaults that `previous` has."""
    flags = []
    for name, (earlier, current) in _GPT_TINY.items():
        if name == "steps" and run.epochs is not None:
            continue
        if _get_field(previous, name) == earlier and _get_field(run, name) == current:
            flags += [f"--{name}", str(earlier)]
    return flags


def _get_field(config: Any, name: str) -> Any:
    """Returns a field by its dotted name; None if the config has no such field."""
    for part in name.split("."):
        config = getattr(config, part, None)
    return config
