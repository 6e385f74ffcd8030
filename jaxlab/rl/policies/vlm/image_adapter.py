"""A trained linear map on the image features that differ between a task's screens.

The screens of a task are nearly alike, so LoRA finds their differences slowly. This
adapter maps features f to f + f A B. B is trained from zero. A is fixed: it projects
out the features of each task's mean screen, and scales up what remains. The map is
linear, so it merges into the vision encoder's last matrix.

Shape suffixes: n screens, m image tokens, d width, r directions.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from jaxlab.core.param_types import AdaptedMatrix, LowRank

KEY = "image_adapter"
"""The adapter's key in the policy's parameters."""


def init_adapter(width: int) -> AdaptedMatrix:
    """Returns the identity map, with an uncalibrated A."""
    zeros_dd = jnp.zeros((width, width))
    return AdaptedMatrix(jnp.eye(width), LowRank(jnp.eye(width), zeros_dd, 1.0))


def apply_adapter(
    params: Mapping[str, Any], features: Float[Array, "*rows d"]
) -> Float[Array, "*rows d"]:
    """Applies the adapter if `params` have one, in float32: A cancels large values."""
    if KEY not in params:
        return features
    adapter = params[KEY].adapter
    x = features.astype(jnp.float32)
    residual = jnp.matmul(x, jax.lax.stop_gradient(adapter.a), precision="highest")
    return (x + residual @ adapter.b).astype(features.dtype)


def calibrate_adapter(
    scale: float, params: Mapping[str, Any], features: Sequence[np.ndarray]
) -> dict[str, Any]:
    """Returns `params` with the adapter's fixed matrix A fitted to sample screens.

    For the features f of each task's mean screen, f A is then 0. For other screens, f A
    is about `scale` times as large as f. `features` has one array [n, 1, m, d] per
    task.
    """
    width = features[0].shape[-1]
    means_md = np.concatenate([x.mean(0).reshape(-1, width) for x in features])
    # With many tasks or tokens, the means would span the whole space.
    basis_rd = np.linalg.svd(means_md, full_matrices=False)[2][: width // 2]
    projection_dd = np.eye(width) - basis_rd.T @ basis_rd
    x_md = np.concatenate(features).reshape(-1, width)
    remainder = (x_md @ projection_dd).std() / x_md.std()
    a_dd = scale / max(remainder, 0.01) * projection_dd  # screens may all be the same
    adapter = dataclasses.replace(params[KEY].adapter, a=jnp.asarray(a_dd, jnp.float32))
    return {**params, KEY: params[KEY]._replace(adapter=adapter)}


def merge_adapter(params: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the model's own parameters, with the adapter merged into SmolVLM's."""
    vision = params["vision"]
    if KEY in params:
        kernel = jnp.asarray(vision["connector"]["kernel"], jnp.float32)
        vision = {**vision, "connector": {"kernel": apply_adapter(params, kernel)}}
    return {"text": params["text"], "vision": vision}
