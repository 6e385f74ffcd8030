"""Steered gossip against its reference, and against data parallelism."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import checkpoint, optim
from jaxlab.optim import momentum
from jaxlab.optim.pairing import neighbor_table
from tests.optim.support import steering_reference
from tests.optim.support.gossip_steps import normal
from tests.optim.support.replicas import make_mesh
from tests.support.cases import campaign


def train(tx, weights, gradient, batches):
    """Returns all replicas' weights and state; `batches` is [steps, replicas, ...]."""

    def run(weights, own):
        def step(carry, batch):
            updates, state = tx.update(gradient(carry[0], batch), carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        return jax.lax.scan(step, (weights, tx.init(weights)), own)[0]

    return jax.jit(jax.vmap(run, (0, 1), axis_name="replica"))(weights, batches)


def data_parallel(inner):
    average = optax.stateless(lambda grads, _: jax.lax.pmean(grads, "replica"))
    return optax.chain(average, inner)


def take_batch(weights, batch):
    return batch


def test_control_matches_the_reference():
    def normalize(x):
        return -0.05 * x / (x**2 + 1) ** 0.5

    # The collective keeps the optimizer from being measured, so it has no gain.
    inner = optax.stateless(lambda g, _: normalize(g) * jax.lax.psum(0.25, "replica"))
    tx = optim.compressed_gossip(
        inner, axis_size=4, bits=8, momentum=0.0, direct=1.0, state_dtype="float32"
    )
    targets = 2 * normal(4, 300)
    batches = np.broadcast_to(np.float32(targets), (60, 4, 300))
    weights, state = train(tx, jnp.zeros((4, 300)), jnp.subtract, batches)
    expected, control = steering_reference.train(
        targets, neighbor_table(4), 60, normalize
    )
    assert np.abs(control).mean() > 1
    np.testing.assert_allclose(state.steering.control, control, atol=0.02)
    np.testing.assert_allclose(weights, expected, atol=0.005)


@pytest.mark.slow
@pytest.mark.parametrize(
    "replicas, steer, guess",
    [
        (8, True, 0.6),
        (8, False, 0.0),
        (4, True, 0.0),
    ],
)
def test_large_steered_groups_guess_the_coming_update(replicas, steer, guess):
    updates = np.float32(normal(replicas, 300))
    inner = optax.stateless(
        lambda *_: jnp.asarray(updates)[jax.lax.axis_index("replica")]
    )
    settings = dict(bits=8, momentum=0.0, direct=1.0, state_dtype="float32")
    tx = optim.compressed_gossip(inner, axis_size=replicas, steer=steer, **settings)
    batches = np.zeros((12, replicas, 300), np.float32)
    weights, _ = train(tx, 0 * updates, take_batch, batches)

    table = neighbor_table(replicas)
    expected = np.zeros(updates.shape)
    estimates = np.zeros((len(table), *updates.shape))
    for step in range(len(batches)):
        row = step % len(table)
        sent = expected - estimates[row] + guess * (expected - estimates[row - 1])
        received = sent[table[row]]
        estimates[row] += (sent + received) / 2
        expected += updates + (received - sent) / 2
    # Eight bits round each message by about 1% of its largest value.
    np.testing.assert_allclose(weights, expected, atol=0.15)


@pytest.mark.slow
@pytest.mark.parametrize(
    "replicas, settings",
    [
        (4, {}),
        campaign(3, {"overlap": False}),
        (6, {"fan_out": True}),
        campaign(16, {"bits": 1, "fan_out": True}),
        (4, {"bits": 1, "inner_steps": 10}),
    ],
)
def test_own_data_end_at_their_mean_and_not_their_median(replicas, settings):
    targets = np.float32(normal(replicas, 1200) ** 3)
    inner = optax.adam(optax.cosine_decay_schedule(0.05, 1000))
    batches = np.broadcast_to(targets, (1000, *targets.shape))

    def run(**more):
        tx = optim.compressed_gossip(inner, axis_size=replicas, **settings | more)
        weights, state = train(tx, 0 * targets, jnp.subtract, batches)
        return np.abs(weights.mean(0) - targets.mean(0)).mean(), state

    error, state = run()
    assert error < run(steer=False)[0] / 10
    np.testing.assert_allclose(state.steering.control.sum(0), 0, atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "inner",
    [
        campaign(optax.adam(1.0, b1=0, b2=0.95)),
        optax.sgd(1.0),
        optax.adamw(1.0, b1=0, b2=0.95, weight_decay=0.01),
    ],
    ids=["adam", "sgd", "decay"],
)
def test_weights_move_as_far_as_in_data_parallelism(inner):
    gossip = optim.compressed_gossip(inner, axis_size=16)
    assert move(gossip) == pytest.approx(move(data_parallel(inner)), rel=0.25)


def move(tx):
    """Returns how far sixteen replicas follow a gradient that is mostly noise."""
    gradients = np.float32(normal(600, 16, 512) + 0.1)
    return -float(train(tx, jnp.zeros((16, 512)), take_batch, gradients)[0].mean())


@pytest.mark.slow
def test_schedule_free_gains_a_part_of_that():
    inner = optax.contrib.schedule_free_adamw(1.0, b2=0.95)
    wrap = functools.partial(optim.compressed_gossip, inner, axis_size=16)
    assert 1.5 * move(wrap(steer=False)) < move(wrap()) < move(data_parallel(inner))


@pytest.mark.slow
def test_equal_gradients_get_no_gain():
    gradients = np.float32(normal(100, 1, 512) + 0.1).repeat(4, axis=1)
    wrap = functools.partial(optim.compressed_gossip, optax.adam(1.0), axis_size=4)
    steered, plain = (
        train(wrap(steer=steer), jnp.zeros((4, 512)), take_batch, gradients)[0]
        for steer in (True, False)
    )
    np.testing.assert_allclose(steered, plain, atol=1e-3)


def pull_to_one():
    return optax.stateless(lambda g, w: -0.1 * g - 0.01 * (w - 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    "inner, is_scale_free",
    [
        (optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.1)), True),
        (optax.chain(optax.add_decayed_weights(5e-4), optax.sgd(0.1, 0.9)), True),
        (optax.contrib.muon(0.1), True),
        (optax.lion(0.1), True),
        (optax.contrib.prodigy(), False),
        (optax.chain(optax.adam(0.1), optax.keep_params_nonnegative()), False),
        (pull_to_one(), False),
    ],
)
def test_optimizer_that_needs_the_true_weights_gets_them(inner, is_scale_free):
    response = momentum.measure_response(inner, np.zeros((3, 3)), {})
    assert response.is_scale_free == is_scale_free


