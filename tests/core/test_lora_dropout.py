"""LoRA's dropout drops an adapter's inputs in training, as peft's does."""

import dataclasses

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab import config, data
from jaxlab.core.param_types import AdaptedMatrix, LowRank, add_dropout
from jaxlab.errors import ConfigError
from jaxlab.models.layers import apply_kernel
from jaxlab.training import build_program

RUN = config.Run(
    model=config.GPT(layers=2, width=16, heads=2, scan=True),
    lora=config.LoRA(rank=2),
    lora_dropout=0.5,
    optimizer=config.Optax("sgd", lr=0.0),
    seq_len=8,
    batch_size=8,
)


def test_only_the_adapter_loses_inputs_and_each_layer_others():
    identity = jnp.stack([jnp.eye(50)] * 2)
    stack = AdaptedMatrix(10 * identity, LowRank(identity, identity, 1.0))
    stack = add_dropout(stack, 0.2, jax.random.key(0))
    first, second = jax.vmap(lambda x: apply_kernel(jnp.ones((100, 50)), x))(stack)
    assert np.unique(first).tolist() == [10, 10 + 1 / 0.8]
    assert np.mean(first == 10) == pytest.approx(0.2, abs=0.02)
    assert np.mean((first == 10) & (second == 10)) == pytest.approx(0.04, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_the_masks_are_a_function_of_the_step(replicas):
    run = RUN
    if replicas > 1:
        mesh = config.MeshShape(replica=replicas)
        optimizer = config.NoLoCo(inner=run.optimizer)
        run = dataclasses.replace(run, mesh=mesh, optimizer=optimizer)
    program = build_program(run, vocab=64)
    batch = data.train_batches(np.arange(999) % 64, length=8, batch=8, seed=0)[0]
    with jax.set_mesh(program.mesh):
        state, first = program.step(program.init(), batch)
        _, second = program.step(state, batch)
        _, repeated = program.step(program.init(), batch)
    chex.assert_trees_all_equal(first, repeated)
    np.testing.assert_array_equal(first["loss"], second["loss"])  # B is still zero
    assert np.all(first["grad_norm"] != second["grad_norm"])


@pytest.mark.parametrize(
    "fields, message",
    [
        ({"lora_dropout": 1.0}, "at least 0 and below 1"),
        (
            {"parallel": config.Parallel("ring"), "mesh": config.MeshShape(tensor=2)},
            "pass --parallel.overlap off",
        ),
    ],
)
def test_dropout_that_cannot_be_applied_is_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        build_program(dataclasses.replace(RUN, **fields), vocab=64)
