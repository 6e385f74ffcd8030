"""Removes the nulls with which Arrow pads the arguments of tool calls.

Arrow gives each object the fields of all others in its column, and `datasets` writes
those to JSON as nulls. A tool's schema shows which nulls are real arguments.
"""

from collections.abc import Mapping
from typing import Any

from jaxlab.data.chat.messages import Messages


def drop_padded_arguments(messages: Messages) -> None:
    """Removes from each call the nulls that its tool's schema does not ask for."""
    functions = (tool.get("function") for tool in messages.tools or ())
    schemas = {
        str(function.get("name")): function.get("parameters") or {"properties": {}}
        for function in functions
        if isinstance(function, Mapping)
    }
    for message in messages:
        for call in message.get("tool_calls", ()):
            function = call["function"]
            schema = schemas.get(function["name"])
            function["arguments"] = _drop_padding(function["arguments"], schema)


def _drop_padding(value: Any, schema: Any) -> Any:
    """Returns a value without padding; as it is, where `schema` lists no properties."""
    if not isinstance(schema, Mapping):
        return value
    if isinstance(value, list):
        return [_drop_padding(item, schema.get("items")) for item in value]
    properties = schema.get("properties")
    if not (isinstance(value, Mapping) and isinstance(properties, Mapping)):
        return value
    required = _as_list(schema.get("required"))
    return {
        name: _drop_padding(item, properties.get(name))
        for name, item in value.items()
        if item is not None or name in required or _admits_null(properties.get(name))
    }


def _admits_null(schema: Any) -> bool:
    """Returns whether a schema of JSON Schema or OpenAPI names null as a value."""
    if not isinstance(schema, Mapping):
        return False
    if "null" in _as_list(schema.get("type")) or schema.get("nullable") is True:
        return True
    options = _as_list(schema.get("anyOf")) + _as_list(schema.get("oneOf"))
    return any(map(_admits_null, options))


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
