"""Streaming gossip between islands: the arithmetic of one fragment's exchange.

As in `compressed_gossip`, each island has a target z, a pair shares an estimate e of
their targets, and they send one-bit differences from it. With the fractions
f_i + f_j = 1, which are equal unless one island is behind:

    s_i   = q(z_i - e)
    c_i   = 1.25 f_i (s_j - s_i)
    z_i  <- z_i + c_i
    e    <- e + f_j s_i + f_i s_j

Between exchanges the target moves `gain` times as far as the parameters theta, so it
need not be updated: the state is the offset z - gain * theta. An exchange also lets the
parameters follow the target, and their lag acts as outer Nesterov momentum:

    theta <- theta + follow * (z - theta) + direct * c_i

Every product in the update of e is exact in float32, so both islands get the same bits
on any device. A message has a checksum of e, which reveals when they have not.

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
"""A fraction must be a multiple of its inverse, for the products to be exact."""
OVERRELAXATION = 1.25
"""One bit conveys only 64% of a difference on average; this makes up for a part."""
SKETCH_SIZE = 16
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
    """Whether both messages are finite, and no large one is 10,000 times the other."""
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


def compute_correction(
    estimate: Pieces, sent: jax.Array, received: jax.Array, fraction: ArrayLike
) -> tuple[Pieces, Pieces, Outcome]:
    """Returns the correction c, the new estimate and the outcome of an exchange.

    The partner calls it with the messages swapped, and with `1 - fraction`.
    """
    own = _decode(sent, DIFFERENCE_BITS, estimate)
    other = _decode(received, DIFFERENCE_BITS, estimate)
    size = float(sum(x.size for x in estimate))
    # Once a pair has converged, one tiny message can be 10,000 times the other.
    largest = jnp.stack([jnp.abs(e).max(initial=0) for e in estimate]).max()
    is_small = (own.scales < largest).all() & (other.scales < largest).all()
    outcome = Outcome(
        has_same_estimate=own.checksum == other.checksum,
        is_plausible=is_small | gossip.norms_plausible([own.scales], [other.scales]),
        distance=jnp.sqrt(jnp.square(own.sketch - other.sketch).sum() / size),
    )
    is_valid = outcome.has_same_estimate & outcome.is_plausible
    corrections = []
    estimates = []
    for e, s_i, s_j in zip(estimate, own.values, other.values, strict=True):
        corrections.append(
            jnp.where(is_valid, OVERRELAXATION * fraction * (s_j - s_i), 0)
        )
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
    is_finite = jnp.isfinite(target.scales).all()
    return target.values, Outcome(jnp.array(True), is_finite, jnp.float32(jnp.nan))


def _compute_target(theta: Pieces, offset: Pieces, gain: ArrayLike) -> Pieces:
    return [x * gain + w for x, w in zip(theta, offset, strict=True)]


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
