"""Assigns replicas to devices, and puts arrays there."""

import warnings
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.core import Tracer
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jaxlab.optim.keys import is_typed_key

DATA_AXIS = "data"
"""Mesh axis that shards a replica's batch, if the batch is not sharded already."""


class Layout(NamedTuple):
    """The replicas' number, axis name and devices."""

    size: int
    axis: str
    mesh: Mesh | None
    """None: all replicas are on one device, under `vmap`."""


def make_layout(replicas: int | Mesh, axis: str) -> Layout:
    """Returns the layout on a mesh, or of a number of replicas on all devices."""
    if isinstance(replicas, Mesh):
        if axis not in replicas.shape:
            raise ValueError(
                f"the mesh has axes {replicas.axis_names}, but no {axis!r}: add it, or "
                "pass the replicas' axis as axis_name, here and to noloco"
            )
        return Layout(replicas.shape[axis], axis, replicas)
    if replicas < 1:
        raise ValueError(f"replicas is {replicas}; it must be at least 1")
    if axes := jax.sharding.get_abstract_mesh().axis_names:
        raise ValueError(
            f"replicas is {replicas}, but jax.set_mesh has set a mesh with axes "
            f"{axes}: pass that mesh as replicas, with an axis {axis!r}"
        )
    devices = jax.devices()
    per_replica, unused = divmod(len(devices), replicas)
    if unused and jax.process_count() > 1:
        raise ValueError(
            f"replicas is {replicas}, but it must divide the {len(devices)} devices of "
            "a multi-process job: change it, or pass a Mesh"
        )
    if unused and len(devices) > 1:
        warnings.warn(
            f"{replicas} replicas use {max(per_replica * replicas, 1)} of "
            f"{len(devices)} devices; to use all, choose a divisor of {len(devices)}",
            stacklevel=3,  # past `replicate_step`
        )
    if not per_replica or len(devices) == 1:
        return Layout(replicas, axis, None)
    grid = np.array(devices[: per_replica * replicas])
    names = (axis,)
    if per_replica > 1:
        grid = grid.reshape(replicas, per_replica)
        names = (axis, DATA_AXIS if axis != DATA_AXIS else "local")
    mesh = Mesh(grid, names, axis_types=(AxisType.Auto,) * len(names))
    return Layout(replicas, axis, mesh)


def get_spec(x: Any) -> tuple[Any, ...]:
    """Returns an array's partition spec; () if it is not on a mesh."""
    sharding = getattr(x, "sharding", None)
    return tuple(sharding.spec) if isinstance(sharding, NamedSharding) else ()


def get_host_memory(x: Any) -> str | None:
    """Returns "pinned_host" for an array that is offloaded to the host; else None."""
    kind = getattr(getattr(x, "sharding", None), "memory_kind", None)
    return kind if kind == "pinned_host" else None


def to_device_memory(x: Any) -> Any:
    """Fetches an array from the host's memory, where it cannot be computed with."""
    if jax.typeof(x).memory_space == jax.memory.Space.Host:
        return jax.device_put(x, jax.memory.Space.Device)
    return x


def make_sharding(
    mesh: Mesh, spec: tuple[Any, ...], memory_kind: str | None = None
) -> NamedSharding:
    """Returns a sharding, and explains a spec that is from another mesh."""
    if missing := [name for name in jax.tree.leaves(spec) if name not in mesh.shape]:
        raise ValueError(
            f"an array is sharded over {missing[0]!r}, but the replicas' mesh has axes "
            f"{mesh.axis_names}: pass a Mesh with all of these axes as replicas"
        )
    return NamedSharding(mesh, PartitionSpec(*spec), memory_kind=memory_kind)


def put(x: Any, mesh: Mesh, spec: tuple[Any, ...]) -> Any:
    """Shards an array. Of a host array, each process takes its devices' parts."""
    if isinstance(x, Tracer):
        return _put_tracer(x, mesh, spec)
    sharding = make_sharding(mesh, spec, get_host_memory(x))
    if getattr(x, "sharding", None) == sharding:
        return x
    if sharding.is_fully_addressable or not getattr(x, "is_fully_addressable", True):
        return jax.device_put(x, sharding)
    # `device_put` would compare the array across processes, which is a global barrier.
    if is_typed_key(x):
        data = put(jax.random.key_data(x), mesh, spec)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    return jax.make_array_from_callback(x.shape, sharding, np.asarray(x).__getitem__)


def _put_tracer(x: Any, mesh: Mesh, spec: tuple[Any, ...]) -> Any:
    """Inside `jit`, only Explicit axes need resharding; the compiler does the rest."""
    leading = [a for a in jax.tree.leaves(spec[:1]) if a in mesh.explicit_axes]
    current = tuple(jax.typeof(x).sharding.spec)
    if not leading or leading[0] in jax.tree.leaves(current[:1]):
        return x
    spec = (*leading, *jax.tree.leaves(current[:1])), *current[1:]
    return jax.sharding.reshard(x, make_sharding(mesh, spec))


def normalize_spec(spec: tuple[Any, ...], ndim: int, mesh: Mesh) -> tuple[Any, ...]:
    """Spells a spec as `jit` returns it; another spelling compiles a step twice."""
    entries = [*spec, *[None] * (ndim - len(spec))]
    while entries and entries[-1] is None and not mesh.explicit_axes:
        entries.pop()
    return tuple(entries)


def get_batch_spec(x: Any, mesh: Mesh, axis: str) -> tuple[Any, ...]:
    """Returns a batch's spec: over the replicas, and within each as it was."""
    spec = get_spec(x)
    within = [name for name in jax.tree.leaves(spec[:1]) if name != axis]
    if (
        not jax.tree.leaves(spec)
        and DATA_AXIS != axis
        and DATA_AXIS in mesh.auto_axes
        and x.shape[0] % (mesh.shape[axis] * mesh.shape[DATA_AXIS]) == 0
    ):
        within = [DATA_AXIS]
    return (axis, *within) if within else axis, *spec[1:]
