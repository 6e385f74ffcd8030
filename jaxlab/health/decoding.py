"""Validates parsed JSON against a type, and restores its tuples and records."""

import functools
from collections.abc import Callable
from types import NoneType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

Decoder = Callable[[Any], Any]


def decode(kind: Any, value: Any) -> Any:
    """Returns `value` as a `kind`; raises KeyError, TypeError or ValueError if invalid.

    Numbers must be finite, and integers must fit into a float64. A NamedTuple is read
    from a list or an object. Keys that a record does not have are ignored.
    """
    return _make_decoder(kind)(value)


@functools.cache  # a large job sends thousands of reports a second
def _make_decoder(kind: Any) -> Decoder:
    origin: Any = get_origin(kind)
    args = get_args(kind)
    if kind in (str, bytes, bool):
        return kind
    if kind in (int, float):
        return _decode_int if kind is int else _decode_float
    if origin is None:
        return _make_record_decoder(kind)
    if origin is Literal:
        return lambda x: args[args.index(x)]
    first = _make_decoder(args[0])
    if origin == Union and args[1:] == (NoneType,):
        return lambda x: None if x is None else first(x)
    if origin in (list, frozenset) or ... in args:
        return lambda x: origin(map(first, x))
    parts = [*map(_make_decoder, args)]
    if origin is dict:
        return lambda x: {first(key): parts[1](item) for key, item in dict.items(x)}
    assert origin is tuple, kind
    return lambda x: tuple(part(item) for part, item in zip(parts, x, strict=True))


def _make_record_decoder(kind: Any) -> Decoder:
    """Returns the decoder of a TypedDict, a NamedTuple or a dataclass."""
    fields = {name: _make_decoder(x) for name, x in get_type_hints(kind).items()}
    required = getattr(kind, "__required_keys__", frozenset())

    def decode_record(value: Any) -> Any:
        if issubclass(kind, tuple) and not isinstance(value, dict):
            pairs = zip(fields.values(), value, strict=False)
            return kind(*(field(item) for field, item in pairs))
        names = (dict.keys(value) & fields.keys()) | required
        return kind(**{name: fields[name](value[name]) for name in names})

    return decode_record


def _decode_int(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or abs(value) >= 2**53:
        raise ValueError(f"expected an integer below 2**53, got {type(value).__name__}")
    return int(value)


def _decode_float(value: Any) -> float:
    if not isinstance(value, (int, float)) or not abs(value) < 1e300:
        raise ValueError(f"expected a finite number, got {type(value).__name__}")
    return float(value)
