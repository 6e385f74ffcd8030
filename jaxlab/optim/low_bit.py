"""Quantizes differences to 1, 2, 4 or 8 bits, and packs them into bytes.

An array becomes blocks of `BLOCK_SIZE` consecutive values. A block has 2**bits equally
spaced levels around zero, and a bfloat16 scale, which is their spacing. With 4 and 8
bits the levels span the block's range. With 1 and 2 they are those with the least
squared error for normal values, so outliers are clipped: use error feedback.

Shape suffixes: g blocks, k values in a byte, b bytes of a block.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np

BITS = (1, 2, 4, 8)
BLOCK_SIZE = 256
"""The values that share a scale, which thus adds 1/16 of a bit to each."""
SPACING = {1: 1.6, 2: 1.0}
"""The spacing of the levels, in units of the RMS. With the mean magnitude instead, an
outlier would shrink by less than bfloat16 can record."""


def count_blocks(shape: tuple[int, ...]) -> int:
    """Counts the blocks of an array; the last one is padded."""
    return -(-math.prod(shape) // BLOCK_SIZE)


def block_bytes(bits: int) -> int:
    """Returns the size of a block with its scale."""
    return BLOCK_SIZE * bits // 8 + 2


def encode(x: jax.Array, bits: int) -> tuple[jax.Array, jax.Array]:
    """Returns the codes uint8[g, b] and the scales bfloat16[g] of an array.

    A block with a non-finite value has a non-finite scale.
    """
    blocks = _block_shape(x.shape)
    padding = -x.size % BLOCK_SIZE
    x = jnp.pad(x.ravel(), (0, padding)) if padding else x
    x_gkb = x.reshape(*blocks, 8 // bits, BLOCK_SIZE * bits // 8)
    half = 2 ** (bits - 1)
    if bits in SPACING:
        square_g = jnp.square(x_gkb).mean((-2, -1))
        if padding:
            # The padding's zeros must not lower the last block's RMS.
            square_g = square_g.at[-1].mul(BLOCK_SIZE / (BLOCK_SIZE - padding))
        scale_g = SPACING[bits] * jnp.sqrt(square_g)
    else:
        # Levels are odd multiples of half the spacing, and the outermost is the
        # maximum.
        scale_g = jnp.abs(x_gkb).max((-2, -1)) / (half - 0.5)
    # The codes must be computed with the scale as it is sent, in bfloat16.
    scale_g = jax.lax.reduce_precision(scale_g, exponent_bits=8, mantissa_bits=7)
    divisor_g1 = jnp.where(scale_g > 0, scale_g, 1)[..., None]

    def to_code(x_gb: jax.Array) -> jax.Array:
        if bits == 1:
            return (x_gb >= 0).astype(jnp.int32)
        level_gb = jnp.clip(jnp.floor(x_gb / divisor_g1), -half, half - 1)
        return level_gb.astype(jnp.int32) + half

    fields = [to_code(x_gkb[..., k, :]) << (k * bits) for k in range(8 // bits)]
    codes_gb = sum(fields[1:], fields[0]).astype(jnp.uint8)
    return codes_gb.reshape(-1, x_gkb.shape[-1]), scale_g.ravel().astype(jnp.bfloat16)


def decode(
    codes_gb: jax.Array, scale_g: jax.Array, bits: int, shape: tuple[int, ...]
) -> jax.Array:
    """Returns the float32 array of this shape that `encode` has approximated."""
    blocks = _block_shape(shape)
    shift_k1 = np.arange(0, 8, bits, dtype=np.int32).reshape(*[1] * len(blocks), -1, 1)
    codes_g1b = codes_gb.reshape(*blocks, 1, codes_gb.shape[-1]).astype(jnp.int32)
    level_gkb = ((codes_g1b >> shift_k1) & (2**bits - 1)).astype(jnp.float32)
    scale_g11 = scale_g.reshape(*blocks, 1, 1).astype(jnp.float32)
    return _drop_padding((level_gkb - (2**bits - 1) / 2) * scale_g11, shape)


def spread(value_g: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Returns an array of this shape, in which an element has its block's value."""
    blocks = _block_shape(shape)
    x = jnp.broadcast_to(value_g.reshape(*blocks, 1), (*blocks, BLOCK_SIZE))
    return _drop_padding(x, shape)


def pack(codes_gb: jax.Array, scale_g: jax.Array) -> jax.Array:
    """Appends each block's scale to its codes, so that one collective sends both."""
    return jnp.concatenate(
        [codes_gb, jax.lax.bitcast_convert_type(scale_g, jnp.uint8)], axis=-1
    )


def unpack(message: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Inverts `pack`."""
    scale_g = jax.lax.bitcast_convert_type(message[..., -2:], jnp.bfloat16)
    return message[..., :-2], scale_g.astype(jnp.float32)


def _drop_padding(x: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    size = math.prod(shape)
    return (x if x.size == size else x.ravel()[:size]).reshape(shape)


def _block_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the blocks' indices; if rows are whole blocks, nothing is resharded."""
    if shape and shape[-1] % BLOCK_SIZE == 0:
        return *shape[:-1], shape[-1] // BLOCK_SIZE
    return (count_blocks(shape),)
