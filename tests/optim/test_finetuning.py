"""Exchanges of pretrained weights, whose updates are far below int8's resolution."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import optim
from jaxlab.islands import join

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
WEIGHTS = (0.04 * RNG.standard_normal((64, 192))).astype("float32")
UPDATES = 1e-5 * RNG.standard_normal((400, 4, *WEIGHTS.shape), "float32")
INT8 = dict(wire_dtype="int8", error_feedback=True)


def train(start=WEIGHTS, at_init=WEIGHTS, inner_steps=10, **settings):
    tx = optim.noloco(
        optax.identity(), axis_size=4, inner_steps=inner_steps, **settings
    )
    params = jnp.broadcast_to(start, UPDATES.shape[1:])
    carry = params, optim.replicate(tx.init(at_init), 4)
    axes = optim.replica_axes(carry)

    def step(carry, update):
        update, state = tx.update(update, carry[1], carry[0])
        return (carry[0] + update, state), None

    mapped = jax.vmap(step, (axes, 0), (axes, None), axis_name="replica")
    return np.float64(jax.lax.scan(mapped, carry, UPDATES)[0][0])


@functools.cache
def train_in_float32():
    return train()


def spread(params):
    return np.sqrt(np.var(params, axis=0).mean())


@pytest.mark.parametrize("settings", [INT8, dict(wire_dtype="int8", exchange="pair")])
def test_int8_keeps_replicas_within_twice_the_spread_of_float32(settings):
    quantized, exact = train(**settings), train_in_float32()
    assert spread(quantized) < 2 * spread(exact) < 0.2 * spread(UPDATES.sum(0))
    np.testing.assert_allclose(quantized.mean(0), exact.mean(0), atol=1e-6)


def test_replica_beyond_the_range_still_converges_and_the_mean_is_exact():
    start = np.stack([WEIGHTS, WEIGHTS, WEIGHTS, WEIGHTS[::-1]])
    quantized, exact = (train(start, inner_steps=4, **x) for x in (INT8, {}))
    assert spread(quantized) < 0.01 * spread(start)
    np.testing.assert_allclose(quantized.mean(0), exact.mean(0), atol=1e-6)


def test_weights_loaded_after_init_survive():
    np.testing.assert_array_equal(train(at_init=WEIGHTS[::-1]), train_in_float32())


def test_weights_loaded_after_join_survive(tmp_path):
    settings = dict(name="a", rendezvous=str(tmp_path))
    island, params = join(jnp.zeros(3), steps=6, **settings), jnp.ones(3)
    for _ in island:
        params = island.sync(params)
    np.testing.assert_array_equal(params, 1)
