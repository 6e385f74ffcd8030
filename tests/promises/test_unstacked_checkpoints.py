"""Checkpoints of bare arrays restore with every replica.

With `stacked=False`, releases 0.5 to 0.9 stored each array with a replica axis, even
those that the replicas share. The sample `unstacked` of format 5 is such a checkpoint.
"""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType

from jaxlab import checkpoint, optim
from jaxlab.optim.replicas import map_replicas
from jaxlab.system import logs
from jaxlab.system.replicas import unbox
from tests.optim.support.regression import INITIAL, make_batches, squared_error
from tests.optim.support.replicas import make_mesh
from tests.support.cases import campaign_except

pytestmark = pytest.mark.slow
BATCHES = make_batches()


def build(replicas, outer=optim.compressed_gossip):
    """Returns one model's fresh state, and its replicated step."""
    is_mesh = isinstance(replicas, jax.sharding.Mesh)
    tx = outer(optax.sgd(0.1), axis_size=4 if is_mesh else replicas)

    def step(state, x, y):
        grads = jax.grad(lambda w: squared_error(x @ w, y))(state["w"])
        updates, opt_state = tx.update(grads, state["opt"], state["w"])
        return {"w": state["w"] + updates, "opt": opt_state, "step": state["step"] + 1}

    w = jnp.asarray(INITIAL)
    if is_mesh:
        w = jax.device_put(w, jax.NamedSharding(replicas, jax.P(None, "model")))
    return {"w": w, "opt": tx.init(w), "step": 0}, optim.replicate_step(step, replicas)


def train(step, state, batches):
    for batch in batches:
        state = step(state, *batch)
    return state


def stack_all(state):
    """Returns the arrays that `stacked=False` stored for a state of four replicas."""
    return map_replicas(lambda x: x, lambda x: jnp.stack([x] * 4), unbox(state))


def save_and_resume(folder, state, target, **options):
    with checkpoint.open_checkpoints(folder) as checkpoints:
        checkpoint.save(checkpoints, 3, state)
        return checkpoint.restore(checkpoints, target, **options)[0]


@pytest.mark.parametrize(
    ("outer", "kind", "store", "is_plain"),
    campaign_except(
        itertools.product(
            [optim.compressed_gossip, optim.noloco],
            [None, AxisType.Auto, AxisType.Explicit],
            [stack_all, unbox],
            [True, False],
        ),
        (optim.compressed_gossip, None, stack_all, True),
        (optim.noloco, AxisType.Auto, stack_all, True),
        (optim.compressed_gossip, AxisType.Explicit, stack_all, False),
        (optim.noloco, None, unbox, True),
    ),
)
def test_resuming_is_exact(tmp_path, outer, kind, store, is_plain):
    replicas = 4 if kind is None else make_mesh(kind, replica=4, model=2)
    fresh, step = build(replicas, outer)
    state = train(step, fresh, BATCHES[:3])
    target = fresh if is_plain else step.replicate(fresh)
    lines = []
    resumed = save_and_resume(tmp_path, store(state), target, log=lines.append)
    assert not lines
    assert optim.merge_replicas(resumed["step"]) == 3
    expected = train(step, state, BATCHES[3:])["w"].stacked
    actual = train(step, resumed, BATCHES[3:])["w"].stacked
    np.testing.assert_array_equal(actual, expected)
    assert len(np.unique(expected, axis=0)) == 4


@pytest.mark.parametrize("count", [2, 8])
def test_another_number_of_replicas_continues_from_their_mean(tmp_path, count):
    fresh, step = build(4)
    state = train(step, fresh, BATCHES[:3])
    fresh, step = build(count)
    resumed = save_and_resume(tmp_path, stack_all(state), fresh)
    lines = []
    with logs.forward_to(lines.append):
        after = step(resumed, *BATCHES[3])
        expected = step(save_and_resume(tmp_path / "boxed", state, fresh), *BATCHES[3])
    assert f"4 replicas and the step {count}" in lines[0]
    np.testing.assert_array_equal(after["w"].stacked, expected["w"].stacked)


def test_a_lone_model_gets_the_first_replica(tmp_path):
    fresh, step = build(4)
    state = train(step, fresh, BATCHES[:3])
    lines = []
    model = save_and_resume(
        tmp_path, stack_all(state), {"w": fresh["w"]}, partial=True, log=lines.append
    )
    np.testing.assert_array_equal(model["w"], state["w"].stacked[0])
    assert lines == ["the checkpoint has 4 replicas; continuing from the first"]


def test_gossip_state_of_jaxlab_0_4_is_migrated(tmp_path):
    """Without `track_params` and `steer`, the state has the layout of that release."""
    w = jnp.asarray(INITIAL)

    def start(**settings):
        tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=4, **settings)

        def step(w, opt_state, x, y):
            grads = jax.grad(lambda w: squared_error(x @ w, y))(w)
            updates, opt_state = tx.update(grads, opt_state, w)
            return w + updates, opt_state

        return optim.replicate_state((w, tx.init(w)), 4), optim.replicate_step(step, 4)

    old, old_step = start(track_params=False, steer=False)
    assert old[1]._fields == ("count", "inner", "lag", "unsent", "replica_std")
    for batch in BATCHES[:3]:
        old = old_step(*old, *batch)
    fresh, step = start()
    new = save_and_resume(tmp_path, old, fresh)
    for batch in BATCHES[3:]:
        old = old_step(*old, *batch)
        new = step(*new, *batch)
    np.testing.assert_allclose(new[0], old[0], atol=1e-5)
