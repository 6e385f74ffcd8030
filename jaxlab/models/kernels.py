"""Backend-specific kernels: matmul, RoPE and attention.

Accelerators use JAX's implementations (cuDNN flash attention on NVIDIA GPUs, splash
attention on TPUs). On XLA:CPU, the transposes that autodiff emits become strided
elementwise loops that cost more than the matmuls, so custom VJPs avoid them.
`plain=True` selects JAX's implementation, which the tests use as the reference.

The loss, the softmax, RMSNorm and GELU need no custom gradients for speed: each saved
at most 2% of a small step's CPU time.

Shape suffixes: b batch, t queries, s keys, h query heads, k KV heads, g query heads per
KV head, m = g x t, e head dimension.
"""

from collections.abc import Callable
from functools import cache, partial
from itertools import pairwise
from typing import Any, Literal

import jax
import jax.numpy as jnp
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jaxtyping import Array, Bool, Float, Int

from jaxlab._compat import get_target_device
from jaxlab.data.prefixes import PrefixTree
from jaxlab.models import splash
from jaxlab.models.sharded_attention import map_over_devices, shards_evenly
from jaxlab.parallel.mesh import constrain, get_target_platform
from jaxlab.system.device_specs import is_before_ampere

MASKED = -1e30  # finite, so that a fully masked row does not become NaN
PAGE_BYTES = 4096
CACHE_LINE_BYTES = 64
MIN_BLOCK_QUERIES = 128
"""The minimum number of queries in a block of block-causal attention on CPU."""
MAX_QUERY_BLOCKS = 4
"""The maximum number of such blocks."""
SAVED_ATTENTION = "saved_attention"
"""Names the results of the CPU's attention that remat saves along with matmuls."""
MAX_SAVED_KEYS = 512
"""Attention weights over more keys are recomputed, since they grow quadratically."""


def on_cpu() -> bool:
    """Returns whether the program being traced is for the CPU."""
    return get_target_platform() == "cpu"


def matmul(
    x: Float[Array, "*rows d"], w: Float[Array, "d f"], plain: bool | None = None
) -> Float[Array, "*rows f"]:
    """Computes `x @ w` in x's dtype, with a custom VJP on CPU."""
    if plain if plain is not None else not on_cpu():
        return x @ w
    d, f = w.shape
    y = _matmul(*_pad_against_aliasing(x.reshape(-1, d), w))
    return y[:, :f].reshape(*x.shape[:-1], f)


def _pad_against_aliasing(x: Array, w: Array) -> tuple[Array, Array]:
    """Zero-pads the operands if rows of x or x @ w are a multiple of the page size.

    A column of such a matrix maps to one CPU cache set, which slows the matmul by up to
    a third. XLA fuses the padding of x into adjacent loops, but copies w, so this pays
    off only with many rows and an unsharded w.
    """
    (rows, d) = x.shape
    f = w.shape[1]

    def padding(width: int, other: int) -> int:
        aliased = width * x.dtype.itemsize % PAGE_BYTES == 0
        line = CACHE_LINE_BYTES // x.dtype.itemsize
        return line if aliased and rows >= 4 * other else 0

    pad_d = padding(d, f)
    pad_f = padding(f, d)
    if not (pad_d or pad_f) or jax.sharding.get_abstract_mesh().size > 1:
        return x, w
    return jnp.pad(x, ((0, 0), (0, pad_d))), jnp.pad(w, ((0, pad_d), (0, pad_f)))


@jax.custom_vjp
def _matmul(x, w):
    return x @ w


def _matmul_forward(x, w):
    return x @ w, (x, w)


def _matmul_backward(residuals, dy):
    x, w = residuals
    # Without the barrier XLA recomputes dy in the layout that it prefers for dw.
    dy = lax.optimization_barrier(dy)
    dx = lax.dot_general(dy, w, (((1,), (1,)), ((), ())))
    # XLA:CPU is slow to read a left operand transposed, so the narrower one is copied.
    # The barriers stop it from folding the transposes back into the matmul.
    if x.shape[1] <= dy.shape[1]:
        dw = lax.optimization_barrier(x.T) @ dy
    else:
        dw = lax.optimization_barrier(lax.optimization_barrier(dy.T) @ x).T
    return dx, dw


_matmul.defvjp(_matmul_forward, _matmul_backward)


