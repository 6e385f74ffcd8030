"""`init_params` gives the weights of Flax's `init`, from a shorter program."""

import dataclasses
from functools import partial

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab import config
from jaxlab.models import block, gpt
from jaxlab.models.layers import Linear
from tests.models.support.gpt import SMALL

BIASES = "qkv", "out", "mlp"


def resolve(**changes):
    return config.resolve_model(dataclasses.replace(SMALL, **changes), 32)


def init_with_flax(model, key):
    return nn.unbox(gpt.GPT(model).init(key, jnp.zeros((1, 2), jnp.int32))["params"])


def assert_same_weights(model, transform=jax.jit):
    key = jax.random.key(3)
    chex.assert_trees_all_equal(
        transform(partial(gpt.init_params, model))(key),
        transform(partial(init_with_flax, model))(key),
        strict=True,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        dict(layers=1, tied=False, qk_norm=True, norms="both", biases=BIASES),
        dict(layers=1, experts=2, experts_per_token=1),
        dict(remat="block", activation="gelu", window=4, pattern=("window", "full")),
    ],
    ids=["untied", "experts", "remat"],
)
def test_weights_are_those_of_flax(changes):
    assert_same_weights(resolve(**changes))


@pytest.mark.slow
@pytest.mark.campaign
def test_weights_are_those_of_flax_without_jit():
    """CI runs `test_weights_are_those_of_flax`."""
    assert_same_weights(resolve(tied=False), transform=lambda function: function)


@pytest.mark.slow
def test_edited_model_keeps_its_own_initializers(monkeypatch):
    class EditedMLP(block.MLP):
        @nn.compact
        def __call__(self, x):
            depth = int(self.path[0].removeprefix("layer_"))
            gain = self.param("gain", nn.initializers.normal(1.0), ())
            return gain * Linear(x.shape[-1], ("embed", "mlp"), 1 / (depth + 1))(x)

    monkeypatch.setattr(block, "MLP", EditedMLP)
    assert_same_weights(resolve(layers=2))


@pytest.mark.slow
def test_more_layers_add_no_random_number_generator():
    def count_generators(layers):
        init = partial(gpt.init_params, resolve(layers=layers))
        return str(jax.make_jaxpr(init)(jax.random.key(0))).count("random_bits")

    assert count_generators(6) == count_generators(2) > 0


@pytest.mark.slow
def test_experts_start_at_the_scale_of_a_dense_mlp():
    def measure(**changes):
        model = resolve(layers=4, width=32, mlp=64, scan=True, **changes)
        params = jax.jit(partial(gpt.init_params, model))(jax.random.key(0))
        return [np.std(np.asarray(x)) for x in jax.tree.leaves(params["layers"]["mlp"])]

    down, gate, _router, up = measure(experts=2)
    # The standard deviation of 8,192 values is uncertain by about 1%.
    np.testing.assert_allclose([down, gate, up], measure(), rtol=0.05)
