"""Saves and restores the replicas of `optim.replicate_step`.

`Replicas` are stored like any other node, and come back also where the target has one
model's array.

Bare arrays with a leading replica axis are restored in the same way. jaxlab 0.5 to 0.9
also stored them for a state without that axis, and then even for the arrays that all
replicas share. A state of replicas is recognized by the fields of its optimizer, which
can never change.
"""

import re
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding

from jaxlab.checkpoint.leaves import FlatState, Leaf, Read, describe_types, flatten
from jaxlab.checkpoint.shards import parse_leaf_type, parse_shape, place_array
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
_STEERING = re.compile(r"(^|/)steering/(control|recent|estimates|is_on)(/|$)")
"""A part that jaxlab 0.9 lacked. With zeros, a run goes on by its earlier rule."""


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
    target = _box_target(target, stored)
    stored, read = _box_stored(target, stored, read)
    return target, *_adapt_unstacked(target, stored, read, log)


def _is_boxed(name: str) -> bool:
    return name.rpartition("/")[2] == _BOXED


def _name_boxed(name: str) -> str:
    return f"{name}/{_BOXED}" if name else _BOXED


def _box_target(target: FlatState, stored: Mapping[str, str]) -> FlatState:
    """Changes a target's arrays into `Replicas` where the checkpoint has replicas.

    Each such array gets a leading axis whose size is the stored number of replicas.
    """
    names = {x.name for x in target.leaves}
    missing = names - stored.keys()
    types = {x: stored[_name_boxed(x)] for x in missing if _name_boxed(x) in stored}
    if _has_optimizer(target):
        bare = _list_stacked(target, stored) - _list_shared(names)
        types |= {name: stored[name] for name in bare}
    if not types:
        return target
    count = parse_shape(types[min(types)])[0]
    # Gossip's state may have more arrays than were stored, as for more neighbors.
    parts = _UNSENT, _EXPECTED_PARAMS, _STEERING
    added = {x for x in missing if any(part.search(x) for part in parts)}
    plain = types.keys() | added
    mesh = _choose_mesh(target, count)

    def add_axis(leaf: Leaf) -> Any:
        if leaf.name not in plain:
            return leaf.value
        if not hasattr(leaf.value, "dtype"):  # a Python number has become an array
            dtype, _ = parse_leaf_type(types[leaf.name])
            leaf = leaf._replace(value=jax.ShapeDtypeStruct((), dtype))
        return box(_widen(leaf, count, mesh).value)

    return flatten(target.unflatten(list(map(add_axis, target.leaves))))


def _has_optimizer(target: FlatState) -> bool:
    """Returns whether a target has the replicas' optimizer, and not only a model."""
    return any(_MARKER.search(x.name) for x in target.leaves)


def _list_stacked(target: FlatState, stored: Mapping[str, str]) -> set[str]:
    """Returns the names of the arrays that have a replica axis only in `stored`."""
    wanted = describe_types(target)
    count = _count_replicas(stored)
    return {
        name
        for name in wanted.keys() & stored.keys()
        if parse_shape(stored[name]) == (count, *parse_shape(wanted[name]))
    }


def _list_shared(names: set[str]) -> set[str]:
    """Returns the names of the optimizer's arrays that all replicas share."""
    markers = filter(_MARKER.search, names)
    prefixes = [name.rpartition("replica_std")[0] for name in markers]
    return {prefix + field for prefix in prefixes for field in ("count", "key")}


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
    target: FlatState, stored: Mapping[str, str], read: Read, log: Sink
) -> tuple[dict[str, str], Read]:
    """Adapts a checkpoint's types and reader to a target without a replica axis.

    If a stored array has a leading replica axis that the target's array lacks, the
    reader returns the first replica's values. The parts of gossip's state that were not
    stored get their initial values.

    Returns:
        The values to use in place of `stored` and `read`.
    """
    wanted = describe_types(target)
    count = _count_replicas(stored)
    stacked = _list_stacked(target, stored)
    types = {k: _drop_axis(v) if k in stacked else v for k, v in stored.items()}
    may_resize = any(_is_boxed(name) and _MARKER.search(name) for name in stored)
    initial = _list_initial_values(wanted, stored, may_resize)
    types |= {name: wanted[name] for name in initial}
    if may_resize:
        types = {k: v for k, v in types.items() if k in wanted or not _UNSENT.search(k)}

    def read_adapted(requests: list[Leaf]) -> list[Any]:
        if stacked and count > 1 and not _has_optimizer(target):
            log(f"the checkpoint has {count} replicas; continuing from the first")
        present = [x for x in requests if x.name not in initial]
        widened = [_widen(x, count, None) if x.name in stacked else x for x in present]
        names = [x.name for x in present]
        values = dict(zip(names, read(widened) if widened else [], strict=True))
        for name, _, request in requests:
            if name in initial:
                filled = np.full(request.shape, initial[name], request.dtype)
                values[name] = place_array(filled, request.sharding)
            elif name in stacked:
                values[name] = place_array(values[name][0, ...], request.sharding)
        return [values[x.name] for x in requests]

    return types, read_adapted


def _count_replicas(stored: Mapping[str, str]) -> int:
    """Returns the size of a stored state's replica axis, or -1 if it has none."""
    shapes = (parse_shape(v) for name, v in stored.items() if _MARKER.search(name))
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
    initial |= {name: 0.0 for name in missing if _STEERING.search(name)}
    if may_resize:  # with other neighbors, all replicas continue from one model
        initial |= {name: 0.0 for name in missing if _UNSENT.search(name)}
    return initial


def _choose_mesh(target: FlatState, count: int) -> Mesh | None:
    """Returns a mesh for the replicas: the target's, or `replicate_step`'s default."""
    if not _has_optimizer(target):
        return None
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
    sharding = None
    if mesh is not None:
        kind = getattr(getattr(x, "sharding", None), "memory_kind", None)
        sharding = NamedSharding(mesh, jax.P(AXIS, *_get_spec(x)), memory_kind=kind)
    value = jax.ShapeDtypeStruct((count, *x.shape), x.dtype, sharding=sharding)
    return request._replace(value=value)


def _get_mesh(x: Any) -> Mesh | None:
    mesh = getattr(getattr(x, "sharding", None), "mesh", None)
    return mesh if isinstance(mesh, Mesh) else None


def _get_spec(x: Any) -> tuple[Any, ...]:
    return tuple(getattr(getattr(x, "sharding", None), "spec", ()))


def _drop_axis(leaf_type: str) -> str:
    return re.sub(r"\[\d+,?", "[", leaf_type, count=1)
