"""Islands with optax's optimizers as they come; the oracle is the optimizer alone."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import config, islands
from jaxlab.errors import ConfigError
from jaxlab.islands import loop_state
from jaxlab.islands.skipped_steps import SkippedSteps, advance_schedules
from jaxlab.islands.streaming import actions, group, member
from jaxlab.islands.streaming import loop as streaming_loop
from jaxlab.islands.streaming.arrays import GossipArrays, Programs
from jaxlab.islands.streaming.processes import Processes
from jaxlab.optim import streaming_gossip
from jaxlab.train import train
from jaxlab.training.program import build_program
from tests.support.runs import tiny
from tests.support.waiting import PATIENCE_S, wait_until

DECAYING = optax.sgd(optax.linear_schedule(1.0, 0.0, 200))
SCHEDULE_FREE = optax.contrib.schedule_free_sgd(0.1, warmup_steps=5)


@pytest.fixture
def momenta(monkeypatch):
    """Records the decay rate with which each island starts."""
    rates = []
    gossiper = group.Gossiper

    def record(planner, run, inner_momentum):
        rates.append(inner_momentum)
        return gossiper(planner, run, inner_momentum)

    monkeypatch.setattr(group, "Gossiper", record)
    return rates


@pytest.mark.parametrize(
    "skips", [[1, 0, 2], [0, 150] + [0] * 50], ids=["slow", "late"]
)
@pytest.mark.parametrize(
    "tx, field",
    [
        (optax.MultiSteps(DECAYING, 1), "count"),
        (optax.MultiSteps(DECAYING, 4), "count"),
        (SCHEDULE_FREE, "weight_sum"),
        (optax.MultiSteps(SCHEDULE_FREE, 2), "weight_sum"),
    ],
)
def test_state_after_skips_is_that_of_taking_every_step(tx, field, skips):
    w = jnp.zeros(())
    take_step = jax.jit(lambda state: tx.update(w, state, w)[1])
    state = expected = tx.init(w)
    skipped_steps = SkippedSteps()
    for skipped in [0, *itertools.islice(itertools.cycle(skips), 48), 0, 0]:
        state = advance_schedules(take_step(state), skipped)
        state = skipped_steps.settle(state, skipped)
        for _ in range(1 + skipped):
            expected = take_step(expected)
    # The late island skips the warm-up, whose steps weigh less.
    wanted = pytest.approx(float(optax.tree.get(expected, field)), rel=0.04)
    assert float(optax.tree.get(state, field)) == wanted


@pytest.mark.parametrize(
    "tx, field",
    [(optax.MultiSteps(DECAYING, 4), "count"), (SCHEDULE_FREE, "weight_sum")],
)
def test_adopted_state_catches_up_by_its_age_and_not_by_the_skip(tx, field):
    w = jnp.zeros(())
    take_step = jax.jit(lambda state: tx.update(w, state, w)[1])
    states = [tx.init(w)]
    for _ in range(120):
        states.append(take_step(states[-1]))
    skipped_steps = SkippedSteps()
    skipped_steps.settle(states[1], 0)
    skipped_steps.restart(states[100], age=12)
    state = skipped_steps.settle(advance_schedules(states[100], 12), 110)
    for _ in range(8):
        state = skipped_steps.settle(take_step(state), 0)
    wanted = pytest.approx(float(optax.tree.get(states[120], field)), rel=1e-4)
    assert float(optax.tree.get(state, field)) == wanted


def test_skip_leaves_the_window_of_a_plateau_as_it_is():
    state = optax.contrib.reduce_on_plateau(accumulation_size=5).init(jnp.zeros(()))
    assert advance_schedules(state, 10).count == 0


def test_momentum_is_removed_from_accumulated_updates():
    def follow(decay, lookahead):
        tx = optax.MultiSteps(optax.sgd(1 - decay, decay), 4)

        def step(carry, gradient):
            w, lead, state = carry
            update, state = tx.update(gradient, state)
            w, lead = streaming_gossip.remove_momentum(w + update, w, lead, lookahead)
            return (w, lead, state), w

        w = jnp.zeros(())
        gradients = np.random.default_rng(0).standard_normal(80, "float32")
        return jax.lax.scan(step, (w, w, tx.init(w)), gradients)[1]

    np.testing.assert_allclose(follow(0.9, 6.0), follow(0.3, 0.0), atol=1e-4)


def build_trees(library):
    """Returns the arguments of `sync`, and a function for the optimizer's copy."""
    from flax import nnx
    from flax.training.train_state import TrainState

    if library == "nnx":
        model = nnx.Linear(2, 3, use_bias=False, rngs=nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, SCHEDULE_FREE, wrt=nnx.Param)
        return (model, optimizer), lambda x: x[1].opt_state.z["kernel"][...]
    params = {"w": jnp.ones((2, 3))}
    if library == "linen":
        state = TrainState.create(apply_fn=None, params=params, tx=SCHEDULE_FREE)
        return (state,), lambda x: x[0].opt_state.z["w"]
    return ({"params": params}, SCHEDULE_FREE.init(params)), lambda x: x[1].z["w"]


@pytest.mark.slow
@pytest.mark.parametrize("library", ["subtree", "linen", "nnx"])
def test_optimizers_copy_follows_the_parameters(library):
    trees, get_copy = build_trees(library)
    view = streaming_loop._build_view(trees, [True])
    arrays = loop_state.list_arrays(trees)
    params = view.get_params(arrays)
    initial = np.array(params[0])
    processes = Processes(view, GossipArrays(Programs(params, donate=True), params))
    processes.run(arrays, [actions.Remember()])
    arrays = view.set_params(arrays, [params[0] + 1])

    arrays, _ = processes.run(arrays, [actions.RemoveMomentum(2.0)])
    copy = get_copy(loop_state.fill_arrays(trees, arrays))
    np.testing.assert_allclose(copy, initial + 2, rtol=1e-6)

    copy = get_copy(loop_state.fill_arrays(trees, view.after_adoption(arrays)))
    np.testing.assert_allclose(copy, initial + 3, rtol=1e-6)


