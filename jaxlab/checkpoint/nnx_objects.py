"""Lets a state hold Flax NNX objects, which are mutable and may share variables.

Flax is never imported here: a program that has such an object has imported it.
"""

import sys
from collections.abc import Callable
from typing import Any

import jax


def to_pytree(state: Any) -> Any:
    """Replaces each NNX object that is no pytree by its `nnx.State`."""
    if (nnx := sys.modules.get("flax.nnx")) is None:
        return state
    nodes, structure = jax.tree.flatten(state, _make_object_test(nnx))
    opaque = [isinstance(x, nnx.Pytree) and _is_leaf(x) for x in nodes]
    if not any(opaque):
        return state
    pairs = zip(nodes, opaque, strict=True)
    return structure.unflatten(nnx.state(x) if flag else x for x, flag in pairs)


def merge(target: Any, restored: Any, in_place: bool) -> Any:
    """Returns `restored` with the target's NNX objects, or clones, holding its values.

    Unlike objects that are rebuilt as pytrees, these still share their variables.
    """
    if (nnx := sys.modules.get("flax.nnx")) is None:
        return restored
    is_object = _make_object_test(nnx)
    nodes, structure = jax.tree.flatten(target, is_object)
    objects = {i: x for i, x in enumerate(nodes) if is_object(x)}
    if not objects:
        return restored
    merged = structure.flatten_up_to(restored)
    for i, node in (objects if in_place else nnx.clone(objects)).items():
        source = merged[i]
        nnx.update(node, source if isinstance(source, nnx.State) else nnx.state(source))
        merged[i] = node
    return structure.unflatten(merged)


def _make_object_test(nnx: Any) -> Callable[[Any], bool]:
    return lambda x: isinstance(x, nnx.Pytree)


def _is_leaf(x: Any) -> bool:
    return jax.tree_util.all_leaves([x])
