"""Serializes configs to JSON and back; each dataclass is stored with its class name.

A user's class or function is stored with the name of its file. Loading never executes
that file: the caller does, and passes in its namespace.
"""

import dataclasses
import importlib
import inspect
import json
import types
import typing
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, NoReturn, Protocol

from jaxlab._moved.fields import (
    CLASSES,
    ORIGINALS,
    find_renames,
    get_stored_name,
    get_stored_type,
    list_fields,
)
from jaxlab._moved.later_fields import OLD_DEFAULTS, ORIGINAL_FIELDS
from jaxlab.errors import ConfigError, suggest_name
from jaxlab.system.auto import unmark

CONFIG_MODULES = ("jaxlab.config", "jaxlab.rl.config")
"""The modules whose dataclasses a saved config may name."""

MAX_BYTES, MAX_DEPTH = 2**24, 100
"""The limits of a config file; real ones have a few kilobytes and five levels."""


@dataclasses.dataclass(frozen=True)
class UnloadedConfig:
    """A placeholder for a config whose class is in a file that was not executed."""

    entry: dict[str, Any]
    """The config's JSON, which `to_json` writes back unchanged."""
    where: str
    """Its path in the config, such as config.model."""

    def build(self, *_: object) -> NoReturn:
        """Raises a ConfigError that explains how to load the real config."""
        kind = self.entry["type"]
        file = self.entry["file"]
        raise ConfigError(
            f"{self.where} is {kind} of the file {file}, which is only run if you name "
            f"it: --code {file}"
        )

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        self.build()


