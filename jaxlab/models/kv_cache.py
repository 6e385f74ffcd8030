"""The KV cache, and attention that updates it.

Shape suffixes: l layers, b batch, t sequence, s cache slots, k KV heads, h query heads,
e head dimension.
"""

from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
from jaxtyping import Array, Float, Int

from jaxlab.models import kernels
from jaxlab.models.gpt_sizes import GPTSizes


class KVCache(NamedTuple):
    """The keys and values of all layers, stacked; slot i holds position i."""

    k_lbske: Float[Array, "l b s k e"]
    v_lbske: Float[Array, "l b s k e"]


class LayerCache(NamedTuple):
    """One layer's keys and values, in the layout that XLA:CPU multiplies directly.

    A slice of a `KVCache` would be transposed at every step, which takes longer than
    the attention itself.
    """

    k_bkse: Float[Array, "b k s e"]
    v_bkse: Float[Array, "b k s e"]


Caches = KVCache | tuple[LayerCache, ...]
"""A stacked cache, as `scan` needs, or one cache per layer."""


def empty_cache(model: GPTSizes, rows: int, slots: int) -> KVCache:
    """Returns a zeroed KV cache for `rows` sequences of `slots` positions."""
    assert model.kv_heads and model.head_dim, "resolve the config first"
    shape = (model.layers, rows, slots, model.kv_heads, model.head_dim)
    return KVCache(jnp.zeros(shape, model.dtype), jnp.zeros(shape, model.dtype))


def empty_backend_cache(model: GPTSizes, rows: int, slots: int) -> Caches:
    """Returns an empty cache in the fastest layout for the current backend."""
    if model.scan or not kernels.on_cpu():
        return empty_cache(model, rows, slots)
    assert model.kv_heads and model.head_dim, "resolve the config first"
    shape = rows, model.kv_heads, slots, model.head_dim
    zeros = partial(jnp.zeros, shape, model.dtype)
    return tuple(LayerCache(zeros(), zeros()) for _ in range(model.layers))


def get_layer_cache(cache: Caches, layer: int) -> KVCache | LayerCache:
    """Returns the cache to pass to `cached_attention` for a static layer index."""
    return cache if isinstance(cache, KVCache) else cache[layer]


def set_layer_cache(cache: Caches, layer: int, updated: Any) -> Caches:
    """Returns `cache` with one layer's updated cache substituted."""
    if isinstance(cache, KVCache):
        return updated
    return *cache[:layer], updated, *cache[layer + 1 :]


def cached_attention(
    q_bthe: Float[Array, "b t h e"],
    k_btke: Float[Array, "b t k e"],
    v_btke: Float[Array, "b t k e"],
    cache: KVCache | LayerCache,
    layer: int | Array,
    positions_bt: Int[Array, "b t"],
    **options: Any,
) -> tuple[Float[Array, "b t h e"], KVCache | LayerCache]:
    """Writes new keys and values to the cache and attends to it causally.

    Returns the attention output and the cache, updated at `positions_bt` (consecutive
    in each sequence), in place if it is donated. `layer` indexes a stacked cache.
    `options` (`window`, `scale`, `softcap`) are those of `kernels.attention`.
    """
    if isinstance(cache, LayerCache):
        update = partial(_update_slots, positions_bt)
        cache = LayerCache(*map(update, cache, (k_btke, v_btke), strict=True))
        k_bske, v_bske = (x_bkse.swapaxes(1, 2) for x_bkse in cache)
    else:
        rows_b1 = jnp.arange(len(q_bthe))[:, None]
        cache = KVCache(
            cache.k_lbske.at[layer, rows_b1, positions_bt].set(k_btke),
            cache.v_lbske.at[layer, rows_b1, positions_bt].set(v_btke),
        )
        k_bske = cache.k_lbske[layer]
        v_bske = cache.v_lbske[layer]
    slots_1s = jnp.arange(k_bske.shape[1])[None]
    mask_bts = kernels.causal_mask(
        positions_bt, slots_1s, window=options.pop("window", None)
    )
    return kernels.attention(q_bthe, k_bske, v_bske, mask_bts, **options), cache


def _update_slots(positions_bt: Array, x_bkse: Array, new_btke: Array) -> Array:
    """Scatters new keys or values into their slots.

    It indexes by head even for one sequence: XLA rewrites a scatter of a single update
    into an operation that copies the cache.
    """
    b, k = x_bkse.shape[:2]
    index = jnp.arange(b)[:, None, None], jnp.arange(k)[None, :, None]
    return x_bkse.at[*index, positions_bt[:, None]].set(new_btke.swapaxes(1, 2))
