"""Copies a state's shards from the devices to the host, and back onto any mesh."""

import hashlib
import json
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from jaxlab.checkpoint import chunks, layout
from jaxlab.checkpoint.chunks import Block
from jaxlab.checkpoint.leaves import Leaf, to_stored
from jaxlab.checkpoint.replication import plan_writes
from jaxlab.checkpoint.shards import build_array, local_ranges, range_shape
from jaxlab.errors import UserError
from jaxlab.parallel.multihost import all_gather_text
from jaxlab.storage import AnyPath
from jaxlab.system import allocator


def copy_to_host(leaves: Sequence[Leaf]) -> list[Block]:
    """Returns the shards that this process writes; the state may then be donated.

    Each distinct shard has one writer, and process 0 writes the host's values. Strings
    are left to orbax.
    """
    process = jax.process_index()
    count = jax.process_count()
    blocks = []
    on_device = []
    for leaf in leaves:
        x = to_stored(leaf)
        if isinstance(x, jax.Array):
            check_global(leaf.name, x)
            on_device.append((leaf.path, x))
        elif isinstance(x, np.ndarray) and process == 0:
            bounds = tuple((0, n) for n in x.shape)
            blocks.append(Block(leaf.path, x.shape, bounds, x))
    plan = plan_writes([x for _, x in on_device], process, (0,) * count)
    shards = [on_device[leaf][1].addressable_data(i) for leaf, _, i in plan.own]
    for data in shards:
        data.copy_to_host_async()
    for (leaf, bounds, _), data in zip(plan.own, shards, strict=True):
        name, x = on_device[leaf]
        # On CPU this is a view, so a step that donates the array allocates a new one.
        blocks.append(Block(name, x.shape, bounds, np.asarray(data)))
    return blocks


def check_global(name: str, x: jax.Array) -> None:
    """Raises a UserError for an array that only this process of several has."""
    if jax.process_count() > 1 and x.is_fully_addressable:
        raise UserError(
            f"state.{name} is local to process {jax.process_index()}, but a checkpoint "
            f"of {jax.process_count()} processes needs global arrays; put it on the "
            "job's mesh"
        )


def check_host_values(leaves: Sequence[Leaf]) -> None:
    """Raises a UserError, on all processes, if their values on the host differ.

    A checkpoint has only those of process 0, which a restart gives to every process.
    """
    on_host = [leaf for leaf in leaves if not isinstance(leaf.value, jax.Array)]
    if jax.process_count() == 1 or not on_host:
        return
    own = {leaf.name: _hash_value(to_stored(leaf)) for leaf in on_host}
    first, *others = map(json.loads, all_gather_text(json.dumps(own)))
    for process, digests in enumerate(others, 1):
        if differing := first.items() ^ digests.items():
            name, _ = min(differing)
            raise UserError(
                f"state.{name} differs between processes 0 and {process}, but a "
                "checkpoint holds one value for all; derive it from the step and "
                "jax.process_index(), or save the process_allgather of it"
            )


def _hash_value(x: jax.Array | np.ndarray | str) -> str:
    data = np.ravel(x).view(np.uint8).data
    return hashlib.sha256(data).hexdigest()[:16]


def read_leaves(
    folder: AnyPath, leaves: Sequence[Leaf], item: str = layout.STATE
) -> list[Any]:
    """Reads these leaves of a checkpoint's item, as a `leaves.Read` does.

    Raises:
        CorruptionError: a file is not as it was written.
        OSError: a read failed.
    """
    targets = {path: x for _, path, x in leaves if not isinstance(x, str)}
    sizes = {path: _count_local_bytes(x) for path, x in targets.items()}
    with chunks.translate_errors(reading=True):
        strings = [leaf.path for leaf in leaves if leaf.path not in targets]
        values: dict[str, Any] = {
            x: chunks.read_string(folder, item, x) for x in strings
        }
        if targets:  # or else there is no database
            kind = chunks.LocalReader if layout.is_local(folder) else chunks.Reader
            reader = kind(folder, item)
            for batch in chunks.batch_leaves(sizes, chunks.READ_BATCH_BYTES):
                values |= _load_arrays({x: targets[x] for x in batch}, reader.fill)
                allocator.trim_default_heap()  # or else each thread keeps its buffers
    return [values[leaf.path] for leaf in leaves]


def _count_local_bytes(x: jax.ShapeDtypeStruct) -> int:
    """Returns the size of this process's distinct shards."""
    return x.dtype.itemsize * sum(math.prod(range_shape(r)) for r in local_ranges(x))


def _load_arrays(
    targets: dict[str, jax.ShapeDtypeStruct], fill: Callable[[list[Block]], None]
) -> dict[str, jax.Array | np.ndarray]:
    """Builds arrays like `targets`; `fill` reads this process's shards into blocks."""
    shards = {}
    blocks = []
    for path, x in targets.items():
        shards[path] = {r: np.empty(range_shape(r), x.dtype) for r in local_ranges(x)}
        blocks += [Block(path, x.shape, *shard) for shard in shards[path].items()]
    fill([block for block in blocks if block.values.size])
    return {path: build_array(x, shards[path]) for path, x in targets.items()}
