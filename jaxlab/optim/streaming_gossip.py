"""Streaming gossip between islands: the arithmetic of one fragment's exchange.

As in `compressed_gossip`, each island has a target z, a pair shares an estimate e of
their targets, and they send one-bit differences from it. With the fractions
f_i + f_j = 1, which are equal unless one island has stalled:

    s_i   = q(z_i - e)
    c_i   = 1.25 f_i (s_j - s_i)
    z_i  <- z_i + c_i
    e    <- e + f_j s_i + f_i s_j

Between exchanges the target moves `gain` times as far as the parameters theta, so it
need not be updated: the state is the offset z - gain * theta. An exchange also lets the
parameters follow the target, and their lag acts as outer Nesterov momentum:

    theta <- theta + follow * (z - theta) + direct * c_i

Equal values have equal signs in both messages, but the scales differ. So c_i is 0 where
the signs agree and z_i = theta_i, and a value that nobody trains keeps its bits.

Every product in the update of e is exact in float32, so both islands get the same bits
on any device. A message has a checksum of e, which reveals when they have not.

The method is ours, and `jaxlab.islands.streaming.outer_rates` has its rates.

All arguments are the pieces of one fragment; see `fragments`.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from jaxlab.optim import gossip, low_bit, sketch
from jaxlab.optim.fragments import Pieces

Shapes = Sequence[jax.Array | jax.ShapeDtypeStruct]

DIFFERENCE_BITS = 1
TARGET_BITS = 8
FRACTION_STEPS = 256
"""The averaging fraction must be a multiple of 1 / `FRACTION_STEPS`, so that the
products in the update of the estimate are exact in float32."""
OVERRELAXATION = 1.25
"""The factor on each correction. A one-bit message conveys only 64% of a difference on
average, and this factor makes up for a part of the rest."""
MAX_MOVE_RATIO = 20.0
"""An island has diverged if it has moved further than the size of the weights, and this
many times as far as its partner. Unequal speeds explain a ratio of 4."""
MIN_VALUES = 64
"""With fewer values in a fragment, that ratio also occurs by chance."""
TARGET_ROUNDING = 4 * float(np.finfo(np.float32).eps)
"""The relative error of a target restored from its offset, per unit of gain."""
KEPT_MOMENTUM = 0.3
"""The decay rate of the inner momentum that suits gossip best, found by tuning."""
ADOPTION_TOLERANCE = 2.5
"""The largest difference between a value and an 8-bit target that counts as
quantization error, in half spacings of the levels. A block's scale is rounded, so its
largest value errs by a whole spacing (2); the rest is a margin."""
SKETCH_SIZE = 16
"""The buckets of the sketch in a message, which give a distance to about 20%."""
TRAILER_BYTES = 4 + 4 * SKETCH_SIZE
"""A message ends with the checksum of the estimate, and a sketch of the parameters."""


class Rates(NamedTuple):
    """The hyperparameters of one outer step."""

    gain: ArrayLike
    """The gain since the fragment's last outer step, which its offset assumes."""
    next_gain: ArrayLike
    follow: ArrayLike
    direct: ArrayLike


class Outcome(NamedTuple):
    """The checks of an exchange. Unless both hold, neither island has applied it."""

    has_same_estimate: jax.Array
    is_plausible: jax.Array
    """Whether both messages are finite, and neither shows a diverged island."""
    has_moved_further: jax.Array
    """Whether this island's message is the larger one, or is not finite."""
    distance: jax.Array
    """The RMS difference of the two islands' parameters, to about 20%; or NaN."""


def count_bytes(pieces: Shapes, bits: int) -> int:
    """Returns the size of a message."""
    blocks = sum(low_bit.count_blocks(x.shape) for x in pieces)
    return blocks * low_bit.block_bytes(bits) + TRAILER_BYTES


def compute_checksum(pieces: Pieces) -> jax.Array:
    """Returns a hash of float32 values that does not depend on their sharding."""
    total = jnp.uint32(0)
    for x in pieces:
        bits = jax.lax.bitcast_convert_type(x, jnp.uint32)
        # Integer sums wrap and are exact in any order. The bits are mixed first, so
        # that opposite errors in two values do not cancel.
        bits = (bits ^ (bits >> 16)) * np.uint32(0x85EBCA6B)
        total += (bits ^ (bits >> 13)).sum(dtype=jnp.uint32)
    return total


def encode_difference(
    theta: Pieces, offset: Pieces, gain: ArrayLike, estimate: Pieces
) -> jax.Array:
    """Returns the message of an exchange, as bytes."""
    target = _compute_target(theta, offset, gain)
    difference = [z - e for z, e in zip(target, estimate, strict=True)]
    return _encode(difference, DIFFERENCE_BITS, compute_checksum(estimate), theta)


