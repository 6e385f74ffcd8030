"""The gated delta rule (Yang et al. 2024, arXiv 2412.06464), the mixer of Qwen3.5.

Each head keeps a matrix S that maps keys to values. A token lets it decay, and then
moves the value that is stored for its key towards its own, by the fraction beta:

    S <- decay S;  S <- S + beta k (v - k S);  output = q S

Shape suffixes: b batch, t sequence, d width, h value heads, e key size, v value size,
m convolved channels, w the convolution's earlier tokens, n chunks, c chunk length.
"""

from functools import partial
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int

from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.initializers import fan_in_normal
from jaxlab.models.layer_sizes import DeltaSizes
from jaxlab.models.layers import Linear, RMSNorm, get_param
from jaxlab.parallel.mesh import constrain

CHUNK = 64
"""The tokens that are computed together, as matmuls; a power of two."""
UNIT_EPS = 1e-6
"""Keeps a zero query or key from being divided by zero."""


class DeltaCache(NamedTuple):
    """All that a layer remembers of earlier tokens."""

    recent_bwm: Float[Array, "b w m"]
    """The last inputs of the convolution."""
    state_bhev: Float[Array, "b h e v"]


def empty_delta_cache(sizes: DeltaSizes, rows: int, dtype: Any) -> DeltaCache:
    """Returns the cache before the first token."""
    state = (rows, sizes.value_heads, sizes.key_dim, sizes.value_dim)
    recent = (rows, sizes.conv - 1, sizes.channels)
    return DeltaCache(jnp.zeros(recent, dtype), jnp.zeros(state, jnp.float32))


class DeltaRule(nn.Module):
    """Projections, a causal convolution, the delta rule and a gated norm."""

    model: GPTSizes
    sizes: DeltaSizes

    @nn.compact
    def __call__(
        self,
        x_btd: Float[Array, "b t d"],
        cache: DeltaCache | None,
        segments_bt: Int[Array, "b t"] | None,
        lengths_b: Int[Array, " b"] | None,
    ) -> tuple[Float[Array, "b t d"], DeltaCache]:
        """Returns the output, and the cache after `lengths_b` tokens."""
        sizes = self.sizes
        b, t, width = x_btd.shape
        if cache is None:
            cache = empty_delta_cache(sizes, b, x_btd.dtype)
        rows_bt = _number_rows(segments_bt, (b, t))
        lengths_b = jnp.full(b, t) if lengths_b is None else lengths_b

        def project(name: str, features: int) -> Array:
            return Linear(features, ("embed", "heads"), name=name)(x_btd)

        history_btm = jnp.concatenate(
            [cache.recent_bwm, project("qkv", sizes.channels)], axis=1
        )
        shape = (sizes.conv, sizes.channels)
        taps_wm = self._get_float32("conv", fan_in_normal(1.0), shape)
        qkv_btm = nn.silu(_convolve(history_btm, taps_wm, rows_bt))
        last = partial(jax.lax.dynamic_slice_in_dim, slice_size=sizes.conv - 1)
        recent_bwm = jax.vmap(last)(history_btm, lengths_b)

        heads = sizes.value_heads
        step_bias_h = self._get_float32("step_bias", _init_step_bias, (heads,))
        log_rate_h = self._get_float32("log_rate", _init_log_rate, (heads,))
        step_bth = nn.softplus(project("step", heads) + step_bias_h[None, None])
        log_decay_bth = -jnp.exp(log_rate_h)[None, None] * step_bth
        beta_bth = nn.sigmoid(project("beta", heads).astype(jnp.float32))
        # Padding neither writes nor decays.
        is_token_bt1 = (jnp.arange(t)[None] < lengths_b[:, None])[..., None]
        out_bthv, state_bhev = apply_delta_rule(
            *_split_heads(sizes, qkv_btm),
            jnp.where(is_token_bt1, log_decay_bth, 0),
            jnp.where(is_token_bt1, beta_bth, 0),
            rows_bt,
            cache.state_bhev,
        )

        out_bthv = RMSNorm(self.model.norm_eps, name="norm")(out_bthv)
        gate_btf = nn.silu(project("gate", heads * sizes.value_dim))
        out_btf = (out_bthv.reshape(b, t, -1) * gate_btf).astype(x_btd.dtype)
        out = Linear(width, ("heads", "embed"), 1 / (2 * self.model.layers), name="out")
        return out(out_btf), DeltaCache(recent_bwm, state_bhev)

    def _get_float32(self, name: str, init: Any, shape: tuple[int, ...]) -> Array:
        return get_param(self, name, init, shape, (None,) * len(shape), jnp.float32)


