"""Flattens a config's JSON, also for `research`, which cannot import its classes."""

from collections.abc import Mapping
from typing import Any


def flatten_config(
    tree: Mapping[str, Any],
    prefix: str = "",
    *,
    keep_none: bool = False,
    keep_types: bool = False,
) -> dict[str, Any]:
    """Returns the values of a config's JSON by dotted name, in the config's order.

    Args:
        tree: the JSON, as from `config_json.to_json`.
        prefix: the start of every name.
        keep_none: whether to include the fields that are None.
        keep_types: whether to include each dataclass's class name, as its `type`.
    """
    flat = {}
    for name, value in tree.items():
        if isinstance(value, dict):
            flat |= flatten_config(
                value, f"{prefix}{name}.", keep_none=keep_none, keep_types=keep_types
            )
            continue
        if value is None and not keep_none:
            continue
        if name == "type" and not keep_types:
            continue
        flat[f"{prefix}{name}"] = value
    return flat
