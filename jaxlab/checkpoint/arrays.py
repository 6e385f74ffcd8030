"""Copies a state's shards from the devices to the host, and back onto any mesh."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import chex
import jax
import jax.numpy as jnp
import numpy as np

from jaxlab import _compat
from jaxlab.checkpoint.chunks import Block
from jaxlab.checkpoint.replication import plan_writes
from jaxlab.checkpoint.shards import Range, range_shape, to_range
from jaxlab.errors import UserError


def copy_to_host(state: chex.ArrayTree, names: Sequence[str]) -> list[Block]:
    """Returns the shards that this process writes; the state may then be donated.

    Each distinct shard has one writer, and process 0 writes NumPy arrays.
    """
    process = jax.process_index()
    count = jax.process_count()
    blocks = []
    on_device = []
    for name, x in zip(names, jax.tree.leaves(state), strict=True):
        if not isinstance(x, jax.Array):
            if process == 0:
                bounds = tuple((0, n) for n in x.shape)
                blocks.append(Block(name, x.shape, bounds, np.array(x)))
        elif count > 1 and x.is_fully_addressable:
            raise UserError(
                f"state.{name} is local to process {process}, but a checkpoint of "
                f"{count} processes needs global arrays; put it on the job's mesh"
            )
        else:
            on_device.append((name, jax.random.key_data(x) if _is_key(x) else x))
    plan = plan_writes([x for _, x in on_device], process, (0,) * count)
    shards = [on_device[leaf][1].addressable_data(i) for leaf, _, i in plan.own]
    for data in shards:
        data.copy_to_host_async()
    for (leaf, bounds, _), data in zip(plan.own, shards, strict=True):
        name, x = on_device[leaf]
        # On CPU this is a view, so a step that donates the array allocates a new one.
        blocks.append(Block(name, x.shape, bounds, np.asarray(data)))
    return blocks


def name_leaf(path: Any) -> str:
    """Returns the name of the leaf at a key path, such as "params/embedding"."""
    return jax.tree_util.keystr(path, simple=True, separator="/")


def describe_stored(x: Any) -> jax.ShapeDtypeStruct:
    """Returns the shape, dtype and sharding in which a target's leaf is read."""
    stored = jax.eval_shape(jax.random.key_data, x) if _is_key(x) else x
    sharding = getattr(x, "sharding", None)
    sharding = sharding or _compat.single_device_sharding(jax.devices()[0])
    return jax.ShapeDtypeStruct(stored.shape, stored.dtype, sharding=sharding)


def count_local_bytes(x: jax.ShapeDtypeStruct) -> int:
    """Returns the size of this process's distinct shards."""
    return x.dtype.itemsize * sum(math.prod(range_shape(r)) for r in _local_ranges(x))


def _local_ranges(x: Any) -> set[Range]:
    indices = x.sharding.addressable_devices_indices_map(x.shape).values()
    return {to_range(index, x.shape) for index in indices}


def load_arrays(
    names: Sequence[str],
    targets: Sequence[jax.ShapeDtypeStruct],
    fill: Callable[[list[Block]], None],
) -> list[jax.Array]:
    """Builds arrays like `targets`; `fill` reads this process's shards into blocks."""
    leaves = [
        [
            Block(name, x.shape, r, np.empty(range_shape(r), x.dtype))
            for r in _local_ranges(x)
        ]
        for name, x in zip(names, targets, strict=True)
    ]
    fill([block for blocks in leaves for block in blocks])
    return list(map(_to_device, targets, leaves))


def _to_device(x: Any, blocks: list[Block]) -> jax.Array:
    values = {block.range: block.values for block in blocks}

    def lookup(index: Any) -> np.ndarray:
        return values[to_range(index, x.shape)]

    return jax.make_array_from_callback(x.shape, x.sharding, lookup, x.dtype)


def wrap_like(array: jax.Array, x: Any) -> jax.Array:
    """Returns a restored array as a PRNG key if its target is one."""
    if not _is_key(x):
        return array
    kinds = []  # JAX offers a key's implementation only for arrays and tracers
    jax.eval_shape(lambda key: kinds.append(jax.random.key_impl(key)), x)
    return jax.random.wrap_key_data(array, impl=kinds[0])


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
