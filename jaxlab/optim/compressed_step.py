"""Computes one step of `compressed_gossip`, whose module has the equations."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.optim import (
    compressed_exchange,
    dtypes,
    gossip,
    inner_axes,
    origins,
    steering,
)
from jaxlab.optim.gossip_state import Estimates, GossipSettings, Recent
from jaxlab.optim.outer_update import select_exchanged
from jaxlab.optim.settings import OuterSettings, check_axis
from jaxlab.optim.smoothing import FEW_REPLICAS, Smoothing

GUESS = 0.6
"""The part of the last partner's unsent difference that a message includes."""


def gossip_step(
    settings: GossipSettings,
    params: optax.Params,
    updates: optax.Updates,
    state: Any,
    smoothings: Mapping[str, Smoothing] | None = None,
) -> tuple[optax.Params, Any]:
    """Applies the inner optimizer's `updates` to the target, and exchanges if due.

    `smoothings` replaces the settings' `momentum` and `direct`, by an array's `keystr`.

    Returns:
        The new parameters, shaped like `state.lag`, and the new state. An array without
        an update, such as one that Equinox has frozen, is not sent.
    """
    check_axis(OuterSettings(settings.axis_size, axis_name=settings.axis_name), state)
    steered = getattr(state, "steering", None)
    if steered:
        state = origins.join_replicas(settings, params, state)
        steered = state.steering
    lags, treedef = jax.tree.flatten(state.lag)
    thetas = select_exchanged(state.lag, params)
    all_updates = select_exchanged(state.lag, updates)
    queues = zip(*map(jax.tree.leaves, state.unsent), strict=True)
    controls = jax.tree.leaves(steered.control) if steered else [None] * len(lags)
    leaves = list(
        map(_LeafState, thetas, lags, map(list, queues), controls, strict=True)
    )
    trained = [i for i, update in enumerate(all_updates) if update is not None]
    rows = np.array(trained, int)
    replica = _Replica([leaves[i] for i in trained], state.replica_std)
    if steered:
        replica = replica._replace(
            recent=jax.tree.map(lambda x: x[rows], steered.recent),
            estimates=jax.tree.map(lambda x: x[rows], steered.estimates),
            is_on=steered.is_on,
        )

    default = Smoothing(
        momentum=_evaluate_schedule(settings.momentum, state.count),
        direct=_evaluate_schedule(settings.direct, state.count),
        hold=settings.hold,
    )
    paths = [jax.tree_util.keystr(x) for x, _ in jax.tree.leaves_with_path(state.lag)]
    step = _exchange if settings.inner_steps == 1 else _exchange_if_due
    new = step(
        settings,
        replica,
        [all_updates[i] for i in trained],
        [(smoothings or {}).get(paths[i], default) for i in trained],
        state.count,
    )

    # The queues of arrays without an update rotate too.
    leaves = [x._replace(unsent=[*x.unsent[1:], x.unsent[0]]) for x in leaves]
    for i, leaf in zip(trained, new.leaves, strict=True):
        leaves[i] = leaf
    neighbors = range(len(state.unsent))
    new_state = state._replace(
        count=optax.safe_increment(state.count),
        lag=treedef.unflatten([x.lag for x in leaves]),
        unsent=tuple(
            treedef.unflatten([x.unsent[j] for x in leaves]) for j in neighbors
        ),
        replica_std=new.replica_std,
    )
    if steered:
        estimates = jax.tree.map(
            lambda x, part: x.at[rows].set(part), steered.estimates, new.estimates
        )
        control = treedef.unflatten([x.control for x in leaves])
        steered = steered._replace(control=control, estimates=estimates)
        new_state = new_state._replace(steering=steered)
    return treedef.unflatten([x.theta for x in leaves]), new_state


class _LeafState(NamedTuple):
    """One array of the parameters, with its arrays of `GossipState`."""

    theta: jax.Array
    lag: jax.Array
    unsent: list[jax.Array]
    control: Any
    """None without steering."""


class _Replica(NamedTuple):
    """The arrays of one replica that a step needs; those of `Steering` may be None."""

    leaves: list[_LeafState]
    replica_std: jax.Array
    recent: Recent | None = None
    estimates: Estimates | None = None
    is_on: Any = None


def _exchange(
    settings: GossipSettings,
    replica: _Replica,
    updates: list[jax.Array],
    smoothings: list[Smoothing],
    number: jax.Array,
) -> _Replica:
    """Takes one step that includes the exchange with the index `number`.

    The first entry of each array's `unsent` must belong to that exchange's partner.
    `updates` and `smoothings` have one entry for each array of `replica`.
    """
    thetas = [leaf.theta for leaf in replica.leaves]
    outgoing = [dtypes.widen(leaf.unsent[0]) for leaf in replica.leaves]
    if not settings.overlap:
        outgoing = list(map(dtypes.add, outgoing, updates, strict=True))
    _, _, recent, estimates, is_on = replica
    # The last partner lacks the last update, which is a guess of the coming one. At
    # one bit, what it lacks is mostly quantization error.
    is_many = settings.axis_size > FEW_REPLICAS
    if recent and is_many and settings.overlap and settings.bits > 1:
        for i, leaf in enumerate(replica.leaves):
            guess = dtypes.multiply(is_on * GUESS, leaf.unsent[-1])
            outgoing[i] = dtypes.add(outgoing[i], guess)
    notes = None
    if recent and estimates:
        notes = steering.write_notes(recent, estimates, outgoing, settings)
    result = compressed_exchange.exchange(settings, outgoing, thetas, number, notes)
    leaves = map(
        _advance_leaf,
        replica.leaves,
        updates,
        result.sent,
        result.received,
        smoothings,
        strict=True,
    )
    if notes and estimates:
        estimates = steering.read_notes(estimates, notes, result.replies, settings)
        leaves = [
            leaf._replace(control=leaf.control + is_on * change)
            for leaf, change in zip(leaves, result.control_changes, strict=True)
        ]
    sq_distance = inner_axes.mean_over_shards(result.sq_distance, settings.axis_name)
    replica_std = jnp.where(
        compressed_exchange.has_partner(settings, number),
        gossip.root_mean_square(sq_distance, thetas),
        replica.replica_std,
    )
    return _Replica(list(leaves), replica_std, recent, estimates, is_on)


