"""Tests a replicated step with a replica in each of two processes."""

import pytest

from tests.support.runs import run_ranks

PRELUDE = """
import sys
import jax, jax.numpy as jnp, numpy as np, orbax.checkpoint as ocp, pytest

rank, FOLDER = int(sys.argv[2]), sys.argv[3]
jax.distributed.initialize(f"127.0.0.1:{sys.argv[1]}", 2, rank)

from jaxlab import checkpoint, optim
from jaxlab.optim import merge_replicas, replicate_state, replicate_step
from jaxlab.optim.loop.diagnosis import MAX_IN_FLIGHT
from tests.optim.support import regression
"""


STACKED = """
tx, w = regression.make_optimizer(2), jnp.asarray(regression.INITIAL)


def step(w, stored_key, opt_state, x, y, key, scale):
    noise = jnp.stack([jax.random.uniform(k) for k in (stored_key, key)])
    return *regression.make_step(tx)(w, opt_state, scale * x, y), noise


w, stored_key, opt_state = replicate_state((w, jax.random.key(0), tx.init(w)), 2)
step, batches = replicate_step(step, 2), regression.make_batches()
for number, (x, y) in enumerate(batches):
    if number % 2:  # each process loads only its own examples
        x = jax.make_array_from_process_local_data(w.sharding, np.split(x, 2)[rank])
    key = jax.random.key(number)
    w, opt_state, loss, noise = step(w, stored_key, opt_state, x, y, key, 1)
expected, losses = regression.train_reference(2, batches)
np.testing.assert_allclose(w.addressable_data(0)[0], expected[rank], atol=1e-5)
np.testing.assert_allclose(loss.addressable_data(0), losses[rank], rtol=1e-5)
model, opt_state, _ = merge_replicas((w, opt_state, stored_key))
np.testing.assert_allclose(model, expected.mean(0), atol=1e-5)
assert opt_state.count == len(batches)
assert (np.asarray(noise.std(0)) > 0).all()
"""


BOXED = """
tx = regression.make_optimizer(2)
step = optim.replicate_step(regression.make_step(tx), 2)
batches = regression.make_batches()
w = jnp.asarray(regression.INITIAL)
for stop in 3, 5:
    state, start, save = checkpoint.resume(f"{FOLDER}/own", [w, tx.init(w)])
    for batch in batches[start:stop]:
        *state, loss = step(*state, *batch)
    save(stop, state)
    save.wait()
assert start == 3
with ocp.StandardCheckpointer() as orbax:
    orbax.save(f"{FOLDER}/orbax", state)
    state = orbax.restore(f"{FOLDER}/orbax", step.replicate([w, tx.init(w)]))
for batch in batches[5:]:
    *state, loss = step(*state, *batch)
expected, losses = regression.train_reference(2, batches)
np.testing.assert_allclose(optim.merge_replicas(state)[0], expected.mean(0), atol=1e-5)
np.testing.assert_allclose(optim.select_replica(state, 1)[0], expected[1], atol=1e-5)
np.testing.assert_allclose(float(loss.mean()), losses.mean(), rtol=1e-5)
if rank == 0:  # as when only one process logs
    with pytest.raises(TypeError, match="in every process"):
        float(loss)

x, y = batches[0]
y[-1] = np.nan
for _ in range(1 + MAX_IN_FLIGHT):  # the report may be that late
    *state, _ = jax.block_until_ready(step(*state, x, y))
with pytest.raises(ValueError, match="replica 1 is not finite, which ruins the mean"):
    optim.merge_replicas(state[0])
"""


@pytest.mark.slow
def test_two_processes_match_the_reference_resume_and_report_a_ruin(tmp_path):
    """One job runs both loops, since its start costs more than any of them."""
    results = run_ranks(PRELUDE + STACKED + BOXED, 2, tmp_path)
    for rank, (code, _, errors) in enumerate(results):
        assert code == 0, errors[-3000:]
        assert ("replica 1 is not finite, and its" in errors) == (rank == 1)
