"""Reads the single files that `flax.training.checkpoints` writes without orbax."""

from typing import Any

import jax
import numpy as np

from jaxlab.checkpoint import leaves
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.checkpoint.leaves import Leaf
from jaxlab.checkpoint.shards import place_array
from jaxlab.storage import AnyPath

_MAP_HEADERS = {bytes([x]) for x in (*range(0x81, 0x90), 0xDE, 0xDF)}
"""The first byte of a msgpack map that is not empty."""


def is_checkpoint(path: AnyPath) -> bool:
    """Returns whether a path is a file that begins like a checkpoint."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(1) in _MAP_HEADERS


def read_types(path: AnyPath) -> dict[str, str]:
    """Returns the type of each leaf, by its name."""
    return {name: leaves.describe_type(value) for name, value in _load(path).items()}


def read(path: AnyPath, requests: list[Leaf]) -> list[Any]:
    """Reads leaves as a `leaves.Read` does; their paths are the names in the file."""
    stored = _load(path)
    values = []
    for request in requests:
        value = stored[request.path]
        if not isinstance(value, str):
            value = place_array(np.asarray(value), request.value.sharding)
        values.append(value)
    return values


def _load(path: AnyPath) -> dict[str, Any]:
    """Returns the value of each leaf, by its name."""
    from flax import serialization  # other checkpoints work without Flax

    try:
        tree = serialization.msgpack_restore(path.read_bytes())
    except ValueError:
        raise CorruptionError(f"{path.name} is truncated or damaged") from None
    return {leaves.join_keys(keys): x for keys, x in jax.tree.leaves_with_path(tree)}
