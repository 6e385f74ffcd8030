"""The KV cache, and attention that updates it.

Shape suffixes: l layers, b batch, t sequence, s cache slots, k KV heads, h query heads,
e head dimension.
"""

from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
from jaxtyping import Array, Float, Int

from jaxlab.models import kernels
from jaxlab.models.delta_rule import DeltaCache, empty_delta_cache
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.layer_sizes import AttentionSizes, DeltaSizes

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


Caches = KVCache | tuple[LayerCache | DeltaCache | None, ...]
"""A stacked cache, or one for each layer, with which even a `scan` model unrolls. A
layer that shares the keys and values of another has None."""


def empty_cache(model: GPTSizes, rows: int, slots: int) -> KVCache:
    """Returns a zeroed KV cache for `rows` sequences of `slots` positions."""
    assert model.kv_heads and model.head_dim, "needs a resolved config without blocks"
    shape = (model.layers, rows, slots, model.kv_heads, model.head_dim)
    return KVCache(jnp.zeros(shape, model.dtype), jnp.zeros(shape, model.dtype))


def empty_sampling_cache(model: GPTSizes, rows: int, slots: int) -> Caches:
    """Returns a zeroed cache for each layer, with at least `slots` positions.

    On CPU, a `scan` model without `blocks` gets a stacked one. Unrolled, a fine-tune of
    SmolLM2 takes four times as long there to its first token.
    """
    if model.scan and not model.blocks and kernels.on_cpu():
        return empty_cache(model, rows, slots)

    def build(sizes: AttentionSizes | DeltaSizes) -> LayerCache | DeltaCache | None:
        if isinstance(sizes, DeltaSizes):
            return empty_delta_cache(sizes, rows, model.dtype)
        shape = (rows, slots + -slots % SLOT_MULTIPLE, sizes.kv_heads, sizes.head_dim)
        zeros = partial(jnp.zeros, shape, model.dtype)
        return None if sizes.shares_kv else LayerCache(zeros(), zeros())

    return tuple(build(layer.mixer) for layer in model.list_layers())


def write(
    cache: KVCache | LayerCache,
    k_btke: Float[Array, "b t k e"],
    v_btke: Float[Array, "b t k e"],
    layer: int | Array,
    positions_bt: Int[Array, "b t"],
) -> KVCache | LayerCache:
    """Writes keys and values to the cache, in place if it is donated.

    `layer` indexes a stacked cache. Positions are consecutive in each sequence.
    """
    b, _, k, _ = k_btke.shape
    own = (layer,) if isinstance(cache, KVCache) else ()
    # It indexes by head even for one sequence: XLA rewrites a scatter of a single
    # update into an operation that copies the cache.
    index = *own, jnp.arange(b)[:, None, None], positions_bt[..., None], jnp.arange(k)
    return type(cache)(
        cache[0].at[index].set(k_btke, unique_indices=True),
        cache[1].at[index].set(v_btke, unique_indices=True),
    )


def attend(
    q_bthe: Float[Array, "b t h e"],
    cache: KVCache | LayerCache,
    layer: int | Array,
    positions_bt: Int[Array, "b t"],
    *,
    window: int | None,
    **options: Any,
) -> Float[Array, "b t h e"]:
    """Attends causally to the slots that `write` has filled up to these positions.

    `options` are those of `kernels.attention`.
    """
    own = (layer,) if isinstance(cache, KVCache) else ()
    k_bske, v_bske = (x[own] for x in cache)
    slots = k_bske.shape[1]
    filled_b = jnp.minimum(positions_bt[:, -1] + 1, slots)
    if window is not None and window >= slots:
        window = None
    allowed_bts = None
    if positions_bt.shape[1] > 1 or window is not None:
        allowed_bts = kernels.causal_mask(positions_bt, jnp.arange(slots)[None], window)
    mask = kernels.Mask(key_lengths_b=filled_b, allowed_bts=allowed_bts)
    return kernels.attention(q_bthe, k_bske, v_bske, mask, **options)
