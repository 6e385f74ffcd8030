"""Saves and restores the replicas of `optim.replicate_step`.

`Replicas` are stored like any other node, and come back also where the target has one
model's array.

The arrays of the released form `stacked=False` count as replicated over the mesh axis
`replica`, although each replica has values of its own. They are stored with a leading
replica axis, as a stacked state is. Such a state is recognized by the fields of its
optimizer, which can never change.
"""

import re
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jaxlab.checkpoint.leaves import FlatState, Leaf, Read, describe_types, flatten
from jaxlab.checkpoint.shards import parse_leaf_type, place_array
from jaxlab.system.logs import Sink
from jaxlab.system.replicas import box

AXIS = "replica"
_BOXED = "stacked"
"""The field of `Replicas`, and so the last part of the name of its array."""
_MARKER = re.compile(r"(^|/)replica_std(/|$)")
_UNSENT = re.compile(r"(^|/)unsent/\d+(/|$)")
"""Gossip's state for one neighbor. Their number depends on that of the replicas."""
_EXPECTED_PARAMS = re.compile(r"(^|/)expected_params(/|$)")
"""A part of gossip's state that jaxlab 0.4 lacked. Infinity stands for unknown."""


def stack(state: FlatState, description: Mapping[str, Any] | None) -> FlatState:
    """Adds a leading replica axis to a state of the form `stacked=False`.

    In that form, each replica has its own values in arrays that JAX takes to be
    replicated. Without the axis, only one replica's values would be saved. Any other
    state is returned unchanged, and so is a state whose `description` has the key
    "replicas".
    """
    # The trainer records its replicas. An island's mesh may have the axis without any.
    if "replicas" in (description or {}):
        return state
    marker = next((x.value for x in state.leaves if _MARKER.search(x.name)), None)
    if not isinstance(marker, jax.Array) or marker.ndim:
        return state
    mesh = _get_mesh(marker)
    if mesh is None or mesh.shape.get(AXIS, 1) == 1:
        return state
    own = {
        i: leaf.value
        for i, leaf in enumerate(state.leaves)
        if isinstance(leaf.value, jax.Array)
        and _get_mesh(leaf.value) == mesh
        and AXIS not in jax.tree.leaves(_get_spec(leaf.value))
    }
    shardings = {i: _add_axis(mesh, x) for i, x in own.items()}
    broadcast = jax.jit(_broadcast, static_argnums=1, out_shardings=shardings)
    stacked = broadcast(own, mesh.shape[AXIS])
    leaves = [
        leaf._replace(value=stacked.get(i, leaf.value))
        for i, leaf in enumerate(state.leaves)
    ]
    return state._replace(leaves=leaves)


def adapt(
    target: FlatState, stored: Mapping[str, str], read: Read, log: Sink
) -> tuple[FlatState, dict[str, str], Read]:
    """Reconciles a target and a checkpoint that represent replicas differently.

    Either side may have `Replicas`, bare arrays with a leading replica axis, or arrays
    without that axis.

    Args:
        target: the state to restore into.
        stored: the type of each stored leaf, by name.
        read: reads the stored leaves.
        log: receives a message if only the first of several replicas is restored.

    Returns:
        The values to use in place of `target`, `stored` and `read`.
    """
    has_boxes = any(_is_boxed(name) and _MARKER.search(name) for name in stored)
    target = _box_target(target, stored)
    stored, read = _box_stored(target, stored, read)
    return target, *_adapt_unstacked(target, stored, read, log, has_boxes)


def _is_boxed(name: str) -> bool:
    return name.rpartition("/")[2] == _BOXED


def _name_boxed(name: str) -> str:
    return f"{name}/{_BOXED}" if name else _BOXED


