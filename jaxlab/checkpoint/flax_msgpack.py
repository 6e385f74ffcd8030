"""Reads the single files that `flax.training.checkpoints` writes without orbax.

Such a file is nested msgpack maps, whose leaves are encoded as `flax.serialization`
describes. It is streamed, whereas Flax's reader holds the file and its arrays at once.
"""

from collections.abc import Iterator
from typing import Any

import jax.numpy as jnp
import msgpack
import numpy as np

from jaxlab.checkpoint import leaves
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.checkpoint.leaves import Leaf
from jaxlab.checkpoint.shards import place_array
from jaxlab.storage import AnyPath

_MAP_HEADERS = {bytes([x]) for x in (*range(0x81, 0x90), 0xDE, 0xDF)}
"""The first byte of a map that is not empty."""
_COMPLEX = 2
"""The extension type of a Python complex; the others are arrays."""
_CHUNKED = "__msgpack_chunked_array__"
"""The first key of a map that stands for an array of more than 1 GiB."""


def is_checkpoint(path: AnyPath) -> bool:
    """Returns whether a path is a file that begins like a checkpoint."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(1) in _MAP_HEADERS


def read_types(path: AnyPath) -> dict[str, str]:
    """Returns the type of each leaf, by its name."""
    return {name: leaves.describe_type(value) for name, value in _stream(path)}


def read(path: AnyPath, requests: list[Leaf]) -> list[Any]:
    """Reads leaves as a `leaves.Read` does; their paths are the names in the file."""
    targets = {x.path: x.value for x in requests}
    values = {}
    for name, value in _stream(path):
        if name not in targets:
            continue
        if not isinstance(value, str):
            value = place_array(np.asarray(value), targets[name].sharding)
        values[name] = value
    return [values[x.path] for x in requests]


def _stream(path: AnyPath) -> Iterator[tuple[str, Any]]:
    """Yields the name and the value of each leaf."""
    with path.open("rb") as file:
        unpacker = msgpack.Unpacker(
            file, ext_hook=_decode, max_buffer_size=0, strict_map_key=False
        )
        try:
            yield from _walk(unpacker, unpacker.read_map_header(), [])
        except msgpack.OutOfData:
            raise CorruptionError(f"{path.name} is truncated") from None


def _walk(unpacker: Any, size: int, keys: list[str]) -> Iterator[tuple[str, Any]]:
    """Yields the leaves of a map whose header has been read."""
    for _ in range(size):
        key = unpacker.unpack()
        if key == _CHUNKED:
            unpacker.skip()
            yield "/".join(keys), _read_chunked(unpacker)
            return
        try:
            inner_size = unpacker.read_map_header()
        except ValueError:  # it is a leaf, and nothing has been consumed
            value = unpacker.unpack()
            if value is not None:
                yield "/".join([*keys, str(key)]), value
        else:
            yield from _walk(unpacker, inner_size, [*keys, str(key)])


def _read_chunked(unpacker: Any) -> np.ndarray:
    fields = {unpacker.unpack(): unpacker.unpack() for _ in ("shape", "chunks")}
    values = np.concatenate(list(fields["chunks"].values()))
    return values.reshape(list(fields["shape"].values()))


def _decode(code: int, data: bytes) -> Any:
    if code == _COMPLEX:
        return complex(*msgpack.unpackb(data))
    shape, dtype, buffer = msgpack.unpackb(data)
    return np.frombuffer(buffer, jnp.dtype(dtype)).reshape(shape)