def _init_log_rate(key: Array, shape: tuple[int, ...]) -> Array:
    """Draws the heads' rates of decay, as Mamba-2 does."""
    return jnp.log(jax.random.uniform(key, shape, minval=1, maxval=16))


def _init_step_bias(key: Array, shape: tuple[int, ...]) -> Array:
    """Draws biases whose softplus is from about 0.001 to 0.1, as Mamba-2 does."""
    return jax.random.uniform(key, shape, minval=jnp.log(1e-3), maxval=jnp.log(0.1))


def _number_rows(segments_bt: Array | None, shape: tuple[int, int]) -> Array:
    """Numbers the packed rows of each sequence from 0, which continues the cache."""
    if segments_bt is None:
        return jnp.zeros(shape, jnp.int32)
    segments_bt = jnp.asarray(segments_bt)
    changes_bt = jnp.diff(segments_bt, axis=1, prepend=segments_bt[:, :1]) != 0
    return jnp.cumsum(changes_bt, axis=1)


def _convolve(history_btm: Array, taps_wm: Array, rows_bt: Array) -> Array:
    """Convolves each channel causally, within a row; the history starts earlier."""
    t = rows_bt.shape[1]
    history_rows_bt = jnp.pad(rows_bt, ((0, 0), (len(taps_wm) - 1, 0)))
    total_btm = jnp.zeros((), jnp.float32)
    for start, tap_m in enumerate(taps_wm):
        is_own_bt = history_rows_bt[:, start : start + t] == rows_bt
        term_btm = history_btm[:, start : start + t] * tap_m[None, None]
        total_btm += jnp.where(is_own_bt[..., None], term_btm, 0)
    return total_btm


