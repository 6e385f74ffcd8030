"""The trainer's gossip against the transform, and across resumes."""

import dataclasses
import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import checkpoint, config, optim
from jaxlab.core.state import TrainState
from jaxlab.errors import ConfigError
from jaxlab.optim.compressed_exchange import message_bytes
from jaxlab.training import restore
from tests.optim.support.replicas import make_mesh
from tests.training.support.programs import TOKENIZER, make_program, store_run

pytestmark = pytest.mark.slow
REPLICAS = 4
STEPS = 9
ADAMW = config.AdamW(lr=0.1, warmup=0)


def train(step, carry):
    """Returns the replicas after `step(carry, gradient)` with random gradients."""
    carry = optim.replicate(carry, REPLICAS)
    axes = optim.replica_axes(carry)
    step = jax.jit(jax.vmap(step, (axes, 0), axes, axis_name="replica"))
    for gradient in np.random.default_rng(0).normal(size=(STEPS, REPLICAS, 300)):
        carry = step(carry, {"w": np.float32(gradient)})
    return carry


def build_strategy(gossip):
    return gossip.replicas(gossip.build(STEPS), make_mesh(replica=REPLICAS), 0)


@pytest.mark.parametrize(
    "inner_steps, line",
    [
        (1, "in every step (momentum 0.8 and direct 2.5, to suit"),
        (4, "every 4 steps (momentum 0.65 and direct 1.4, to suit"),
    ],
)
def test_trainer_does_what_the_transform_does(inner_steps, line):
    inner = dataclasses.replace(ADAMW, schedule="constant")
    strategy = build_strategy(config.Gossip(inner, bits=8, inner_steps=inner_steps))
    tx = optim.compressed_gossip(
        inner.build(STEPS), axis_size=REPLICAS, bits=8, inner_steps=inner_steps
    )

    def own_step(carry, gradient):
        updates, state = tx.update(gradient, carry[1], carry[0])
        return optax.apply_updates(carry[0], updates), state

    def trainer_step(state, gradient):
        return strategy.apply_gradient(state, gradient, jnp.float32(0))[0]

    params = {"w": jnp.zeros(300)}
    zero = jnp.int32(0)
    state = train(
        trainer_step, TrainState(zero, params, strategy.tx.init(params), None, zero)
    )
    expected, _ = train(own_step, (params, tx.init(params)))
    np.testing.assert_allclose(state.params["w"], expected["w"], atol=5e-3)
    assert line in strategy.describe(state)


@pytest.mark.parametrize(
    "optimizer",
    [config.Gossip(ADAMW), config.NoLoCo(ADAMW, inner_steps=5)],
    ids=["gossip", "noloco"],
)
def test_drift_is_corrected_as_by_the_transform_also_around_a_skipped_step(optimizer):
    optimizer = dataclasses.replace(optimizer, correct_drift=True)
    strategy = build_strategy(optimizer)
    rng = np.random.default_rng(0)
    gradients = np.float32(rng.normal(size=(REPLICAS, 300)) + np.zeros((20, 1, 1)))
    gradients[9, 1] = np.nan  # in the step of an exchange

    params = {"w": jnp.zeros(300)}
    zero = jnp.int32(0)
    state = TrainState(zero, params, strategy.tx.init(params), None, zero)
    state = strategy.replicate(state)

    def read_gradient(params, batch):
        return {"w": batch[0, 0]}, jnp.float32(0)

    step = jax.jit(strategy.make_step(read_gradient, state, False, on_nonfinite="skip"))
    tx = optim.correct_drift(axis_size=REPLICAS)
    expected = optim.replicate(tx.init(params), REPLICAS)
    axes = optim.replica_axes(expected)
    correct = jax.jit(jax.vmap(tx.update, (0, axes), (0, axes), axis_name="replica"))
    for gradient in gradients:
        state, metrics = jax.block_until_ready(step(state, gradient[None]))
        _, expected = correct({"w": gradient}, expected)
    assert metrics["skipped"].tolist() == [0, 1, 0, 0]
    control = state.opt_state.inner[0].control["w"]
    assert np.abs(control).mean() > 0.1
    np.testing.assert_allclose(control, expected.variates.control["w"], atol=1e-6)
    assert not np.any(strategy.resize(state, 2).opt_state.inner[0].control["w"])
    sent = strategy.count_drift_bytes(state, 20)
    assert sent == 2 * message_bytes(params, REPLICAS, bits=1, steer=False)


def test_optimizer_that_would_undo_the_exchanges_is_rejected():
    strategy = build_strategy(config.Gossip(config.Optax("contrib.madgrad")))
    state = TrainState(0, {"w": jnp.zeros((REPLICAS, 3))}, (), None, 0)
    with pytest.raises(ConfigError, match="would undo every exchange"):
        strategy.describe(state)


def test_resume_may_change_inner_steps(tmp_path):
    build = functools.partial(make_program, tmp_path, mesh=config.MeshShape(replica=2))
    old = config.Gossip(ADAMW, momentum=0.8, direct=0.25)
    stored = store_run(build(optimizer=old))
    rare = build(optimizer=config.Gossip(ADAMW, inner_steps=10))
    with (
        jax.set_mesh(rare.mesh),
        checkpoint.open_checkpoints(tmp_path / "checkpoints") as checkpoints,
    ):
        state, _ = restore.restore_state(checkpoints, rare, TOKENIZER, len)
    chex.assert_trees_all_equal(jax.device_get(state), stored)