def find_resting(theta: Pieces, offset: Pieces, gain: ArrayLike) -> Pieces:
    """Returns where the target equals the parameter, as if nothing trains it."""
    target = _compute_target(theta, offset, gain)
    return [z == x for x, z in zip(theta, target, strict=True)]


def compute_correction(
    estimate: Pieces,
    sent: jax.Array,
    received: jax.Array,
    fraction: ArrayLike,
    is_resting: Pieces,
) -> tuple[Pieces, Pieces, Outcome]:
    """Returns the correction c, the new estimate and the outcome of an exchange.

    The partner calls it with the messages swapped, and with `1 - fraction`.
    `is_resting` is the result of `find_resting`.
    """
    own = _decode(sent, DIFFERENCE_BITS, estimate)
    other = _decode(received, DIFFERENCE_BITS, estimate)
    outcome = _check_exchange(estimate, own, other, fraction)
    is_valid = outcome.has_same_estimate & outcome.is_plausible
    corrections = []
    estimates = []
    for e, s_i, s_j, rests in zip(
        estimate, own.values, other.values, is_resting, strict=True
    ):
        stays = rests & (jnp.signbit(s_i) == jnp.signbit(s_j))
        correction = OVERRELAXATION * fraction * (s_j - s_i)
        corrections.append(jnp.where(is_valid & ~stays, correction, 0))
        mean = (1 - jnp.asarray(fraction)) * s_i + fraction * s_j
        estimates.append(e + jnp.where(is_valid, mean, 0))
    return corrections, estimates, outcome


def move_parameters(
    theta: Pieces, offset: Pieces, correction: Pieces, rates: Rates
) -> tuple[Pieces, Pieces]:
    """Takes the outer step; returns the new parameters and the new target.

    Pass the parameters to `to_offset` as they will be stored, in their precision.
    """
    target = _compute_target(theta, offset, rates.gain)
    moved = [
        x + rates.follow * (z - x) + rates.direct * c
        for x, z, c in zip(theta, target, correction, strict=True)
    ]
    return moved, [z + c for z, c in zip(target, correction, strict=True)]


def to_offset(theta: Pieces, target: Pieces, gain: ArrayLike) -> Pieces:
    """Returns the state that stands for a target."""
    return [z - gain * x for x, z in zip(theta, target, strict=True)]


def encode_target(theta: Pieces, offset: Pieces, gain: ArrayLike) -> jax.Array:
    """Returns the 8-bit message from which a pair starts a new estimate."""
    target = _compute_target(theta, offset, gain)
    return _encode(target, TARGET_BITS, jnp.uint32(0), theta)


def decode_target(message: jax.Array, like: Shapes) -> tuple[Pieces, Outcome]:
    """Returns the estimate in a result of `encode_target`, and whether it is finite."""
    target = _decode(message, TARGET_BITS, like)
    return target.values, _check_target(target.scales)


def encode_exact_target(theta: Pieces, offset: Pieces, gain: ArrayLike) -> jax.Array:
    """Returns the target as a float32 vector, for when 8 bits are too coarse."""
    return jnp.concatenate([z.ravel() for z in _compute_target(theta, offset, gain)])


def decode_exact_target(message: jax.Array, like: Shapes) -> tuple[Pieces, Outcome]:
    """Returns the pieces of an exact target, and whether they are finite."""
    ends = np.cumsum([x.size for x in like])
    vectors = jnp.split(message, ends[:-1])
    pieces = [z.reshape(x.shape) for z, x in zip(vectors, like, strict=True)]
    return pieces, _check_target(message)


def adopt_target(theta: Pieces, target: Pieces) -> Pieces:
    """Returns a neighbor's 8-bit `target`, but keeps the values of `theta` that match.

    `target` is a result of `decode_target`. A value of `theta` matches if it differs
    from the target by no more than the quantization error. Values that both islands
    have, such as constants, thus keep their full precision.
    """
    adopted = []
    for x, z in zip(theta, target, strict=True):
        codes, scales = low_bit.encode(z, TARGET_BITS)
        # The code above the middle stands for half of a level's spacing.
        codes = jnp.full_like(codes, 2 ** (TARGET_BITS - 1))
        half_spacing = low_bit.decode(codes, scales, TARGET_BITS, z.shape)
        adopted.append(
            jnp.where(jnp.abs(x - z) <= ADOPTION_TOLERANCE * half_spacing, x, z)
        )
    return adopted


