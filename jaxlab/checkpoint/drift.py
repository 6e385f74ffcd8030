"""Records how a state has drifted from its initial form, so that a restart follows it.

A restart passes the initial state again, although training may have changed the dtypes
and shapes of its leaves, and added some. So a checkpoint records the initial types of
those leaves, and an outline of what they became. A target with exactly those types gets
the saved ones. Any other target is left as it is, so another model is still rejected.

A change is not recorded if the loop may make it again after each `resume`, as with the
device axis of `pmap`, or if it cannot be rebuilt: a lost leaf, a new node of a custom
class, a new PRNG key, and a new array whose sharding no target would give.
"""

import itertools
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.checkpoint import leaves
from jaxlab.checkpoint.leaves import FlatState
from jaxlab.checkpoint.shards import STRING, parse_leaf_type

Outline = dict[str, Any]
"""A node as JSON. Its "kind" is one of these:

- "jax", "numpy", "numpy scalar" or "python": a leaf, with its "type".
- "none", or else "dict", "list" or "tuple" with "items", pairs of a key and an outline.
- "initial": the target's own node. "changed" has outlines for some of its children, by
  name, and "items" are added to it.
"""
_CONTAINERS = {"dict": dict, "list": list, "tuple": tuple}


class Drift(NamedTuple):
    """The difference between an initial and a saved state; it is stored as JSON."""

    initial: dict[str, str | None]
    """The initial type of each leaf that differs; None if there was no such leaf."""
    outline: Outline


def list_changed(initial: FlatState, state: FlatState) -> set[str]:
    """Returns the names of the leaves that `initial` lacks, adds or cannot hold."""
    old = {x.name: x.value for x in initial.leaves}
    new = {x.name: x.value for x in state.leaves}
    common = old.keys() & new.keys()
    changed = {name for name in common if not leaves.can_hold(old[name], new[name])}
    return changed | (old.keys() ^ new.keys())


def describe(initial: FlatState, state: FlatState, changed: set[str]) -> Drift | None:
    """Returns the changes that a restart can follow, or None if there are none."""
    branches = set()
    for name in changed:
        branches.update(itertools.accumulate(f"{x}/" for x in name.split("/")))
    outline = _compare(_to_tree(initial), _to_tree(state), "", branches)
    if outline is None:
        return None
    types = leaves.describe_types(initial)
    return Drift({name: types.get(name) for name in sorted(changed)}, outline)


def follow(target: FlatState, drift: Drift, saved: Mapping[str, str]) -> FlatState:
    """Returns a target like the saved state, if `target` is like the initial one.

    Some of its initial leaves may have been given their `saved` types meanwhile.
    """
    types = leaves.describe_types(target)
    initial = drift.initial
    differing = [name for name in initial if types.get(name) != initial[name]]
    if len(differing) == len(initial):
        return target
    if any(initial[x] is None or types.get(x) != saved.get(x) for x in differing):
        return target
    return leaves.flatten(_build(drift.outline, _to_tree(target)))


def _to_tree(state: FlatState) -> Any:
    return state.unflatten([x.value for x in state.leaves])


def _split_node(node: Any) -> tuple[dict[str, Any], Any]:
    """Returns a node's children by name, and the structure that joins them again."""
    pairs, structure = jax.tree.flatten_with_path(node, lambda x: x is not node)
    return {leaves.join_keys(keys): x for keys, x in pairs}, structure


def _list_items(container: dict | list | tuple) -> list[tuple[Any, Any]]:
    if isinstance(container, dict):
        return list(container.items())
    return list(enumerate(container))


def _compare(old: Any, new: Any, prefix: str, branches: set[str]) -> Outline | None:
    """Outlines what a node has become; None if it is unchanged, or cannot be followed.

    Args:
        old: a node of the initial state.
        new: the node in its place in the saved state.
        prefix: the start of the names of its leaves, such as "params/".
        branches: the prefixes under which a leaf has changed.
    """
    if old is None:
        return _outline_new(new)
    if leaves.is_stored(old) and leaves.is_stored(new):
        return _compare_leaves(old, new)
    if jax.tree_util.all_leaves([old]) or jax.tree_util.all_leaves([new]):
        return None
    old_children, _ = _split_node(old)
    new_children, _ = _split_node(new)
    changed = {}
    for name, child in old_children.items():
        branch = f"{prefix}{name}/"
        if branch in branches and name in new_children:
            if outline := _compare(child, new_children[name], branch, branches):
                changed[name] = outline
    added = []
    if type(old) is type(new) and type(old) in (dict, list):
        items = [(k, x) for k, x in _list_items(new) if str(k) not in old_children]
        added = _outline_items(items) or []
    if not (changed or added):
        return None
    return {"kind": "initial", "changed": changed, "items": added}