def _box_target(target: FlatState, stored: Mapping[str, str]) -> FlatState:
    """Changes a target's arrays into `Replicas` where the checkpoint has `Replicas`.

    Each such array gets a leading axis whose size is the stored number of replicas.
    """
    names = {x.name for x in target.leaves}
    plain = {x for x in names - stored.keys() if _name_boxed(x) in stored}
    if not plain:
        return target
    count = _parse_shape(stored[_name_boxed(min(plain))])[0]
    # Another number of replicas may have more neighbors than were stored.
    plain |= {x for x in names - stored.keys() if _UNSENT.search(x)}
    mesh = _choose_mesh(target, count)

    def add_axis(leaf: Leaf) -> Any:
        if leaf.name not in plain:
            return leaf.value
        if not hasattr(leaf.value, "dtype"):  # a Python number has become an array
            dtype, _ = parse_leaf_type(stored[_name_boxed(leaf.name)])
            leaf = leaf._replace(value=jax.ShapeDtypeStruct((), dtype))
        return box(_widen(leaf, count, mesh).value)

    return flatten(target.unflatten(list(map(add_axis, target.leaves))))


def _box_stored(
    target: FlatState, stored: Mapping[str, str], read: Read
) -> tuple[dict[str, str], Read]:
    """Lets a target with `Replicas` load a checkpoint that has bare arrays instead.

    The array inside `Replicas` has a longer name than a bare array in the same
    position. The returned types use the longer names, and the returned reader
    translates those names back to the stored ones.
    """
    missing = {x.name for x in target.leaves} - stored.keys()
    bare = {_name_boxed(x): x for x in stored if _name_boxed(x) in missing}
    types = {k: v for k, v in stored.items() if _name_boxed(k) not in bare}
    types |= {boxed: stored[name] for boxed, name in bare.items()}

    def unbox(leaf: Leaf) -> Leaf:
        if leaf.name not in bare:
            return leaf
        return Leaf(bare[leaf.name], leaf.path.rpartition(".")[0], leaf.value)

    return types, lambda requests: read(list(map(unbox, requests)))


def _adapt_unstacked(
    target: FlatState, stored: Mapping[str, str], read: Read, log: Sink, has_boxes: bool
) -> tuple[dict[str, str], Read]:
    """Adapts a checkpoint's types and reader to a target without a replica axis.

    If a stored array has a leading replica axis that the target's array lacks, the
    reader puts each replica's values on that replica's devices. Without a mesh for the
    replicas, the reader returns the first replica's values and logs that. The parts of
    gossip's state that were not stored get their initial values.

    `has_boxes` is whether the optimizer's state was stored as `Replicas`.

    Returns:
        The values to use in place of `stored` and `read`.
    """
    wanted = describe_types(target)
    count = _count_replicas(stored)
    stacked = {
        name
        for name in wanted.keys() & stored.keys()
        if _parse_shape(stored[name]) == (count, *_parse_shape(wanted[name]))
    }
    types = {k: _drop_axis(v) if k in stacked else v for k, v in stored.items()}
    may_resize = has_boxes or bool(stacked)
    initial = _list_initial_values(wanted, stored, may_resize)
    types |= {name: wanted[name] for name in initial}
    if may_resize:
        types = {k: v for k, v in types.items() if k in wanted or not _UNSENT.search(k)}
    mesh = _choose_mesh(target, count) if stacked else None

    def read_adapted(requests: list[Leaf]) -> list[Any]:
        if stacked and mesh is None and count > 1:
            log(f"the checkpoint has {count} replicas; continuing from the first")
        present = [x for x in requests if x.name not in initial]
        widened = [_widen(x, count, mesh) if x.name in stacked else x for x in present]
        names = [x.name for x in present]
        values = dict(zip(names, read(widened) if widened else [], strict=True))
        if mesh is not None:
            values |= _unstack({name: values[name] for name in stacked}, mesh)
        for name, _, request in requests:
            if name in initial:
                values[name] = _fill(request, initial[name])
            elif name in stacked and mesh is None:
                values[name] = place_array(values[name][0, ...], request.sharding)
        return [values[x.name] for x in requests]

    return types, read_adapted


def _count_replicas(stored: Mapping[str, str]) -> int:
    """Returns the size of a stored state's replica axis, or -1 if it has none."""
    shapes = (_parse_shape(v) for name, v in stored.items() if _MARKER.search(name))
    return next((shape[0] for shape in shapes if shape), -1)


