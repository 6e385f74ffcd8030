"""tokamax's Mosaic GPU kernels, for what cuDNN lacks: soft caps and grouped matmuls.

Shape suffixes: b batch, t queries, s keys, h query heads, k KV heads, e head dimension;
r rows, n groups, d and f widths.
"""

import functools
import importlib
import logging
from typing import Any

import jax.numpy as jnp
from jax import Array

from jaxlab.models.kernels.masks import Mask, merge_segments

ROW_MULTIPLE = 64
"""The grouped matmul reads its rows in whole tiles."""
UNTUNED_WARNINGS = ("Autotuning cache miss", "Falling back to heuristics config")
"""tokamax logs these, at a page each, for every shape that it has not tuned."""


def attend(
    q_bthe: Array,
    k_bske: Array,
    v_bske: Array,
    mask: Mask,
    *,
    scale: float,
    softcap: float | None,
    implementation: str = "mosaic_gpu",
) -> Array:
    """Computes `kernels.attention`; the kernel pads its arguments itself."""
    _require_bfloat16(q_bthe)
    mask = merge_segments(mask, q_bthe.shape[1], k_bske.shape[1])
    options: dict[str, Any] = {}
    if mask.window is not None:
        options["local_window_size"] = (mask.window - 1, 0)
    if mask.allowed_bts is not None:
        options["mask"] = mask.allowed_bts[:, None]
    return _import_tokamax().dot_product_attention(
        q_bthe,
        k_bske,
        v_bske,
        scale=scale,
        is_causal=mask.causal,
        key_value_seq_lengths=mask.key_lengths_b,
        logits_soft_cap=softcap,
        precision="default",
        implementation=implementation,
        **options,
    )


def multiply_groups(
    x_rd: Array, w_ndf: Array, sizes_n: Array, implementation: str = "mosaic_gpu"
) -> Array:
    """Computes `jax.lax.ragged_dot`, with each row multiplied by one matrix only."""
    _require_bfloat16(x_rd)
    rows = len(x_rd)
    padding = -rows % ROW_MULTIPLE
    y_rf = _import_tokamax().ragged_dot(
        jnp.pad(x_rd, ((0, padding), (0, 0))),
        w_ndf,
        sizes_n.at[-1].add(padding),
        precision="default",
        implementation=implementation,
    )
    return y_rf[:rows]


def _require_bfloat16(x: Array) -> None:
    if x.dtype != jnp.bfloat16:  # the kernels would round wider arguments to it
        raise NotImplementedError(f"it takes bfloat16, not {x.dtype}")


@functools.cache
def _import_tokamax() -> Any:
    try:
        tokamax = importlib.import_module("tokamax")
    except ImportError as error:
        raise NotImplementedError(f"{error}; the extra `gpu` installs it") from error
    logging.getLogger("absl").addFilter(
        lambda record: not str(record.msg).startswith(UNTUNED_WARNINGS)
    )
    return tokamax
