"""Separates the arrays of a user's state from the rest, in any model library.

Equinox modules have leaves that are not arrays. Flax NNX objects are mutable graphs
with shared references. Neither library is imported: if the user has not imported it,
no argument can be one of its objects.
"""

import contextlib
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax

from jaxlab.optim.replicas import is_array, map_replicas
from jaxlab.system.replicas import box, is_boxed


@jax.tree_util.register_static
@dataclass(frozen=True)
class Static:
    """A value that JAX's transformations pass through, and include in cache keys."""

    value: Any


@jax.tree_util.register_static
@dataclass(frozen=True)
class Skeleton:
    """A tree without its arrays."""

    treedef: Any
    constants: tuple[tuple[type, Any] | None, ...]
    """Type and value of each leaf, so that 1 and True differ; None for an array."""

    def fill(self, arrays: Iterable[Any]) -> Any:
        """Returns the tree with these arrays."""
        if not any(self.constants):
            return self.treedef.unflatten(arrays)
        arrays = iter(arrays)
        leaves = [next(arrays) if c is None else c[1] for c in self.constants]
        return jax.tree.unflatten(self.treedef, leaves)


def partition(tree: Any) -> tuple[list[Any], Skeleton]:
    """Returns a tree's arrays, and everything else."""
    leaves, treedef = jax.tree.flatten(tree)
    constants = tuple(None if is_array(x) else (type(x), x) for x in leaves)
    return [x for x in leaves if is_array(x)], Skeleton(treedef, constants)


class ArrayLeaf(NamedTuple):
    """An array in a tree."""

    path: str
    value: Any
    shared: bool
    """Whether it has no replica axis, as `count` and `key` of a `NoLoCoState`."""


def list_arrays(tree: Any) -> list[ArrayLeaf]:
    """Returns a tree's arrays, in the order of `partition`."""
    shared = jax.tree.leaves(map_replicas(lambda _: False, lambda _: True, tree))
    return [
        ArrayLeaf(jax.tree_util.keystr(path, simple=True, separator="/"), x, flag)
        for (path, x), flag in zip(jax.tree.leaves_with_path(tree), shared, strict=True)
        if is_array(x)
    ]


def find_shared(tree: Any) -> list[bool]:
    """Returns for each of a tree's arrays whether all replicas share it."""
    return [leaf.shared for leaf in list_arrays(tree)]


def separate(tree: Any, flags: Sequence[bool]) -> tuple[list[Any], list[Any], Static]:
    """Returns the arrays without a flag, those with one, and the structure."""
    arrays, skeleton = partition(tree)
    groups: tuple[list[Any], list[Any]] = [], []
    for x, flag in zip(arrays, flags, strict=True):
        groups[flag].append(x)
    return *groups, Static((skeleton, tuple(flags)))


def join(unflagged: list[Any], flagged: list[Any], structure: Static) -> Any:
    """Inverts `separate`."""
    skeleton, flags = structure.value
    sources = iter(unflagged), iter(flagged)
    return skeleton.fill(next(sources[flag]) for flag in flags)


def find_boxed(tree: Any) -> list[bool]:
    """Returns for each of a tree's arrays whether it is in `Replicas`."""
    nodes = jax.tree.leaves(tree, is_leaf=is_boxed)
    return [is_boxed(x) for x in nodes if is_boxed(x) or is_array(x)]


def box_stacked(tree: Any) -> Any:
    """Puts each array of a tree in `Replicas`, unless all replicas share it."""
    return map_replicas(lambda x: box(x) if is_array(x) else x, lambda x: x, tree)


class _SplitModule(NamedTuple):
    """An NNX object as a pure tree."""

    graphdef: Any
    state: Any


def _is_split(x: object) -> bool:
    return isinstance(x, _SplitModule)


def has_modules(tree: Any) -> bool:
    """Returns whether a result of `split_modules` had any NNX object."""
    return any(map(_is_split, jax.tree.leaves(tree, is_leaf=_is_split)))


def track_modules(tag: str) -> contextlib.AbstractContextManager[Any]:
    """Returns a context in which NNX objects keep their identity through a transform.

    Within it, split and merge the arguments, then split and merge the results, all with
    this tag. The last merge updates the original objects in place.
    """
    nnx: Any = sys.modules.get("flax.nnx")
    return contextlib.nullcontext() if nnx is None else nnx.update_context(tag)


def split_modules(tree: Any, tag: str | None = None) -> Any:
    """Replaces the NNX objects in a tree by pure trees; see `track_modules`."""
    nnx: Any = sys.modules.get("flax.nnx")
    if nnx is None:
        return tree
    mutable = nnx.Pytree | nnx.Variable
    with nnx.split_context(tag) as context:
        return jax.tree.map(
            lambda x: _SplitModule(*context.split(x)) if isinstance(x, mutable) else x,
            tree,
            is_leaf=lambda x: isinstance(x, mutable | nnx.State),  # a State is pure
        )


def merge_modules(tree: Any, tag: str | None = None, inner: bool | None = None) -> Any:
    """Inverts `split_modules`. With a tag, `inner` is True inside the transform."""
    nnx: Any = sys.modules.get("flax.nnx")
    if nnx is None:
        return tree
    with nnx.merge_context(tag, inner) as context:
        return jax.tree.map(
            lambda x: context.merge(x.graphdef, x.state) if _is_split(x) else x,
            tree,
            is_leaf=_is_split,
        )
