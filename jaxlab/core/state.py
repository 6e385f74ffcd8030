"""The train state and its shardings."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from jaxlab.parallel.mesh import partition_spec


class TrainState(NamedTuple):
    """Everything that a train step reads and updates."""

    step: jax.Array
    """Optimizer steps taken, int32[]."""
    params: chex.ArrayTree
    """Trainable weights, float32."""
    opt_state: Any
    """State of the optax transformation, whose type depends on the optimizer."""
    ema: Any
    """Exponential moving average of `params`, or None."""
    skipped: jax.Array
    """Steps whose loss or gradient was not finite, int32[]."""

    @property
    def frozen(self) -> None:
        """None: all weights are trainable. See `TunedState`."""
        return None


class TunedState(NamedTuple):
    """A `TrainState` that also has frozen weights."""

    step: jax.Array
    params: chex.ArrayTree
    opt_state: Any
    ema: Any
    skipped: jax.Array
    frozen: chex.ArrayTree
    """Weights that are not trained; see `core.lora`."""


State = TrainState | TunedState


def with_frozen(state: State, frozen: chex.ArrayTree | None) -> State:
    """Replaces a state's frozen weights; None gives a `TrainState`."""
    fields: Any = tuple(state)[: len(TrainState._fields)]
    return TrainState(*fields) if frozen is None else TunedState(*fields, frozen=frozen)


def init_state(
    params: chex.ArrayTree,
    tx: optax.GradientTransformation,
    ema: bool,
    frozen: chex.ArrayTree | None = None,
) -> State:
    """Returns the train state before the first step; `ema` adds a moving average."""
    average = jax.tree.map(jnp.copy, params) if ema else None
    # Two zeros: one buffer cannot be donated twice.
    step = jnp.zeros((), jnp.int32)
    skipped = jnp.zeros((), jnp.int32)
    state = TrainState(step, params, tx.init(params), average, skipped)
    return with_frozen(state, frozen)


def bypass_frozen(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a function of a state so that frozen weights bypass it."""

    def call(state: State, *args: Any, **options: Any) -> State:
        rest = function(with_frozen(state, None), *args, **options)
        return with_frozen(rest, state.frozen)

    return call


def state_shardings(
    abstract: State,
    names: chex.ArrayTree | None,
    tx: optax.GradientTransformation,
    mesh: Mesh,
    frozen_names: chex.ArrayTree | None = None,
) -> State:
    """Returns the state's shardings; optimizer moments are sharded like their weights.

    Args:
        abstract: shapes of the state (`jax.eval_shape` of `init_state`).
        names: logical axis names of the weights, as in `Model.logical_axes`. A
            dimension that the mesh does not divide is replicated; None replicates
            everything.
        tx: the optimizer; unused, since its state is enough.
        mesh: the job's mesh.
        frozen_names: logical axis names of the frozen weights.
    """
    replicated: Any = NamedSharding(mesh, PartitionSpec())
    weights = weight_shardings(abstract.params, names, mesh)
    pairs = zip(
        jax.tree.leaves_with_path(abstract.params),
        jax.tree.leaves(weights),
        strict=True,
    )
    by_path = {path: (x.shape, sharding) for (path, x), sharding in pairs}

    def shard_like_weight(path: jax.tree_util.KeyPath, x: Any) -> NamedSharding:
        # In any optimizer, the path of a per-weight state ends with that weight's path.
        for start in range(len(path) + 1):
            shape, sharding = by_path.get(path[start:], (None, replicated))
            if shape == x.shape:
                return sharding
        # Counters and factored moments have the shape of no weight.
        return replicated

    opt_state = jax.tree.map_with_path(shard_like_weight, abstract.opt_state)
    ema = None if abstract.ema is None else weights
    frozen = weight_shardings(abstract.frozen, frozen_names, mesh)
    return with_frozen(
        TrainState(replicated, weights, opt_state, ema, replicated), frozen
    )


def weight_shardings(
    weights: chex.ArrayTree | None,
    names: chex.ArrayTree | None,
    mesh: Mesh | AbstractMesh,
) -> Any:
    """Returns each weight's sharding from its logical axis names; None replicates."""
    if names is None:
        return jax.tree.map(lambda x: _weight_sharding(x.shape, (), mesh), weights)
    return jax.tree.map(lambda x, y: _weight_sharding(x.shape, y, mesh), weights, names)


def _weight_sharding(
    shape: tuple[int, ...], names: tuple[str | None, ...], mesh: Mesh | AbstractMesh
) -> NamedSharding:
    """Shards a weight along those of its named dimensions that the mesh divides."""
    axes = partition_spec(names)

    def divides(dim_size: int, axis: str | tuple[str, ...] | None) -> bool:
        size = math.prod(mesh.shape[a] for a in np.atleast_1d(axis)) if axis else 1
        return dim_size % size == 0

    kept = [x if divides(n, x) else None for n, x in zip(shape, axes, strict=False)]
    return NamedSharding(mesh, PartitionSpec(*kept))


def parameter_count(params: chex.ArrayTree) -> int:
    """Counts the elements in a pytree of arrays or shapes."""
    return sum(int(np.prod(x.shape)) for x in jax.tree.leaves(params))


def device_bytes(abstract: chex.ArrayTree) -> int:
    """Returns the bytes per device of a pytree of shapes with shardings."""
    return sum(
        math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize
        for x in jax.tree.leaves(abstract)
    )


def with_shardings(abstract: chex.ArrayTree, shardings: chex.ArrayTree) -> Any:
    """Attaches shardings to a pytree of shapes, as a restore target needs them."""
    return jax.tree.map(
        lambda x, s: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=s),
        abstract,
        shardings,
    )
