"""The attention layer of the built-in language model.

Shape suffixes: b batch, t sequence, s keys, d width, h query heads, k KV heads, e head
dimension, l layers.
"""

from functools import partial
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from jaxtyping import Array

from jaxlab.models import kernels, kv_cache
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.layer_sizes import AttentionSizes
from jaxlab.models.layers import Linear, RMSNorm, get_param
from jaxlab.models.rotary import RopeTables, apply_rope, grow_queries
from jaxlab.parallel.collectives import gather_sequence, scatter_sequence
from jaxlab.parallel.mesh import constrain


class KeysAndValues(NamedTuple):
    """A layer's keys and values, for the later layers that share them."""

    k_btke: Array
    v_btke: Array


class Attention(nn.Module):
    """Causal grouped-query attention with rotary embeddings (arXiv 2305.13245)."""

    model: GPTSizes
    sizes: AttentionSizes
    by_hand: bool = False
    windows: tuple[int | None, ...] = ()
    """Each layer's window, if the module stands for all layers of a scan."""

    @nn.compact
    def __call__(
        self,
        x_btd: Array,
        cache: Any,
        turn_bte: RopeTables | None,
        mask_bts: Array | None,
        positions_bt: Any,
        segments_bt: Any,
        layer: int | Array,
    ) -> tuple[Array, Any]:
        """Returns the output, and the updated cache or else `KeysAndValues`.

        With `shares_kv`, `cache` is that result of an earlier layer.
        """
        sizes = self.sizes
        x_btd = gather_sequence(x_btd, self.by_hand)
        b, t, width = x_btd.shape
        q_bthe, gate_bthe, kv = self._project(x_btd, turn_bte)
        q_bthe = grow_queries(q_bthe, sizes.rope, positions_bt)
        options: dict[str, Any] = dict(scale=sizes.scale, softcap=sizes.softcap)
        if sizes.sinks:
            zeros = nn.initializers.zeros
            shape = (sizes.heads,)
            sinks_h = get_param(self, "sinks", zeros, shape, (None,), x_btd.dtype)
            options["sinks_h"] = sinks_h
        if isinstance(cache, KeysAndValues):
            kv = cache
            cache = None

        def attend(
            window: int | None, q_bthe: Array, kv: Any, cache: Any
        ) -> tuple[Array, Any]:
            if cache is not None:
                if kv is not None:
                    cache = kv_cache.write(
                        cache, kv.k_btke, kv.v_btke, layer, positions_bt
                    )
                place = cache, layer, positions_bt
                return kv_cache.attend(q_bthe, *place, window=window, **options), cache
            mask = kernels.Mask(causal=True, window=window, segments_bt=segments_bt)
            if mask_bts is not None:
                mask = kernels.Mask(allowed_bts=mask_bts)
            return kernels.attention(
                q_bthe, kv.k_btke, kv.v_btke, mask, **options
            ), None

        if len(set(self.windows)) <= 1:
            out_bthe, cache = attend(sizes.window, q_bthe, kv, cache)
        else:  # branch, so that each window size stays static
            has_window_l = jnp.array([window is not None for window in self.windows])
            attend_window = partial(attend, self.model.window)
            attend_all = partial(attend, None)
            out_bthe, cache = jax.lax.cond(
                has_window_l[layer], attend_window, attend_all, q_bthe, kv, cache
            )
        if gate_bthe is not None:
            out_bthe *= nn.sigmoid(gate_bthe)

        # Each layer adds to the residual stream twice, so this bounds its variance.
        variance = 1 / (2 * self.model.layers)
        out = Linear(
            width,
            ("heads", "embed"),
            variance,
            by_hand=self.by_hand,
            bias=sizes.out_bias,
            name="out",
        )
        y_btd = scatter_sequence(out(out_bthe.reshape(b, t, -1)), self.by_hand)
        return y_btd, kv if cache is None else cache

    @nn.nowrap
    def _project(
        self, x_btd: Array, turn_bte: RopeTables | None
    ) -> tuple[Array, Array | None, KeysAndValues | None]:
        """Returns the queries, and any gate of the output, keys and values."""
        sizes = self.sizes
        b, t, _ = x_btd.shape
        norm = partial(RMSNorm, self.model.norm_eps)
        queries = sizes.heads * sizes.head_dim
        keys = sizes.kv_heads * sizes.head_dim

        def project(name: str, features: int, axis: str) -> Array:
            linear = partial(Linear, by_hand=self.by_hand, bias=sizes.qkv_bias)
            return linear(features, ("embed", axis), name=name)(x_btd)

        def split_heads(y: Array, axis: str) -> Array:
            y = y.reshape(b, t, -1, sizes.head_dim)
            return constrain(y, "batch", None, axis, None)

        def normalize_and_turn(name: str, y: Array, axis: str) -> Array:
            if sizes.qk_norm == "heads":
                y = norm(name=name)(y.reshape(b, t, -1))
            y = split_heads(y, axis)
            if sizes.qk_norm == "head":
                y = norm(name=name)(y)
            return y if turn_bte is None else apply_rope(y, turn_bte)

        if sizes.fused:
            qkv = project("qkv", queries + 2 * keys, "heads")
            q, k, v = jnp.split(qkv, (queries, queries + keys), axis=-1)
        else:
            q = project("q", queries * (1 + sizes.gated), "heads")
            k = None if sizes.shares_kv else project("k", keys, "kv_heads")
            has_values = not (sizes.shares_kv or sizes.values_are_keys)
            v = project("v", keys, "kv_heads") if has_values else k
        gate_bthe = None
        if sizes.gated:
            q, gate_bthe = jnp.split(q.reshape(b, t, sizes.heads, -1), 2, axis=-1)
        q_bthe = normalize_and_turn("q_norm", q, "heads")
        if k is None or v is None:
            return q_bthe, gate_bthe, None
        k_btke = normalize_and_turn("k_norm", k, "kv_heads")
        v_btke = split_heads(v, "kv_heads")
        if sizes.value_norm:
            v_btke = norm(has_scale=False, name="v_norm")(v_btke)
        return q_bthe, gate_bthe, KeysAndValues(k_btke, v_btke)
