"""Converts between one model's training state and the stacked state of all replicas."""

from typing import Any, TypeVar

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxlab.optim.keys import derive_key, is_raw_key, is_typed_key
from jaxlab.optim.loop import trees
from jaxlab.optim.loop.carry import fix_counter_type
from jaxlab.optim.loop.layout import (
    REPLICA_AXIS,
    Layout,
    check_unstacked,
    get_spec,
    make_layout,
    make_sharding,
    normalize_spec,
    put,
)
from jaxlab.optim.loop.relayout import move_replicas
from jaxlab.optim.replicas import merge_array, numbers_to_arrays

Tree = TypeVar("Tree")


def replicate_state(
    state: Tree, replicas: int | Mesh, *, axis_name: str = "replica"
) -> Tree:
    """Returns a copy of the training state for each replica, on its devices.

    Arrays get a leading replica axis, and keep their sharding over other mesh axes.
    Each replica gets its own PRNG keys, whether typed or from `jax.random.PRNGKey` (any
    uint32[2] array); replica 0 keeps the original ones. `state` is not modified.

    Args:
        state: any tree of parameters, optimizer state and statistics, such as a Flax
            `TrainState`, NNX objects or Equinox modules.
        replicas: a mesh with the axis `axis_name`, or a number of replicas, which
            divide all devices among them. With too few devices, they share one.
        axis_name: as passed to `noloco`.

    Raises:
        ValueError: if the state is replicated already, or sharded on another mesh.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import replicate_state
        >>> replicate_state({"w": jnp.zeros(3)}, 2)["w"].shape
        (2, 3)
    """
    return _stack(state, make_layout(replicas, axis_name), derive_keys=True)


def stack_replicas(state: Tree, replicas: int | Mesh) -> Tree:
    """Returns the values of all replicas of `replicate_step(..., stacked=False)`.

    Each array gets a leading replica axis, as from `replicate_state`, without any
    communication. Use it to inspect or merge the replicas, or to save all of them with
    a checkpoint library other than jaxlab's.

    Args:
        state: the state or a result of such a step, or a part of one.
        replicas: as passed to `replicate_step`.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import stack_replicas, unstack_replicas
        >>> w = unstack_replicas(jnp.array([1.0, 3.0]), 2)
        >>> float(w)  # the first replica's
        1.0
        >>> stack_replicas(w, 2).tolist()
        [1.0, 3.0]
    """
    layout = make_layout(replicas, REPLICA_AXIS)
    check_unstacked(layout)
    return _stack(state, layout, derive_keys=False)


def unstack_replicas(state: Tree, replicas: int | Mesh) -> Tree:
    """Inverts `stack_replicas`: each replica's devices keep their entry of each array.

    Raises:
        ValueError: if an array has no leading axis of that many replicas.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import unstack_replicas
        >>> unstack_replicas(jnp.zeros((2, 3)), 2).shape
        (3,)
    """
    layout = make_layout(replicas, REPLICA_AXIS)
    check_unstacked(layout)
    size, axis, mesh = layout
    if mesh is None:
        return merge_replicas(state)
    tree = trees.split_modules(state)
    for path, x, shared in trees.list_arrays(tree):
        if not shared and x.shape[:1] != (size,):
            raise ValueError(
                f"{path or 'the state'} has shape {x.shape}, without a leading axis of "
                f"{size} replicas: pass a result of stack_replicas or resize"
            )
    stacked, shared, structure = trees.separate(tree, trees.find_shared(tree))
    specs = [normalize_spec(get_spec(x)[1:], x.ndim - 1, mesh) for x in stacked]
    stacked = [put(x, mesh, (axis, *s)) for x, s in zip(stacked, specs, strict=True)]
    take_own = jax.shard_map(
        lambda arrays: [x[0] for x in arrays],
        mesh=mesh,
        in_specs=PartitionSpec(axis),
        out_specs=PartitionSpec(),
        axis_names={axis},
        check_vma=False,  # the replicas' values do differ
    )
    shardings = [make_sharding(mesh, spec) for spec in specs]
    own = jax.jit(take_own, out_shardings=shardings)(stacked)
    shared = [put(jnp.copy(x), mesh, ()) for x in shared]
    return trees.merge_modules(trees.join(own, shared, structure))


