"""A quantized all-reduce, which XLA lacks: an all-to-all, then an all-gather.

Each replica receives one chunk from all others, averages it and broadcasts the mean.
Both transfers are quantized, and all replicas get bitwise identical results.
"""

import math
from functools import partial

import chex
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from jaxlab.optim import gossip
from jaxlab.optim.compression import BLOCK_SIZE, decode, encode, message_bytes


def average_all[Tree, Extras](
    payload: Tree,
    residual: chex.ArrayTree,
    wire_dtype: str,
    axis_name: str,
    axis_size: int,
    alive: jax.Array | None,
    weight: jax.Array | None,
    extras: Extras = (),
) -> tuple[Tree, chex.ArrayTree, jax.Array, Extras]:
    """Computes `gossip.average_all` with quantized messages, for `axis_size > 1`.

    See `gossip.average_groups` for the arguments.

    Returns:
        The mean; the new residual; |mean - own|^2 with Bessel's correction; and the
        mean of `extras`.
    """
    fraction_n = gossip.global_fractions(axis_size, alive, weight)
    active = fraction_n[jax.lax.axis_index(axis_name)] > 0
    mean_of = partial(_quantized_mean, axis_name=axis_name, fraction_n=fraction_n)
    errors = residual or jax.tree.map(jnp.zeros_like, payload)
    (own, treedef) = jax.tree.flatten(payload)
    old_errors = jax.tree.leaves(errors)
    pairs = [mean_of(x + e, wire_dtype) for x, e in zip(own, old_errors, strict=True)]
    mean = [jnp.where(active, a, x) for (a, _), x in zip(pairs, own, strict=True)]
    if residual:
        new_errors = [
            jnp.where(active, e, old)
            for (_, e), old in zip(pairs, old_errors, strict=True)
        ]
        residual = jax.tree.unflatten(jax.tree.structure(residual), new_errors)
    sq_distance = gossip.sum_of_squares([a - x for a, x in zip(mean, own, strict=True)])
    extras = jax.tree.map(
        lambda x: jnp.where(active, mean_of(x, "bfloat16")[0], x), extras
    )
    sq_distance *= axis_size / (axis_size - 1)
    return jax.tree.unflatten(treedef, mean), residual, sq_distance, extras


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
