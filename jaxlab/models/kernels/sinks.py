"""Attention sinks as one more key, so that every kernel computes them.

A sink is a head's learned logit, which takes weight from all keys (arXiv 2309.17453).
The added key has a zero value, and is 1 in an added channel where each query holds its
head's sink.

Shape suffixes: b batch, t queries, s keys, h query heads, k KV heads, e head dimension.
"""

from collections.abc import Callable

import jax.numpy as jnp
from jax import Array

from jaxlab.models.kernels.masks import Mask

ADDED_CHANNELS = 8
"""The fused kernels take head sizes that are multiples of this."""


def attend_with_sinks(
    attend: Callable[[Array, Array, Array, Mask], Array],
    q_bthe: Array,
    k_bske: Array,
    v_bske: Array,
    mask: Mask,
    sinks_h: Array,
) -> Array:
    """Calls `attend`, which scales `sinks_h` as it does the other logits."""
    _, t, _, e = q_bthe.shape
    # An added query keeps the diagonal of a causal mask in place.
    first = int(mask.causal)

    def pad(x: Array, rows: int) -> Array:
        return jnp.pad(x, ((0, 0), (rows, 0), (0, 0), (0, ADDED_CHANNELS)))

    allowed_bts = mask.to_dense(jnp.arange(t), k_bske.shape[1])
    allowed_bts = jnp.pad(allowed_bts, ((0, 0), (first, 0), (0, 0)))
    allowed_bts = jnp.pad(allowed_bts, ((0, 0), (0, 0), (1, 0)), constant_values=True)
    out_bthe = attend(
        pad(q_bthe, first).at[..., e].set(sinks_h[None, None]),
        pad(k_bske, 1).at[:, 0, :, e].set(1),
        pad(v_bske, 1),
        Mask(causal=mask.causal, allowed_bts=allowed_bts),
    )
    return out_bthe[:, first:, :, :e]