def to_json(value: object, stored: bool = True) -> Any:
    """Converts a config to JSON; each dataclass has its class name as `type`.

    With `stored`, fields have the names of the file format; otherwise, for display,
    those of the flags. `from_json` reads both.
    """
    if isinstance(value, UnloadedConfig):
        return value.entry
    if isinstance(value, tuple):
        return tuple(to_json(item, stored) for item in value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = {f.name: getattr(value, f.name) for f in list_fields(value)}
        return _identify(type(value)) | {
            get_stored_name(value, k) if stored else k: to_json(v, stored)
            for k, v in fields.items()
        }
    return _identify(value) if callable(value) else unmark(value)


def to_checkpoint_json(value: object) -> Any:
    """Converts a config to the JSON that checkpoints are compared by.

    Newer fields are omitted at their defaults, so older checkpoints still match.
    """
    if not dataclasses.is_dataclass(value) or isinstance(value, type):
        return to_json(value)
    original = ORIGINAL_FIELDS.get(type(value).__name__)
    default = type(value)() if original else value
    return _identify(type(value)) | {
        get_stored_name(value, field.name): to_checkpoint_json(
            getattr(value, field.name)
        )
        for field in list_fields(value)
        if not original
        or field.name in original.split()
        or getattr(value, field.name) != getattr(default, field.name)
    }


def _identify(target: Any) -> dict[str, Any]:
    """Returns the name of a class or function, and its file if it is not jaxlab's."""
    try:
        name = {"type": get_stored_type(target)}
        if target.__module__.partition(".")[0] == "jaxlab":
            return name
        return name | {"file": Path(inspect.getfile(target)).name}
    except (AttributeError, TypeError):  # a functools.partial, or a builtin
        raise ConfigError(
            f"a config cannot be saved with {target!r}; define it as a function with "
            "`def`, or as a dataclass"
        ) from None


def read_json(path: Any) -> Any:
    """Parses a config file, which is on disk or in a bucket.

    Raises:
        ConfigError: it is not JSON, or exceeds `MAX_BYTES` or `MAX_DEPTH`.
    """
    with path.open("rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise ConfigError(f"{path} exceeds a config's limit of {MAX_BYTES:,} bytes")
    too_deep = ConfigError(
        f"{path} is nested deeper than the limit of {MAX_DEPTH} levels"
    )
    try:
        value = json.loads(data)
    except RecursionError:
        raise too_deep from None
    except ValueError as error:
        raise ConfigError(f"{path} is not JSON: {error}") from None
    level: list[Any] = [value]
    for _ in range(MAX_DEPTH + 1):
        level = [x for x in level if isinstance(x, dict | list)]
        if not level:
            return value
        level = [y for x in level for y in (x.values() if isinstance(x, dict) else x)]
    raise too_deep


def from_json(
    value: Any, where: str = "config", own: Mapping[str, Any] | None = None
) -> Any:
    """Inverts `to_json`.

    Args:
        value: the parsed JSON.
        where: its path in the config, for messages.
        own: the namespace of the user's file; with None, configs from that file become
            `UnloadedConfig`.

    Raises:
        ConfigError: an unknown type or field, or a value of the wrong type.
    """
    if isinstance(value, list):
        return [from_json(item, where, own) for item in value]
    if not (isinstance(value, dict) and "type" in value):
        return value
    name = value["type"]
    file = value.get("file")
    if not isinstance(name, str):
        raise ConfigError(f"{where}.type is {name!r:.40}, not the name of a config")
    cls: Any = (own or {}).get(name) if file else _find_dataclass(name)
    if cls is None and file:
        if own is None:
            return UnloadedConfig(value, where)
        raise ConfigError(f"{where} is {name}, which {file} no longer defines")
    if cls is None:
        raise ConfigError(f"{where}: no config is called {name!r}")
    if not isinstance(cls, type):
        return cls  # a function
    hints = typing.get_type_hints(cls)
    fields = {}
    renames = find_renames(cls)
    for alias in (*renames, ORIGINALS):
        hints.pop(alias, None)
    for name, item in (OLD_DEFAULTS.get(cls.__name__, {}) | value).items():
        if name in ("type", "file"):
            continue
        if renames.get(name) in value:
            raise ConfigError(
                f"{where} has both {name} and {renames[name]}, two names of one field; "
                "remove either"
            )
        name = renames.get(name, name)
        if name not in hints:
            raise ConfigError(
                f"{where}: {cls.__name__} has no field {name!r}"
                + suggest_name(name, hints)
            )
        # Where a field offers a choice of configs, it may also have the user's own.
        is_own = isinstance(item, dict) and "file" in item and _is_choice(hints[name])
        item = from_json(item, f"{where}.{name}", own)
        if isinstance(item, list) and _is_tuple(hints[name]):
            item = tuple(item)  # JSON has no tuples
        fields[name] = item
        if not _has_type(item, Any if is_own else hints[name]):
            raise ConfigError(f"{where}.{name} is {item!r:.200}, not {hints[name]}")
    return cls(**fields)


def _find_dataclass(name: str) -> Any:
    for module in CONFIG_MODULES:
        cls = vars(importlib.import_module(module)).get(CLASSES.get(name, name))
        if dataclasses.is_dataclass(cls):
            return cls
    return None


def _is_tuple(hint: Any) -> bool:
    is_union = typing.get_origin(hint) in (types.UnionType, typing.Union)
    options = typing.get_args(hint) if is_union else [hint]
    return any(typing.get_origin(option) is tuple for option in options)


def _is_choice(hint: Any) -> bool:
    options = typing.get_args(hint)
    return bool(options) and all(map(dataclasses.is_dataclass, options))


def _has_type(value: object, hint: Any) -> bool:
    origin = typing.get_origin(hint)
    if hint is Any or Protocol in getattr(hint, "__bases__", ()):  # may be the user's
        return dataclasses.is_dataclass(value) or callable(value)
    if origin is tuple:  # homogeneous, of any length
        item_hint = typing.get_args(hint)[0]
        name_type = str if item_hint is Any else ()  # loggers may also be given by name
        return isinstance(value, tuple) and all(
            isinstance(v, name_type) or _has_type(v, item_hint) for v in value
        )
    if origin is Literal:
        return value in typing.get_args(hint)
    if origin in (types.UnionType, typing.Union):
        return any(_has_type(value, h) for h in typing.get_args(hint))
    if hint is float:
        return isinstance(value, int | float) and not isinstance(value, bool)
    if hint is int:
        return isinstance(value, int) and not isinstance(value, bool)
    return isinstance(value, origin or hint)
