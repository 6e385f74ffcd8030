"""Settings that a model's code adds to a program or config, for arms to override."""

import copy
import json
import math
import re
from collections.abc import Mapping
from typing import Any

from jaxlab.research.experimentation.command_lines import SAFE_STRING
from jaxlab.research.experimentation.program_schema import RESERVED_NAMES
from jaxlab.research.types import ToolError

Settings = dict[str, bool | int | float | str]
_NAME = re.compile(r"[A-Za-z_][\w-]*(\.[A-Za-z_][\w-]*)*", re.ASCII)
_PATCHABLE_GROUPS = "model.", "optimizer."
"""The parts of a jaxlab config whose classes a patch may edit."""


def check_settings(settings: Settings) -> None:
    """Raises `ToolError` unless names and defaults can stand in a command line."""
    for name, value in settings.items():
        if not _NAME.fullmatch(name) or name in (*RESERVED_NAMES, "type"):
            raise ToolError(f"{name!r} cannot be the name of a setting")
        if isinstance(value, str):
            is_valid = SAFE_STRING.fullmatch(value)
        else:
            is_valid = math.isfinite(value)
        if not is_valid:
            raise ToolError(f"{name} is {value!r}; give a finite number or one word")


def declare_in_diff(diff: str, settings: Settings) -> str:
    """Returns a diff that starts with its settings, so that its hash covers them.

    Git ignores that line. Raises `ToolError` for a setting that no new line mentions,
    since a sweep of it would compare equal programs.
    """
    check_settings(settings)
    added = "\n".join(re.findall(r"(?m)^\+(?!\+\+ ).*", diff)).replace("-", "_")
    for name in settings:
        if name.rpartition(".")[2].replace("-", "_") not in added:
            raise ToolError(f"the patch does not define its setting {name}; add that")
    return f"New settings: {json.dumps(settings, sort_keys=True)}\n{diff}"


def add_to_config(config: Mapping[str, Any], settings: Settings) -> dict[str, Any]:
    """Returns a trainer's config with fields that only the patched trainer knows.

    Text is rejected, because the trainer has not checked it, and it could name a file.
    """
    config = copy.deepcopy(dict(config))
    for name, value in settings.items():
        *parents, leaf = name.split(".")
        group: Any = config
        for parent in parents:
            group = group.get(parent) if isinstance(group, dict) else None
        is_new = isinstance(group, dict) and leaf not in group
        if not is_new or not name.startswith(_PATCHABLE_GROUPS):
            raise ToolError(f"{name} is no new field of the model or the optimizer")
        if not isinstance(value, int | float):
            raise ToolError(f"{name} is {value!r}; give a number or a truth value")
        group[leaf] = value
    return config
