"""Divides arrays into fragments of equal size, whatever their sharding.

Fragment f of n has every nth slice of each array, starting with slice f. Each device
thus holds an equal part of each fragment, and all fragments have the same shapes, so
one compiled program serves them all.

A fragment is a list of pieces: one for each large array, and a vector for all small
ones together, which would otherwise each be padded to a whole block.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

SMALL_ARRAY = 2**16

Pieces = list[jax.Array]


def count_fragments(arrays: Sequence[Any]) -> int:
    """Returns the number of fragments for arrays, which may be abstract.

    Smaller fragments arrive sooner, but each has its headers and its dispatch.
    """
    size = sum(x.size for x in arrays)
    if size < 2**16:
        return 2
    return 8 if size < 2**22 else 16


def list_large(arrays: Sequence[Any]) -> list[int]:
    """Returns the indices of the arrays that have a piece of their own."""
    return [i for i, x in enumerate(arrays) if x.size > SMALL_ARRAY]


def take_fragment(arrays: Sequence[jax.Array], index: ArrayLike, count: int) -> Pieces:
    """Returns the pieces of a fragment in float32; `index` may be traced."""
    return _join(arrays, [_take(x, index, count).astype(jnp.float32) for x in arrays])


def put_fragment(
    arrays: Sequence[jax.Array], pieces: Pieces, index: ArrayLike, count: int
) -> list[jax.Array]:
    """Returns the arrays with a fragment replaced; inverts `take_fragment`."""
    pairs = zip(arrays, _split(arrays, pieces, count), strict=True)
    return [_put(x, values, index, count) for x, values in pairs]


def round_fragment(
    arrays: Sequence[jax.Array], pieces: Pieces, index: ArrayLike, count: int
) -> Pieces:
    """Rounds a fragment's pieces to the precision of the arrays that they belong to.

    The padding becomes zero. The result equals that of storing the pieces with
    `put_fragment`, and reading them again with `take_fragment`.
    """

    def round_slice(x: jax.Array, values: jax.Array) -> jax.Array:
        shape = x.shape or (1,)
        axis = _choose_axis(shape, count)
        position = (
            jax.lax.broadcasted_iota(jnp.int32, values.shape, axis) * count + index
        )
        info = jnp.finfo(x.dtype)
        values = jax.lax.reduce_precision(values, info.nexp, info.nmant)
        return jnp.where(position < shape[axis], values, 0)  # the padding is not stored

    return _join(
        arrays,
        list(map(round_slice, arrays, _split(arrays, pieces, count), strict=True)),
    )


def _join(arrays: Sequence[jax.Array], slices: list[jax.Array]) -> Pieces:
    """Returns the pieces for a slice of each array."""
    large = list_large(arrays)
    pieces = [slices[i] for i in large]
    small = [x.ravel() for i, x in enumerate(slices) if i not in large]
    return [*pieces, jnp.concatenate(small)] if small else pieces


def _split(arrays: Sequence[jax.Array], pieces: Pieces, count: int) -> list[jax.Array]:
    """Inverts `_join`."""
    slices = dict(zip(list_large(arrays), pieces, strict=False))
    start = 0
    for i, x in enumerate(arrays):
        if i not in slices:
            shape = _slice_shape(x.shape, count)
            stop = start + math.prod(shape)
            slices[i] = pieces[-1][start:stop].reshape(shape)
            start = stop
    return [slices[i] for i in range(len(arrays))]


def _choose_axis(shape: tuple[int, ...], count: int) -> int:
    """Prefers an axis that needs no padding, and then one that keeps rows whole."""

    def rank(axis: int) -> tuple[bool, bool, int]:
        is_divisible = shape[axis] % count == 0
        return is_divisible, is_divisible and axis < len(shape) - 1, shape[axis]

    return max(range(len(shape)), key=rank)


def _slice_shape(shape: tuple[int, ...], count: int) -> tuple[int, ...]:
    shape = shape or (1,)
    axis = _choose_axis(shape, count)
    return *shape[:axis], -(-shape[axis] // count), *shape[axis + 1 :]


def _group(x: jax.Array, count: int) -> tuple[jax.Array, int]:
    """Returns an array with a new axis that indexes the fragments, and that axis."""
    x = jnp.atleast_1d(x)
    axis = _choose_axis(x.shape, count)
    padding = [(0, -n % count if a == axis else 0) for a, n in enumerate(x.shape)]
    shape = _slice_shape(x.shape, count)
    grouped = jnp.pad(x, padding).reshape(*shape[: axis + 1], count, *shape[axis + 1 :])
    return grouped, axis + 1


def _take(x: jax.Array, index: Any, count: int) -> jax.Array:
    grouped, axis = _group(x, count)
    return jax.lax.dynamic_index_in_dim(grouped, index, axis, keepdims=False)


def _put(x: jax.Array, values: jax.Array, index: Any, count: int) -> jax.Array:
    grouped, axis = _group(x, count)
    values = values.astype(x.dtype)
    grouped = jax.lax.dynamic_update_index_in_dim(grouped, values, index, axis)
    padded = jax.lax.collapse(grouped, axis - 1, axis + 1)
    return padded[tuple(map(slice, x.shape))] if x.ndim else padded[0]
