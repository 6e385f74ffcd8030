"""Moves unstacked replicas to a mesh that groups the devices differently.

`device_put` takes the copies of a replicated array for equal. It could thus leave the
devices of one new replica with the values of several old ones.
"""

import warnings
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from jaxlab.optim.keys import is_typed_key
from jaxlab.optim.loop.layout import Layout, get_spec, make_sharding


def move_replicas(x: Any, layout: Layout) -> Any:
    """Returns an array with each replica's values on its devices in `layout`.

    If the number of replicas differs, all get the first one's.
    """
    size, axis, mesh = layout
    source = getattr(getattr(x, "sharding", None), "mesh", None)
    if mesh is None or not isinstance(source, Mesh) or source == mesh:
        return x
    count = source.shape.get(axis, 1)
    if count == 1 or axis in jax.tree.leaves(get_spec(x)):
        return x
    if _list_replicas(source, axis) == _list_replicas(mesh, axis):
        return x
    if is_typed_key(x):
        data = move_replicas(jax.random.key_data(x), layout)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    if count != size:
        warnings.warn(
            f"the state has {count} replicas and the step {size}, so all continue from "
            "the first",
            stacklevel=1,
        )
    values = _gather_replicas(x, source, axis)
    replicas = dict(_list_replicas(mesh, axis))
    sharding = make_sharding(mesh, get_spec(x))
    shards = []
    for device, index in sharding.addressable_devices_indices_map(x.shape).items():
        own = values[replicas[device] if count == size else 0, ...]
        shards.append(jax.device_put(own[index], device))
    return jax.make_array_from_single_device_arrays(x.shape, sharding, shards)


def _list_replicas(mesh: Mesh, axis: str) -> list[tuple[Any, int]]:
    """Returns each device with its replica, in the mesh's order."""
    dim = mesh.axis_names.index(axis)
    return [(device, index[dim]) for index, device in np.ndenumerate(mesh.devices)]


def _gather_replicas(x: jax.Array, mesh: Mesh, axis: str) -> np.ndarray:
    gather = jax.shard_map(
        lambda x: jax.lax.all_gather(x, axis),
        mesh=mesh,
        in_specs=PartitionSpec(),
        out_specs=PartitionSpec(),
        axis_names={axis},
        check_vma=False,
    )
    with jax.set_mesh(mesh):
        return np.asarray(jax.jit(gather, out_shardings=make_sharding(mesh, ()))(x))
