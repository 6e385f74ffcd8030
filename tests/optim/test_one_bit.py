"""`diloco(bits=1)` against plain NumPy, and what it sends."""

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import optax
import pytest

from jaxlab import optim
from jaxlab.overlap.analysis.hlo_collectives import collectives
from tests.optim.support.gossip_steps import normal

STEPS = 3


def to_signs(x):
    rms = np.sqrt(np.mean(x**2, axis=-1, keepdims=True))
    return np.where(x >= 0, 1, -1) * np.float64(rms.astype(ml_dtypes.bfloat16))


def run_reference(changes):
    """Returns the weights after these rounds, [rounds, replicas, blocks, 256]."""
    n = changes.shape[1]
    weights = velocity = error = 0
    agreement = 1
    for change in changes:
        signs = to_signs(change)
        mean = signs.mean(0)
        shared = to_signs(1.25 * mean + error)
        error = 1.25 * mean + error - shared
        power = np.mean(np.mean(mean**2, -1) / np.mean(signs**2, (0, 2)))
        agreement = 0.6 * agreement + 0.4 * (power * n - 1) / (n - 1)
        correlation = np.sin(np.pi / 2 * np.clip(agreement, 0, 1))
        gain = (correlation + (1 - correlation) / n) ** -0.5
        momentum = (1 - 1 / gain) * (1 - 1 / STEPS)
        update = gain * (1 - momentum) * shared
        velocity = momentum * velocity + update
        weights = weights + momentum * velocity + update
    return weights


def apply_all(updates):
    """Returns the replicas' weights after these updates, [steps, replicas, ...]."""
    replicas = updates.shape[1]
    tx = optim.diloco(optax.identity(), axis_size=replicas, inner_steps=STEPS, bits=1)

    def run(own):
        def step(carry, update):
            update, state = tx.update(update, carry[1], carry[0])
            return (carry[0] + update, state), None

        start = jnp.zeros(own.shape[1:])
        return jax.lax.scan(step, (start, tx.init(start)), own)[0][0]

    return np.asarray(jax.jit(jax.vmap(run, 1, axis_name="replica"))(updates))


def test_matches_the_reference():
    updates = np.float32(normal(5, STEPS, 4, 8, 256) + 0.3 * normal(8, 256))
    weights = apply_all(updates.reshape(-1, 4, 8, 256))
    expected = run_reference(np.float64(updates).sum(1))
    assert np.ptp(weights, axis=0).max() < 1e-5
    np.testing.assert_allclose(weights[0], expected, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("replicas, shape", [(1, (5,)), (3, ()), (5, (7, 300))])
def test_equal_updates_of_any_shape_add_up(replicas, shape):
    updates = np.ones((10 * STEPS, replicas, *shape), "float32")
    np.testing.assert_allclose(apply_all(updates).mean(), 10 * STEPS, rtol=0.3)


@pytest.mark.slow
def test_a_round_sends_two_bits_for_each_parameter():
    tx = optim.diloco(optax.sgd(0.1), axis_size=8, bits=1)

    def step(params, state, x):
        return tx.update(params - x[0], state, params)

    params = jnp.zeros(8 * 4096)
    lowered = optim.replicate_step(step, 8).lower(params, tx.init(params), jnp.ones(8))
    found = collectives(lowered.compile().as_text())
    assert {(x.kind, x.conditional) for x in found} == {
        ("all-to-all", True),
        ("all-gather", True),
    }
    sent = optim.exchange_bytes(params, axis_size=8, bits=1)
    assert sent == sum(x.bytes for x in found) * 7 // 8
    assert 8 * sent / params.size == pytest.approx(2 * 7 / 8 * (1 + 1 / 16), rel=0.01)


@pytest.mark.parametrize(
    "setting",
    [{"outer_lr": 0.7}, {"momentum": 0.9}, {"wire_dtype": "int8"}, {"bits": 2}],
)
def test_other_outer_settings_are_rejected(setting):
    with pytest.raises(ValueError, match=next(iter(setting))):
        optim.diloco(optax.sgd(0.1), axis_size=2, **{"bits": 1} | setting)
