"""Rotary position embeddings (RoPE; Su et al. 2021, arXiv 2104.09864).

Element i is paired with i + e/2, as in Hugging Face models.

Shape suffixes: b batch, t sequence, h heads, e head dimension.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int

from jaxlab.models.layer_sizes import LongRope, Rope

RopeTables = tuple[Float[Array, "#b t half"], Float[Array, "#b t half"]]
"""The cosines and sines of the rotation angles."""
MIN_RAMP_WIDTH = 0.001
"""Makes YaRN's ramp a step if its ends coincide, instead of a division by zero."""


def rope_frequencies(rope: Rope) -> np.ndarray:
    """Returns the scaled angular frequency of each pair, float32[dims / 2].

    See section 3.4.2 of Su et al. A scaling lowers all frequencies, or only the
    low ones as in Llama 3.1 and YaRN (arXiv 2309.00071).
    """
    frequency = base_frequencies(rope.theta, rope.dims)
    if rope.pairs is not None:
        frequency[rope.pairs :] = 0
    scaling = rope.scaling
    if scaling is None:
        return frequency
    if isinstance(scaling, LongRope):
        return frequency / np.array(scaling.short, np.float32)
    low, high = scaling.low_freq_factor, scaling.high_freq_factor
    if scaling.kind == "llama3":
        # A pair with over `high` periods in the original context keeps its frequency,
        # one with under `low` is scaled fully, and those between are interpolated.
        periods = scaling.original_length * frequency / (2 * np.pi)
        keep = np.clip((periods - low) / (high - low), 0, 1)
    elif scaling.kind == "yarn":
        # Find the pairs that complete `high` and `low` periods in the original context.
        periods = scaling.original_length / (2 * np.pi * np.array([high, low]))
        pair = len(frequency) * np.log(periods) / np.log(rope.theta)
        if rope.rounds_ramp:
            pair = np.floor(pair[0]), np.ceil(pair[1])
        first = max(pair[0], 0)
        last = min(pair[1], 2 * len(frequency) - 1)
        ramp = (np.arange(len(frequency)) - first) / max(last - first, MIN_RAMP_WIDTH)
        keep = 1 - np.clip(ramp, 0, 1)
    else:
        keep = 0
    mixed = (1 - keep) * frequency / scaling.factor + keep * frequency
    return mixed.astype(np.float32)


def base_frequencies(theta: float, head_dim: int | None) -> np.ndarray:
    """Returns the unscaled angular frequency of each pair, float32[head_dim / 2]."""
    assert head_dim, "resolve the config first"
    pairs = np.arange(0, head_dim, 2, dtype=np.float32)
    return (1.0 / theta ** (pairs / head_dim)).astype(np.float32)


def compute_tables(
    rope: Rope, positions_bt: Int[Array, "#b t"] | Int[Array, "#b t #half"]
) -> RopeTables:
    """Returns a layer's tables; a token has one position, or one per pair (M-RoPE)."""
    positions_bte = positions_bt if positions_bt.ndim == 3 else positions_bt[:, :, None]
    frequency_bte: Any = rope_frequencies(rope)[None, None]
    scaling = rope.scaling
    if isinstance(scaling, LongRope):
        long_e = base_frequencies(rope.theta, rope.dims) / np.float32(scaling.long)
        is_long_bt = _find_row_lengths(positions_bt) > scaling.original_length
        frequency_bte = jnp.where(is_long_bt[..., None], long_e, frequency_bte)
    magnitude = scaling.magnitude if scaling else 1.0
    return rope_tables(positions_bte * frequency_bte, magnitude)


def _find_row_lengths(positions_bt: Int[Array, "#b t"]) -> Int[Array, "#b t"]:
    """Returns the length of each token's row, in which positions are consecutive."""
    indices_1t = jnp.arange(positions_bt.shape[1])[None]
    is_last_bt = jnp.diff(positions_bt, axis=1, append=0) != 1
    ends_bt = jnp.where(is_last_bt, indices_1t, positions_bt.shape[1])
    return positions_bt + jax.lax.cummin(ends_bt, 1, reverse=True) - indices_1t + 1


def grow_queries(
    q_bthe: Float[Array, "b t h e"], rope: Rope | None, positions_bt: Any
) -> Float[Array, "b t h e"]:
    """Scales queries by their position, as Ministral 3 does, if `rope` asks."""
    if not (rope and rope.query_growth and rope.scaling):
        return q_bthe
    contexts_bt = positions_bt // rope.scaling.original_length
    factor_bt = 1 + rope.query_growth * jnp.log1p(contexts_bt)
    return q_bthe * factor_bt[..., None, None].astype(q_bthe.dtype)


def rope_tables(
    angle_bte: Float[Array, "b t half"], magnitude: float = 1.0
) -> RopeTables:
    """Returns the cosines and sines of the angles, times `magnitude`.

    The barrier stops XLA from recomputing them for every element of every layer.
    """
    cos_sin = (jnp.cos(angle_bte), jnp.sin(angle_bte))
    if magnitude != 1:
        cos_sin = (cos_sin[0] * magnitude, cos_sin[1] * magnitude)
    return jax.lax.optimization_barrier(cos_sin)


def apply_rope(
    x_bthe: Float[Array, "b t h e"],
    rope_bte: RopeTables,
) -> Float[Array, "b t h e"]:
    """Rotates each pair (i, i + e/2) of a head by its angle, in float32.

    With fewer angles than pairs, e counts only the head's first elements.
    """
    cos, sin = (x[:, :, None] for x in rope_bte)
    if (dims := 2 * cos.shape[-1]) < x_bthe.shape[-1]:
        turned_bthe = apply_rope(x_bthe[..., :dims], rope_bte)
        return jnp.concatenate([turned_bthe, x_bthe[..., dims:]], axis=-1)
    first, second = jnp.split(x_bthe.astype(jnp.float32), 2, axis=-1)
    halves = (first * cos - second * sin, second * cos + first * sin)
    return jnp.concatenate(halves, axis=-1).astype(x_bthe.dtype)
