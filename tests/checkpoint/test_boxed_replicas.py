"""Checkpoints of jaxlab and of plain orbax keep every replica of a replicated step."""

import functools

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
from tests.support.cases import campaign

pytestmark = pytest.mark.slow
BATCHES = make_batches()
LOCAL_GOSSIP = functools.partial(optim.compressed_gossip, inner_steps=2)


def build(replicas, outer=optim.compressed_gossip):
    """Returns one model's fresh state, and its replicated step."""
    is_mesh = isinstance(replicas, jax.sharding.Mesh)
    tx = outer(
        optax.sgd(0.1), axis_size=replicas.shape["replica"] if is_mesh else replicas
    )

    def step(state, x, y):
        key, noise_key = jax.random.split(state["key"])
        y = y + jax.random.normal(noise_key, y.shape)
        grads = jax.grad(lambda w: squared_error(x @ w, y))(state["w"])
        updates, opt_state = tx.update(grads, state["opt"], state["w"])
        w = state["w"] + updates
        return {"w": w, "opt": opt_state, "key": key, "step": state["step"] + 1}

    w = jnp.asarray(INITIAL)
    if is_mesh:
        w = jax.device_put(w, jax.NamedSharding(replicas, jax.P(None, "model")))
    state = {"w": w, "opt": tx.init(w), "key": jax.random.key(0), "step": 0}
    return state, optim.replicate_step(step, replicas)


def train(step, state, batches):
    for batch in batches:
        state = step(state, *batch)
    return state


def pass_through_resume(folder, state, target):
    _, _, save = checkpoint.resume(folder, state)
    save(3, state)
    save.wait()
    return checkpoint.resume(folder, target).state


def pass_through_snapshot(folder, state, target):
    with checkpoint.open_snapshots(folder, 60.0) as snapshots:
        snapshots.save(3, state)
    with checkpoint.open_snapshots(folder, 60.0) as snapshots:
        return checkpoint.restore_snapshot(snapshots, target)[0]


def pass_through_orbax(folder, state, target):
    with ocp.StandardCheckpointer() as orbax:
        orbax.save(folder / "state", state)
        return orbax.restore(folder / "state", target)


@pytest.mark.parametrize(
    ("store", "is_plain", "outer", "kind"),
    [
        campaign(pass_through_resume, True, optim.compressed_gossip, None),
        (pass_through_resume, True, optim.noloco, AxisType.Auto),
        (pass_through_resume, True, optim.compressed_gossip, AxisType.Explicit),
        (pass_through_resume, False, LOCAL_GOSSIP, None),
        (pass_through_snapshot, True, optim.compressed_gossip, None),
        (pass_through_orbax, False, optim.compressed_gossip, None),
        campaign(pass_through_orbax, False, optim.noloco, AxisType.Auto),
    ],
)
def test_resuming_is_exact(tmp_path, store, is_plain, outer, kind):
    replicas = 4 if kind is None else make_mesh(kind, replica=4, model=2)
    fresh, step = build(replicas, outer)
    state = train(step, fresh, BATCHES[:3])
    resumed = store(tmp_path, state, fresh if is_plain else step.replicate(fresh))
    assert int(resumed["step"]) == 3
    expected = train(step, state, BATCHES[3:])["w"].stacked
    np.testing.assert_array_equal(
        train(step, resumed, BATCHES[3:])["w"].stacked, expected
    )
    assert len(np.unique(np.asarray(expected), axis=0)) == 4


def test_nnx_objects_resume_in_place(tmp_path):
    def step(model, optimizer, x, y):
        optimizer.update(model, nnx.grad(lambda m: squared_error(m(x), y))(model))

    def run(folder, steps):
        model = nnx.Linear(*INITIAL.shape, rngs=nnx.Rngs(0))
        tx = optim.compressed_gossip(optax.adam(0.1), axis_size=4)
        optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
        _, start, save = checkpoint.resume(tmp_path / folder, (model, optimizer))
        replicated = optim.replicate_step(step, 4)
        for batch in BATCHES[start:steps]:
            replicated(model, optimizer, *batch)
        save(steps, (model, optimizer))
        save.wait()
        return model.kernel.get_value().stacked, model.bias.get_value().stacked

    run("interrupted", 3)
    chex.assert_trees_all_equal(run("interrupted", 7), run("whole", 7))


@pytest.mark.parametrize("count", [2, 8])
def test_another_number_of_replicas_continues_from_the_mean(tmp_path, count, caplog):
    fresh, step = build(4)
    state = train(step, fresh, BATCHES[:3])
    fresh, step = build(count)
    resumed = pass_through_resume(tmp_path, state, fresh)
    mean = optim.merge_replicas(state["w"])
    np.testing.assert_allclose(optim.merge_replicas(resumed["w"]), mean, atol=1e-6)
    after = np.asarray(step(resumed, *BATCHES[3])["w"].stacked)
    assert f"4 replicas and the step {count}" in caplog.text
    assert len(after) == count and np.abs(after - np.asarray(mean)[None]).max() < 0.5


def test_a_lone_model_is_restored_as_replicas(tmp_path):
    fresh, step = build(4)
    state = train(step, fresh, BATCHES[:3])
    with checkpoint.open_checkpoints(tmp_path) as checkpoints:
        checkpoint.save(checkpoints, 3, state)
        model, _ = checkpoint.restore(checkpoints, {"w": fresh["w"]}, partial=True)
    np.testing.assert_array_equal(model["w"].stacked, state["w"].stacked)
