"""Lets a state hold Flax NNX objects, which are mutable and may share variables.

Flax is never imported here: a program that has such an object has imported it.
"""

import sys
from typing import Any

import jax


def has_objects(state: Any) -> bool:
    """Returns whether a state holds any NNX object."""
    if sys.modules.get("flax.nnx") is None:
        return False
    return any(map(_is_object, jax.tree.leaves(state, _is_object)))


def to_pytree(state: Any) -> Any:
    """Replaces each NNX object by its `nnx.State`, as orbax's users store it."""
    if not has_objects(state):
        return state
    nnx = sys.modules["flax.nnx"]
    return jax.tree.map(
        lambda x: nnx.state(x) if _is_object(x) else x, state, is_leaf=_is_object
    )


def merge(target: Any, restored: Any, in_place: bool) -> Any:
    """Returns `restored` with the target's NNX objects, or clones, holding its values.

    Unlike objects that are rebuilt as pytrees, these still share their variables.
    """
    if (nnx := sys.modules.get("flax.nnx")) is None:
        return restored
    nodes = jax.tree.leaves_with_path(target, _is_object)
    paths = [path for path, x in nodes if _is_object(x)]
    if not paths:
        return restored
    objects = [x for _, x in nodes if _is_object(x)]
    by_path = dict(zip(paths, objects if in_place else nnx.clone(objects), strict=True))

    def update(path: tuple[Any, ...], node: Any) -> Any:
        if path not in by_path:
            return node
        nnx.update(by_path[path], node)
        return by_path[path]

    # By path, since the restored containers may have more items than the target's.
    return jax.tree.map_with_path(
        update, restored, is_leaf=lambda x: isinstance(x, nnx.State)
    )


def _is_object(x: object) -> bool:
    return isinstance(x, sys.modules["flax.nnx"].Pytree)