def remove_momentum(
    theta: jax.Array, previous: jax.Array, lead: jax.Array, lookahead: ArrayLike
) -> tuple[jax.Array, jax.Array]:
    """Keeps an array ahead of its optimizer's path, as if that had less momentum.

    With the decay rate b, an update is u = b u' + (1 - b) d. The lead L = c L' +
    lookahead u puts the array on the path of the rate c, which is `KEPT_MOMENTUM`, if
    lookahead = (b - c) / (1 - b).

    Args:
        theta: the array after the optimizer's step.
        previous: the array before it.
        lead: the last call's, or zeros. Its rounding cancels in the next call, so
            bfloat16 is enough.
        lookahead: that factor; with 0, the array returns to the optimizer's path.

    Returns:
        The array, and its new lead over the optimizer's path.
    """
    wide = theta.astype(jnp.float32)
    info = jnp.finfo(lead.dtype)
    old_lead = lead.astype(jnp.float32)
    update = wide - previous.astype(jnp.float32)
    new_lead = KEPT_MOMENTUM * old_lead + lookahead * update
    # While an optimizer accumulates gradients or skips a step, its momentum stays too.
    new_lead = jnp.where(update == 0, old_lead, new_lead)
    new_lead = jnp.where(lookahead == 0, 0, new_lead)
    new_lead = jax.lax.reduce_precision(new_lead, info.nexp, info.nmant)
    moved = wide + (new_lead - old_lead)
    return moved.astype(theta.dtype), new_lead.astype(lead.dtype)


def _compute_target(theta: Pieces, offset: Pieces, gain: ArrayLike) -> Pieces:
    """Returns the target; where only rounding separates it from theta, theta."""
    targets = []
    for x, w in zip(theta, offset, strict=True):
        z = x * gain + w
        is_rounding = jnp.abs(z - x) <= TARGET_ROUNDING * gain * jnp.abs(x)
        targets.append(jnp.where(is_rounding, x, z))
    return targets


def _check_target(values: jax.Array) -> Outcome:
    is_finite = jnp.isfinite(values).all()
    return Outcome(jnp.array(True), is_finite, jnp.array(False), jnp.float32(jnp.nan))


def _check_exchange(
    estimate: Pieces, own: _Decoded, other: _Decoded, fraction: ArrayLike
) -> Outcome:
    """Returns the outcome. Sizes are mean squares, and both islands get the same."""
    count = float(sum(x.size for x in estimate))
    size = sum(jnp.square(e).sum() for e in estimate) / count
    spacing = low_bit.SPACING[DIFFERENCE_BITS]
    # A scale is `spacing` times its block's RMS, so the scales alone give the size.
    own_move = jnp.square(own.scales / spacing).mean()
    other_move = jnp.square(other.scales / spacing).mean()
    larger = jnp.maximum(own_move, other_move)
    ratio = MAX_MOVE_RATIO if count >= MIN_VALUES else gossip.MAX_NORM_RATIO
    limit = jnp.maximum(size, ratio**2 * jnp.minimum(own_move, other_move))
    # Unequal fractions mean that one island has stalled or joined, and lags far behind.
    balance = 4 * jnp.asarray(fraction) * (1 - jnp.asarray(fraction))
    slack = jnp.minimum(1 / balance, gossip.MAX_NORM_RATIO / MAX_MOVE_RATIO)
    has_diverged = (larger > slack**2 * limit) & (size > 0)
    return Outcome(
        has_same_estimate=own.checksum == other.checksum,
        is_plausible=jnp.isfinite(own_move + other_move) & ~has_diverged,
        has_moved_further=(own_move > other_move) | ~jnp.isfinite(own_move),
        distance=jnp.sqrt(jnp.square(own.sketch - other.sketch).sum() / count),
    )


def _encode(values: Pieces, bits: int, checksum: jax.Array, theta: Pieces) -> jax.Array:
    blocks = [low_bit.pack(*low_bit.encode(x, bits)) for x in values]
    buckets = sketch.sketch_arrays(theta).reshape(-1, SKETCH_SIZE).sum(0)
    trailer = [jax.lax.bitcast_convert_type(x, jnp.uint8) for x in (checksum, buckets)]
    return jnp.concatenate([x.ravel() for x in (*blocks, *trailer)])


class _Decoded(NamedTuple):
    values: Pieces
    scales: jax.Array
    checksum: jax.Array
    sketch: jax.Array


def _decode(message: jax.Array, bits: int, like: Shapes) -> _Decoded:
    blocks = message[:-TRAILER_BYTES].reshape(-1, low_bit.block_bytes(bits))
    codes, scales = low_bit.unpack(blocks)
    values = []
    start = 0
    for x in like:
        stop = start + low_bit.count_blocks(x.shape)
        values.append(
            low_bit.decode(codes[start:stop], scales[start:stop], bits, x.shape)
        )
        start = stop
    words = message[-TRAILER_BYTES:].reshape(-1, 4)
    checksum = jax.lax.bitcast_convert_type(words[0], jnp.uint32)
    buckets = jax.lax.bitcast_convert_type(words[1:], jnp.float32)
    return _Decoded(values, scales, checksum, buckets)
