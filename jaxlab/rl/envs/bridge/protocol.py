"""The bridge's messages: a JSON header, followed by the raw bytes of its arrays.

Nothing is pickled. Every JSON list in a header is a tag, followed by its fields.
"""

from __future__ import annotations

import json
import socket
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

_LENGTH = struct.Struct("<I")
_ARRAY_KINDS = "biufcSU"
"""NumPy's kinds of numbers and text, whose bytes hold no pointers."""


@dataclass(frozen=True)
class Opaque:
    """Stands for an object that is no data, such as a browser's handle in `info`."""

    type_name: str


def send(connection: socket.socket, message: object) -> None:
    """Sends numbers, text, bytes and arrays, in any lists, tuples and mappings."""
    buffers: list[Any] = []
    header = json.dumps(_encode(message, buffers)).encode()
    connection.sendall(_LENGTH.pack(len(header)) + header)
    for buffer in buffers:
        if len(buffer):
            connection.sendall(buffer)


def receive(connection: socket.socket) -> Any:
    """Returns the next message; raises EOFError if the other side has closed."""
    (length,) = _LENGTH.unpack(_read_bytes(connection, _LENGTH.size))
    return _decode(json.loads(_read_bytes(connection, length)), connection)


def _encode(value: Any, buffers: list[Any]) -> Any:
    """Returns a value's JSON form, and appends its raw bytes to `buffers`."""
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, (bytes, bytearray)):
        buffers.append(value)
        return ["bytes", len(value)]
    if isinstance(value, Mapping):
        return ["dict", *(_encode(item, buffers) for item in value.items())]
    if isinstance(value, (list, tuple)):
        tag = "list" if isinstance(value, list) else "tuple"
        return [tag, *(_encode(item, buffers) for item in value)]
    if hasattr(value, "__array__") or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        if array.dtype.kind in _ARRAY_KINDS:
            buffers.append(_view_bytes(np.ascontiguousarray(array)))
            tag = "scalar" if isinstance(value, np.generic) else "array"
            return [tag, array.dtype.str, array.shape]
    return ["opaque", type(value).__name__]


def _decode(value: Any, connection: socket.socket) -> Any:
    if not isinstance(value, list):
        return value
    tag, *fields = value
    if tag == "opaque":
        return Opaque(*fields)
    if tag == "bytes":
        return _read_bytes(connection, *fields)
    if tag == "array":
        return _read_array(connection, *fields)
    if tag == "scalar":
        return _read_array(connection, *fields)[()]
    container = {"dict": dict, "list": list, "tuple": tuple}[tag]
    return container(_decode(field, connection) for field in fields)


def _read_bytes(connection: socket.socket, length: int) -> bytes:
    return _read_array(connection, "u1", [length]).tobytes()


def _read_array(connection: socket.socket, dtype: str, shape: list[int]) -> np.ndarray:
    if np.dtype(dtype).kind not in _ARRAY_KINDS:
        raise ValueError(f"cannot receive an array of dtype {dtype}")
    array = np.empty(shape, dtype)
    missing = _view_bytes(array).data
    while len(missing):
        count = connection.recv_into(missing)
        if not count:
            raise EOFError
        missing = missing[count:]
    return array


def _view_bytes(array: np.ndarray) -> np.ndarray:
    return array.reshape(-1).view(np.uint8)
