"""Blockwise causal attention on TPU, with JAX's splash attention kernel.

Shape suffixes: b batch, t sequence, h query heads, k KV heads, e head dimension.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

from jaxlab.data.prefixes import PrefixTree
from jaxlab.models.kernels import per_device
from jaxlab.models.kernels.masks import Mask

LANES = 128
"""Width of a TPU's vector registers; blocks are a multiple of it."""
MAX_BLOCK = 512
"""Maximum number of queries, and of keys, in a block; MaxText's default."""


def is_supported(q_bthe: Any, k_bske: Any, mask: Mask) -> bool:
    """Returns whether `attend` suits these arguments on the current mesh.

    It does not if a sequence is shorter than one block, or if devices would repeat each
    other's work because the mesh does not shard the batch and the heads evenly. It
    takes only causal masks, and no prefix tree, so the trainer makes none on TPU.
    """
    is_dense = mask.allowed_bts is not None or isinstance(mask.segments_bt, PrefixTree)
    if not mask.causal or is_dense or mask.key_lengths_b is not None:
        return False
    (b, t, _, _) = q_bthe.shape
    (_, s, k, _) = k_bske.shape
    if t != s or t < LANES or q_bthe.dtype not in (jnp.bfloat16, jnp.float32):
        return False
    return per_device.is_one_device() or per_device.shards_evenly(b, k)


def attend(
    q_bthe: Float[Array, "b t h e"],
    k_btke: Float[Array, "b t k e"],
    v_btke: Float[Array, "b t k e"],
    mask: Mask,
    *,
    scale: float,
    softcap: float | None,
    interpret: bool = False,
) -> Float[Array, "b t h e"]:
    """Computes `kernels.attention`; with `interpret`, in Pallas's interpreter."""
    scaled_bthe = (q_bthe.astype(jnp.float32) * scale).astype(q_bthe.dtype)
    qkv = (scaled_bthe, k_btke, v_btke)
    kernel = partial(_attend, window=mask.window, softcap=softcap, interpret=interpret)
    if jax.sharding.get_abstract_mesh().empty:
        return kernel(*qkv, mask.segments_bt)
    return per_device.map_over_devices(kernel, qkv, mask.segments_bt)


def _attend(q_bthe, k_btke, v_btke, segments_bt, *, window, softcap, interpret):
    """Calls the kernel on one device's shard."""
    from jax.experimental.pallas.ops.tpu import splash_attention as splash

    _, t, h, _ = q_bthe.shape
    blocks = -(-t // MAX_BLOCK)
    block = -(-t // (blocks * LANES)) * LANES
    padded = blocks * block  # the causal mask hides the padding from all real queries
    mask = splash.CausalMask((padded, padded))
    if window is not None:
        mask = splash.LocalMask((padded, padded), (window - 1, 0), offset=0)
    kernel = splash.make_splash_mha_single_device(
        splash.MultiHeadMask([mask] * h),
        block_sizes=splash.BlockSizes(
            block_q=block,
            block_kv=block,
            block_q_dkv=block,
            block_kv_dkv=block,
            block_q_dq=block,
            block_kv_dq=block,
        ),
        attn_logits_soft_cap=softcap,
        interpret=interpret,
    )

    def pad(x_t):
        return jnp.pad(x_t, [(0, padded - t)] + [(0, 0)] * (x_t.ndim - 1))

    def attend_sequence(qkv_the, segments_t):
        qkv_hte = (pad(x_the).swapaxes(0, 1) for x_the in qkv_the)
        ids = None if segments_t is None else pad(segments_t.astype(jnp.int32))
        segments = None if ids is None else splash.SegmentIds(ids, ids)
        out_hte: Any = kernel(*qkv_hte, segments)
        return out_hte.swapaxes(0, 1)[:t]

    return jax.vmap(attend_sequence)((q_bthe, k_btke, v_btke), segments_bt)
