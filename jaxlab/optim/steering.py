"""Makes a replica's optimizer act as it would in data parallelism.

Adam, Muon and clipping normalize a replica's own gradient g, which has two effects. If
the replicas' data differ, their updates u can cancel where their gradients do not. And
the mean of n noisy updates is shorter than an update from the mean gradient.

**A control c mends the first.** The move m = (s_j - s_i) / 2 that gossip makes to the
weights shows how a replica's updates differ from its partner's. Its sum, in units of
the gradient, is added to g before the optimizer normalizes that:

    c <- c - rate (-g.u / u.u) m

This is the dual variable of exact diffusion (Yuan et al., arXiv 1702.05122). Partners
pool their dot products, so the controls sum to zero, and the mean gradient stays.
With local steps c is noisier, and is applied only as far as it predicts new gradients.

**A gain k mends the second.** Partners compare the signs of a few elements of their
updates. That gives the correlation r, and so the factor by which the mean is shorter:

    k = (r + (1 - r) / n)^(-1/2),    u = k inner((g + c) / k, theta / k)

Steps of Adam and Muon grow by k, while those of SGD and of weight decay stay as they
are. With local steps k is 1, since a replica then follows its own updates for long.

Each array has its own numbers. Shape suffixes: a arrays, s samples, f partners.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.optim import dtypes, inner_axes, weight_copies
from jaxlab.optim.checks import check_shapes, is_absent
from jaxlab.optim.gossip_state import Estimates, GossipSettings, Recent, Steering
from jaxlab.optim.outer_update import map_present, select_exchanged
from jaxlab.optim.smoothing import FEW_REPLICAS

SAMPLES = 256
"""The elements of each array whose signs are compared in a step."""
RATE = 0.04
"""The control's rate. If the data differ, each doubling of `FEW_REPLICAS` adds as much,
since a replica's gradient is then ever larger beside the mean."""
MAX_RATE_PER_ROUND = 0.3
"""Limits the rate times the local steps, beyond which the control would oscillate."""
MAX_MOVE = 4.0
"""A move counts as at most this many updates a step; more comes from outside."""
DECAYS = np.array([0.9, 0.9, 0.975, 0.975], np.float32)
"""The decay rates of `Recent.sums_a4`."""
SIGN_RATE = 0.025
"""The weight of a new sample in `Estimates.disagreement_a`. The gain thus takes about a
hundred steps to rise; a quicker start gave a higher loss."""


class Notes(NamedTuple):
    """The numbers that a replica sends with its message, for each array."""

    sums_a4: jax.Array
    sq_norm_a: jax.Array
    """The squared norm of the values in the message."""
    origins_a2: jax.Array
    signs_as: jax.Array
    """The bits of `Recent.signs_as` that are positive, and then of those negative."""


def init_steering(exchanged: optax.Params) -> Steering:
    """Returns the state of a replica that has not yet met a partner."""
    arrays = len(jax.tree.leaves(exchanged))
    zeros = partial(jnp.zeros, dtype=jnp.float32)
    return Steering(
        control=optax.tree.zeros_like(exchanged, jnp.float32),
        recent=Recent(zeros((arrays, 4)), zeros((arrays, SAMPLES))),
        estimates=Estimates(zeros(arrays), zeros(arrays), zeros((arrays, 2))),
        is_on=jnp.ones((), jnp.float32),
    )


