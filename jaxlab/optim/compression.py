"""Quantizes messages between replicas to bfloat16 or int8, and counts their bytes.

bfloat16 is sent bit-cast to uint16, because XLA on CPU would silently upcast it to
float32. int8 has one float32 scale, max |x| / 127, per row (last dimension). Short
rows, as in a head with one output, are grouped into blocks that share a scale.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from jaxlab.optim import dtypes

INT8_MAX = 127
"""The largest level; -128 is unused, so that the levels are symmetric around zero."""
MIN_ROW_LENGTH = 16
"""A row has its own scale if it is at least this long, which adds at most 25%."""
SMALL_ARRAY_SIZE = 4096
"""In an array with fewer elements, shorter rows have their own scale too."""
BLOCK_SIZE = 64
"""Minimum number of elements that share a scale otherwise."""
_WIRE_DTYPES = {"bf16": "bfloat16", "bfloat16": "bfloat16", "int8": "int8"}

Message = tuple[jax.Array, ...]


class Difference(NamedTuple):
    """One array of a pair's messages, decoded."""

    sent: jax.Array
    received: jax.Array
    gap: jax.Array
    """The partner's values minus this replica's; the partner gets its negative."""
    error: jax.Array
    """The quantization error to add to the next message."""
    sq_skipped: jax.Array | float = 0.0
    """The squared norm of the rows that were too far apart to decode."""


def canonical_wire_dtype(dtype: DTypeLike | None) -> str | None:
    """Normalizes a communication dtype to None, "bfloat16" or "int8", or raises."""
    if dtype is None:
        return None
    name = dtype if isinstance(dtype, str) else jnp.dtype(dtype).name
    if name not in _WIRE_DTYPES:
        raise ValueError(f"wire_dtype is {name}; choose None, bfloat16 or int8")
    return _WIRE_DTYPES[name]


def encode(x: jax.Array, wire_dtype: str | None) -> Message:
    """Returns the arrays to send for `x`. Non-finite values decode as NaN."""
    if wire_dtype is None:
        return (x,)
    if jnp.iscomplexobj(x):
        x = jnp.stack([x.real, x.imag])
    if wire_dtype == "bfloat16":
        return (jax.lax.bitcast_convert_type(x.astype(jnp.bfloat16), jnp.uint16),)
    shape, block_axes = block_layout(x.shape)
    blocks = x.reshape(shape)
    absmax = jnp.max(jnp.abs(blocks), axis=block_axes, keepdims=True, initial=0)
    scale = _truncate(jnp.where(absmax == 0, 1, absmax / INT8_MAX).astype(jnp.float32))
    levels = jnp.round(dtypes.divide(blocks, scale))
    return levels.astype(jnp.int8).reshape(x.shape), scale


def _truncate(scale: jax.Array) -> jax.Array:
    """Zeroes the last 8 bits of a scale, so that multiplying it by an int8 is exact.

    All programs then decode the same values, however their compilers fuse the multiply.
    """
    bits = jax.lax.bitcast_convert_type(scale, jnp.uint32) & np.uint32(0xFFFFFF00)
    return jax.lax.bitcast_convert_type(bits, jnp.float32)


def decode(message: Message, wire_dtype: str | None, dtype: DTypeLike) -> jax.Array:
    """Dequantizes the result of `encode` to `dtype`."""
    if wire_dtype is None:
        return message[0]
    if jnp.issubdtype(dtype, jnp.complexfloating):
        real, imag = decode(message, wire_dtype, jnp.finfo(dtype).dtype)
        return jax.lax.complex(real, imag)
    if wire_dtype == "bfloat16":
        return jax.lax.bitcast_convert_type(message[0], jnp.bfloat16).astype(dtype)
    quantized, scale = message
    blocks = quantized.reshape(block_layout(quantized.shape)[0]).astype(jnp.float32)
    return (blocks * scale).astype(dtype).reshape(quantized.shape)


def message_bytes(
    shape: tuple[int, ...], wire_dtype: str | None, dtype: DTypeLike
) -> int:
    """Returns the encoded size of an array of this shape and dtype."""
    if wire_dtype is None:
        return math.prod(shape) * jnp.dtype(dtype).itemsize
    if jnp.issubdtype(dtype, jnp.complexfloating):
        shape = 2, *shape
    if wire_dtype == "bfloat16":
        return 2 * math.prod(shape)
    blocked, block_axes = block_layout(shape)
    scales = math.prod(
        n for i, n in enumerate(blocked) if i - len(blocked) not in block_axes
    )
    return math.prod(shape) + 4 * scales


def block_layout(shape: tuple[int, ...]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Returns a blocked shape, and the axes of it that share a scale.

    Dimensions are split but never merged, so a sharded array is not resharded.
    """
    size = 1
    last = len(shape) - 1
    if shape and (shape[-1] >= MIN_ROW_LENGTH or math.prod(shape) < SMALL_ARRAY_SIZE):
        return shape, (-1,)
    for axis in reversed(range(len(shape))):
        n = shape[axis]
        if axis != last and size and n * size > BLOCK_SIZE:
            rows = next(
                d for d in range(1, n + 1) if n % d == 0 and d * size >= BLOCK_SIZE
            )
            split = *shape[:axis], n // rows, rows, *shape[axis + 1 :]
            return split, tuple(range(axis - len(shape), 0))
        size *= n
        if size >= BLOCK_SIZE:
            return shape, tuple(range(axis - len(shape), 0))
    return shape, tuple(range(-len(shape), 0))
