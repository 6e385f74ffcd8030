"""Checkpoints keep every replica of a loop whose state has no replica axis."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from jax.sharding import AxisType

from jaxlab import checkpoint, optim
from tests.optim.support.regression import INITIAL, make_batches, squared_error
from tests.optim.support.replicas import make_mesh
from tests.support.cases import each_value_once

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:with stacked=False")]
BATCHES = make_batches()


def build(replicas, outer=optim.compressed_gossip, **settings):
    """Returns a fresh state, and a function that trains it on batches."""
    is_mesh = isinstance(replicas, jax.sharding.Mesh)
    size = replicas.shape["replica"] if is_mesh else replicas
    tx = outer(optax.sgd(0.1), axis_size=size, **settings)

    def step(state, x, y):
        key, noise_key = jax.random.split(state["key"])
        y = y + jax.random.normal(noise_key, y.shape)
        grads = jax.grad(lambda w: squared_error(x @ w, y))(state["w"])
        updates, opt_state = tx.update(grads, state["opt"], state["w"])
        w = state["w"] + updates
        return {"w": w, "opt": opt_state, "key": key, "step": state["step"] + 1}

    def train(state, batches):
        for batch in batches:
            state = replicated(state, *batch)
        return state

    replicated = optim.replicate_step(step, replicas, stacked=False)
    w = jnp.asarray(INITIAL)
    if is_mesh:
        w = jax.device_put(w, jax.NamedSharding(replicas, jax.P(None, "model")))
    return {"w": w, "opt": tx.init(w), "key": jax.random.key(0), "step": 0}, train


def list_weights(state, replicas):
    return np.asarray(optim.stack_replicas(state["w"], replicas))


def save_and_resume(folder, state, target, **options):
    with checkpoint.open_checkpoints(folder) as checkpoints:
        checkpoint.save(checkpoints, 3, state)
        return checkpoint.restore(checkpoints, target, **options)[0]


@pytest.mark.parametrize(
    ("outer", "kind"),
    each_value_once(
        [optim.compressed_gossip, optim.noloco],
        [None, AxisType.Auto, AxisType.Explicit],
    ),
)
def test_resuming_is_exact(tmp_path, outer, kind):
    replicas = 4 if kind is None else make_mesh(kind, replica=4, model=2)
    fresh, train = build(replicas, outer)
    state = train(fresh, BATCHES[:3])
    resumed = save_and_resume(tmp_path, state, fresh)
    assert resumed["step"] == 3
    expected = list_weights(train(state, BATCHES[3:]), replicas)
    actual = list_weights(train(resumed, BATCHES[3:]), replicas)
    np.testing.assert_array_equal(actual, expected)
    assert len(np.unique(expected, axis=0)) == 4


def test_snapshots_keep_the_replicas(tmp_path):
    fresh, train = build(4)
    state = train(fresh, BATCHES[:3])
    with checkpoint.open_snapshots(tmp_path, 60.0) as snapshots:
        snapshots.save(3, state)
    with checkpoint.open_snapshots(tmp_path, 60.0) as snapshots:
        resumed, _ = checkpoint.restore_snapshot(snapshots, fresh)
    np.testing.assert_array_equal(list_weights(resumed, 4), list_weights(state, 4))


def test_nnx_objects_resume_in_place(tmp_path):
    def step(model, optimizer, x, y):
        optimizer.update(model, nnx.grad(lambda m: squared_error(m(x), y))(model))

    def run(folder, steps):
        model = nnx.Linear(*INITIAL.shape, rngs=nnx.Rngs(0))
        tx = optim.compressed_gossip(optax.adam(0.1), axis_size=4)
        optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
        _, start, save = checkpoint.resume(tmp_path / folder, (model, optimizer))
        replicated = optim.replicate_step(step, 4, stacked=False)
        for batch in BATCHES[start:steps]:
            replicated(model, optimizer, *batch)
        save(steps, (model, optimizer))
        save.wait()
        return nnx.state(optim.stack_replicas(model, 4))

    run("interrupted", 3)
    chex.assert_trees_all_equal(run("interrupted", 7), run("whole", 7))


@pytest.mark.parametrize("count", [2, 8])
def test_another_number_of_replicas_continues_from_the_first(tmp_path, count):
    fresh, train = build(4)
    state = train(fresh, BATCHES[:3])
    first = jax.device_get(state["w"])
    fresh, train = build(count)
    resumed = save_and_resume(tmp_path / "number", state, fresh)
    with pytest.warns(UserWarning, match=f"4 replicas and the step {count}"):
        after = train(resumed, BATCHES[3:4])
    copies = {bytes(np.asarray(x.data)) for x in after["w"].addressable_shards}
    assert len(copies) == count  # the devices of one replica agree
    assert np.abs(list_weights(after, count) - first[None]).max() < 0.5


def test_replicas_move_to_a_mesh_with_another_order_of_devices(tmp_path):
    mesh = make_mesh(model=2, replica=4)
    fresh, train = build(4)
    _, train_on_mesh = build(mesh)
    state = train(fresh, BATCHES[:3])
    resumed = train_on_mesh(save_and_resume(tmp_path, state, fresh), BATCHES[3:])
    expected = list_weights(train(state, BATCHES[3:]), 4)
    np.testing.assert_allclose(list_weights(resumed, mesh), expected, atol=1e-4)


def test_a_mesh_of_fewer_replicas_and_a_lone_model_get_the_first(tmp_path):
    fresh, train = build(4)
    state = train(fresh, BATCHES[:3])
    mesh = make_mesh(replica=2, model=2)
    lines = []
    resumed = save_and_resume(tmp_path, state, build(mesh)[0], log=lines.append)
    np.testing.assert_array_equal(list_weights(resumed, mesh), [state["w"]] * 2)
    assert lines == ["the checkpoint has 4 replicas; continuing from the first"]
    model = save_and_resume(tmp_path, state, {"w": fresh["w"]}, partial=True)
    np.testing.assert_array_equal(model["w"], state["w"])


def test_plain_orbax_resumes_equal_replicas(tmp_path):
    """It keeps one value of each element, from which gossip can continue."""
    fresh, train = build(4)
    state = train(fresh, BATCHES[:3])
    with ocp.StandardCheckpointer() as orbax:
        orbax.save(tmp_path / "state", state)
        resumed = orbax.restore(tmp_path / "state", state)
    weights = list_weights(resumed, 4)
    assert len(np.unique(weights, axis=0)) == 1
    assert (weights[:1] == list_weights(state, 4)).any(0).all()


def test_gossip_state_of_jaxlab_0_4_is_migrated(tmp_path):
    """Without `track_params`, the state has the layout of that release."""
    w = jnp.asarray(INITIAL)

    def start(**settings):
        tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=4, **settings)

        def step(w, opt_state, x, y):
            grads = jax.grad(lambda w: squared_error(x @ w, y))(w)
            updates, opt_state = tx.update(grads, opt_state, w)
            return w + updates, opt_state

        return optim.replicate_state((w, tx.init(w)), 4), optim.replicate_step(step, 4)

    old, old_step = start(track_params=False)
    assert old[1]._fields == ("count", "inner", "lag", "unsent", "replica_std")
    for batch in BATCHES[:3]:
        old = old_step(*old, *batch)
    fresh, step = start()
    new = save_and_resume(tmp_path, old, fresh)
    for batch in BATCHES[3:]:
        old = old_step(*old, *batch)
        new = step(*new, *batch)
    np.testing.assert_allclose(new[0], old[0], atol=1e-5)


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_program_that_now_gets_replicas_resumes_them_all(tmp_path, is_plain):
    fresh, train = build(4)
    state = train(fresh, BATCHES[:3])
    step = optim.replicate_step(lambda state: state, 4)
    target = fresh if is_plain else step.replicate(fresh)
    resumed = step(save_and_resume(tmp_path, state, target))
    np.testing.assert_array_equal(resumed["w"].stacked, list_weights(state, 4))
    assert int(resumed["step"]) == 3