def _list_initial_values(
    wanted: Mapping[str, str], stored: Mapping[str, str], may_resize: bool
) -> dict[str, float]:
    """Returns fill values, by name, for gossip's arrays that a checkpoint lacks.

    The result is empty if the checkpoint has no gossip state.

    Args:
        wanted: the type of each leaf of the target.
        stored: the type of each stored leaf.
        may_resize: whether the number of replicas may have changed. The target may then
            have more neighbors than were stored, and their arrays start at zero.
    """
    if not any(map(_UNSENT.search, stored)):
        return {}
    missing = [name for name in wanted if name not in stored]
    initial = {name: np.inf for name in missing if _EXPECTED_PARAMS.search(name)}
    if may_resize:  # with other neighbors, all replicas continue from one model
        initial |= {name: 0.0 for name in missing if _UNSENT.search(name)}
    return initial


def _choose_mesh(target: FlatState, count: int) -> Mesh | None:
    """Returns a mesh for the replicas: the target's, or `replicate_step`'s default."""
    if not any(_MARKER.search(x.name) for x in target.leaves):
        return None  # only a model is wanted
    meshes = (_get_mesh(x.value) for x in target.leaves)
    mesh = next((x for x in meshes if x is not None), None)
    if mesh is not None and (AXIS in mesh.shape or _is_sharded(target)):
        return mesh if mesh.shape.get(AXIS) == count else None
    per_replica = jax.device_count() // count
    if not per_replica:
        return None
    shape = (count, per_replica) if per_replica > 1 else (count,)
    grid = np.array(jax.devices()[: count * per_replica]).reshape(shape)
    names = (AXIS, "data")[: len(shape)]
    return Mesh(grid, names, axis_types=(AxisType.Auto,) * len(shape))


def _is_sharded(target: FlatState) -> bool:
    return any(jax.tree.leaves(_get_spec(x.value)) for x in target.leaves)


def _widen(request: Leaf, count: int, mesh: Mesh | None) -> Leaf:
    """Changes a request for one replica's array into one for all `count` replicas.

    The requested array gets a leading axis, which is sharded over the replica axis of
    `mesh`. If `mesh` is None, the request has no sharding, so the array is read to the
    host.
    """
    x = request.value
    sharding = None if mesh is None else _add_axis(mesh, x)
    value = jax.ShapeDtypeStruct((count, *x.shape), x.dtype, sharding=sharding)
    return request._replace(value=value)


def _broadcast(arrays: dict[int, jax.Array], count: int) -> dict[int, jax.Array]:
    """Adds a leading axis. Once it is sharded, each device has taken its own values."""
    return {i: jnp.broadcast_to(x, (count, *x.shape)) for i, x in arrays.items()}


def _unstack(arrays: dict[str, jax.Array], mesh: Mesh) -> dict[str, jax.Array]:
    take_own = jax.shard_map(
        lambda arrays: {name: x[0] for name, x in arrays.items()},
        mesh=mesh,
        in_specs=PartitionSpec(AXIS),
        out_specs=PartitionSpec(),
        axis_names={AXIS},
        check_vma=False,  # the replicas' values do differ
    )
    shardings = {
        name: _shard_like(x, mesh, _get_spec(x)[1:]) for name, x in arrays.items()
    }
    return jax.jit(take_own, out_shardings=shardings, donate_argnums=0)(arrays)


def _fill(request: jax.ShapeDtypeStruct, value: float) -> Any:
    return place_array(np.full(request.shape, value, request.dtype), request.sharding)


def _get_mesh(x: Any) -> Mesh | None:
    mesh = getattr(getattr(x, "sharding", None), "mesh", None)
    return mesh if isinstance(mesh, Mesh) else None


def _get_spec(x: Any) -> tuple[Any, ...]:
    return tuple(getattr(getattr(x, "sharding", None), "spec", ()))


def _add_axis(mesh: Mesh, x: Any) -> NamedSharding:
    return _shard_like(x, mesh, (AXIS, *_get_spec(x)))


def _shard_like(x: Any, mesh: Mesh, spec: tuple[Any, ...]) -> NamedSharding:
    """Returns a sharding in the same kind of memory as an array."""
    kind = getattr(getattr(x, "sharding", None), "memory_kind", None)
    return NamedSharding(mesh, PartitionSpec(*spec), memory_kind=kind)


def _parse_shape(leaf_type: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", leaf_type.partition("[")[2])))


def _drop_axis(leaf_type: str) -> str:
    return re.sub(r"\[\d+,?", "[", leaf_type, count=1)
