"""Tests that a group ends with one model, and what a loop's state may hold."""

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import islands
from jaxlab.errors import ConfigError, UserError
from jaxlab.islands import bootstrap, data_offset
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.transport import ending
from jaxlab.islands.transport.ending import FINISHED, SERVING, TRAINING, WAITING
from tests.islands.support.turns import take_turns
from tests.support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.requires("flax")
def test_nnx_objects_are_updated_in_place(tmp_path):
    """Only b trains, and it takes two steps for each one of a."""
    from flax import nnx

    def build():
        model = nnx.Sequential(nnx.BatchNorm(2, rngs=nnx.Rngs(0)))
        model.dropout = nnx.Dropout(0.5, rngs=nnx.Rngs(0))
        tx = optax.sgd(optax.linear_schedule(1.0, 0.0, 100))
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def train(name, state):
        if name == "b":
            state[0].layers[0].bias[...] += 1e-3
        return state

    model, optimizer = build()
    norm = model.layers[0]
    with take_turns(tmp_path, {"a": (model, optimizer), "b": build()}, train) as group:
        group.run_until(
            lambda: norm.bias[0] > 0 and group.count("a", "steps_skipped"), "abb"
        )
        assert optimizer.opt_state[1].count[...] == group.count("a", "steps_skipped")
    assert norm.mean[...].tolist() == [0, 0]


@pytest.mark.slow
def test_leaves_that_are_not_weights_stay_as_they_are(tmp_path):
    """An Equinox model is such a tree, with functions among its leaves."""
    model = {"act": jnp.tanh, "n": jnp.int32(1), "p": 0.5, "w": jnp.ones(2)}

    def train(name, state):
        (own,) = state
        return (own | {"w": own["w"] + 1e-3 * (name == "b")},)

    with take_turns(tmp_path, {"a": (model,), "b": (model,)}, train) as group:
        group.run_until(lambda: group.states["a"][0]["w"][0] > 1)
    (model,) = group.states["a"]
    del model["w"]
    assert model == {"act": jnp.tanh, "n": 1, "p": 0.5}


@pytest.mark.slow
def test_island_adopts_the_weights_of_a_peer_that_shares_no_other_arrays(
    tmp_path, caplog
):
    states = {"a": (jnp.ones(2), jnp.zeros(3)), "b": (jnp.full(2, 8.0),)}
    with take_turns(tmp_path, states, starts={"a": 0, "b": 5000}) as group:
        group.run_until(lambda: group.count("a", "adoptions"))
    assert [x.tolist() for x in group.states["a"]] == [[8, 8], [0, 0, 0]]
    assert "a adopts only the weights" in caplog.text
    assert "its arrays are not those of this island" in caplog.text


def test_loop_without_sync_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="island.sync"):
        list(islands.join(jnp.zeros(2), steps=3, name="a", rendezvous=str(tmp_path)))


def test_all_islands_choose_the_same_finisher():
    for stages in itertools.product([TRAINING, WAITING, FINISHED], repeat=3):
        named = list(zip("abc", stages, strict=True))
        views = [dict(x) for x in itertools.permutations(named)]
        (source,) = {ending.choose_source(view) for view in views}
        assert (source is None) == (TRAINING in stages or FINISHED not in stages)
    assert ending.choose_source({"a": FINISHED, "b": SERVING, "c": TRAINING}) == "b"
    assert ending.choose_source({"a": TRAINING, "b": FINISHED}, is_overdue=True) == "b"


def test_finisher_waits_only_for_peers_that_answer():
    a, b = ending.set_stage(ending.State(), FINISHED, 100.0), ending.State()
    assert ending.list_stages(a, "bc", 100.0) == {"b": TRAINING, "c": TRAINING}
    for now in np.arange(100.0, 101 + ending.SILENCE_S).tolist():
        a, [(_, packet)] = ending.tick(a, now)
        b, [(_, answer)] = ending.handle_packet(b, "a", packet, now)
        a, outbox = ending.handle_packet(a, "b", answer, now)
        assert not outbox
    assert ending.list_stages(a, "bc", now) == {"b": TRAINING}
    assert ending.list_stages(b, "a", now) == {"a": FINISHED}


@pytest.mark.slow
def test_clashing_hyperparameters_and_data_offsets_are_detected(tmp_path):
    def connect(name, lr, may_differ=()):
        profile = Profile(10, 1, {"optimizer.lr": lr}, may_differ)
        return islands.connect_peers(str(tmp_path), name, "model", profile=profile)

    a = connect("a", 0.01)
    a.announce_offset(0.0)
    try:
        with pytest.raises(UserError, match="a has optimizer.lr 0.01, .* has 1.0: use"):
            connect("b", 1.0)
        assert not a._accepts("b", Profile(10, 1, {"optimizer.lr": 1.0}))
        b = connect("b", 1.0, ("optimizer",))
        try:
            wait_until(lambda: "a" in b.list_profiles())
            wait_until(lambda: b.list_profiles()["a"].offset == 0)
            assert data_offset.assign_data_offset(tmp_path, b, "b", print) == 0.5
        finally:
            b.leave()
    finally:
        a.leave()


@pytest.mark.slow
def test_loops_end_with_one_model_without_a_shared_folder(tmp_path, monkeypatch):
    """A new island meets two that are far ahead, and that then finish at once."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bootstrap, "locate_final", lambda *_: None)  # as with Redis
    steps, has_adopted = 10**6, threading.Event()

    def run(name, start):
        params, rng = jnp.ones(2), random.Random(name)
        options = dict(name=name, rendezvous=str(tmp_path))
        island = islands.join(params, steps=steps, start=start, **options)
        wait_until(lambda: len(island._peers.list_profiles()) == 2)
        for step in island:
            params = island.sync(np.asarray(params) + np.float32(1e-4 * rng.random()))
            if step - start > 10**5:
                has_adopted.set()
            has_adopted.wait(0.1)
        return params.tolist()

    with ThreadPoolExecutor(3) as pool:
        starts = steps - 2000, steps - 2000, 0
        a, b, c = pool.map(run, "abc", starts)
    assert a == b == c and has_adopted.is_set()
