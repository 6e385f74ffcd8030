"""Rotary position embeddings (RoPE; Su et al. 2021, arXiv 2104.09864).

Element i is paired with i + e/2, as in Hugging Face models.

Shape suffixes: b batch, t sequence, h heads, e head dimension.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int

from jaxlab.models.gpt_sizes import GPTSizes

RopeTables = tuple[Float[Array, "#b t half"], Float[Array, "#b t half"]]
"""The cosines and sines of the rotation angles."""
MIN_RAMP_WIDTH = 0.001
"""Makes YaRN's ramp a step if its ends coincide, instead of a division by zero."""


def rope_frequencies(model: GPTSizes) -> np.ndarray:
    """Returns the scaled angular frequency of each pair, float32[head_dim / 2].

    See section 3.4.2 of Su et al. `rope_scaling` lowers all frequencies, or only the
    low ones as in Llama 3.1 and YaRN (arXiv 2309.00071).
    """
    frequency = base_frequencies(model.rope_theta, model.head_dim)
    scaling = model.rope_scaling
    if scaling is None:
        return frequency
    low, high = scaling.low_freq_factor, scaling.high_freq_factor
    if scaling.kind == "llama3":
        # A pair with over `high` periods in the original context keeps its frequency,
        # one with under `low` is scaled fully, and those between are interpolated.
        periods = scaling.original_length * frequency / (2 * np.pi)
        keep = np.clip((periods - low) / (high - low), 0, 1)
    elif scaling.kind == "yarn":
        # Find the pairs that complete `high` and `low` periods in the original context.
        periods = scaling.original_length / (2 * np.pi * np.array([high, low]))
        pair = len(frequency) * np.log(periods) / np.log(model.rope_theta)
        first = max(np.floor(pair[0]), 0)
        last = min(np.ceil(pair[1]), 2 * len(frequency) - 1)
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


def rope_tables_by_kind(
    model: GPTSizes, positions_bt: Int[Array, "#b t"] | Int[Array, "#b t #half"]
) -> dict[str, RopeTables | None]:
    """Returns the RoPE tables for each attention kind of `GPTSizes.pattern`.

    A token has one position, or one per frequency (M-RoPE).
    """
    positions_bte = positions_bt if positions_bt.ndim == 3 else positions_bt[:, :, None]

    def tables(frequency: np.ndarray, magnitude: float = 1.0) -> RopeTables:
        return rope_tables(positions_bte * frequency[None, None], magnitude)

    scaling = model.rope_scaling
    magnitude = scaling.magnitude if scaling else 1.0
    full = window = tables(rope_frequencies(model), magnitude)
    if model.window_rope_theta is not None:
        window = tables(base_frequencies(model.window_rope_theta, model.head_dim))
    return {"full": full, "window": window, "no_rope": None}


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
    """Rotates each pair (i, i + e/2) of a head by its angle, in float32."""
    cos, sin = (x[:, :, None] for x in rope_bte)
    first, second = jnp.split(x_bthe.astype(jnp.float32), 2, axis=-1)
    halves = (first * cos - second * sin, second * cos + first * sin)
    return jnp.concatenate(halves, axis=-1).astype(x_bthe.dtype)