def _split_heads(sizes: DeltaSizes, qkv_btm: Array) -> tuple[Array, Array, Array]:
    """Returns the scaled queries, unit keys and values of each value head."""
    b, t, _ = qkv_btm.shape
    keys = sizes.key_heads * sizes.key_dim
    q_btf, k_btf, v_btf = jnp.split(qkv_btm, (keys, 2 * keys), axis=-1)

    def normalize(x_btf: Array) -> Array:
        x_btke = x_btf.reshape(b, t, sizes.key_heads, -1)
        x_btke *= jax.lax.rsqrt(jnp.sum(x_btke**2, -1, keepdims=True) + UNIT_EPS)
        return jnp.repeat(x_btke, sizes.value_heads // sizes.key_heads, axis=2)

    q_bthe = normalize(q_btf) * sizes.key_dim**-0.5
    v_bthv = v_btf.reshape(b, t, sizes.value_heads, -1)
    shard = lambda x: constrain(x, "batch", None, "heads", None)  # noqa: E731
    return shard(q_bthe), shard(normalize(k_btf)), shard(v_bthv)


def apply_delta_rule(
    q_bthe: Float[Array, "b t h e"],
    k_bthe: Float[Array, "b t h e"],
    v_bthv: Float[Array, "b t h v"],
    log_decay_bth: Float[Array, "b t h"],
    beta_bth: Float[Array, "b t h"],
    rows_bt: Int[Array, "b t"],
    state_bhev: Float[Array, "b h e v"],
) -> tuple[Float[Array, "b t h v"], Float[Array, "b h e v"]]:
    """Applies the rule in chunks; returns the outputs and the last state.

    `rows_bt` numbers the packed rows from 0, and the state is zero when it changes.
    """
    b, t, h, _ = q_bthe.shape
    size = min(CHUNK, 1 << (t - 1).bit_length())

    def split(x: Array, mode: str = "constant") -> Array:
        """Pads with tokens that change nothing; returns [n, b, h, c, ...]."""
        x = jnp.pad(x, [(0, 0), (0, -t % size), *[(0, 0)] * (x.ndim - 2)], mode)
        return jnp.moveaxis(x.reshape(b, -1, size, *x.shape[2:]), (1, 2), (0, 3))

    rows_nb1c = split(rows_bt[..., None], "edge")
    previous_nb11 = jnp.pad(rows_nb1c[:-1, ..., -1:], [(1, 0), *[(0, 0)] * 3])
    chunks = _prepare_chunks(
        *map(split, (q_bthe, k_bthe, v_bthv, log_decay_bth, beta_bth)),
        rows_nb1c,
        rows_nb1c == previous_nb11,
    )
    # Under `shard_map`, this makes the first state vary as the later ones do.
    state_bhev += jnp.zeros_like(chunks.decay)[0]
    state_bhev, out_nbhcv = jax.lax.scan(_apply_chunk, state_bhev, chunks)
    out_bthv = jnp.moveaxis(out_nbhcv, (0, 3), (1, 2)).reshape(
        b, -1, h, v_bthv.shape[3]
    )
    return out_bthv[:, :t], state_bhev


class _Chunk(NamedTuple):
    """A chunk's effect, as linear maps of the state S before it.

    Its tokens add the values U = `values_cv` - `recall_ce` S to the state.
    """

    values_cv: Array
    recall_ce: Array
    read_ce: Array
    """The outputs are `read_ce` S + `scores_cc` U."""
    scores_cc: Array
    decay: Array
    """The next state is `decay` S + `write_ec` U."""
    write_ec: Array


@partial(jax.checkpoint, prevent_cse=False)
def _prepare_chunks(
    q_ce: Array,
    k_ce: Array,
    v_cv: Array,
    log_decay_c: Array,
    beta_c: Array,
    rows_c: Array,
    continues_c: Bool[Array, "..."],
) -> _Chunk:
    """Computes all that needs no state, for any leading axes; section 3.3 of the paper.

    `continues_c` marks the tokens in the row with which the previous chunk ended.
    """
    total_c = jnp.cumsum(log_decay_c, axis=-1)
    is_causal_cc = jnp.tril(rows_c[..., None] == rows_c[..., None, :])
    log_decay_cc = total_c[..., None] - total_c[..., None, :]
    decay_cc = jnp.exp(jnp.where(is_causal_cc, log_decay_cc, -jnp.inf))
    carried_c1 = jnp.where(continues_c, jnp.exp(total_c), 0)[..., None]
    beta_c1 = beta_c[..., None]
    # A token's correction depends on those of the earlier ones: a triangular system.
    solve_cc = _invert_unit_triangle(beta_c1 * (k_ce @ k_ce.mT) * decay_cc)
    return _Chunk(
        values_cv=solve_cc @ (beta_c1 * v_cv),
        recall_ce=solve_cc @ (beta_c1 * carried_c1 * k_ce),
        read_ce=carried_c1 * q_ce,
        scores_cc=(q_ce @ k_ce.mT) * decay_cc,
        decay=carried_c1[..., -1:, :],
        write_ec=k_ce.mT * decay_cc[..., -1:, :],
    )


def _apply_chunk(state_ev: Array, chunk: _Chunk) -> tuple[Array, Array]:
    added_cv = chunk.values_cv - chunk.recall_ce @ state_ev
    out_cv = chunk.read_ce @ state_ev + chunk.scores_cc @ added_cv
    return chunk.decay * state_ev + chunk.write_ec @ added_cv, out_cv


def _invert_unit_triangle(a_cc: Array) -> Array:
    """Returns the inverse of the identity plus the part of `a_cc` below its diagonal.

    It inverts diagonal blocks of twice the size in each round. Unlike a power series,
    that stays accurate when keys repeat.
    """
    rows_cc = jax.lax.broadcasted_iota(jnp.int32, a_cc.shape, a_cc.ndim - 2)
    columns_cc = rows_cc.mT
    inverse_cc = (rows_cc == columns_cc).astype(a_cc.dtype)
    for level in range(a_cc.shape[-1].bit_length() - 1):
        row_cc, column_cc = rows_cc >> level, columns_cc >> level
        is_corner_cc = (row_cc == column_cc + 1) & (row_cc % 2 == 1)
        inverse_cc -= inverse_cc @ jnp.where(is_corner_cc, a_cc, 0) @ inverse_cc
    return inverse_cc