def take_inner_step(
    inner: optax.GradientTransformationExtraArgs,
    settings: GossipSettings,
    grads: optax.Updates,
    state: Any,
    params: optax.Params,
    has_gain: bool,
    extra: Mapping[str, Any] = MappingProxyType({}),
) -> tuple[optax.Updates, Any]:
    """Calls the inner optimizer, with the control and the gain if the state has them.

    It sends nothing, and changes only the fields that `adopt_inner_step` takes.
    """
    if not hasattr(state, "steering"):
        updates, inner_state = inner.update(grads, state.inner, params, **extra)
        check_shapes("updates", updates, state.lag)
        return updates, state._replace(inner=inner_state)
    steering: Steering = state.steering
    by_array = jax.tree.structure(steering.control).unflatten
    trusts = by_array(list(1 - steering.estimates.distrust_a))
    steered = map_present(_add_control, grads, steering.control, trusts)

    if has_gain and settings.inner_steps == 1:
        agreement_a = 1 - steering.is_on * steering.estimates.disagreement_a
        gain_a = compute_gain(agreement_a, settings.axis_size)
        shrink = partial(_scale, by_array(list(1 / gain_a)))
        grow = partial(_scale, by_array(list(gain_a)))
        small = weight_copies.map_copies(shrink, state.inner, params)
        updates, small = inner.update(shrink(steered), small, shrink(params), **extra)
        updates = grow(updates)
        inner_state = weight_copies.map_copies(grow, small, params)
    else:
        updates, inner_state = inner.update(steered, state.inner, params, **extra)

    check_shapes("updates", updates, state.lag)
    trees = grads, steered, updates, steering.control
    arrays = [select_exchanged(steering.control, tree) for tree in trees]
    observe = partial(_observe, settings.axis_name)
    like = steering.recent
    recent = inner_axes.call_on_auto_axes(observe, like, arrays, state.count, like=like)
    steering = steering._replace(recent=recent)
    return updates, state._replace(inner=inner_state, steering=steering)


def adopt_inner_step(state: Any, stepped: Any) -> Any:
    """Combines the states after `gossip_step` and after `take_inner_step`.

    Both start from the same state, so that the message waits for no gradient.
    """
    state = state._replace(inner=stepped.inner)
    if not hasattr(state, "steering"):
        return state
    recent = stepped.steering.recent
    return state._replace(steering=state.steering._replace(recent=recent))


def compute_gain(agreement: jax.Array, replicas: int) -> jax.Array:
    """Returns how much shorter the replicas' mean is, given their signs' agreement."""
    correlation = jnp.sin(np.pi / 2 * jnp.clip(agreement, 0, 1))  # of normal values
    return (correlation + (1 - correlation) / replicas) ** -0.5


def write_notes(
    recent: Recent,
    estimates: Estimates,
    outgoing: Sequence[jax.Array],
    settings: GossipSettings,
) -> Notes:
    """Returns the notes for a message with these values."""
    sq_norm_a = jnp.stack([_dot(x, x) for x in outgoing])
    sq_norm_a = inner_axes.mean_over_shards(sq_norm_a, settings.axis_name)
    signs_as = recent.signs_as[:, : _count_samples(settings.inner_steps)]
    bits_as = jnp.packbits(jnp.concatenate([signs_as > 0, signs_as < 0], 1), axis=1)
    return Notes(recent.sums_a4, sq_norm_a, estimates.origins_a2, bits_as)


