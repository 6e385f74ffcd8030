"""Small GPT models and their inputs."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np

from jaxlab import config
from jaxlab.config import RopeScaling
from jaxlab.models import gpt

SMALL = config.GPT(layers=2, width=16, heads=4, kv_heads=2, mlp=24, vocab=32)
MODELS = {
    "gqa": SMALL,
    "gelu-untied": dataclasses.replace(
        SMALL, activation="gelu", tied=False, kv_heads=None
    ),
    "qk_norm-scan": dataclasses.replace(
        SMALL, qk_norm=True, scan=True, kv_heads=1, head_dim=6
    ),
    "rope_scaling": dataclasses.replace(
        SMALL,
        head_dim=16,
        rope_theta=100.0,
        rope_scaling=RopeScaling(4.0, 1.0, 4.0, original_length=16),
    ),
}


@functools.cache
def trace_shapes(model):
    return jax.eval_shape(lambda: gpt.init_params(model, jax.random.key(0)))


def make_model(model, seed=0):
    """Returns a resolved config and random parameters, none of them 0 or 1."""
    model = config.resolve_model(model, 32)
    rng = np.random.default_rng(seed)

    def weight(path, x):
        mean, deviation = (1, 0.1) if path[-1].key == "scale" else (0, 0.3)
        return jnp.asarray(rng.normal(mean, deviation, x.shape), jnp.float32)

    return model, jax.tree.map_with_path(weight, trace_shapes(model))


@functools.cache
def forward(model):
    """Returns the jitted forward pass, shared between tests."""
    return jax.jit(gpt.GPT(model).apply)


def tokens(*shape, seed=0):
    return np.random.default_rng(seed).integers(0, 32, shape, np.int32)
