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

SLOT_MULTIPLE = 8
"""A kernel would pad a cache of an odd length, and so copy it, at every step."""


class KVCache(NamedTuple):
    """The keys and values of all layers, stacked for a scan; slot i holds position i.

    Attention reads a copy of its layer's part.
    """

    k_lbske: Float[Array, "l b s k e"]
    v_lbske: Float[Array, "l b s k e"]


class LayerCache(NamedTuple):
    """One layer's keys and values, which a kernel reads in place."""

    k_bske: Float[Array, "b s k e"]
    v_bske: Float[Array, "b s k e"]


Caches = KVCache | tuple[LayerCache, ...]
"""A stacked cache, or one for each layer, with which even a `scan` model unrolls."""


def empty_cache(model: GPTSizes, rows: int, slots: int) -> KVCache:
    """Returns a zeroed KV cache for `rows` sequences of `slots` positions."""
    assert model.kv_heads and model.head_dim, "resolve the config first"
    shape = (model.layers, rows, slots, model.kv_heads, model.head_dim)
    return KVCache(jnp.zeros(shape, model.dtype), jnp.zeros(shape, model.dtype))


def empty_sampling_cache(model: GPTSizes, rows: int, slots: int) -> Caches:
    """Returns a zeroed cache for each layer, with at least `slots` positions.

    On CPU, a `scan` model gets a stacked one. Unrolled, a fine-tune of SmolLM2 takes
    four times as long there to its first token.
    """
    if model.scan and kernels.on_cpu():
        return empty_cache(model, rows, slots)
    assert model.kv_heads and model.head_dim, "resolve the config first"
    shape = (rows, slots + -slots % SLOT_MULTIPLE, model.kv_heads, model.head_dim)
    zeros = partial(jnp.zeros, shape, model.dtype)
    return tuple(LayerCache(zeros(), zeros()) for _ in range(model.layers))


def cached_attention(
    q_bthe: Float[Array, "b t h e"],
    k_btke: Float[Array, "b t k e"],
    v_btke: Float[Array, "b t k e"],
    cache: KVCache | LayerCache,
    layer: int | Array,
    positions_bt: Int[Array, "b t"],
    *,
    window: int | None,
    **options: Any,
) -> tuple[Float[Array, "b t h e"], KVCache | LayerCache]:
    """Writes new keys and values to the cache and attends to its filled slots causally.

    Returns the attention output and the cache, updated at `positions_bt` (consecutive
    in each sequence), in place if it is donated. `layer` indexes a stacked cache.
    `options` (`scale`, `softcap`) are those of `kernels.attention`.
    """
    b, _, k, _ = k_btke.shape
    own = (layer,) if isinstance(cache, KVCache) else ()
    # It indexes by head even for one sequence: XLA rewrites a scatter of a single
    # update into an operation that copies the cache.
    index = *own, jnp.arange(b)[:, None, None], positions_bt[..., None], jnp.arange(k)
    cache = type(cache)(
        cache[0].at[index].set(k_btke, unique_indices=True),
        cache[1].at[index].set(v_btke, unique_indices=True),
    )
    k_bske, v_bske = (x[own] for x in cache)
    slots = k_bske.shape[1]
    filled_b = jnp.minimum(positions_bt[:, -1] + 1, slots)
    if window is not None and window >= slots:
        window = None
    allowed_bts = None
    if positions_bt.shape[1] > 1 or window is not None:
        allowed_bts = kernels.causal_mask(positions_bt, jnp.arange(slots)[None], window)
    mask = kernels.Mask(key_lengths_b=filled_b, allowed_bts=allowed_bts)
    return kernels.attention(q_bthe, k_bske, v_bske, mask, **options), cache
