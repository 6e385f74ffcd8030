"""Attention by its formula: for CPUs, and as the reference for the fused kernels.

Shape suffixes: b batch, t queries, s keys, h query heads, k KV heads, g query heads per
KV head, m = g x t, e head dimension, n blocks of queries.
"""

import jax
import jax.numpy as jnp
from jax import Array

from jaxlab.models.kernels.masks import MASKED, Mask

MAX_LOGITS = 1 << 24
"""The most logits of one head, in all sequences, that are computed at a time."""


def attend(
    q_bthe: Array,
    k_bske: Array,
    v_bske: Array,
    mask: Mask,
    *,
    scale: float,
    softcap: float | None,
) -> Array:
    """Computes `kernels.attention`, in blocks of queries if the logits are large."""
    b, t, h, e = q_bthe.shape
    s = k_bske.shape[1]

    def attend_queries(q_bthe: Array, queries_t: Array) -> Array:
        mask_bts = mask.to_dense(queries_t, s)
        return _attend_dense(q_bthe * scale, k_bske, v_bske, mask_bts, softcap)

    blocks = min(-(-b * t * s // MAX_LOGITS), t)
    if blocks <= 1:
        return attend_queries(q_bthe, jnp.arange(t))
    size = -(-t // blocks)
    queries_nt = jnp.minimum(jnp.arange(blocks * size), t - 1).reshape(blocks, size)
    q_nbthe = jnp.moveaxis(jnp.take(q_bthe, queries_nt, axis=1), 1, 0)
    # Without remat, the backward pass would store the logits of all blocks.
    attend_block = jax.checkpoint(lambda block: attend_queries(*block))
    out_nbthe = jax.lax.map(attend_block, (q_nbthe, queries_nt))
    return jnp.moveaxis(out_nbthe, 0, 1).reshape(b, -1, h, e)[:, :t]


def _attend_dense(
    q_bthe: Array, k_bske: Array, v_bske: Array, mask_bts: Array, softcap: float | None
) -> Array:
    b, t, h, e = q_bthe.shape
    s, k = k_bske.shape[1:3]
    # Queries that share a KV head form the rows of one matrix.
    q_bkme = q_bthe.swapaxes(1, 2).reshape(b, k, -1, e)
    logits_bkms = jnp.einsum(
        "bkme,bske->bkms", q_bkme, k_bske, preferred_element_type=jnp.float32
    )
    logits_bkgts = logits_bkms.reshape(b, k, -1, t, s)
    if softcap is not None:
        logits_bkgts = softcap * jnp.tanh(logits_bkgts / softcap)
    logits_bkgts = jnp.where(mask_bts[:, None, None], logits_bkgts, MASKED)
    weights_bkms = jax.nn.softmax(logits_bkgts).reshape(b, k, -1, s)
    out_bkme = jnp.einsum("bkms,bske->bkme", weights_bkms.astype(v_bske.dtype), v_bske)
    return out_bkme.reshape(b, h, t, e).swapaxes(1, 2)
