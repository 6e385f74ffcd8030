"""DiLoCo's mean over all replicas, exact or quantized.

XLA lacks a quantized all-reduce, so that is an all-to-all, and then an all-gather.
Each replica receives one chunk from all others, averages it and broadcasts the mean.
Both transfers are quantized, and all replicas get bitwise identical results.
"""

import math
from functools import partial

import chex
import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from jaxlab.optim import gossip
from jaxlab.optim.compression import BLOCK_SIZE, decode, encode, message_bytes

MIN_TOTAL_WEIGHT = 1e-30
"""Avoids 0 / 0 if no replica is alive."""


def average_all[Tree, Extras](
    payload: Tree,
    residual: chex.ArrayTree,
    wire_dtype: str | None,
    axis_name: str,
    axis_size: int,
    alive: jax.Array | None,
    weight: jax.Array | None,
    extras: Extras = (),
) -> tuple[Tree, chex.ArrayTree, jax.Array, Extras]:
    """Averages over all replicas by one all-reduce. Dead replicas keep their values.

    See `gossip.average_groups` for the arguments.

    Returns:
        The mean; the new residual; |mean - own|^2 with Bessel's correction; and the
        mean of `extras`.
    """
    if axis_size == 1:
        return payload, residual, jnp.float32(0), extras
    own = payload, extras
    is_uniform = alive is None and weight is None
    weight_n = jnp.ones(axis_size) if weight is None else weight
    weight_n = weight_n if alive is None else jnp.where(alive, weight_n, 0)
    fraction_n = weight_n / jnp.maximum(jnp.sum(weight_n), MIN_TOTAL_WEIGHT)
    fraction = fraction_n[jax.lax.axis_index(axis_name)]
    keep_if_dead = partial(jax.tree.map, partial(jnp.where, fraction > 0))

    def weigh(x: jax.Array) -> jax.Array:
        # A dead replica may hold NaN, which a factor of 0 would not remove.
        return jnp.where(fraction > 0, x * fraction.astype(x.dtype), 0)

    if wire_dtype is not None:
        mean_of = partial(_quantized_mean, axis_name=axis_name, fraction_n=fraction_n)
        outgoing = optax.tree.add(payload, residual) if residual else payload
        pairs = jax.tree.map(lambda x: mean_of(x, wire_dtype), outgoing)
        mean = jax.tree.map(lambda _, pair: pair[0], payload, pairs)
        means = mean, jax.tree.map(lambda x: mean_of(x, "bfloat16")[0], extras)
        if residual:
            errors = jax.tree.map(lambda _, pair: pair[1], payload, pairs)
            residual = keep_if_dead(errors, residual)
    elif is_uniform:
        means = jax.lax.pmean(own, axis_name)
    else:
        means = jax.lax.psum(jax.tree.map(weigh, own), axis_name)
    mean, extras = means if is_uniform else keep_if_dead(means, own)
    sq_distance = gossip.sum_of_squares(optax.tree.sub(mean, payload))
    return mean, residual, sq_distance * axis_size / (axis_size - 1), extras


def _quantized_mean(
    x: jax.Array, wire_dtype: str, axis_name: str, fraction_n: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Returns the weighted mean over the axis, and this replica's quantization error.

    The error includes that of the averaged chunk that this replica broadcasts.
    """
    if jnp.iscomplexobj(x):
        stacked = jnp.stack([x.real, x.imag])
        mean, error = _quantized_mean(stacked, wire_dtype, axis_name, fraction_n)
        return jax.lax.complex(*mean), jax.lax.complex(*error)
    replicas = len(fraction_n)
    rank = jax.lax.axis_index(axis_name)
    chunks = jnp.pad(x.ravel(), (0, -x.size % (replicas * BLOCK_SIZE)))
    chunks = chunks.reshape(replicas, -1, BLOCK_SIZE)

    message = encode(chunks, wire_dtype)
    error = chunks - decode(message, wire_dtype, x.dtype)
    received = jax.lax.all_to_all(message, axis_name, 0, 0)
    fraction = fraction_n.astype(x.dtype)[:, None, None]
    decoded = jnp.where(fraction > 0, decode(received, wire_dtype, x.dtype), 0)
    chunk_mean = jnp.sum(fraction * decoded, axis=0)

    message = encode(chunk_mean, wire_dtype)
    mean_error = (chunk_mean - decode(message, wire_dtype, x.dtype)) / jnp.maximum(
        fraction[rank], 1e-30
    )
    mean = decode(jax.lax.all_gather(message, axis_name), wire_dtype, x.dtype)

    def unchunk(chunks: jax.Array) -> jax.Array:
        return chunks.ravel()[: x.size].reshape(x.shape)

    return unchunk(mean), unchunk(error.at[rank].add(mean_error))


def sent_bytes(
    shape: tuple[int, ...], wire_dtype: str | None, dtype: DTypeLike, replicas: int
) -> int:
    """Returns the bytes that each replica sends to average one array."""
    rows = -(-math.prod(shape) // (replicas * BLOCK_SIZE))
    return 2 * (replicas - 1) * message_bytes((rows, BLOCK_SIZE), wire_dtype, dtype)
