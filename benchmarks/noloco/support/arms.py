"""Gossip and its opponents as optax transformations with the same quantizer."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from jaxlab import optim
from jaxlab.optim import low_bit
from jaxlab.optim.compressed_exchange import message_bytes

AXIS = "replica"


class Arm(NamedTuple):
    """The settings that determine a program, and thus its time and its bytes."""

    method: str
    """gossip, diloco or dp"""
    bits: int = 1
    interval: int = 1
    """Steps between exchanges (H)."""
    overlap: bool = False
    """Whether the exchange runs during the next step."""


class Rates(NamedTuple):
    """The hyperparameters that may be traced."""

    lr: Any
    momentum: Any
    """Gossip's, or DiLoCo's outer Nesterov momentum."""
    shape: Any
    """Gossip's `direct`, or the others' b1 of AdamW."""


def build(arm: Arm, rates: Rates, replicas: int) -> Any:
    """Returns an arm's optimizer."""
    b1 = 0.0 if arm.method == "gossip" else rates.shape
    inner = optim.adamw(rates.lr, b1=b1)
    if arm.method == "dp":
        return optax.chain(optax.stateless(_average_gradients), inner)
    if arm.method == "diloco":
        return low_bit_diloco(inner, arm, rates.momentum, replicas)
    return optim.compressed_gossip(
        inner,
        axis_size=replicas,
        bits=arm.bits,
        momentum=rates.momentum,
        direct=rates.shape,
        overlap=arm.overlap,
    )


def count_bytes(arm: Arm, shapes: Any, replicas: int) -> float:
    """Returns the bytes that a replica sends per step, on average."""
    size = sum(x.size for x in jax.tree.leaves(shapes))
    if arm.method == "gossip":
        return float(message_bytes(shapes, replicas, arm.bits))
    chunk = -(-size // replicas)
    if arm.method == "dp":
        return 2.0 * (replicas - 1) * 2 * chunk
    chunk_bytes = low_bit.count_blocks((chunk,)) * low_bit.block_bytes(arm.bits)
    return 2 * (replicas - 1) * chunk_bytes / arm.interval


def _all_to_all(chunks: jax.Array) -> jax.Array:
    return jax.lax.all_to_all(chunks, AXIS, 0, 0)


def _split(x: jax.Array, replicas: int) -> jax.Array:
    """Splits a vector into a chunk of whole blocks for each replica."""
    padding = -x.size % (replicas * low_bit.BLOCK_SIZE)
    return jnp.pad(x, (0, padding)).reshape(replicas, -1)


def _average_gradients(grads: Any, params: Any) -> Any:
    """Averages in bfloat16, by two direct transfers; a ring's hops add up latency."""
    flat, unravel = ravel_pytree(grads)

    def transfer(x: jax.Array) -> jax.Array:
        words = jax.lax.bitcast_convert_type(x.astype(jnp.bfloat16), jnp.uint16)
        received = jax.lax.bitcast_convert_type(_all_to_all(words), jnp.bfloat16)
        return received.astype(x.dtype)

    chunks = transfer(_split(flat, jax.lax.axis_size(AXIS)))
    mean = transfer(jnp.broadcast_to(chunks.mean(0), chunks.shape))
    return unravel(mean.ravel()[: flat.size])


def low_bit_diloco(inner: Any, arm: Arm, momentum: Any, replicas: int) -> Any:
    """Returns DiLoCo with gossip's quantizer, error feedback and overlap.

    The all-reduce is two direct transfers, each quantized with error feedback. With
    `overlap` it runs during the next step, whose progress is kept. The outer learning
    rate is 0.7, as in the paper (arXiv 2311.08105).
    """

    def transfer(chunks: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns the received chunks, and the quantization error of the sent ones."""
        encoded = low_bit.encode(chunks, arm.bits)
        message = low_bit.pack(*encoded)
        reply = _all_to_all(message.reshape(replicas, -1)).reshape(message.shape)
        received = low_bit.decode(*low_bit.unpack(reply), arm.bits, chunks.shape)
        return received, chunks - low_bit.decode(*encoded, arm.bits, chunks.shape)

    def outer_step(delta: jax.Array, outer: Any) -> Any:
        velocity, error, mean_error = outer
        chunks, error = transfer(delta + error)
        mean, mean_error = transfer(chunks.mean(0, keepdims=True) + mean_error)
        velocity = momentum * velocity + 0.7 * mean
        correction = momentum * velocity + 0.7 * mean - delta
        return correction, delta, (velocity, error, mean_error)

    def init(params: Any) -> Any:
        zeros = 0 * _split(ravel_pytree(params)[0], replicas)
        return jnp.int32(0), inner.init(params), zeros, (zeros, zeros, zeros)

    def update(grads: Any, state: Any, params: Any) -> Any:
        count, inner_state, delta, outer = state
        updates, inner_state = inner.update(grads, inner_state, params)
        flat, unravel = ravel_pytree(updates)
        own = _split(flat, replicas)
        correction, done, outer = jax.lax.cond(
            (count + (not arm.overlap)) % arm.interval == 0,
            outer_step,
            lambda delta, outer: (0 * delta, 0 * delta, outer),
            delta if arm.overlap else delta + own,
            outer,
        )
        updates = unravel((own + correction).ravel()[: flat.size])
        return updates, (count + 1, inner_state, delta + own - done, outer)

    return optax.GradientTransformation(init, update)
