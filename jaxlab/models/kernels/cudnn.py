"""cuDNN's flash attention, with the padding and the offsets that it needs.

Shape suffixes: b batch, t queries, s keys, h query heads, k KV heads, e head dimension,
m documents of a sequence, n = m + 1.
"""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from jaxlab.models._compat import attend_with_offsets
from jaxlab.models.kernels.masks import Mask, merge_segments

HEAD_MULTIPLE = 8
LENGTH_MULTIPLE = 2
MASKED_LENGTH_MULTIPLE = 128
"""With a dense mask and other lengths, the queries' gradient can be NaN on Hopper
(github.com/pytorch/pytorch/issues/196678)."""
MAX_DOCUMENTS = 32
"""The documents of a sequence that `attend_packed` has offsets for. The kernel keeps a
softmax's statistics for each as if it filled the sequence, so more would take memory.
"""

flash_attention = partial(jax.nn.dot_product_attention, implementation="cudnn")


def attend(
    q_bthe: Array,
    k_bske: Array,
    v_bske: Array,
    mask: Mask,
    *,
    scale: float,
    softcap: float | None,
    flash: Callable[..., Array] = flash_attention,
) -> Array:
    """Computes `kernels.attention`; it skips later keys, and those outside a window.

    `flash` is `jax.nn.dot_product_attention`, with its implementation bound.
    """
    _reject_softcap(softcap)
    b, t, h, e = q_bthe.shape
    s, k = k_bske.shape[1:3]
    if t == 1 and h > k and not mask.causal:
        # As the queries of one head, a group reads its keys and values only once.
        q_bgke = q_bthe.reshape(b, k, h // k, e).swapaxes(1, 2)
        if mask.allowed_bts is not None:
            allowed_bgs = jnp.repeat(mask.allowed_bts, h // k, axis=1)
            mask = dataclasses.replace(mask, allowed_bts=allowed_bgs)
        out_bgke = attend(
            q_bgke, k_bske, v_bske, mask, scale=scale, softcap=None, flash=flash
        )
        return out_bgke.swapaxes(1, 2).reshape(b, 1, h, e)

    mask = merge_segments(mask, t, s)
    multiple = LENGTH_MULTIPLE
    if mask.allowed_bts is not None and mask.key_lengths_b is None:
        multiple = MASKED_LENGTH_MULTIPLE
    options: dict[str, Any] = {"is_causal": mask.causal, "scale": scale}
    if mask.window is not None:
        options["local_window_size"] = (mask.window - 1, 0)
    if mask.key_lengths_b is not None:
        options["key_value_seq_lengths"] = mask.key_lengths_b.astype(jnp.int32)
        k_bske = _zero_padding_gradient(k_bske, mask.key_lengths_b)
        v_bske = _zero_padding_gradient(v_bske, mask.key_lengths_b)
    elif s % multiple and not mask.causal:  # a causal mask hides the padding already
        options["key_value_seq_lengths"] = jnp.full(b, s, jnp.int32)
    if mask.allowed_bts is not None:
        padding = ((0, 0), (0, -t % multiple), (0, -s % multiple))
        allowed_bts = jnp.pad(mask.allowed_bts, padding, constant_values=True)
        options["mask"] = allowed_bts[:, None]
    padded = (_pad(x, multiple) for x in (q_bthe, k_bske, v_bske))
    return flash(*padded, **options)[:, :t, :, :e]


def attend_packed(
    q_bthe: Array,
    k_btke: Array,
    v_btke: Array,
    mask: Mask,
    *,
    scale: float,
    softcap: float | None,
    flash: Callable[..., Array] = flash_attention,
    flash_with_offsets: Callable[..., Array] = attend_with_offsets,
) -> Array:
    """Computes `attend` for segment ids, and skips the other documents too.

    A batch that offsets cannot describe gets the dense mask.
    """
    _reject_softcap(softcap)
    _, t, _, e = q_bthe.shape
    if q_bthe.size >= 2**31:
        raise NotImplementedError("the offsets of so many queries exceed 32 bits")
    ids_bt: Any = mask.segments_bt
    ids_bt = jnp.pad(ids_bt, ((0, 0), (0, -t % LENGTH_MULTIPLE)), mode="edge")
    lengths_bm, offsets_bn, is_complete = find_documents(ids_bt, MAX_DOCUMENTS)

    def by_offsets(*qkv: Array) -> Array:
        padded = (_pad(x, LENGTH_MULTIPLE) for x in qkv)
        out_bthe = flash_with_offsets(
            *padded, lengths_bm, offsets_bn, scale=scale, window=mask.window
        )
        return out_bthe[:, :t, :, :e]

    # Without remat, each layer would store the dense mask, whichever branch runs.
    @jax.checkpoint
    def by_mask(q_bthe: Array, k_btke: Array, v_btke: Array) -> Array:
        return attend(
            q_bthe, k_btke, v_btke, mask, scale=scale, softcap=None, flash=flash
        )

    return jax.lax.cond(is_complete, by_offsets, by_mask, q_bthe, k_btke, v_btke)


def find_documents(ids_bt: Array, limit: int) -> tuple[Array, Array, Array]:
    """Finds the first `limit` runs of equal segment ids in each sequence.

    Returns:
        Their lengths, int32[b, m], and the offsets of their starts and the last one's
        end, int32[b, m + 1], both padded with -1. Lastly, whether these are all
        segments: no sequence has more runs, or one id in two of them.
    """
    t = ids_bt.shape[1]
    is_start_bt = jnp.pad(ids_bt[:, 1:] != ids_bt[:, :-1], ((0, 0), (1, 0)))
    run_bt = jnp.cumsum(is_start_bt, axis=1)
    run_n = jnp.arange(limit + 1)
    offsets_bn = jnp.sum(run_bt[:, None] < run_n[None, :, None], 2, dtype=jnp.int32)
    lengths_bm = jnp.diff(offsets_bn)
    exists_bm = lengths_bm > 0

    ids_bm = jnp.take_along_axis(ids_bt, offsets_bn[:, :-1], axis=1, mode="clip")
    is_equal_bmm = ids_bm[:, :, None] == ids_bm[:, None, :]
    is_repeated = jnp.any(jnp.tril(is_equal_bmm, -1) & exists_bm[:, :, None])
    is_complete = jnp.all(offsets_bn[:, -1] == t) & ~is_repeated

    exists_bn = jnp.pad(exists_bm, ((0, 0), (1, 0)), constant_values=True)
    lengths_bm = jnp.where(exists_bm, lengths_bm, -1)
    return lengths_bm, jnp.where(exists_bn, offsets_bn, -1), is_complete


def _pad(x_bthe: Array, length_multiple: int) -> Array:
    """Pads the sequence and each head with zeros, which change no logit."""
    _, t, _, e = x_bthe.shape
    padding = ((0, 0), (0, -t % length_multiple), (0, 0), (0, -e % HEAD_MULTIPLE))
    return jnp.pad(x_bthe, padding)


@jax.custom_vjp
def _zero_padding_gradient(x_bske: Array, lengths_b: Array) -> Array:
    """Returns x; cuDNN skips the keys past a length, and may leave their gradient."""
    return x_bske


def _zero_padding(lengths_b: Array, dx_bske: Array) -> tuple[Array, None]:
    is_used_bs = jnp.arange(dx_bske.shape[1])[None] < lengths_b[:, None]
    return jnp.where(is_used_bs[:, :, None, None], dx_bske, 0), None


_zero_padding_gradient.defvjp(lambda x, lengths: (x, lengths), _zero_padding)


def _reject_softcap(softcap: float | None) -> None:
    if softcap is not None:
        raise NotImplementedError("it has no soft cap")