def count_note_bytes(arrays: int, inner_steps: int) -> int:
    """Returns the size of `Notes`: seven floats an array, and two bits a sample."""
    return arrays * (7 * 4 + _count_samples(inner_steps) // 4)


def compute_rates(own: Notes, partner: Notes, settings: GossipSettings) -> jax.Array:
    """Returns the change of each control per move; both partners get the same."""
    sums_a4 = (own.sums_a4 + partner.sums_a4) / 2
    doublings = max(math.log2(settings.axis_size / FEW_REPLICAS), 0)
    rate_a = RATE * (1 + doublings * _compute_trust(sums_a4))
    rate_a = jnp.minimum(rate_a, MAX_RATE_PER_ROUND / settings.inner_steps)

    descent_a, sq_update_a, _, _ = sums_a4.T
    # The sums hold 1 / (1 - decay) steps.
    sq_move_a = jnp.maximum(own.sq_norm_a, partner.sq_norm_a) / (1 - DECAYS[1])
    sq_excess_a = sq_move_a / (MAX_MOVE * settings.inner_steps) ** 2
    divisor_a = sq_update_a**0.5 * jnp.maximum(sq_update_a, sq_excess_a) ** 0.5
    return -rate_a * jnp.maximum(descent_a, 0) / _nonzero(divisor_a)


def _compute_trust(sums_a4: jax.Array) -> jax.Array:
    """Returns 1 for a control that cancels half its size of new gradients, or more."""
    _, _, predicted_a, sq_control_a = sums_a4.T
    return jnp.clip(2 * predicted_a / _nonzero(sq_control_a), 0, 1)


def read_notes(
    estimates: Estimates, own: Notes, replies: Notes, settings: GossipSettings
) -> Estimates:
    """Returns the estimates after an exchange; `replies` has a leading axis f."""
    origins_a2 = jnp.maximum(own.origins_a2, replies.origins_a2.max(0))
    if settings.inner_steps > 1:
        trust_a = _compute_trust(own.sums_a4 + replies.sums_a4.mean(0))
        new = Estimates(1 - trust_a, estimates.disagreement_a, origins_a2)
    else:
        own_fas = own.signs_as[None]
        negated_fas = jnp.roll(own_fas, SAMPLES // 8, axis=-1)
        same_a = _count_bits(replies.signs_as & own_fas)
        opposed_a = _count_bits(replies.signs_as & negated_fas)
        old_a = estimates.disagreement_a
        excess_a = 2 * opposed_a - (same_a + opposed_a) * old_a
        new_a = old_a + SIGN_RATE * excess_a / _nonzero(same_a + opposed_a)
        new = Estimates(jnp.zeros_like(new_a), new_a, origins_a2)
    average = partial(inner_axes.mean_over_shards, replica_axis=settings.axis_name)
    return jax.tree.map(average, new)


def _count_bits(x_fas: jax.Array) -> jax.Array:
    return jnp.bitwise_count(x_fas).astype(jnp.float32).sum((0, 2))


def _observe(
    axis_name: str, recent: Recent, arrays: list[list[Any]], count: jax.Array
) -> Recent:
    """Records a step, given its gradients, steered gradients, updates and controls."""
    rank = max(x.ndim for x in arrays[-1])
    key = jax.random.fold_in(jax.random.key(0), count)
    random_rs = jax.random.bits(key, (rank, SAMPLES), jnp.uint32)

    def measure(raw: Any, steered: Any, update: Any, control: Any) -> jax.Array:
        # Gradients for each example are private, so nothing about them may be sent.
        if raw is None or update is None or raw.shape != update.shape:
            return jnp.zeros(4 + SAMPLES, jnp.float32)
        pairs = (
            (-steered, update),
            (update, update),
            (-raw, control),
            (control, control),
        )
        indices = [random_rs[axis] % size for axis, size in enumerate(update.shape)]
        samples_s = update[tuple(indices)] if update.size else 0
        samples_s = jnp.broadcast_to(jnp.float32(samples_s), SAMPLES)
        return jnp.append(jnp.stack([_dot(*pair) for pair in pairs]), samples_s)

    measured = jnp.stack(list(map(measure, *arrays, strict=True)))
    measured = inner_axes.mean_over_shards(measured, axis_name)
    seen_a4, samples_as = jnp.split(measured, [4], axis=1)
    # A step that is skipped or only accumulates says nothing about the updates.
    counts_a1 = jnp.isfinite(seen_a4).all(1, keepdims=True) & (seen_a4[:, 1:2] > 0)
    # An outlying gradient, which the optimizer would clip, at most doubles a sum.
    limit_a4 = jnp.where(recent.sums_a4 == 0, jnp.inf, jnp.abs(recent.sums_a4))
    seen_a4 = seen_a4.at[:, 0].set(jnp.clip(seen_a4, -limit_a4, limit_a4)[:, 0])
    sums_a4 = DECAYS[None] * recent.sums_a4 + seen_a4
    return Recent(
        jnp.where(counts_a1, sums_a4, recent.sums_a4),
        jnp.where(counts_a1, jnp.sign(samples_as), 0),
    )


def _add_control(gradient: Any, control: Any, trust: Any) -> Any:
    if is_absent(control) or jnp.shape(gradient) != control.shape:
        return gradient
    return dtypes.add(gradient, trust * control).astype(jnp.result_type(gradient))


def _scale(factors: Any, tree: Any) -> Any:
    def scale(x: Any, factor: Any) -> Any:
        if is_absent(factor):
            return x
        return dtypes.multiply(x, factor).astype(jnp.result_type(x))

    return map_present(scale, tree, factors)


def _dot(x: jax.Array, y: jax.Array) -> jax.Array:
    return jnp.sum(x.astype(jnp.float32) * y.astype(jnp.float32))


def _nonzero(x: jax.Array) -> jax.Array:
    return jnp.where(x > 0, x, jnp.inf)


def _count_samples(inner_steps: int) -> int:
    return SAMPLES if inner_steps == 1 else 0
