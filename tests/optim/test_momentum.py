"""Gossip around optax's optimizers as they come."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import optim
from jaxlab.optim import momentum, smoothing
from jaxlab.optim.smoothing import DEFAULT

PARAMS = {"bias": np.zeros(5, "float32"), "kernel": np.zeros((7, 5), "float32")}
WARMUP = optax.warmup_cosine_decay_schedule(0, 1e-3, 2000, 10**5)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def keep_master_weights():
    def update(grads, master, params):
        master = optax.tree.add_scale(master, -0.1, grads)
        return optax.tree.sub(master, params), master

    return optax.GradientTransformation(lambda params: params, update)


def by_array(bias, kernel):
    return optax.partition({0: bias, 1: kernel}, {"bias": 0, "kernel": 1})


def train(tx, params, gradient, batches):
    """Returns the replicas' parameters after `batches`, [steps, replicas, ...]."""
    carry = optim.replicate((params, tx.init(params)), batches.shape[1])
    axes = optim.replica_axes(carry)

    def step(carry, batch):
        updates, state = tx.update(gradient(carry[0], batch), carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    mapped = jax.vmap(step, (axes, 0), (axes, None), axis_name="replica")
    return jax.lax.scan(mapped, carry, batches)[0][0]


def drift(tx, steps=400):
    """Returns how far a constant gradient of -1 moves each array."""
    params = train(tx, PARAMS, optax.tree.full_like, -np.ones((steps, 1), "float32"))
    return [float(x.mean()) for x in params.values()]


@pytest.mark.parametrize(
    "tx, decay, period",
    [
        (optax.sgd(0.1), 0.0, 1),
        (optax.chain(optax.clip_by_global_norm(1e-3), optax.adamw(WARMUP)), 0.9, 1),
        (optax.MultiSteps(optax.sgd(0.1, 0.8), 16).gradient_transformation(), 0.8, 16),
        slow(optax.adamw(0.1, b1=0, weight_decay=1.0), 0.0, 1),
        slow(
            optax.adam(optax.cosine_decay_schedule(1, 80), mu_dtype="bfloat16"), 0.9, 1
        ),
        slow(optax.inject_hyperparams(optax.adam)(WARMUP, b1=0.95), 0.95, 1),
        slow(optax.chain(optax.adam(0.1), optax.contrib.reduce_on_plateau()), 0.9, 1),
        slow(optax.lion(1e-4), None, 1),
        slow(optax.contrib.muon(1e-3), 0.9, 1),
        slow(optax.contrib.prodigy(), 0.9, 1),
        slow(optax.contrib.schedule_free_adamw(1e-3), None, 1),
        slow(optax.chain(optax.adam(0.1), optax.keep_params_nonnegative()), None, 1),
    ],
)
def test_momentum_is_measured(tx, decay, period):
    response = momentum.measure_response(tx, PARAMS, {"value": jnp.zeros(())})
    # A half-life is counted in whole updates.
    assert [*response.decays.values()] == pytest.approx([decay] * 2, abs=0.021)
    assert response.period == period
    assert not response.undoes_changes


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings, lags",
    [({}, [3, 3]), ({"momentum": 0.8}, [3, 12]), ({"direct": 1.0}, [0, 9])],
)
def test_each_array_lags_equally_unless_an_argument_is_given(settings, lags):
    inner = by_array(optax.sgd(1.0), optax.sgd(0.1, 0.9))
    tx = optim.compressed_gossip(inner, axis_size=1, state_dtype="float32", **settings)
    np.testing.assert_allclose(400 - np.array(drift(tx)), lags, atol=0.01)


@pytest.mark.parametrize("period", [1, 4, 16])
def test_total_lag_is_the_same_with_accumulation(period):
    chosen = smoothing.choose_smoothing(0.9, period)
    inner_lag = period * 0.9 / (1 - 0.9)
    own_lag = (1 - chosen.direct) * chosen.momentum / (1 - chosen.momentum)
    # `direct` is rounded to two decimals, and multiplies a lag of about 4 periods.
    assert inner_lag + own_lag == pytest.approx(3, abs=0.025 * period)


@pytest.mark.slow
def test_lion_keeps_its_momentum_and_gets_none_of_gossips():
    inner = optax.lion(1.0, weight_decay=0)
    np.testing.assert_allclose(drift(optim.compressed_gossip(inner, axis_size=1)), 400)


@pytest.mark.slow
def test_accumulating_optimizer_moves_like_one_without_momentum():
    def run(inner):
        inner = optax.MultiSteps(inner, 4).gradient_transformation()
        return drift(optim.compressed_gossip(inner, axis_size=1))

    # Left in place, the momentum would cost 9 updates. The two differ within one.
    np.testing.assert_allclose(run(optax.sgd(0.1, 0.9)), run(optax.sgd(1.0)), atol=1.2)


@pytest.mark.slow
def test_plain_adamw_learns_as_with_its_momentum_turned_off():
    rng = np.random.default_rng(0)
    teacher, initial = rng.normal(0, 0.25, (2, 48, 32)).astype("float32")
    held_out = rng.standard_normal((2048, 16), "float32")
    batches = rng.standard_normal((400, 4, 16, 16), "float32")

    def loss(w, x):
        own, wanted = (jnp.tanh(x @ v[:16]) @ v[16:] for v in (w, teacher))
        return jnp.mean((own - wanted) ** 2)

    def score(b1, **settings):
        tx = optim.compressed_gossip(optax.adamw(2e-2, b1), axis_size=4, **settings)
        return loss(train(tx, initial, jax.grad(loss), batches).mean(0), held_out)

    assert score(0.9) < 1.5 * score(0.0) < score(0.9, direct=0.25)


@pytest.mark.slow
def test_schedule_free_moves_as_far_as_without_gossip():
    inner = optax.contrib.schedule_free_sgd(1.0)
    tx = optim.compressed_gossip(inner, axis_size=1, direct=0.25, state_dtype="float32")
    np.testing.assert_allclose(drift(tx), drift(inner, 400 - 3), atol=0.05)


@pytest.mark.parametrize(
    "build", [keep_master_weights, slow(lambda: optax.contrib.madgrad(1e-2))]
)
def test_optimizer_that_undoes_exchanges_is_rejected(build):
    with pytest.raises(ValueError, match="would undo every exchange"):
        drift(optim.compressed_gossip(build(), axis_size=2))


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["traced rate", "real shapes", "side effect"])
def test_optimizer_that_cannot_be_measured_trains_with_a_warning(obstacle, caplog):
    calls = []

    @jax.jit
    def run(rate):
        def scale(grads, params):
            if obstacle == "side effect":
                jax.debug.callback(lambda: calls.append(1))
                return grads
            return grads * (rate if obstacle == "traced rate" else np.ones(5))

        tx = optim.compressed_gossip(optax.stateless(scale), axis_size=1)
        return train(tx, jnp.zeros(5), jnp.full_like, np.ones((50, 1), "float32"))

    np.testing.assert_allclose(run(1.0), 50 - 3, atol=0.1)
    assert len(calls) == (50 if obstacle == "side effect" else 0)
    (message,) = caplog.messages
    assert "cannot measure" in message and "direct=2.5" in message


def test_injected_state_keeps_the_defaults():
    factory = inspect.unwrap(optim.compressed_gossip)
    inject = optax.inject_hyperparams(factory, ("axis_size", "bits"))
    state = inject(optax.identity(), axis_size=2).init(jnp.zeros(3))
    assert state.hyperparams == pytest.approx({"momentum": 0.8, "direct": 0.25})
    assert state.hyperparams | {"hold": 0} == pytest.approx(DEFAULT._asdict())
