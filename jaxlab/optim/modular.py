"""Sends weights in int8 with an error that follows their updates.

In fine-tuning, replicas differ by far less than 1/127 of a row's largest weight. Such a
row is rounded to a finer step, and only the low byte of each level is sent. The partner
takes the rest from its own weights (as in Moniqua, arXiv 2002.11787).

A message has the shapes of `compression.encode`'s. A fine row's scale holds `MARKER`,
the exponent of its step, and a checksum. If partners are too far apart to decode a row,
both skip it. So that they can still converge, one row in `PLAIN_EVERY` stays plain,
with the last bit of its scale set.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxlab.optim import compression, dtypes
from jaxlab.optim.compression import Message

RANGE = 16
"""Partners may differ by this many times the largest update."""
MAX_REFINEMENT = 64
"""A fine step is at most this many times smaller than the row's plain int8 step. The
range that a low byte spans then exceeds the plain step, so weights that are known only
to the plain step suffice to decode a fine row."""
PLAIN_EVERY = 16
MARKER = np.uint32(0xFF000000)
"""The bits of a scale that mark a fine row; as a float32 they are about -2e38."""
CHECKSUM_BITS = 15
"""The bits of a fine row's checksum. Together with the 8 bits for the exponent of the
step, they fill the mantissa of the float32 header, which therefore stays finite."""
MANTISSA_BITS = 23
"""The bits of a float32 below its exponent."""
ROUNDING_ERROR = 0.51
"""The largest error of a level, in steps: one half, and a margin."""


def applies(x: jax.Array, wire_dtype: str | None) -> bool:
    """Returns whether an array's rows may be fine."""
    return wire_dtype == "int8" and not jnp.iscomplexobj(x)


def encode(x: jax.Array, update_size: jax.Array) -> Message:
    """Encodes weights whose updates in this round were at most `update_size`."""
    plain, scale = compression.encode(x, "int8")
    shape, axes = compression.block_layout(x.shape)
    least = jnp.maximum(
        RANGE / compression.INT8_MAX * jnp.float32(update_size), scale / MAX_REFINEMENT
    )
    exponent = (_to_bits(least) >> MANTISSA_BITS) + 1  # rounds up to a power of 2
    step = _to_float(exponent << MANTISSA_BITS)
    levels = jnp.round(dtypes.divide(x.reshape(shape), step)).astype(jnp.int32)
    checksum = _checksum(levels, axes)
    is_coarse = (update_size > 0) & (step < scale)
    is_coarse &= jnp.isfinite(scale + least) & (scale != 1)  # 1: a row of zeros
    is_fine = is_coarse & (checksum % PLAIN_EVERY != 0)
    scale = _to_float(_to_bits(scale) | is_coarse.astype(jnp.uint32))
    codes = jnp.where(is_fine, levels.astype(jnp.int8), plain.reshape(shape))
    header = _to_float(MARKER | exponent << CHECKSUM_BITS | checksum)
    return codes.reshape(x.shape), jnp.where(is_fine, header, scale)


def subtract(x: jax.Array, own: Message, other: Message) -> compression.Difference:
    """Decodes the messages of a pair; `own` encodes `x`."""
    shape, axes = compression.block_layout(x.shape)
    sent, own_step, _ = _decode(own, x.reshape(shape), axes)
    received, other_step, is_valid = _decode(other, sent, axes)
    is_valid &= _decode(own, received, axes)[2]  # as the partner finds
    # `MARKER` sets the sign bit, whereas a plain row's scale is positive.
    own_fine = own[1] < 0
    other_fine = other[1] < 0
    is_flagged = (_to_bits(own[1]) | _to_bits(other[1])) % 2 == 1
    is_coarse = own_fine | other_fine | is_flagged
    gap = received - sent
    # If a plain row is too coarse, a difference of one step is only its rounding.
    is_noise = is_coarse & ~(own_fine & other_fine)
    is_noise &= jnp.abs(gap) <= ROUNDING_ERROR * (own_step + other_step)
    error = jnp.where(is_coarse, 0, dtypes.subtract(x.reshape(shape), sent))
    fields = sent, received, jnp.where(is_valid & ~is_noise, gap, 0), error
    unknown = jnp.sum(jnp.where(is_valid, 0, jnp.square(sent)))
    arrays = (y.reshape(x.shape).astype(x.dtype) for y in fields)
    return compression.Difference(*arrays, sq_skipped=unknown)


def _decode(
    message: Message, near: jax.Array, axes: tuple[int, ...]
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the values closest to `near`; and each row's step and validity."""
    codes = jnp.reshape(message[0], near.shape)
    header = _to_bits(message[1])
    is_fine = message[1] < 0
    step = _to_float(((header >> CHECKSUM_BITS) & 0xFF) << MANTISSA_BITS)
    step = jnp.where(is_fine, step, _to_float(header >> 1 << 1))
    base = jnp.where(is_fine, jnp.round(dtypes.divide(near, step)), 0).astype(jnp.int32)
    offset = codes - base.astype(jnp.int8)  # wraps
    levels = base + offset.astype(jnp.int32)
    is_valid = ~is_fine | (_checksum(levels, axes) == header % 2**CHECKSUM_BITS)
    return levels.astype(jnp.float32) * step, step, is_valid


def _checksum(levels: jax.Array, axes: tuple[int, ...]) -> jax.Array:
    """Returns the high bits of a weighted sum of each row, with fixed odd weights."""
    shape = [n if i - levels.ndim in axes else 1 for i, n in enumerate(levels.shape)]
    index = lax.iota(jnp.uint32, math.prod(shape)).reshape(shape)
    # The constants hash the index. Odd weights are invertible modulo 2^32, so a single
    # wrong level always changes the sum.
    weights = (index + 1) * np.uint32(0x9E3779B1)
    weights = (weights ^ (weights >> 15)) * np.uint32(0x85EBCA6B) | 1
    total = jnp.sum(_to_bits(levels) * weights, axes, jnp.uint32, keepdims=True)
    return total >> (32 - CHECKSUM_BITS)


def _to_bits(x: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(x, jnp.uint32)


def _to_float(bits: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(bits, jnp.float32)
