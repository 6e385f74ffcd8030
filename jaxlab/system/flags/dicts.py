"""Parses the flags of dict fields, such as the keyword arguments of an optimizer.

`--options KEY VALUE`, `--options KEY=VALUE` and `--options.KEY VALUE` each set a key,
and keep the others. tyro could only change the keys that a dict already has.
"""

import contextlib
import dataclasses
import typing
from collections.abc import Sequence
from typing import Any

from jaxlab.errors import ConfigError


def apply_dict_flags(
    options: Any, arguments: Sequence[str], prefix: str = "--"
) -> tuple[Any, list[str]]:
    """Applies the flags of a dataclass's dicts; also returns the remaining arguments.

    Only dicts whose values may be booleans, numbers and text alike are affected.
    """
    arguments = list(arguments)
    changes = {}
    for field in dataclasses.fields(options):
        flag = prefix + field.name.replace("_", "-")
        if not any(x.replace("_", "-").startswith(flag) for x in arguments):
            continue
        value = changed = getattr(options, field.name)
        if dataclasses.is_dataclass(type(value)):
            changed, arguments = apply_dict_flags(value, arguments, f"{flag}.")
        elif isinstance(value, dict):
            hint = typing.get_type_hints(type(options))[field.name]
            kinds = {x for arg in typing.get_args(hint) for x in typing.get_args(arg)}
            if kinds >= {bool, int, float, str}:
                changed, arguments = _update(
                    value, arguments, flag, type(None) in kinds
                )
        if changed is not value:
            changes[field.name] = changed
    return dataclasses.replace(options, **changes) if changes else options, arguments


def _update(
    entries: dict[str, Any], arguments: list[str], flag: str, allows_none: bool
) -> tuple[dict[str, Any], list[str]]:
    entries = dict(entries)
    pending = list(arguments)
    others = []
    while pending:
        argument = pending.pop(0)
        name, equals, attached = argument.partition("=")
        if not f"{name}.".replace("_", "-").startswith(f"{flag}."):
            others.append(argument)
            continue
        words = [attached] if equals else []
        while pending and not pending[0].startswith("--") and pending[0] != "-h":
            words.append(pending.pop(0))
        if key := name[len(flag) + 1 :].replace("-", "_"):
            is_on = not key.startswith("no_") or key in entries
            switch = [key if is_on else key.removeprefix("no_"), str(is_on)]
            is_switch = not words and isinstance(entries.get(switch[0]), bool)
            words = switch if is_switch else [key, *words]
        while words:
            key, equals, text = words.pop(0).partition("=")
            if not key or not (equals or words):
                raise ConfigError(f"{flag} takes KEY VALUE pairs; {key!r} is not one")
            text = text if equals else words.pop(0)
            value = parse_value(text, allows_none=allows_none)
            entries[key] = _keep_type(entries.get(key), value, text, f"{flag} {key}")
    return entries, others


def parse_value(text: str, *, allows_none: bool = False) -> object:
    """Returns the number, boolean or None that a word spells, or else the word."""
    for kind in (int, float):
        with contextlib.suppress(ValueError):
            return kind(text)
    if allows_none and text.lower() in ("none", "null"):
        return None
    return {"true": True, "false": False}.get(text.lower(), text)


def _keep_type(previous: object, value: Any, text: str, name: str) -> object:
    """Converts a key's new value to the type of its previous value, if any."""
    if previous is None or value is None:
        return value
    if isinstance(previous, str):
        return text
    if isinstance(value, str):
        raise ConfigError(f"{name} is {text!r}, and must be a value like {previous}")
    return float(value) if isinstance(previous, float) else value
