"""An array has one value, a ruined replica is reported, and JAX is left unchanged."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import optim
from jaxlab.optim.loop import diagnosis
from tests.optim.support.regression import INITIAL, make_batches, make_step
from tests.optim.support.replicas import X, Y, make_mesh
from tests.support.cases import each_value_once, slow_after

slow = pytest.mark.slow
INNER_STEPS = 3
OUTER = {
    "noloco": functools.partial(optim.noloco, inner_steps=INNER_STEPS),
    "gossip": optim.compressed_gossip,
    "local gossip": functools.partial(optim.compressed_gossip, inner_steps=INNER_STEPS),
    "diloco": functools.partial(optim.diloco, inner_steps=INNER_STEPS),
    "diloco at one bit": functools.partial(
        optim.diloco, inner_steps=INNER_STEPS, bits=1
    ),
}


def start(tx):
    w = jnp.asarray(INITIAL)
    return w, tx.init(w)


def check_copies_are_equal(tree):
    """Checks that the devices which hold the same part of an array agree on it."""
    for x in jax.tree.leaves(tree):
        parts = {}
        for shard in x.addressable_shards:
            first = parts.setdefault(str(shard.index), shard.data)
            np.testing.assert_array_equal(np.float64(shard.data), np.float64(first))


@pytest.mark.parametrize("name", slow_after(1, OUTER))
@pytest.mark.seeds(0)
def test_arrays_have_one_value_and_a_ruined_replica_is_named(name, seed, caplog):
    rng = np.random.default_rng(seed)
    count = (2, 4, 3, 8)[seed % 4]
    tx = OUTER[name](optax.sgd(0.05), axis_size=count)
    step = optim.replicate_step(
        make_step(tx), make_mesh(replica=count, data=8 // count)
    )
    ruined = rng.integers(count)
    bad_step = rng.integers(1, 7)
    poison = rng.choice([np.nan, np.inf, 1e12] if "diloco" not in name else [np.nan])
    # One exchange refuses it; with a bye that is the next. The call after it logs.
    deadline = bad_step + INNER_STEPS * (1 + count % 2) + 1
    state = start(tx)
    for number, (x, y) in enumerate(make_batches(deadline + 1, 8 * count)):
        y = y + np.arange(len(y))[:, None] / 8  # each replica has other data
        if number == bad_step:
            assert not caplog.text
            y[8 * ruined] = poison
        *state, loss = jax.block_until_ready(step(*state, x, y))
        check_copies_are_equal((state, loss))
        assert (float(loss) < 1e6) == (number < bad_step) or number > bad_step

    culprit = "each of the replicas" if "diloco" in name else f"replica {ruined} "
    assert culprit in caplog.text
    with pytest.raises(ValueError, match=f"{culprit}.*ruins the mean"):
        optim.merge_replicas(state[0])
    if "diloco" not in name:
        healthy = optim.select_replica(state, (ruined + 1) % count)
        *state, loss = step(*healthy, x, y)
        assert float(loss) < 1e3


@slow
@pytest.mark.parametrize(("name", "count"), each_value_once(OUTER, [3, 4]))
def test_healthy_replicas_are_not_reported(name, count, caplog):
    tx = OUTER[name](optax.adam(optax.linear_schedule(0, 0.1, 5)), axis_size=count)
    step = optim.replicate_step(make_step(tx), make_mesh(replica=count))
    state = start(tx)
    for batch in make_batches(20, 12):
        *state, _ = jax.block_until_ready(step(*state, *batch))
        optim.merge_replicas(state)
    assert not caplog.text


def test_a_problem_is_logged_once_and_again_if_it_returns(caplog):
    healthy = jnp.zeros((2, 2))
    ruined = healthy.at[1].set(np.nan)
    watcher = diagnosis.Watcher()
    for values in [ruined, healthy] * 3 + [healthy] * 20 + [ruined]:
        watcher.observe(diagnosis.Status(values.block_until_ready(), ()))
    assert caplog.text.count("replica 1 is not finite") == 2


@pytest.mark.slow
def test_counters_that_have_drifted_apart_are_reported(caplog):
    inner = optax.apply_if_finite(optax.sgd(optax.constant_schedule(0.1)), 3)
    tx = optim.noloco(inner, axis_size=2)
    step = optim.replicate_step(make_step(tx), make_mesh(replica=2))
    state = start(tx)
    for y in np.where(Y == Y[-1], np.nan, Y), Y:
        *state, _ = jax.block_until_ready(step(*state, X, y))
    assert "drifted apart (inner/inner_state/1/count)" in caplog.text
    assert np.isfinite(optim.merge_replicas(state)[0]).all()
    assert "has those of replica 0" in caplog.text


@pytest.mark.parametrize("reduced", ["gradient", "loss"])
def test_a_leftover_all_reduce_of_the_gradient_is_reported(reduced, caplog):
    tx = optim.diloco(optax.sgd(0.1), axis_size=2)

    @jax.jit
    def step(w, opt_state, x):
        values = {"gradient": w - x.mean(), "loss": x.mean()}
        values[reduced] = jax.lax.pmean(values[reduced], "replica")
        return *tx.update(values["gradient"], opt_state, w), values["loss"]

    jax.eval_shape(optim.replicate_step(step, make_mesh(replica=2)), *start(tx), X)
    assert ("remove the pmean" in caplog.text) == (reduced == "gradient")


@slow
@pytest.mark.parametrize("averages", [False, True])
def test_merging_the_state_of_pmap_reports_a_leftover_all_reduce(averages, caplog):
    tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=4)

    def step(w, opt_state, x):
        grads = jax.lax.pmean(w - x, "replica") if averages else w - x
        updates, opt_state = tx.update(grads, opt_state, w)
        return w + updates, opt_state

    state = jax.tree.map(lambda x: np.stack([x] * 4), start(tx))
    step = jax.pmap(step, "replica")
    for _ in range(12):
        state = step(*state, np.arange(4.0))
    w, opt_state = optim.merge_replicas(state)
    assert w.shape == INITIAL.shape and opt_state.count.tolist() == 12
    assert ("remove the pmean" in caplog.text) == averages
    with pytest.raises(ValueError, match="leave in_axes and out_axes at 0"):
        optim.merge_replicas((w, opt_state))