def _compare_leaves(old: Any, new: Any) -> Outline | None:
    if leaves.describe_key(old) or leaves.describe_key(new):
        return None
    if not _is_plain_resize(old, np.shape(new)):
        return None
    outline = _outline_leaf(new)
    if isinstance(old, jax.ShapeDtypeStruct) and isinstance(new, np.ndarray):
        # The loop saves `jax.device_get(state)`, unless JAX lacks this dtype.
        if jax.dtypes.canonicalize_dtype(new.dtype) == new.dtype:
            outline["kind"] = "jax"
    return outline


def _is_plain_resize(old: Any, shape: tuple[int, ...]) -> bool:
    """Returns whether a leaf was a scalar, or keeps its axes and sharding."""
    if not np.shape(old):  # a sum may start as 0, and be broadcast
        return shape != (jax.local_device_count(),)
    if len(shape) != len(old.shape):
        return False
    if (sharding := getattr(old, "sharding", None)) is not None:
        try:
            sharding.shard_shape(shape)
        except ValueError:
            return False
    return True


def _outline_leaf(x: Any) -> Outline:
    if isinstance(x, np.ndarray):
        kind = "numpy"
    elif isinstance(x, np.generic):
        kind = "numpy scalar"
    elif isinstance(x, jax.Array):
        kind = "jax"
    else:
        kind = "python"
    return {"kind": kind, "type": leaves.describe_type(x)}


def _outline_new(node: Any) -> Outline | None:
    """Outlines a node that the initial state lacks; None if it cannot be rebuilt."""
    if node is None:
        return {"kind": "none"}
    if type(node) in _CONTAINERS.values():
        items = _outline_items(_list_items(node))
        return None if items is None else {"kind": type(node).__name__, "items": items}
    if not leaves.is_stored(node) or leaves.describe_key(node):
        return None
    if not getattr(node, "is_fully_replicated", True):
        return None
    return _outline_leaf(node)


def _outline_items(items: list[tuple[Any, Any]]) -> list[tuple[Any, Any]] | None:
    """Outlines the value of each pair; None if any pair cannot be rebuilt."""
    outlines = [(key, _outline_new(x)) for key, x in items]
    if all(type(key) in (str, int) and x is not None for key, x in outlines):
        return outlines
    return None


def _build(outline: Outline, node: Any = None) -> Any:
    """Returns the target for an outline; `node` is what the target has in its place."""
    kind = outline["kind"]
    if kind == "initial":
        children, structure = _split_node(node)
        for name in children.keys() & outline["changed"].keys():
            children[name] = _build(outline["changed"][name], children[name])
        return _extend(structure.unflatten(children.values()), outline["items"])
    if "type" in outline and (node is None or leaves.is_stored(node)):
        return _build_leaf(outline, node)
    if kind in _CONTAINERS and node is None:
        return _extend(_CONTAINERS[kind](), outline["items"])
    return node  # None, or another model's node, which is then rejected


def _extend(node: Any, items: list[Any]) -> Any:
    if type(node) is dict:
        return {key: _build(x) for key, x in items} | node
    if type(node) in (list, tuple):
        return node + type(node)(_build(x) for _, x in items)
    return node


def _build_leaf(outline: Outline, node: Any) -> Any:
    if outline["type"] == STRING:
        return ""
    kind = outline["kind"]
    dtype, shape = parse_leaf_type(outline["type"])
    if kind == "jax":
        sharding = getattr(leaves.to_abstract(node), "sharding", None)
        # It comes back weakly typed only if it was saved so.
        return jax.ShapeDtypeStruct(shape, dtype, sharding=sharding, weak_type=True)
    zero = np.zeros((), dtype)
    if kind == "numpy":
        return np.broadcast_to(zero, shape)
    return zero[()] if kind == "numpy scalar" else zero.item()