def test_copy_that_matches_no_parameter_is_refused():
    trees = {"w": jnp.ones(3)}, SCHEDULE_FREE.init({"other": jnp.ones(3)})
    with pytest.raises(ConfigError, match="match no parameter"):
        streaming_loop._build_view(trees, [True])


def test_copy_of_a_weight_that_the_island_keeps_to_itself_is_accepted():
    shared = {"w": jnp.ones(3)}
    trees = shared, SCHEDULE_FREE.init(shared | {"head": jnp.ones(2)})
    assert streaming_loop._build_view(trees, [True]).names == ["w"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments, rate, warning",
    [
        ({"optimizer": optax.MultiSteps(optax.adamw(0.1), 2)}, 0.9, None),
        ({"optimizer": optax.adamw(0.1), "inner_momentum": 0.0}, 0.0, None),
        ({"optimizer": optax.sgd(0.1, 0.9)}, 0.75, None),
        ({"optimizer": optax.lion(0.1)}, 0.0, "cannot be removed"),
        ({"optimizer": optax.lbfgs()}, 0.0, "as inner_momentum"),
        ({}, 0.0, "pass optimizer=tx"),
    ],
)
def test_join_measures_or_warns(tmp_path, caplog, momenta, arguments, rate, warning):
    (model, _), _ = build_trees("nnx")
    island = islands.join(model, steps=1, rendezvous=str(tmp_path), **arguments)
    for _ in island:
        island.sync(model)
    assert momenta == [pytest.approx(rate)]
    assert warning in caplog.text if warning else "momentum" not in caplog.text


@pytest.mark.skipif(not hasattr(optax.contrib, "madgrad"), reason="optax lacks MADGRAD")
def test_join_rejects_an_optimizer_that_undoes_exchanges(tmp_path):
    tx = optax.contrib.madgrad(1e-2)
    with pytest.raises(ConfigError, match="would undo every exchange"):
        islands.join(jnp.ones(3), steps=1, rendezvous=str(tmp_path), optimizer=tx)


@pytest.mark.slow
def test_trainer_measures_an_optimizer_other_than_adam(tmp_path, momenta):
    island = config.Island(rendezvous=str(tmp_path / "islands"))
    optimizer = config.Optax("adamax")
    train(
        tiny(
            tmp_path,
            out=str(tmp_path / "run"),
            island=island,
            optimizer=optimizer,
            steps=1,
        )
    )
    assert momenta == [0.9]


@pytest.mark.slow
def test_schedule_free_optimizer_is_refused(tmp_path):
    settings = {"steps": 1, "rendezvous": str(tmp_path), "optimizer": SCHEDULE_FREE}
    with pytest.raises(ConfigError, match="worse than one machine's"):
        islands.join(jnp.zeros(3), **settings)


@pytest.mark.slow
def test_trainers_view_reaches_the_optimizers_copy(tmp_path):
    run = tiny(tmp_path, optimizer=config.Optax("contrib.schedule_free_sgd"))
    program = build_program(run, 257)
    view = member.build_view(program)
    state = jax.tree.map(lambda x: jnp.zeros(x.shape), program.abstract)
    earlier = view.get_params(state)
    state = view.set_params(state, [x + 1 for x in earlier])
    for moved in view.move_copies(state, earlier), view.after_adoption(state):
        copies = jax.tree.leaves(optax.tree.get(moved.opt_state, "z"))
        assert all(np.all(np.asarray(x) == 1) for x in copies)


@pytest.mark.slow
def test_late_island_with_accumulation_and_a_copy_does_no_harm(tmp_path):
    tx = optax.MultiSteps(optax.contrib.schedule_free_adamw(0.02), 2)
    initial, optimum = np.random.default_rng(0).standard_normal((2, 500), "float32")
    is_late = threading.Event()
    has_joined = threading.Event()
    has_trained = threading.Event()
    counts = {}
    losses_alone = []

    @jax.jit
    def train_step(w, state, noise):
        updates, state = tx.update(w - optimum + noise, state, w)
        return w + updates, state

    def run(name):
        w = jnp.asarray(initial)
        state = tx.init(w)
        folder = str(tmp_path)
        island = islands.join(
            w, steps=4000, name=name, rendezvous=folder, inner_momentum=0
        )
        rng = np.random.default_rng(island.index)
        for step in island:
            if name == "first" and step == 2000:
                losses_alone.append(jnp.mean((w - optimum) ** 2))
                is_late.set()
                assert has_joined.wait(PATIENCE_S)
            if is_late.is_set() and not has_trained.is_set():
                time.sleep(0.06)
            has_adopted = island.metrics().get("island/adoptions")
            if name == "second" and has_adopted and len(counts) < 60:
                counts[step] = int(state.gradient_step), jnp.mean((w - optimum) ** 2)
            elif len(counts) == 60:
                has_trained.set()
            w, state = island.sync(*train_step(w, state, rng.normal(0, 0.1, 500)))
            if name == "second":
                has_joined.set()
            if has_trained.is_set():
                break

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(run, "first")
        wait_until(lambda: is_late.is_set() or first.done())
        if not first.done():
            run("second")
        first.result()
    step = max(counts)
    updates, loss = counts[step]
    assert abs(step // 2 - updates) <= 1
    assert loss < 1.1 * losses_alone[0]
