"""Converts a train state between data parallelism, NoLoCo, DiLoCo and islands.

They share one model's state: step, weights, EMA and the inner optimizer's state. NoLoCo
wraps the last in an outer state, and adds a replica axis. An island that was stored in
rounds has an outer state too. A warm start averages the stored replicas into one model,
and starts a new outer state there.
"""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab.core.state import State, bypass_frozen, with_frozen
from jaxlab.strategies.base import Strategy


class Layout(NamedTuple):
    """The structure of a train state, as the names of its leaves."""

    weights: set[str]
    """Everything outside the optimizer's state."""
    inner: set[str]
    """The inner optimizer's state, relative to its root."""
    outer: set[str]
    """Slow weights, outer momentum and so on; empty for data parallelism."""
    replicas: int | None
    """The size of the leading replica axis, if there is one."""


def parse_layout(leaves: Iterable[str], replicas: int | None) -> Layout:
    """Sorts the names of a state's leaves, as a checkpoint lists them."""
    names = {f"{name}/" for name in leaves}
    optimizer = {name for name in names if name.startswith("opt_state/")}
    root = "opt_state/inner/" if "opt_state/replica_std/" in names else "opt_state/"
    inner = {name for name in optimizer if name.startswith(root)}
    relative = {name.removeprefix(root) for name in inner}
    return Layout(names - optimizer, relative, optimizer - inner, replicas)


def needs_conversion(stored: Layout, wanted: Layout) -> bool:
    """Returns whether a stored state must be converted for another strategy.

    That is so if their outer states differ, or if only one of the two has a replica
    axis. A different number of replicas alone needs no conversion.
    """
    one_is_stacked = (stored.replicas is None) != (wanted.replicas is None)
    return bool(stored.outer or wanted.outer) and (
        one_is_stacked or stored.outer != wanted.outer
    )


def make_target(abstract: State, stored: Layout, wanted: Layout) -> State:
    """Returns the shapes and shardings with which to read a stored state to convert it.

    `abstract` is the state that the run needs, which has the layout `wanted`. The
    result has the replica axis and the nesting of the layout `stored`. It omits the
    outer state, which is not read.
    """

    def restack(x: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
        sharding: Any = x.sharding
        first = int(wanted.replicas is not None)
        shape = x.shape[first:]
        spec = tuple(sharding.spec)[first:]
        if count := stored.replicas:
            axes = _choose_replica_axes(sharding.mesh.shape, count)
            shape = (count, *shape)
            spec = (axes, *spec)
        sharding = NamedSharding(sharding.mesh, PartitionSpec(*spec))
        return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding)

    inner = abstract.opt_state.inner if wanted.outer else abstract.opt_state
    state = abstract._replace(opt_state={"inner": inner} if stored.outer else inner)
    return bypass_frozen(lambda rest: jax.tree.map(restack, rest))(state)


def _choose_replica_axes(sizes: Any, count: int) -> tuple[str, ...] | None:
    """Returns mesh axes that shard `count` replicas, so no device reads them all."""
    options = ("replica", "data"), ("replica",)
    fitting = (x for x in options if count % math.prod(sizes[a] for a in x) == 0)
    return next(fitting, None)


def convert_state(
    state: State, abstract: State, strategy: Strategy, stored: Layout, wanted: Layout
) -> State:
    """Converts a stored state to the state that `strategy` trains.

    Stored replicas are averaged into one model. If the strategy has an outer state, a
    new one is started from that model.

    Args:
        state: the stored state, as read with the result of `make_target`.
        abstract: the shapes and shardings of the result.
        strategy: the run's strategy.
        stored: the layout of the stored state.
        wanted: the layout of `abstract`.
    """

    def convert(state: State) -> State:
        if stored.replicas:
            state = jax.tree.map(_merge_replicas, state)
        opt_state = state.opt_state["inner"] if stored.outer else state.opt_state
        if wanted.outer:
            outer: Any = strategy.tx.init(state.params)
            opt_state = outer._replace(inner=opt_state, count=state.step)
        return strategy.replicate(state._replace(opt_state=opt_state))

    shardings = jax.tree.map(lambda x: x.sharding, with_frozen(abstract, None))
    return bypass_frozen(jax.jit(convert, out_shardings=shardings))(state)


def _merge_replicas(x: jax.Array) -> jax.Array:
    """Averages over the leading axis; of counters and keys, takes the first."""
    if not jnp.issubdtype(x.dtype, jnp.inexact):
        return x[0]
    return jnp.mean(x, 0, jnp.promote_types(x.dtype, jnp.float32)).astype(x.dtype)
