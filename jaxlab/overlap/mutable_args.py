"""Propagates a traced function's mutations of its arguments back to the caller.

Tracing rebuilds lists, dicts and Flax NNX modules around tracers, so the function
mutates copies. Its changes must be written back to the originals.
"""

import functools
import operator
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import chex
import jax
from jax import lax
from jax.sharding import AxisType, NamedSharding, PartitionSpec

Transform = Callable[[Callable[..., Any]], Callable[..., Any]]
TAG = "jaxlab.overlap"


class _Unchanged:
    """Placeholder for an argument leaf that the function did not change."""

    def __init__(self, index: int):
        self.index = index


class _SplitModule(NamedTuple):
    """A Flax NNX module, split into its graph definition and its state."""

    graph: Any
    state: Any


def preserve_mutations(
    transform: Transform, fn: Callable[..., Any]
) -> Callable[..., Any]:
    """Returns `transform(fn)`, preserving `fn`'s mutations of its arguments.

    Args:
        transform: a transformation that may call `fn` on rebuilt containers.
        fn: may mutate lists, dicts and Flax NNX modules. If it mutates any other kind
            of argument, the returned function raises ValueError.
    """
    # If NNX has not been imported, no argument can be an NNX module.
    nnx: Any = sys.modules.get("flax.nnx")

    def is_module(x: object) -> bool:
        return nnx is not None and isinstance(x, nnx.Pytree | nnx.Variable)

    def pure(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
        """Returns `fn`'s result, and its arguments if it has mutated them."""
        before, tree_before = jax.tree.flatten((args, kwargs), is_leaf=is_module)
        result = fn(*args, **kwargs)
        after, tree_after = jax.tree.flatten((args, kwargs), is_leaf=is_module)
        if tree_before == tree_after and all(
            map(operator.is_, before, after, strict=True)
        ):
            return result, None
        return result, jax.tree.unflatten(tree_after, _mark_unchanged(before, after))

    def call(*args: Any, **kwargs: Any) -> Any:
        leaves = jax.tree.leaves((args, kwargs), is_leaf=is_module)
        lifted = transform
        if any(is_module(leaf) for leaf in leaves):
            lifted = _lift_to_nnx(transform, nnx, is_module)
        result, mutated = lifted(pure)(args, kwargs)
        if mutated is None:
            return result

        def restore_unchanged(leaf: Any) -> Any:
            return leaves[leaf.index] if isinstance(leaf, _Unchanged) else leaf

        new_args, new_kwargs = jax.tree.map(
            restore_unchanged, mutated, is_leaf=is_module
        )
        _write_back(
            originals=(*args, *kwargs.values()),
            changed=(*new_args, *new_kwargs.values()),
        )
        return result

    return call


def _mark_unchanged(before: list[Any], after: list[Any]) -> list[Any]:
    """Replaces each leaf of `after` that is also in `before` with a placeholder.

    The caller then keeps its own object, instead of an output of the transformation.
    """
    indices = {id(leaf): i for i, leaf in enumerate(before)}
    marked = []
    for leaf in after:
        if id(leaf) in indices:
            marked.append(_Unchanged(indices[id(leaf)]))
        else:
            marked.append(leaf)
    return marked


def _write_back(originals: tuple[Any, ...], changed: tuple[Any, ...]) -> None:
    """Updates the caller's lists and dicts in place to match the mutated copies."""

    def put(old: object, new: object) -> object:
        """Returns `old`, updated in place if possible, or else its replacement."""
        if isinstance(old, dict) and isinstance(new, dict):
            updated = {k: put(old.get(k), v) for k, v in new.items()}
            old.clear()
            old.update(updated)
            return old
        if isinstance(old, list) and isinstance(new, list):
            before = [*old, *[None] * len(new)]
            old[:] = [put(o, n) for o, n in zip(before, new, strict=False)]
            return old
        children, tree = jax.tree.flatten(old, is_leaf=lambda x: x is not old)
        new_children, tree_after = jax.tree.flatten(new, is_leaf=lambda x: x is not new)
        if tree != tree_after or any(part is old for part in children):
            return new
        updated = list(map(put, children, new_children, strict=True))
        same = all(map(operator.is_, children, updated, strict=True))
        return old if same else jax.tree.unflatten(tree, updated)

    for old, new in zip(originals, changed, strict=True):
        if put(old, new) is not old:
            raise ValueError(
                f"the function mutates an argument of type {type(old).__name__}, which "
                "overlap cannot write back: return the new value instead"
            )


def _lift_to_nnx(
    transform: Transform, nnx: Any, is_module: Callable[[object], bool]
) -> Transform:
    """Lifts `transform` to functions that take, mutate and return NNX modules."""

    def split(tree: object) -> Any:
        with nnx.split_context(TAG) as context:

            def split_module(x):
                # As in `nnx.jit`: unlike `split`, `flatten` copies no variable.
                return _SplitModule(*context.flatten(x)) if is_module(x) else x

            return jax.tree.map(split_module, tree, is_leaf=is_module)

    def merge(tree: chex.ArrayTree, inner: bool) -> Any:
        is_split = lambda x: isinstance(x, _SplitModule)  # noqa: E731
        with nnx.merge_context(TAG, inner=inner) as context:
            merge_module = lambda x: context.unflatten(*x) if is_split(x) else x  # noqa: E731
            return jax.tree.map(merge_module, tree, is_leaf=is_split)

    def transformed(fn: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(fn)
        def call(*args: object) -> Any:
            def pure(split_args: chex.ArrayTree) -> Any:
                args = merge(split_args, inner=True)
                leaves = jax.tree.leaves(args, is_leaf=is_module)
                modules = list(filter(is_module, leaves))
                for module in modules:
                    _constrain_variables(module, nnx)
                # Returning the other arguments too would make the program copy them.
                return split((modules, fn(*args)))

            with nnx.update_context(TAG):
                return merge(transform(pure)(split(args)), inner=False)[1]

        return call

    return transformed


def _constrain_variables(module: Any, nnx: Any) -> None:
    """Constrains a module's variables to the shardings in their metadata."""
    for _, variable in nnx.iter_graph(module):
        if not isinstance(variable, nnx.Variable) or not hasattr(variable, "shape"):
            continue
        metadata = variable.get_metadata()
        mesh = jax.sharding.get_abstract_mesh()
        if not mesh.manual_axes:  # a `shard_map` admits no other mesh
            mesh = metadata.get("mesh") or mesh
        if not metadata.get("out_sharding") or AxisType.Auto not in mesh.axis_types:
            continue
        spec = nnx.get_partition_spec({"it": variable})["it"].get_value()
        value = variable.get_value()
        spec = _match_rank(spec, value.shape, mesh)
        if {*jax.tree.leaves(tuple(spec))} <= {*mesh.auto_axes}:
            sharding = NamedSharding(mesh, spec)
            variable.set_value(lax.with_sharding_constraint(value, sharding))


def _match_rank(
    spec: PartitionSpec, shape: tuple[int, ...], mesh: Any
) -> PartitionSpec:
    """Adapts an annotation to an array that has gained or lost a replica axis."""
    if len(spec) == len(shape) + 1 and spec[0] in mesh.manual_axes:
        return PartitionSpec(*spec[1:])
    if len(spec) != len(shape) - 1:
        return spec
    used = jax.tree.leaves(tuple(spec))
    unused = [a for a in mesh.axis_names if a not in (*used, *mesh.manual_axes)]
    matching = [axis for axis in unused if mesh.shape[axis] == shape[0]]
    if not matching:
        return spec
    return PartitionSpec("replica" if "replica" in matching else matching[0], *spec)