@pytest.mark.slow
@pytest.mark.parametrize("value", [np.nan, 1e6])
def test_bad_batch_that_the_optimizer_handles_leaves_no_trace(value):
    inner = optax.adam(optax.cosine_decay_schedule(0.05, 400))
    inner = optax.apply_if_finite(optax.chain(optax.clip_by_global_norm(50), inner), 3)
    targets = np.float32(normal(4, 300))
    batches = np.repeat(targets[None], 400, axis=0)
    batches[200, 1] = value
    tx = optim.compressed_gossip(inner, axis_size=4)
    weights, _ = train(tx, 0 * targets, jnp.subtract, batches)
    assert np.abs(weights - targets.mean(0)[None]).max() < 0.05


@pytest.mark.slow
def test_gradients_for_each_example_move_no_control():
    inner = optax.stateless(lambda grads, _: -0.1 * grads.mean(0))  # as in DP-SGD
    tx = optim.compressed_gossip(inner, axis_size=2, direct=0.25)
    gradients = np.float32(normal(20, 2, 8, 300))
    weights, state = train(tx, jnp.zeros((2, 300)), take_batch, gradients)
    assert np.any(weights)
    assert not any(map(np.any, jax.tree.leaves(state.steering.recent)))
    assert not np.any(state.steering.control)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds, settings",
    [
        ([0, 0, 1, 1], {}),
        campaign([0, 0, 0, 0, 0, 1], {"fan_out": True}),
        ([0, 1, 2, 3], {"bits": 1, "inner_steps": 3}),
    ],
)
def test_only_arrays_that_start_apart_are_averaged(seeds, settings):
    heads = [np.random.default_rng(seed).normal(size=900) for seed in seeds]
    bodies = np.tile(normal(900), (len(seeds), 1))
    start = {"head": np.float32(heads), "body": np.float32(bodies)}
    tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=len(seeds), **settings)
    zeros = np.zeros((900, len(seeds)), "float32")
    weights, _ = train(tx, start, optax.tree.full_like, zeros)
    np.testing.assert_array_equal(weights["body"], start["body"])
    assert np.abs(weights["head"] - start["head"].mean(0)[None]).max() < 0.05


def build_step(replicas=4, **settings):
    tx = optim.compressed_gossip(optax.adam(0.02), axis_size=replicas, **settings)

    def step(weights, state, targets):
        updates, state = tx.update(weights - targets.mean(0), state, weights)
        return weights + updates, state

    step = optim.replicate_step(step, make_mesh(replica=replicas))

    def run(state, steps):
        for _ in range(steps):
            state = jax.block_until_ready(step(*state, np.float32(normal(4, 300))))
        return state

    return run, (jnp.zeros(300), tx.init(jnp.zeros(300)))


@pytest.mark.slow
@pytest.mark.parametrize("was_steered", [False, True])
def test_stored_run_goes_on_by_its_own_rule(was_steered, tmp_path):
    run_stored, initial = build_step(steer=was_steered)
    stored = run_stored(initial, 20)
    save = checkpoint.resume(tmp_path, initial)[2]
    save(20, stored)
    save.wait()
    run, initial = build_step()
    resumed = run(checkpoint.resume(tmp_path, initial)[0], 20)
    expected = run_stored(stored, 20)
    chex.assert_trees_all_close(resumed[0].stacked, expected[0].stacked, atol=1e-6)
    assert np.any(resumed[1].steering.control.stacked) == was_steered


@pytest.mark.slow
def test_other_replicas_start_without_a_bias():
    run, initial = build_step()
    state = run(initial, 20)
    control = state[1].steering.control.stacked
    assert np.abs(control[:2].sum(0)).max() > 0.1
    assert not np.any(optim.select_replica(state, 1)[1].steering.control)
    fewer = build_step(2)[0](state, 5)
    np.testing.assert_allclose(fewer[1].steering.control.stacked.sum(0), 0, atol=1e-5)
    bare = optim.replicate_state(initial, 4)
    assert not np.any(optim.resize(run(bare, 20), 2)[1].steering.control)
