"""Reads the fields of a Hugging Face `config.json`, and checks their values."""

import json
import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from jaxlab.errors import UserError
from jaxlab.storage import AnyPath


class Fields(NamedTuple):
    """An object of config.json. Its methods raise `UserError` for an invalid value."""

    values: Mapping[str, Any]
    path: AnyPath

    def get(self, field: str) -> Any:
        """Returns a field unchecked; None if it is missing."""
        return self.values.get(field)

    def integer(self, field: str, default: int | None = None) -> int:
        """Returns a positive integer."""
        return read_integer(self.values, self.path, field, default)

    def number(self, field: str, default: float | None = None) -> float:
        """Returns a positive, finite number."""
        return read_float(self.values, self.path, field, default)

    def flag(self, field: str) -> bool:
        """Returns a boolean, which is False if it is missing."""
        value = self.get(field) or False
        if not isinstance(value, bool):
            text = format_value(value)
            raise UserError(f"{self.path}: {field} is {text}, not a boolean")
        return value

    def section(self, field: str) -> Fields:
        """Returns a nested object, which is empty if it is missing."""
        if self.get(field) is None:
            return Fields({}, self.path)
        return Fields(read_section(self.values, self.path, field), self.path)

    def require(self, field: str, *supported: object) -> None:
        """Checks that a field is missing, or has one of these values."""
        if self.get(field) not in (None, *supported):
            raise unsupported(self.path, field, self.get(field))

    def list_layer_types(
        self, choices: Collection[str], default: list[str]
    ) -> list[str]:
        """Returns the type of each layer; `default` is repeated if there are none."""
        count = self.integer("num_hidden_layers")
        types = self.get("layer_types")
        if types is None:
            return [default[i % len(default)] for i in range(count)]
        is_list = isinstance(types, list) and len(types) == count
        if not (is_list and all(x in choices for x in types)):
            raise unsupported(self.path, "layer_types", types)
        return list(types)


def read_section(values: Mapping, path: AnyPath, field: str) -> dict[str, Any]:
    """Returns a nested object of config.json, or raises `UserError`."""
    section = values.get(field)
    if not isinstance(section, dict):
        raise UserError(f"{path}: {field} is {format_value(section)}, not an object")
    return section


def read_integer(
    values: Mapping, path: AnyPath, field: str, default: int | None = None
) -> int:
    """Returns a positive integer field of config.json, or raises `UserError`."""
    value = values.get(field)
    value = default if value is None else value
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise UserError(
            f"{path}: {field} is {format_value(value)}, not a positive integer"
        )
    return value


def read_float(
    values: Mapping, path: AnyPath, field: str, default: float | None = None
) -> float:
    """Returns a positive, finite field of config.json, or raises `UserError`."""
    value = values.get(field)
    value = default if value is None else value
    if isinstance(value, int | float) and not isinstance(value, bool):
        if 0 < value < math.inf:
            return float(value)
    raise UserError(f"{path}: {field} is {format_value(value)}, not a positive number")


def unsupported(path: AnyPath, field: str, value: object) -> UserError:
    """Returns the error for a value in config.json that jaxlab cannot follow."""
    return UserError(f"{path}: {field} {format_value(value)} is not supported")


def format_value(value: object) -> str:
    """Formats a JSON value for an error message, truncating long ones."""
    text = json.dumps(value)
    return text if len(text) < 60 else text[:57] + "..."
