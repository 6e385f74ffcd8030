"""DiLoCo's outer step at one bit, with a momentum that follows the replicas' agreement.

Each of n replicas owns an n-th of every array. It receives the signs of all replicas'
changes Delta there, and sends the signs of their mean to all, with error feedback.
The owner also sees by which factor k that mean is shorter than one change. The outer
step makes up for it, by Nesterov momentum as far as there are H local steps to smooth:

    alpha = (1 - 1/k) (1 - 1/H),    u = k (1 - alpha) mean(Delta)
    m <- alpha m + u,               phi <- phi + alpha m + u

Shape suffixes: n replicas, g blocks, b values or bytes of a block.
"""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxlab.optim import dtypes, gossip, inner_axes, low_bit
from jaxlab.optim.settings import OuterSettings
from jaxlab.optim.steering import compute_gain

UNBIASED = 1.25
"""Signs times this multiple of the RMS have a normal value's projection onto itself."""
DECAY = 0.6
"""The decay rate of the measured agreement, per round."""


def init_residual(slow: optax.Params) -> tuple[Any, jax.Array]:
    """Returns the owners' errors, and each array's agreement of signs."""
    leaves = jax.tree.leaves(slow)
    if any(map(jnp.iscomplexobj, leaves)):
        raise ValueError("bits=1 needs real parameters; use wire_dtype")
    return optax.tree.zeros_like(slow), jnp.ones(len(leaves), jnp.float32)


def compute_update(
    settings: OuterSettings, inner_steps: int, delta: optax.Updates, residual: Any
) -> tuple[optax.Updates, Any, Any, jax.Array]:
    """Returns u, each array's alpha, the new residual, and |mean(Delta) - Delta|^2."""
    deltas, treedef = jax.tree.flatten(delta)
    errors, agreement_a = residual
    averages = map(
        partial(_average, settings), deltas, jax.tree.leaves(errors), strict=True
    )
    means, errors, seen = zip(*averages, strict=True)

    seen_a = inner_axes.mean_over_shards(jnp.stack(seen), settings.axis_name)
    agreement_a = DECAY * agreement_a + (1 - DECAY) * seen_a
    gain_a = compute_gain(agreement_a, settings.axis_size)
    alpha_a = (1 - 1 / gain_a) * (1 - 1 / inner_steps)
    updates = map(dtypes.multiply, gain_a * (1 - alpha_a), means, strict=True)
    sq_distance = gossip.sum_of_squares(optax.tree.sub(tuple(deltas), means))
    residual = treedef.unflatten(errors), agreement_a
    return treedef.unflatten(updates), treedef.unflatten(alpha_a), residual, sq_distance


def count_bytes(size: int, replicas: int) -> int:
    """Returns the bytes that each replica sends to average one array."""
    _, blocks, width = _find_blocks(size, replicas)
    return (replicas - 1) * (2 * blocks * (width // 8 + 2) + 8)


def _average(
    settings: OuterSettings, delta: jax.Array, error: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the quantized mean, the owner's new error, and the signs' agreement."""
    replicas = settings.axis_size
    axis = settings.axis_name
    if replicas == 1:
        return delta, error, jnp.float32(1)
    shape = _find_blocks(delta.size, replicas)

    def split(x: jax.Array) -> jax.Array:
        padded = jnp.pad(x.ravel(), (0, math.prod(shape) - x.size))
        return padded.reshape(shape).astype(jnp.float32)

    def join(x_ngb: jax.Array) -> jax.Array:
        return x_ngb.ravel()[: delta.size].reshape(delta.shape).astype(delta.dtype)

    rank = jax.lax.axis_index(axis)
    mask_ngb = split(jnp.ones(delta.shape))  # 0 in the padding
    sent_ngb = _encode(split(delta), mask_ngb)
    received_ngb = (
        _decode(jax.lax.all_to_all(sent_ngb, axis, 0, 0)) * mask_ngb[rank][None]
    )
    mean_gb = received_ngb.mean(0)
    own_power_g = jnp.square(received_ngb).mean((0, 2))
    is_moving_g = own_power_g > 0
    power_g = jnp.square(mean_gb).mean(1) / jnp.where(is_moving_g, own_power_g, 1)
    totals = jnp.stack([power_g.sum(), is_moving_g.astype(jnp.float32).sum()])

    wanted_gb = UNBIASED * mean_gb + split(error)[rank]
    message_gb = _encode(wanted_gb, mask_ngb[rank])
    message_ngb, totals_n = jax.lax.all_gather((message_gb, totals), axis)
    error_gb = wanted_gb - _decode(message_gb)
    error_ngb = jnp.zeros(shape, jnp.float32).at[rank].set(error_gb)

    power, blocks = totals_n.sum(0)
    power = jnp.where(blocks > 0, power / jnp.maximum(blocks, 1), 1)
    agreement = (power * replicas - 1) / (replicas - 1)
    return join(_decode(message_ngb)), join(error_ngb), agreement


def _find_blocks(size: int, replicas: int) -> tuple[int, int, int]:
    """Returns the shape [n, g, b] of whole bytes that pads an array the least."""
    blocks = max(-(-size // (replicas * low_bit.BLOCK_SIZE)), 1)
    return replicas, blocks, 8 * max(-(-size // (8 * replicas * blocks)), 1)


def _encode(x_gb: jax.Array, mask_gb: jax.Array) -> jax.Array:
    """Returns the bytes of each block's signs, and of its RMS in bfloat16."""
    square_g = jnp.square(x_gb).sum(-1) / jnp.maximum(mask_gb.sum(-1), 1)
    rms_g = jnp.sqrt(square_g).astype(jnp.bfloat16)
    return low_bit.pack(jnp.packbits(x_gb >= 0, axis=-1), rms_g)


def _decode(message_gb: jax.Array) -> jax.Array:
    signs_gb, rms_g = low_bit.unpack(message_gb)
    rms_g1 = rms_g[..., None]
    return jnp.where(jnp.unpackbits(signs_gb, axis=-1) == 1, rms_g1, -rms_g1)
