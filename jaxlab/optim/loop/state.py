"""Turns one model's training state into the stacked state of all replicas."""

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jaxlab.optim.keys import derive_key, is_raw_key, is_typed_key
from jaxlab.optim.loop import trees
from jaxlab.optim.loop.carry import fix_counter_type
from jaxlab.optim.loop.layout import (
    Layout,
    get_host_memory,
    get_spec,
    make_layout,
    make_sharding,
    normalize_spec,
    put,
    to_device_memory,
)
from jaxlab.optim.replicas import numbers_to_arrays


def replicate_state[Tree](
    state: Tree, replicas: int | Mesh, *, axis_name: str = "replica"
) -> Tree:
    """Returns a copy of the training state for each replica, on its devices.

    Use it with your own `shard_map`; `replicate_step` takes a plain state. Arrays get a
    leading replica axis, and keep their sharding over other mesh axes.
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
    layout = make_layout(replicas, axis_name)
    return trees.merge_modules(stack_state(trees.split_modules(state), layout))


def stack_state[Tree](state: Tree, layout: Layout) -> Tree:
    """Adds the replica axis to one model's state, whose NNX objects are split."""
    size, axis, mesh = layout
    tree = numbers_to_arrays(state)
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
        arrays = [put(x, mesh, get_spec(x)) for x in arrays]
    stack = jax.jit(_stack_arrays, static_argnums=(1, 2), out_shardings=shardings)
    stacked = stack(arrays, tuple(leaf.shared for leaf in leaves), size)
    for index, x in enumerate(arrays):
        if kind := get_host_memory(x):
            sharding = stacked[index].sharding.with_memory_kind(kind)
            stacked[index] = jax.device_put(stacked[index], sharding)
    return skeleton.fill(stacked)


def _stack_arrays(
    arrays: list[jax.Array], shared: tuple[bool, ...], size: int
) -> list[jax.Array]:
    def stack(x: jax.Array) -> jax.Array:
        if is_typed_key(x) or is_raw_key(x):
            return jax.vmap(derive_key, (None, 0))(x, jnp.arange(size))
        return jnp.broadcast_to(fix_counter_type(x), (size, *x.shape))

    # Copy: the step may donate the result, which must leave the state intact.
    pairs = zip(map(to_device_memory, arrays), shared, strict=True)
    return [jnp.copy(x) if is_shared else stack(x) for x, is_shared in pairs]
