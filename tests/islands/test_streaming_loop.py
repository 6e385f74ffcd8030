"""Tests own loops as streaming islands on real sockets."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import config, islands
from jaxlab.commands import islands as command
from jaxlab.errors import ConfigError, UserError
from jaxlab.islands import bootstrap, loop_state
from jaxlab.islands.clock import Progress
from jaxlab.islands.membership import leases
from jaxlab.islands.membership.status import format_status
from jaxlab.islands.streaming import finale
from jaxlab.islands.streaming import loop as streaming_loop
from jaxlab.islands.streaming.standing import Standing
from jaxlab.islands.transport import connect, relay
from jaxlab.optimizers import find_momentum
from tests.support.waiting import PATIENCE_S, wait_until


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"max_mbit": -1.0}, "must be positive"),
        ({"inner_momentum": 1.0}, "must be at least 0 and below 1"),
    ],
)
def test_invalid_settings_are_rejected(settings, message):
    with pytest.raises(ConfigError, match=message):
        islands.join(jnp.zeros(2), steps=1, **settings)


def test_parameters_that_float32_cannot_hold_are_rejected_unless_masked(tmp_path):
    params = {"w": jnp.zeros(2), "z": jnp.zeros(2, jnp.complex64)}
    settings = {"steps": 2, "rendezvous": str(tmp_path), "name": "a"}
    with pytest.raises(ConfigError, match="has complex64 arrays"):
        islands.join(params, **settings)
    island = islands.join(params, mask={"w": True, "z": False}, **settings)
    for _ in island:
        params = island.sync(params | {"z": params["z"] + 1j})
    assert params["z"].tolist() == [2j, 2j]


def test_island_without_a_peer_says_so_once(tmp_path, monkeypatch):
    lines = []
    monkeypatch.setattr(streaming_loop.logger, "info", lines.append)
    params = jnp.zeros(2)
    island = islands.join(params, steps=9, name="a", rendezvous=str(tmp_path))
    for _ in island:
        params = island.sync(params + 1)
    assert sum("a trains alone" in line for line in lines) == 1


def run_island(folder, name, is_enough, update, **settings):
    """Adds `update(step)` in each step, and holds the clock back until `is_enough`."""
    params = {"w": jnp.ones(300), "half": jnp.ones(4, jnp.bfloat16), "n": jnp.int32(0)}
    schedule = optax.ScaleByScheduleState(jnp.int32(0))
    island = islands.join(params, steps=2000, name=name, rendezvous=folder, **settings)
    wait_until(island._peers.list_live)
    for step in island:
        assert schedule.count == step
        params = params | {"w": params["w"] + update(step), "n": params["n"] + 1}
        schedule = schedule._replace(count=schedule.count + 1)
        params, schedule = island.sync(params, schedule)
        if not is_enough(island, step):
            time.sleep(0.08)
    return params, island.metrics()


@pytest.mark.slow
def test_loops_gossip_through_a_relay_and_download_the_final_model(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bootstrap, "locate_final", lambda *_: None)  # as with Redis
    monkeypatch.setattr(finale, "BLOCK_BYTES", 500)
    keys = connect.load_group_keys(str(tmp_path))._replace(address="tcp://127.0.0.1:0")
    addresses = []
    has_shown = threading.Event()
    has_ended = threading.Event()

    def run(name, sign, **settings):
        def update(step):
            return sign * 0.01 * (step == 5)

        def is_enough(island, step):
            return has_shown.is_set()

        return run_island(str(tmp_path), name, is_enough, update, **settings)

    def shows_distances():
        command.main(["status", str(tmp_path)])
        rows = [x.split() for x in capsys.readouterr().out.splitlines() if " -> " in x]
        is_complete = len(rows) == 2 and all("-" not in row for row in rows)
        return is_complete and all(float(row[-1]) < 0.01 for row in rows)

    with ThreadPoolExecutor(3) as pool:
        pool.submit(relay.run_relay, keys, addresses.append, has_ended.is_set)
        try:
            address = wait_until(lambda: addresses)[0].removeprefix("tcp://")
            a = pool.submit(run, "a", 3, relay=address)
            b = pool.submit(run, "b", -1, max_mbit=1.0)
            wait_until(lambda: len(list(tmp_path.glob("members/[ab]"))) == 2)
            wait_until(lambda: a.done() or b.done() or shows_distances())
            has_shown.set()
            (params, metrics), (other, _) = a.result(), b.result()
        finally:
            has_shown.set()
            has_ended.set()
    for name, x in params.items():
        np.testing.assert_array_equal(x, other[name], strict=True)
    assert 0.995 < params["w"].mean() < 1.025
    assert metrics["island/rounds"] > 4 and metrics["island/link_interval/b"] >= 1


@pytest.mark.slow
def test_island_with_weights_that_are_not_finite_spoils_no_other(tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr(finale.logger, "warning", warnings.append)

    def run(name):
        def is_enough(island, step):
            return len(warnings) >= 2

        def update(step):
            return np.float32(np.nan if name == "a" and step else 0.0)

        return run_island(str(tmp_path), name, is_enough, update)[0]

    with ThreadPoolExecutor(2) as pool:
        _, healthy = pool.map(run, "ab")
    assert (healthy["w"] == 1).all()
    assert all("not finite" in x or "waits for" in x for x in warnings), warnings


class Pair:
    """Runs islands in threads, slowly until they have exchanged."""

    def __init__(self, folder):
        self.folder = folder
        self.has_exchanged = {"a": threading.Event(), "b": threading.Event()}

    def run(self, name, train, steps=600, **settings):
        rng = np.random.default_rng(ord(name))
        params = {"w": jnp.ones(300)}
        tx = optax.sgd(1e-3, momentum=0.9)
        opt_state = tx.init(params)
        island = islands.join(
            params, steps=steps, name=name, rendezvous=str(self.folder), **settings
        )
        wait_until(island._peers.list_live)
        for step in island:
            gradient = {"w": jnp.asarray(rng.normal(0, 0.1, 300), jnp.float32)}
            updates, opt_state = tx.update(train(island, step, gradient), opt_state)
            params = optax.apply_updates(params, updates)
            params, opt_state = island.sync(params, opt_state)
            if island.metrics()["island/rounds"] > 4:
                self.has_exchanged[name].set()
            if not all(x.is_set() for x in self.has_exchanged.values()):
                time.sleep(0.3)
        return np.asarray(params["w"])


@pytest.mark.slow
@pytest.mark.parametrize("has_folder", [True, False])
def test_island_that_diverges_in_its_last_step_takes_a_healthy_model(
    tmp_path, monkeypatch, has_folder
):
    monkeypatch.chdir(tmp_path)
    if not has_folder:
        monkeypatch.setattr(bootstrap, "locate_final", lambda *_: None)  # as with Redis
    has_diverged = threading.Event()

    def diverge(island, step, gradient):
        if step < 599:
            return gradient
        has_diverged.set()
        return {"w": 1e6 * gradient["w"]}

    def lag(island, step, gradient):
        if all(x.is_set() for x in pair.has_exchanged.values()):
            assert has_diverged.wait(PATIENCE_S)
        return gradient

    pair = Pair(tmp_path)
    with ThreadPoolExecutor(2) as pool:
        a, b = pool.map(pair.run, "ab", (diverge, lag))
    np.testing.assert_array_equal(a, b)
    assert np.abs(a - 1).max() < 0.5
    [backup] = tmp_path.glob("replaced-a-*.npz")
    assert np.abs(np.load(backup)["w"]).max() > 10


@pytest.mark.slow
def test_diverged_island_recovers_with_a_fresh_momentum(tmp_path):
    has_recovered = threading.Event()
    faults = [np.nan]

    def diverge(island, step, gradient):
        if island.metrics().get("island/adoptions"):
            has_recovered.set()
        elif pair.has_exchanged["a"].is_set() and faults:
            return {"w": faults.pop() * gradient["w"]}
        return hold_back(island, step, gradient)

    def hold_back(island, step, gradient):
        time.sleep(0.002 if has_recovered.is_set() else 0.1)
        return gradient

    def check(island, step, gradient):
        if has_recovered.is_set():
            assert island._group.own_standing.is_healthy
        return diverge(island, step, gradient)

    pair = Pair(tmp_path)
    with ThreadPoolExecutor(2) as pool:
        a, b = pool.map(pair.run, "ab", (check, hold_back))
    np.testing.assert_array_equal(a, b)
    assert has_recovered.is_set() and np.isfinite(a).all()


@pytest.mark.slow
@pytest.mark.parametrize("has_folder", [True, False])
def test_first_to_finish_takes_the_model_of_a_peer_with_more_work(
    tmp_path, monkeypatch, has_folder
):
    monkeypatch.chdir(tmp_path)
    if not has_folder:
        monkeypatch.setattr(bootstrap, "locate_final", lambda *_: None)
    warnings = []
    monkeypatch.setattr(finale.logger, "warning", warnings.append)
    is_waiting = threading.Event()
    is_called = threading.Event()

    def hurry(island, step, gradient):
        """Finishes only once b waits, or b could adopt the model before it has work."""
        if all(x.is_set() for x in pair.has_exchanged.values()):
            assert is_waiting.wait(PATIENCE_S)
        return gradient

    def gain_work(island, step, gradient):
        """Stops until a has finished, and meanwhile gets the work of other islands."""
        has_exchanged = all(x.is_set() for x in pair.has_exchanged.values())
        if has_exchanged and not is_called.is_set():
            is_waiting.set()
            wait_until(island._peers.is_ending)
            is_called.set()
            island._group._planner.standing = Standing({"c/0": 3.0})
        return {"w": gradient["w"] - 0.1 * is_called.is_set()}

    pair = Pair(tmp_path)
    with ThreadPoolExecutor(2) as pool:
        a, b = pool.map(pair.run, "ab", (hurry, gain_work))
    np.testing.assert_array_equal(a, b)
    assert any("b keeps its model" in text for text in warnings)
    [backup] = tmp_path.glob("replaced-a-*.npz")
    assert a.mean() > np.load(backup)["w"].mean() + 0.01


@pytest.mark.slow
@pytest.mark.parametrize("has_more_work", [True, False])
def test_stored_final_model_replaces_only_one_with_less_work(
    tmp_path, monkeypatch, has_more_work
):
    """Island a ends while it is cut off; b has once exchanged with it."""

    def train(name, value, work):
        params = {"w": jnp.ones(4)}
        island = islands.join(
            params, steps=400, start=397, name=name, rendezvous=str(tmp_path)
        )
        for step in island:
            params = island.sync({"w": jnp.full(4, value)})
            if step == 397:
                planner = island._group._planner
                ancestors = {"a/0": 10, "b/0": 10}
                planner.progress = planner.progress._replace(ancestors=ancestors)
                planner.standing = Standing(work)
        return params["w"].tolist()

    assert train("a", 1.5, {"a/0": 1.0}) == [1.5] * 4
    monkeypatch.setattr(finale, "FINAL_CHECK_STEPS", 1)
    work = {"b/0": 0.9, "c/0": 0.9} if has_more_work else {"b/0": 0.6}
    final = [1.25 if has_more_work else 1.5] * 4
    assert train("b", 1.25, work) == final
    backups = [np.load(x)["w"].tolist() for x in tmp_path.glob("replaced-*.npz")]
    assert backups == ([] if has_more_work else [[1.25] * 4])
    assert train("c", 1.0, {}) == final  # the store now has the better one


def list_exchanged(params, mask=None):
    is_exchanged = streaming_loop._find_exchanged(params, mask)
    return streaming_loop._build_view((params,), is_exchanged).names


def test_mask_selects_the_leaves_and_statistics_stay_local_by_default():
    x = jnp.ones(2)
    params = {"params": {"w": x, "rope": x, "n": jnp.int32(0)}, "batch_stats": {"v": x}}
    assert list_exchanged(params) == ["params/rope", "params/w"]
    assert list_exchanged(params, {"params": False, "batch_stats": True}) == [
        "batch_stats/v"
    ]

    def select(tree):
        return jax.tree.map_with_path(lambda path, _: path[-1].key == "w", tree)

    assert list_exchanged(params, select) == ["params/w"]
    with pytest.raises(ConfigError, match="mask must be a tree of booleans"):
        list_exchanged(params, {"other": True})
    with pytest.raises(ConfigError, match="has the leaf 'frozen'"):
        list_exchanged(params, {"params": True, "batch_stats": "frozen"})
    with pytest.raises(ConfigError, match="mask selects no array"):
        list_exchanged(params, False)


@pytest.mark.slow
@pytest.mark.parametrize("donate", [True, False])
def test_arrays_that_a_loop_holds_stay_valid_unless_it_donates(tmp_path, donate):
    held = {"a": [], "b": []}

    def run(name):
        params = jnp.ones(300)
        settings = {"inner_momentum": 0.9, "donate": donate, "name": name}
        island = islands.join(params, steps=500, rendezvous=str(tmp_path), **settings)
        wait_until(island._peers.list_live)
        for _ in island:
            held[name].append(params + 1e-5 * ord(name))
            params = island.sync(held[name][-1])
            held[name].append(params)
            time.sleep(0.1 * (island.metrics()["island/rounds"] < 8))
        return np.asarray(params)

    with ThreadPoolExecutor(2) as pool:
        np.testing.assert_array_equal(*pool.map(run, "ab"))
    assert any(x.is_deleted() for x in held["a"]) == donate


@pytest.mark.slow
def test_streaming_islands_that_read_the_same_data_are_warned(tmp_path, monkeypatch):
    """The islands take turns and never finish, so that neither gets ahead."""
    warnings = []
    monkeypatch.setattr(finale.logger, "warning", warnings.append)
    params = {name: jnp.ones(300) for name in "ab"}
    settings = {"steps": 10**6, "rendezvous": str(tmp_path)}
    loops = {x: islands.join(params[x], name=x, **settings) for x in "ab"}
    steps = zip(*loops.values(), strict=True)

    def step_both():
        next(steps)
        for name, island in loops.items():
            params[name] = island.sync(params[name] + 1e-3)
        return [island.metrics()["island/rounds"] for island in loops.values()]

    try:
        wait_until(lambda: min(step_both()) > 4 and len(warnings) >= 2)
    finally:
        for island in loops.values():
            island.close()
    assert sorted(warnings) == [
        f"island {own} computed the same weights as {other}, so they read the same "
        "data: seed its order with island.index"
        for own, other in ("ab", "ba")
    ]


def test_configs_of_adam_state_their_momentum():
    assert find_momentum(config.AdamW(b1=0.95)) == 0.95
    assert find_momentum(config.Optax("adam", {"b1": 0.8})) == 0.8
    assert find_momentum(config.Optax("adamw")) == 0.9
    assert find_momentum(config.Optax("lion")) is None


@pytest.mark.requires("flax")
def test_flax_states_follow_the_clock_and_only_their_parameters_are_averaged():
    from flax import nnx
    from flax.training.train_state import TrainState

    tx = optax.adam(optax.linear_schedule(1.0, 0.0, 100))
    state = TrainState.create(apply_fn=None, params={"w": jnp.ones(3)}, tx=tx)
    optimizer = nnx.Optimizer(nnx.Linear(2, 2, rngs=nnx.Rngs(0)), tx, wrt=nnx.Param)
    trees = state.replace(step=jnp.int32(0)), optimizer
    view = streaming_loop._build_view(trees, is_exchanged=[True])
    arrays = loop_state.list_arrays(trees)
    assert [x.tolist() for x in view.get_params(arrays)] == [[1, 1, 1]]
    state, optimizer = loop_state.fill_arrays(trees, view.skip(arrays, 7))
    assert state.step == state.opt_state[1].count == 7
    assert optimizer.step[...] == optimizer.opt_state[1].count[...] == 7
    assert state.opt_state[0].count == 0  # it corrects the bias of the own moments


def test_status_has_the_columns_of_streaming_before_the_first_step(tmp_path):
    folder = str(tmp_path)
    island = islands.join(
        jnp.ones(2), steps=1, name="a", rendezvous=folder, max_mbit=None
    )
    try:
        lease = leases.ObservedLease(island._peers._lease, 0.0)
    finally:
        island.close()
    assert "overhead" in format_status({"a": lease}, {})
    (tmp_path / "final-0.snapshot").touch()
    with pytest.raises(UserError, match="a group has finished there"):
        command.main(["status", folder])


def test_stored_final_model_that_cannot_be_read_is_not_replaced(tmp_path, monkeypatch):
    def deny(path):
        raise PermissionError("Permission denied")

    path = tmp_path / "final-0.snapshot"
    peers = Mock(finale.NetworkPeers)
    processes = Mock(finale.Processes)
    planner = Mock(finale.Planner, progress=Progress("a/0", 9, 9, {}))
    options = finale.GroupOptions(path, tmp_path, 0.0)
    ending = finale.Finale(peers, processes, planner, options, print)
    assert ending._must_store()
    path.write_bytes(b"corrupt")
    assert ending._must_store()
    monkeypatch.setattr("jaxlab.checkpoint.shards.read_header", deny)
    assert not ending._must_store()