def _exchange_if_due(
    settings: GossipSettings,
    replica: _Replica,
    updates: list[jax.Array],
    smoothings: list[Smoothing],
    count: jax.Array,
) -> _Replica:
    """Takes a local step, which exchanges if it is the last of its `inner_steps`."""
    number, position = jnp.divmod(count, settings.inner_steps)

    def exchange(replica: _Replica) -> _Replica:
        # The queue turns with the steps, so that a resume may change `inner_steps`.
        # The partners turn with the exchanges.
        replica = _rotate_queues(replica, number - count)
        replica = _exchange(settings, replica, updates, smoothings, number)
        return _rotate_queues(replica, count - number)

    def stay_local(replica: _Replica) -> _Replica:
        nothing = jnp.float32(0)
        leaves = [
            _advance_leaf(leaf, update, nothing, nothing, Smoothing(1.0, own.direct))
            for leaf, update, own in zip(
                replica.leaves, updates, smoothings, strict=True
            )
        ]
        return replica._replace(leaves=leaves)

    return jax.lax.cond(
        position == settings.inner_steps - 1,
        lambda x: inner_axes.cast_varying(exchange(x), settings.axis_name),
        lambda x: inner_axes.cast_varying(stay_local(x), settings.axis_name),
        replica,
    )


def _rotate_queues(replica: _Replica, shift: jax.Array) -> _Replica:
    """Moves entry `shift` of each array's `unsent` to the front."""

    def rotate(queue: list[jax.Array]) -> list[jax.Array]:
        indices = [(shift + i) % len(queue) for i in range(len(queue))]
        return [jax.lax.select_n(index, *queue) for index in indices]

    leaves = [leaf._replace(unsent=rotate(leaf.unsent)) for leaf in replica.leaves]
    return replica._replace(leaves=leaves)


def _advance_leaf(
    leaf: _LeafState,
    update: jax.Array,
    sent: jax.Array,
    received: jax.Array,
    smoothing: Smoothing,
) -> _LeafState:
    """Moves one array's target, and lets the parameters follow it."""
    # `sent` and `received` are float32, so the common dtype is at least that wide.
    momentum, direct, hold = smoothing
    update, sent, received, momentum, direct, theta, lag, *unsent = dtypes.promote(
        update, sent, received, momentum, direct, leaf.theta, leaf.lag, *leaf.unsent
    )
    # This partner's estimate moves by (sent + received) / 2.
    left_unsent = unsent[0] - sent + update
    target_move = update + (received - sent) / 2
    distance = lag + target_move  # from the old parameters to the new target
    # The lag z - theta is (1 - direct) (z - EMA(z)), so a step of the average makes it
    # momentum (lag + (1 - direct) target_move).
    new_lag = momentum * (distance - direct * target_move)
    if hold:
        noise = _measure_disagreement(sent, received) * left_unsent
        new_lag += (1 - momentum) * hold * noise
    # What rounding takes from the lag goes to the parameters, and the reverse.
    new_lag = _round(new_lag, like=leaf.lag)
    new_theta = _round(theta + (distance - new_lag), like=leaf.theta)
    new_lag = distance - (new_theta - theta)

    # The estimates shared with the other neighbors stay, while the target moves.
    queue = [x + target_move for x in unsent[1:]]
    queue.append(left_unsent)  # this partner goes to the back

    new_lag = new_lag.astype(leaf.lag.dtype)
    queue = [x.astype(leaf.lag.dtype) for x in queue]
    return _LeafState(new_theta.astype(leaf.theta.dtype), new_lag, queue, leaf.control)


def _measure_disagreement(sent: jax.Array, received: jax.Array) -> jax.Array:
    """Returns 1 for unrelated or opposed messages, and 0 for equal ones.

    What both partners have to send, such as newly loaded weights, is no noise. The
    zeros of a refused exchange give 0 too.
    """
    difference = jnp.sum(jnp.square(sent - received))
    total = jnp.sum(jnp.square(sent) + jnp.square(received))
    return jnp.minimum(difference / jnp.where(total > 0, total, 1), 1)


def _evaluate_schedule(value: Any, count: jax.Array) -> Any:
    return value(count) if callable(value) else value


def _round(x: jax.Array, like: jax.Array) -> jax.Array:
    """Rounds to another array's precision; XLA may skip a pair of casts."""
    info = jnp.finfo(like.dtype)
    return jax.lax.reduce_precision(x, info.nexp, info.nmant)
