"""A small VLM policy, and random parameters."""

import jax
import numpy as np

from jaxlab.rl.policies.vlm.config import VLMSizes

SMALL = VLMSizes(
    history_length=3,
    max_new_tokens=8,
    layers=1,
    width=24,
    heads=2,
    vision_layers=1,
    vision_width=16,
    vision_heads=2,
    patch=16,
)


def draw_params(init):
    """Returns random parameters of the shapes of `init()`, which is not compiled."""
    rng = np.random.default_rng(0)
    return jax.tree.map(
        lambda x: np.float32(1.0 * (x.ndim < 2) + rng.normal(0, 0.2, x.shape)),
        jax.eval_shape(init),
    )


def random_params(policy):
    return draw_params(lambda: policy.init(jax.random.key(0)))
