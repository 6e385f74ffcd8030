"""The KV cache, and attention that updates it.

Shape suffixes: l layers, b batch, t sequence, s cache slots, k KV heads, h query heads,
e head dimension.
"""

from typing import Any, NamedTuple

import jax.numpy as jnp
from jaxtyping import Array, Float, Int

from jaxlab.models import kernels
from jaxlab.models.gpt_sizes import GPTSizes

SLOT_MULTIPLE = 8
"""A kernel would pad a cache of an odd length, and so copy it, at every step."""

LayerCache = tuple[Float[Array, "b s k e"], Float[Array, "b s k e"]]
"""One layer's keys and values."""


class KVCache(NamedTuple):
    """The keys and the values of each layer; slot i holds position i.

    They are separate arrays, since a kernel would get a copy of a stacked array's part.
    """

    k_lbske: tuple[Float[Array, "b s k e"], ...]
    v_lbske: tuple[Float[Array, "b s k e"], ...]


def empty_cache(model: GPTSizes, rows: int, slots: int) -> KVCache:
    """Returns a zeroed KV cache for `rows` sequences of at least `slots` positions."""
    assert model.kv_heads and model.head_dim, "resolve the config first"
    shape = (rows, slots + -slots % SLOT_MULTIPLE, model.kv_heads, model.head_dim)

    def zeros() -> tuple[Array, ...]:
        return tuple(jnp.zeros(shape, model.dtype) for _ in range(model.layers))

    return KVCache(zeros(), zeros())


def cached_attention(
    q_bthe: Float[Array, "b t h e"],
    k_btke: Float[Array, "b t k e"],
    v_btke: Float[Array, "b t k e"],
    cache: LayerCache,
    positions_bt: Int[Array, "b t"],
    *,
    window: int | None,
    **options: Any,
) -> tuple[Float[Array, "b t h e"], LayerCache]:
    """Writes new keys and values to the cache and attends to its filled slots causally.

    Returns the attention output and the cache, updated at `positions_bt` (consecutive
    in each sequence), in place if it is donated. `options` (`scale`, `softcap`) are
    those of `kernels.attention`.
    """
    k_bske = _update_slots(cache[0], positions_bt, k_btke)
    v_bske = _update_slots(cache[1], positions_bt, v_btke)
    slots = k_bske.shape[1]
    filled_b = jnp.minimum(positions_bt[:, -1] + 1, slots)
    if window is not None and window >= slots:
        window = None
    allowed_bts = None
    if positions_bt.shape[1] > 1 or window is not None:
        allowed_bts = kernels.causal_mask(positions_bt, jnp.arange(slots)[None], window)
    mask = kernels.Mask(key_lengths_b=filled_b, allowed_bts=allowed_bts)
    return kernels.attention(q_bthe, k_bske, v_bske, mask, **options), (k_bske, v_bske)


def _update_slots(x_bske: Array, positions_bt: Array, new_btke: Array) -> Array:
    """Scatters new keys or values into their slots.

    It indexes by head even for one sequence: XLA rewrites a scatter of a single update
    into an operation that copies the cache.
    """
    b, _, k, _ = x_bske.shape
    index = jnp.arange(b)[:, None, None], positions_bt[..., None], jnp.arange(k)
    return x_bske.at[index].set(new_btke, unique_indices=True)