def _stack(state: Tree, layout: Layout, derive_keys: bool) -> Tree:
    """Adds the replica axis; each replica takes the values that its devices hold."""
    size, axis, mesh = layout
    tree = numbers_to_arrays(trees.split_modules(state))
    arrays, skeleton = trees.partition(tree)
    leaves = trees.list_arrays(tree)
    if any("replica_std" in path.split("/") and x.ndim for path, x, _ in leaves):
        raise ValueError("the state is replicated already: call replicate_state once")
    for path, x, _ in leaves:
        if axis in jax.tree.leaves(get_spec(x)):
            raise ValueError(
                f"{path or 'the state'} is sharded over {axis!r}, but each replica "
                "needs all of it: replicate a state once, sharded over other axes only"
            )

    shardings = None
    if mesh is not None:
        specs = [
            normalize_spec((), x.ndim, mesh)
            if shared
            else normalize_spec((axis, *get_spec(x)), x.ndim + 1, mesh)
            for _, x, shared in leaves
        ]
        shardings = [make_sharding(mesh, spec) for spec in specs]
        if not derive_keys:
            arrays = [move_replicas(x, layout) for x in arrays]
        arrays = [put(x, mesh, get_spec(x)) for x in arrays]
    stack = jax.jit(_stack_arrays, static_argnums=(1, 2, 3), out_shardings=shardings)
    stacked = stack(arrays, tuple(trees.find_shared(tree)), size, derive_keys)
    return trees.merge_modules(skeleton.fill(stacked))


def _stack_arrays(
    arrays: list[jax.Array], shared: tuple[bool, ...], size: int, derive_keys: bool
) -> list[jax.Array]:
    def stack(x: jax.Array) -> jax.Array:
        if derive_keys and (is_typed_key(x) or is_raw_key(x)):
            return jax.vmap(derive_key, (None, 0))(x, jnp.arange(size))
        return jnp.broadcast_to(fix_counter_type(x), (size, *x.shape))

    # Copy: the step may donate the result, which must leave the state intact.
    pairs = zip(arrays, shared, strict=True)
    return [jnp.copy(x) if is_shared else stack(x) for x, is_shared in pairs]


def merge_replicas(state: Tree) -> Tree:
    """Returns one model from the replicas' state, to evaluate, export or serve.

    Floating-point and complex arrays are averaged, BatchNorm statistics included. Of
    integers, booleans and PRNG keys, replica 0's are taken. Arrays keep their sharding
    over the other mesh axes. `state` is not modified, so training can continue. In a
    multi-process job, all processes must call this.

    Args:
        state: a result of `replicate_state`, `stack_replicas` or a stacked step, or a
            part of one.

    Raises:
        ValueError: if the arrays have no common leading axis.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import merge_replicas
        >>> merge_replicas(jnp.array([[1.0, 2.0], [3.0, 6.0]])).tolist()
        [2.0, 4.0]
    """
    tree = trees.split_modules(state)
    arrays, skeleton = trees.partition(tree)
    leaves = trees.list_arrays(tree)
    is_stacked = [not leaf.shared and leaf.value.ndim > 0 for leaf in leaves]
    stacked = [x for x, flag in zip(arrays, is_stacked, strict=True) if flag]
    if len({x.shape[0] for x in stacked}) > 1:
        raise ValueError(
            f"the arrays' leading axes have sizes {sorted({len(x) for x in stacked})}, "
            "so they are not replicas: merge the state from replicate_state or "
            "stack_replicas, once"
        )
    shardings = tuple(map(_drop_leading_axis, stacked))
    merged = iter(jax.jit(_merge_arrays, out_shardings=shardings)(stacked))
    arrays = [
        next(merged) if flag else jnp.copy(x)
        for x, flag in zip(arrays, is_stacked, strict=True)
    ]
    return trees.merge_modules(skeleton.fill(arrays))


def _drop_leading_axis(x: Any) -> NamedSharding | None:
    sharding = getattr(x, "sharding", None)
    if not isinstance(sharding, NamedSharding):
        return None
    return sharding.update(spec=PartitionSpec(*get_spec(x)[1:]))


def _merge_arrays(arrays: list[jax.Array]) -> tuple[jax.Array, ...]:
    return tuple(map(merge_array, arrays))