def rotate_halves(
    x_bthe: Float[Array, "b t h e"],
    cos_bt1e: Float[Array, "#b t 1 e"],
    sin_bt1e: Float[Array, "#b t 1 e"],
) -> Float[Array, "b t h e"]:
    """Computes `x * cos + x' * sin`, where x' swaps the halves of each head.

    The two halves of `sin` have opposite signs. No gradient flows to `cos` or `sin`.
    """
    if not on_cpu():
        return _rotate(x_bthe, cos_bt1e, sin_bt1e)
    # Transpose to the layout of `attention` first: XLA:CPU vectorizes the roll and the
    # transpose separately, but not when they are fused.
    x_bhte, cos, sin = (x.swapaxes(1, 2) for x in (x_bthe, cos_bt1e, sin_bt1e))
    return _rotate(lax.optimization_barrier(x_bhte), cos, sin).swapaxes(1, 2)


@jax.custom_vjp
def _rotate(x, cos, sin):
    swapped = jnp.roll(x, x.shape[-1] // 2, axis=-1)
    if on_cpu():
        swapped = lax.optimization_barrier(swapped)
    return x * cos + swapped * sin


def _rotate_backward(residuals, dy):
    cos, sin = residuals
    return _rotate(dy, cos, -sin), None, None  # a rotation's transpose is its inverse


_rotate.defvjp(lambda x, cos, sin: (_rotate(x, cos, sin), (cos, sin)), _rotate_backward)


def causal_mask(
    positions_bt: Int[Array, "#b t"],
    slots_bs: Int[Array, "#b s"],
    segments_bt: Int[Array, "#b t"] | PrefixTree | None = None,
    window: int | None = None,
) -> Bool[Array, "_ t s"]:
    """Returns the causal attention mask, limited to segments and a sliding window."""
    mask_bts = slots_bs[:, None, :] <= positions_bt[:, :, None]
    if isinstance(segments_bt, PrefixTree):
        mask_bts &= positions_bt[:, :, None] < segments_bt.stops[:, None, :]
        positions_bt = slots_bs = segments_bt.positions  # a window spans one row
    elif segments_bt is not None:
        mask_bts &= segments_bt[:, :, None] == segments_bt[:, None, :]
    if window is not None:
        mask_bts &= slots_bs[:, None, :] > positions_bt[:, :, None] - window
    return mask_bts


def attention(
    q_bthe: Float[Array, "b t h e"],
    k_bske: Float[Array, "b s k e"],
    v_bske: Float[Array, "b s k e"],
    mask_bts: Bool[Array, "#b t s"] | None = None,
    plain: bool | None = None,
    *,
    segments_bt: Int[Array, "b t"] | PrefixTree | None = None,
    window: int | None = None,
    scale: float | None = None,
    softcap: float | None = None,
) -> Float[Array, "b t h e"]:
    """Computes grouped-query scaled dot-product attention, with a float32 softmax.

    Args:
        q_bthe: queries; head i uses KV head i // (h / k).
        k_bske: keys.
        v_bske: values.
        mask_bts: the attention mask; None: causal, with `segments_bt` and `window`.
        plain: use JAX's implementation, not the CPU kernel; None: except on CPU.
        segments_bt: segment ids, which attention does not cross, or a prefix tree.
            Splash attention cannot take a tree, so the trainer makes none on TPU.
        window: sliding window size, the current token included; None: full attention.
        scale: multiplier of the attention logits; None: 1 / sqrt(e).
        softcap: soft cap (tanh) of the attention logits.
    """
    e = q_bthe.shape[-1]
    factor: float = scale or e**-0.5
    qkv = (q_bthe, k_bske, v_bske)
    causal = mask_bts is None
    if plain is None:
        plain = not on_cpu()
    platform = get_target_platform()
    may_splash = (
        plain and causal and platform == "tpu" and splash.is_supported(*qkv[:2])
    )
    if may_splash and not isinstance(segments_bt, PrefixTree):
        scaled_bthe = (q_bthe.astype(jnp.float32) * factor).astype(q_bthe.dtype)
        return splash.splash_attention(
            scaled_bthe, k_bske, v_bske, segments_bt, window=window, softcap=softcap
        )
    if plain and causal and platform == "gpu" and softcap is None:
        flash = partial(flash_attention, window=window, scale=factor)
        if (out_bthe := _try_cudnn(flash, qkv, segments_bt)) is not None:
            return out_bthe
    if mask_bts is None and (segments_bt is not None or window is not None):
        time_1t = jnp.arange(q_bthe.shape[1])[None]
        mask_bts = causal_mask(time_1t, time_1t, segments_bt, window)
    if plain and softcap is None:
        mask_b1ts = None if mask_bts is None else mask_bts[:, None]
        return jax.nn.dot_product_attention(
            *qkv, mask=mask_b1ts, is_causal=mask_bts is None, scale=factor
        )
    b, t, h, e = q_bthe.shape
    s, k = k_bske.shape[1:3]
    if mask_bts is None:
        mask_bts = jnp.tril(jnp.ones((1, t, s), bool))
    if softcap is not None:
        return _softcap_attention(q_bthe * factor, k_bske, v_bske, mask_bts, softcap)
    # Keep batch and KV heads as separate dimensions so that both can stay sharded.
    # Queries that share a KV head form the rows of one matrix.
    q_bkgte = q_bthe.swapaxes(1, 2).reshape(b, k, h // k, t, e)
    k_bkse = k_bske.swapaxes(1, 2)
    v_bkse = v_bske.swapaxes(1, 2)
    # Each block of queries skips the keys that the causal mask hides from all of it.
    blocks = min(max(t // MIN_BLOCK_QUERIES, 1), MAX_QUERY_BLOCKS) if causal else 1
    outputs = []
    for start, stop in pairwise(t * i // blocks for i in range(blocks + 1)):
        num_keys = stop if causal else s
        out_bkme = _attention(
            q_bkgte[:, :, :, start:stop].reshape(b, k, -1, e) * factor,
            k_bkse[:, :, :num_keys],
            v_bkse[:, :, :num_keys],
            mask_bts[:, start:stop, :num_keys],
        )
        outputs.append(out_bkme.reshape(b, k, h // k, -1, e))
    return jnp.concatenate(outputs, axis=3).reshape(b, h, t, e).swapaxes(1, 2)


def flash_attention(
    q_bthe: Float[Array, "b t h e"],
    k_btke: Float[Array, "b t k e"],
    v_btke: Float[Array, "b t k e"],
    segments_bt: Int[Array, "b t"] | PrefixTree | None = None,
    *,
    window: int | None = None,
    scale: float | None = None,
    implementation: Literal["cudnn", "xla"] = "cudnn",
) -> Float[Array, "b t h e"]:
    """Computes causal self-attention with cuDNN's flash attention.

    The attention logits are never materialized. Segments are passed as a half-precision
    mask shared by all heads, since JAX accepts segment offsets only through private
    functions and for a fixed number of segments.
    """
    mask_b1tt = None
    if segments_bt is not None:
        time_1t = jnp.arange(q_bthe.shape[1])[None]
        mask_btt = causal_mask(time_1t, time_1t, segments_bt, window)
        mask_b1tt = constrain(mask_btt, "batch", None, None)[:, None]
        window = None  # cuDNN takes a mask or a window
    return jax.nn.dot_product_attention(
        q_bthe,
        k_btke,
        v_btke,
        mask=mask_b1tt,
        is_causal=True,
        scale=scale,
        local_window_size=None if window is None else (window - 1, 0),
        implementation=implementation,
    )


def _try_cudnn(
    flash: Callable[..., Array], qkv: tuple[Array, ...], segments_bt: Any
) -> Array | None:
    """Calls `flash` on the current mesh; returns None if cuDNN cannot run there."""
    shapes = tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in qkv)
    if not _cudnn_supports(get_target_device(), shapes, segments_bt is not None):
        return None
    mesh = jax.sharding.get_abstract_mesh()
    (q, k, v) = qkv
    if mesh.size == 1 or len(mesh.manual_axes) == len(mesh.axis_names):
        return flash(q, k, v, segments_bt)
    if shards_evenly(len(q), k.shape[2]):
        return map_over_devices(flash, q, k, v, segments_bt)
    # JAX's own partitioning of the kernel fails if only some axes are manual.
    return None if mesh.manual_axes else flash(q, k, v, segments_bt)


@cache
def _cudnn_supports(
    device: Any, qkv: tuple[jax.ShapeDtypeStruct, ...], segments: bool
) -> bool:
    """Returns whether cuDNN has forward and backward kernels for a GPU and shapes."""
    if is_before_ampere(device):  # which JAX does not check
        return False
    b, t = qkv[0].shape[:2]
    segment_shape = (jax.ShapeDtypeStruct((b, t), jnp.int32),) if segments else ()

    def total(*args):
        return flash_attention(*args).astype(jnp.float32).sum()

    try:
        jax.eval_shape(jax.grad(total), *qkv, *segment_shape)
    except RuntimeError, ValueError:  # cuDNN is missing; unsupported shapes
        return False
    return True


def _softcap_attention(q_bthe, k_bske, v_bske, mask_bts, softcap):
    b, t, h, e = q_bthe.shape
    k = k_bske.shape[2]
    q_btkge = q_bthe.reshape(b, t, k, h // k, e)
    logits_bkgts = jnp.einsum(
        "btkge,bske->bkgts", q_btkge, k_bske, preferred_element_type=jnp.float32
    )
    logits_bkgts = softcap * jnp.tanh(logits_bkgts / softcap)
    logits_bkgts = jnp.where(mask_bts[:, None, None], logits_bkgts, MASKED)
    weights_bkgts = jax.nn.softmax(logits_bkgts).astype(v_bske.dtype)
    return jnp.einsum("bkgts,bske->btkge", weights_bkgts, v_bske).reshape(b, t, h, e)


@jax.custom_vjp
def _attention(q_bkme, k_bkse, v_bkse, mask_bts):
    return _attention_forward(q_bkme, k_bkse, v_bkse, mask_bts)[0]


def _attention_forward(q_bkme, k_bkse, v_bkse, mask_bts):
    b, k, m, _ = q_bkme.shape
    t, s = mask_bts.shape[1:]
    logits_bkms = _bmm(q_bkme, k_bkse, 3, 3, preferred_element_type=jnp.float32)
    logits_bkgts = logits_bkms.reshape(b, k, m // t, t, s)
    logits_bkgts = jnp.where(mask_bts[:, None, None], logits_bkgts, MASKED)
    weights_bkms = jax.nn.softmax(logits_bkgts).reshape(b, k, m, s)
    weights_bkms = weights_bkms.astype(v_bkse.dtype)
    if s <= MAX_SAVED_KEYS:
        weights_bkms = checkpoint_name(weights_bkms, SAVED_ATTENTION)
    out_bkme = checkpoint_name(_bmm(weights_bkms, v_bkse, 3, 2), SAVED_ATTENTION)
    return out_bkme, (q_bkme, k_bkse, v_bkse, weights_bkms, out_bkme)


def _attention_backward(residuals, dout_bkme):
    q_bkme, k_bkse, v_bkse, weights_bkms, out_bkme = residuals
    dout_bkme = lax.optimization_barrier(dout_bkme)
    dv_bkse = _transposed_matmul(weights_bkms, dout_bkme)
    dweights_bkms = _bmm(dout_bkme, v_bkse, 3, 3, preferred_element_type=jnp.float32)
    # sum_s dweights * weights, computed from the output
    dot_bkm1 = jnp.sum(dout_bkme.astype(jnp.float32) * out_bkme, axis=-1, keepdims=True)
    dlogits_bkms = (weights_bkms * (dweights_bkms - dot_bkm1)).astype(q_bkme.dtype)
    dlogits_bkms = lax.optimization_barrier(dlogits_bkms)
    dq_bkme = _bmm(dlogits_bkms, k_bkse, 3, 2)
    dk_bkse = _transposed_matmul(dlogits_bkms, q_bkme)
    return dq_bkme, dk_bkse, dv_bkse, None


def _bmm(a, b, a_dim, b_dim, **options):
    """Computes a matmul batched over the leading [b, k] dimensions."""
    dims = (((a_dim,), (b_dim,)), ((0, 1), (0, 1)))
    return lax.dot_general(a, b, dims, **options)


def _transposed_matmul(a_bkms, b_bkme):
    """Computes a^T b as (b^T a)^T, so that only the small operand is transposed."""
    b_bkem = lax.optimization_barrier(b_bkme.swapaxes(2, 3))
    out_bkes = lax.optimization_barrier(_bmm(b_bkem, a_bkms, 3, 2))
    return out_bkes.swapaxes(2, 3)


_attention.defvjp(_attention_forward, _attention_backward)
