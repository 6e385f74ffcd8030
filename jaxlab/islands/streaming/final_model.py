"""Moves the final model between an island's devices and a file on process 0.

The file has the format of a snapshot; a model that is replaced is kept in NumPy's.
Arrays pass through the hosts one shard at a time, so that none holds the whole model.
All processes call these functions together.
"""

import itertools
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import chex
import jax
import jax.numpy as jnp
import numpy as np

from jaxlab.checkpoint import shards
from jaxlab.checkpoint.leaves import leaf_types
from jaxlab.islands import bootstrap
from jaxlab.parallel.multihost import broadcast_bytes


def save_model(path: Path, model: chex.ArrayTree, description: dict[str, Any]) -> None:
    """Writes a tree of arrays to `path` on process 0, which may raise OSError."""
    pieces = _gather_shards(model)
    try:
        if jax.process_index() == 0:
            header = shards.Header(description, leaf_types(model), ())
            _write_through_disk(path, header, pieces)
    finally:
        for _ in pieces:  # every process takes part in every broadcast
            pass


def save_npz(path: Path, names: Sequence[str], arrays: Sequence[jax.Array]) -> None:
    """Writes arrays for `numpy.load`, narrow floats in float32; may raise OSError."""
    pieces = _gather_shards(list(arrays))
    try:
        if jax.process_index() == 0:
            _write_atomically(path, partial(_write_npz, names, arrays, pieces))
    finally:
        for _ in pieces:  # every process takes part in every broadcast
            pass


def open_model(path: Path, like: chex.ArrayTree) -> shards.SnapshotIndex:
    """Verifies a file on process 0 alone, so that `load_model` cannot fail halfway.

    Raises:
        OSError: it is unreadable.
        ValueError: it is corrupt, or has other arrays than `like`.
    """
    index = shards.read_index([path])
    if bootstrap.is_state_of_rounds(index.leaves):
        index = _select_leaves(index, leaf_types(like))
    if index.leaves != leaf_types(like):
        raise ValueError("its arrays are not those of this island")
    for leaf, (name, x) in enumerate(
        zip(index.leaves, jax.tree.leaves(like), strict=True)
    ):
        for piece in index.pieces.get(leaf, []):
            shards.read_shard(name, x.dtype, piece)
    return index


def load_model(index: shards.SnapshotIndex | None, like: chex.ArrayTree) -> Any:
    """Loads a file with the shardings of `like`; only process 0 has its `index`."""
    leaves, treedef = jax.tree.flatten(like)
    loaded = []
    for leaf, (name, x) in enumerate(zip(leaf_types(like), leaves, strict=True)):
        own_ranges = shards.local_ranges(x)
        blocks = {}
        for bounds in _find_owners(x):
            data = b""
            if index is not None:
                read = partial(shards.read_shard, name, x.dtype)
                pieces = index.pieces.get(leaf, [])
                data = shards.assemble_range(pieces, bounds, x.dtype, read).tobytes()
            data = broadcast_bytes(data)
            if bounds in own_ranges:
                values = np.frombuffer(data, x.dtype)
                blocks[bounds] = values.reshape(shards.range_shape(bounds))
        loaded.append(shards.build_array(x, blocks))
    return treedef.unflatten(loaded)


def _select_leaves(
    index: shards.SnapshotIndex, names: Iterable[str]
) -> shards.SnapshotIndex:
    """Returns the index of those of the named leaves that a file has, in that order."""
    position = {name: leaf for leaf, name in enumerate(index.leaves)}
    leaves = {name: index.leaves[name] for name in names if name in position}
    pieces = [index.pieces.get(position[name], []) for name in leaves]
    return index._replace(leaves=leaves, pieces=dict(enumerate(pieces)))


def _find_owners(x: jax.Array) -> dict[shards.Range, int]:
    """Returns each distinct shard's range, and the lowest process that holds it."""
    owners: dict[shards.Range, int] = {}
    for device, index in x.sharding.devices_indices_map(x.shape).items():
        bounds = shards.to_range(index, x.shape)
        # Each process has a copy of an array that is only on its own devices.
        process = 0 if x.is_fully_addressable else device.process_index
        owners[bounds] = min(owners.get(bounds, process), process)
    return dict(sorted(owners.items()))


def _gather_shards(model: chex.ArrayTree) -> Iterator[tuple[int, shards.Range, bytes]]:
    """Yields each shard's leaf, range and, on process 0, values."""
    for leaf, x in enumerate(jax.tree.leaves(model)):
        local = {shards.to_range(s.index, x.shape): s for s in x.addressable_shards}
        for bounds, owner in _find_owners(x).items():
            data = b""
            if owner == jax.process_index():
                data = np.asarray(local[bounds].data).tobytes()
            yield leaf, bounds, broadcast_bytes(data, owner) if owner else data


def _write_atomically(path: Path, write: Callable[[Path], None]) -> None:
    unfinished = path.with_suffix(".part")
    try:
        write(unfinished)
        unfinished.replace(path)
    finally:
        unfinished.unlink(missing_ok=True)  # a failed copy must not keep the disk full


def _write_npz(
    names: Sequence[str],
    arrays: Sequence[jax.Array],
    pieces: Iterator[tuple[int, shards.Range, bytes]],
    path: Path,
) -> None:
    """Holds one array at a time."""
    with zipfile.ZipFile(path, "w") as archive:
        for leaf, group in itertools.groupby(pieces, key=lambda piece: piece[0]):
            x = arrays[leaf]
            is_narrow = jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize < 4
            values = np.empty(x.shape, np.float32 if is_narrow else x.dtype)
            for _, bounds, data in group:
                block = np.frombuffer(data, x.dtype).reshape(shards.range_shape(bounds))
                values[tuple(slice(*bound) for bound in bounds)] = block
            with archive.open(f"{names[leaf]}.npy", "w", force_zip64=True) as file:
                np.save(file, values)


def _write_through_disk(
    path: Path, header: shards.Header, pieces: Iterator[tuple[int, shards.Range, bytes]]
) -> None:
    """Spills the shards to a file first, since the header has all their checksums."""
    with tempfile.TemporaryFile(dir=path.parent) as spill:
        extents = []
        for leaf, bounds, data in pieces:
            start = spill.tell()
            extents.append((leaf, bounds, slice(start, start + spill.write(data))))
        spill.flush()
        # An empty file cannot be mapped.
        values = np.memmap(spill, np.uint8, "r") if spill.tell() else np.empty(0)
        shards.write_file(path, header, [(i, r, values[at]) for i, r, at in extents])
