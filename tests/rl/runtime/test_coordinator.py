"""Integration tests of coordinator, store writer, slots and store, on threads.

Only the policy (a worker that clicks at random) and the trainer are fakes.
"""

import contextlib
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from benchmarks.rl.support.audit import max_staleness
from jaxlab.rl import messages
from jaxlab.rl.config import Curation, Envs, RLRun, Rollout
from jaxlab.rl.dashboard.metrics import (
    RunStats,
    build_table,
    describe_trajectory,
    filmstrip,
    table_rows,
)
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.eval_rollouts import EPISODES_PER_ROUND
from jaxlab.rl.data_manager.schema import GroupDecision, RolloutRequest
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.host import EnvSlot, HostSpec
from jaxlab.rl.rollout_service.router import NO_WEIGHTS
from jaxlab.rl.runtime.coordinator import Coordinator, Counters, SlotState
from tests.support.waiting import PATIENCE_S, wait_until


class RandomWorker(threading.Thread):
    """Answers requests at random; fails to load the versions in `pruned`."""

    def __init__(self, keys, name, pruned=()):
        super().__init__(daemon=True)
        self.keys, self.name_, self.stopped = keys, name, threading.Event()
        self.rng, self.version, self.batches = np.random.default_rng(0), NO_WEIGHTS, []
        self.pruned = pruned
        self.start()

    def run(self):
        with messages.connect(self.keys) as channel:
            channel.send("serve", {"name": self.name_, "pid": 0})
            while not self.stopped.is_set():
                requests = []
                for message in channel.receive(0.05):
                    if message.kind == "load":
                        if message.body["version"] not in self.pruned:
                            self.version = message.body["version"]
                        reply = {"name": self.name_, "version": self.version}
                        channel.send("loaded", reply)
                    elif message.kind == "act":
                        requests.append(message.body)
                for body in requests:
                    channel.send("acted", {"name": self.name_, **self.answer(body)})
                self.batches.append(len(requests))

    def answer(self, body):
        x, y = self.rng.random(2)
        return {
            "rollout": body["rollout"],
            "t": body["t"],
            "tokens": np.array([0, 5], np.int32),
            "logp": np.array([-1, -2], np.float32),
            "entropy": np.array([1, 2], np.float32),
            "version": self.version,
            "worker": 0,
            "action": {"kind": 0, "xy": [x, y]},
        }


class Harness:
    """A coordinator with its store and environment slots."""

    def __init__(self, tmp_path, channel, keys, published=True, **fields):
        defaults = {
            "groups": 2,
            "envs": Envs(tasks=("click", "color"), hosts=1, slots=3, max_steps=3),
            "curation": Curation(n_max=4, keep_uninformative=True),
        }
        self.run = RLRun(out=str(tmp_path), **(defaults | fields))
        self.store = Store(tmp_path)
        if published:
            self.store.publish(0, 0, "weights/0", "00")
        self.coordinator = Coordinator(self.run, channel)
        self.coordinator.store_writer.thread.start()
        spool = tmp_path / "spool/host0"
        self.spec = HostSpec("host0", keys, self.run.envs, str(spool), screens=2)
        spool.mkdir(parents=True)
        self.slots = [EnvSlot(self.spec, i) for i in range(self.run.envs.slots)]
        self.version = 0

    def until(self, condition):
        def check_or_step():
            if condition():
                return True
            self.coordinator.step(0.02)
            return False

        wait_until(check_or_step, interval=0)

    def update(self):
        """Leases a batch and publishes a version, as the trainer does."""
        leases = []

        def try_lease():
            lease = self.store.lease(
                self.run.groups,
                self.version,
                self.run.rollout.max_lag,
                lambda *_: GroupDecision(True),
                consumer="learner",
            )
            leases.extend([lease] if lease else [])
            return leases

        self.until(try_lease)
        self.version += 1
        path = f"weights/{self.version}"
        self.store.publish(self.version, self.version, path, "00", leases[0].id)

    def close(self):
        for slot in self.slots:
            slot.abandoned.set()
        self.coordinator.store_writer.inbox.put(("stop", None))
        self.coordinator.store_writer.thread.join(PATIENCE_S)
        assert not self.coordinator.store_writer.thread.is_alive()
        self.store.close()


@pytest.fixture
def stage(tmp_path, request):
    keys = messages.new_keys()
    with messages.listen(keys) as channel:
        harness = Harness(tmp_path, channel, keys, **getattr(request, "param", {}))
        yield harness
        harness.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "stage",
    [
        {"rollout": Rollout(mode=mode, max_lag=lag)}
        for mode, lag in [("rollout", 2), ("rollout", 0), ("task", 1)]
        + [("batch", 2), ("lockstep", 1)]
    ],
    indirect=True,
    ids=lambda p: f"{p['rollout'].mode}-{p['rollout'].max_lag}",
)
def test_rollouts_are_stored_within_staleness_bound(stage):
    worker = RandomWorker(stage.spec.keys, "worker0")
    for _ in range(4):
        stage.update()
    database = stage.store.database
    assert max_staleness(database) <= stage.run.rollout.max_lag
    trained = database.query("SELECT COUNT(*) FROM grouping WHERE state = 'TRAINED'")
    assert trained == [(8,)]
    tasks = {t for (t,) in database.query("SELECT DISTINCT task FROM trajectory")}
    assert tasks == {"click", "color"}
    if stage.run.rollout.mode == "lockstep":
        assert max(worker.batches) >= 2  # they stepped together
    worker.stopped.set()


@pytest.mark.slow
def test_run_survives_worker_and_host_death(stage):
    first = RandomWorker(stage.spec.keys, "worker0")
    stage.update()
    first.stopped.set()
    stage.until(lambda: first.join(0) or not first.is_alive())
    stage.until(lambda: len(stage.coordinator.router.waiting) + len(first.batches) > 0)
    stage.coordinator.on_process_exit("worker0")
    assert stage.coordinator.router.num_serving() == 0
    second = RandomWorker(stage.spec.keys, "worker1")
    stage.update()
    for slot in stage.slots:
        slot.abandoned.set()
    stage.coordinator.on_process_exit("host0")  # its rollouts are queued again
    assert stage.coordinator.slots == {}
    stage.slots = [EnvSlot(stage.spec, i) for i in range(3)]
    stage.update()
    stage.update()
    query = stage.store.database.query
    stored = [r for (r,) in query("SELECT rollout FROM trajectory")]
    assert len(stored) == len(set(stored))
    events = {kind for (kind,) in query("SELECT kind FROM event")}
    assert "process_ended" in events
    second.stopped.set()


def test_slot_ignores_spool_file_deleted_by_another_slot(stage):
    Path(stage.spec.spool, "99.trajectory").symlink_to("listed, but gone")
    worker, slot = RandomWorker(stage.spec.keys, "worker0"), EnvSlot(stage.spec, 3)
    stage.slots.append(slot)
    stage.until(lambda: slot.episodes > 0)
    worker.stopped.set()


def test_status_table_and_metrics(stage):
    worker = RandomWorker(stage.spec.keys, "worker0")
    stats = RunStats(stage.run)
    stage.update()
    stats.record_trajectories(stage.coordinator.stored)
    cells = dict(table_rows(stage.coordinator, stats, 1))
    assert "stored" in cells["rollouts"] and "versions [" in cells["workers"]
    assert build_table(list(cells.items())).row_count == len(cells)
    frames = [slot.frame for slot in stage.coordinator.slots.values() if slot.frame]
    assert frames and frames[0].image.shape == (64, 64, 3)
    traj = stage.coordinator.stored[0]
    assert filmstrip(traj).shape == (64, 64 * (traj.length + 1) + 2 * traj.length, 3)
    assert traj.text in describe_trajectory(traj) and "`0 5`" in describe_trajectory(
        traj
    )
    stage.coordinator.hosts.update("host0", {"busy": 1.0, "reset": 0.5, "steps": 3.0})
    values = stats.scalars(stage.coordinator)
    states = ("busy", "reset", "wait_policy", "wait_task", "down")
    assert sum(values[f"rl/env_{state}"] for state in states) == pytest.approx(1)
    assert values["rl/env_utilisation"] > 0 and "rl/success" in values
    assert {"rl/success/click", "rl/success/color"} & set(values)
    worker.stopped.set()


@pytest.mark.slow
@pytest.mark.parametrize("stage", [{"published": False}], indirect=True)
def test_monitoring_rollouts_run_but_are_not_stored(stage):
    worker, monitoring = (
        RandomWorker(stage.spec.keys, "worker0"),
        stage.coordinator.monitoring,
    )
    offer = {"version": -90, "step": -90, "path": "weights/trial-90", "sha256": "00"}
    with messages.connect(stage.spec.keys) as trainer:
        trainer.send("trial", offer)
        stage.until(
            lambda: sum(map(len, monitoring.rewards.values())) == EPISODES_PER_ROUND
        )
        assert worker.version == -90 and set(monitoring.success_rates()) == {
            "click",
            "color",
        }
        assert not stage.coordinator.stored
        assert stage.store.database.query("SELECT COUNT(*) FROM rollout") == [(0,)]
        stage.store.publish(0, 0, "weights/0", "00")
        stage.until(lambda: stage.coordinator.stored)  # RL has started
        assert worker.version == 0 and (stage.coordinator.stored[0].version == 0).all()
        trainer.send("trial", offer)  # too late
        stage.update()
    assert worker.version >= 0 and stage.coordinator.stored[-1].id >= 0
    worker.stopped.set()


@pytest.mark.parametrize("stage", [{"published": False}], indirect=True)
def test_monitoring_falls_back_to_next_offer_if_weights_are_pruned(stage):
    """After cloning resumes, its first offer is older than all that are kept."""
    worker, monitoring = (
        RandomWorker(stage.spec.keys, "w", pruned=[-90]),
        stage.coordinator.monitoring,
    )
    with messages.connect(stage.spec.keys) as trainer:
        for n in (-90, -20):
            trainer.send("trial", {"version": n, "step": n, "path": "", "sha256": ""})
        stage.until(
            lambda: sum(map(len, monitoring.rewards.values())) == EPISODES_PER_ROUND
        )
    assert worker.version == -20
    worker.stopped.set()


def test_bad_message_is_logged_and_ignored(stage):
    with messages.connect(stage.spec.keys) as stranger:
        stranger.send("done", {"slot": "host0/9", "blob": b"no trajectory"})
        stranger.send("act", {"slot": "host0/9"})
        stranger.send("no_such_kind", {})

        def noted():
            rows = stage.store.database.query(
                "SELECT body FROM event WHERE kind = 'bad_message'"
            )
            return len(rows) == 3

        stage.until(noted)
    assert "(no_such_kind): unknown kind" in stage.coordinator.log_lines[-1]


def test_large_episode_is_stored_as_the_worker_saw_it(monkeypatch, request):
    """Its screenshots are sent compressed, and its blob is not sent at all."""
    monkeypatch.setattr(messages, "LARGE_BYTES", 0)
    stage, seen = request.getfixturevalue("stage"), {}

    class Recording(RandomWorker):
        def answer(self, body):
            screens = [*(image for image, _ in body["before"]), body["image"]]
            seen[body["rollout"], body["t"]] = screens
            return super().answer(body)

    worker, stored = Recording(stage.spec.keys, "worker0"), stage.coordinator.stored
    stage.until(lambda: any(traj.length > 1 for traj in stored))
    worker.stopped.set()
    traj = max(stored, key=lambda traj: traj.length)
    assert all(isinstance(x, messages.CompressedImage) for x in seen[traj.id, 1])
    np.testing.assert_array_equal(seen[traj.id, 1], traj.images[:2])


def test_message_above_the_limit_is_an_error(monkeypatch):
    monkeypatch.setattr(messages, "MAX_MESSAGE_BYTES", 10)
    with pytest.raises(ValueError, match="exceeds the limit"):
        messages.CODEC.dumps(bytes(11))


def test_unreadable_spool_file_is_reported_and_kept(tmp_path):
    (tmp_path / "spool/host0/7.trajectory").mkdir(parents=True)
    channel = mock.Mock(spec=messages.Channel)
    done = messages.Message(b"peer", "done", {"slot": "host0/0", "rollout": 7})
    channel.receive.return_value = [done]
    coordinator = Coordinator(RLRun(out=str(tmp_path)), channel)
    wait_until(lambda: coordinator.step(0.0) or coordinator.log_lines)
    assert "rollout 7 cannot be stored" in coordinator.log_lines[0]
    channel.send.assert_not_called()


def test_others_serve_while_a_worker_is_overdue(stage):
    coordinator, released = stage.coordinator, threading.Event()
    workers = coordinator.router.workers

    class Stuck(RandomWorker):
        def answer(self, body):
            released.wait(PATIENCE_S)
            return super().answer(body)

    stuck = Stuck(stage.spec.keys, "worker0")
    stage.until(lambda: "worker0" in workers and workers["worker0"].in_flight)
    other = RandomWorker(stage.spec.keys, "worker1")
    assert coordinator.check_deadlines(61.0, ["worker0"]) == []
    assert "worker0 has been sampling for 61 s" in coordinator.log_lines[0]
    assert "worker0" not in workers
    stage.update()
    released.set()
    stage.until(lambda: coordinator.router.num_serving() == 2)
    for worker in stuck, other:
        worker.stopped.set()
    stuck.join(PATIENCE_S)  # its connection closes
    stage.until(lambda: coordinator.check_deadlines(10.0, ["worker0"]))


def test_undecodable_rollout_counts_as_crash(tmp_path):
    sent, arriving = [], []
    channel = mock.Mock(
        spec=messages.Channel,
        receive=lambda seconds: [arriving.pop(0)] if arriving else [],
        send=lambda kind, body, peer=None: sent.append((kind, body)),
    )
    coordinator = Coordinator(RLRun(out=str(tmp_path)), channel)
    coordinator.slots["host0/0"] = SlotState(
        b"peer", RolloutRequest(7, 1, "x", 1, 200, False)
    )
    for kind, body in (("done", {"rollout": 7, "blob": b"too large"}), ("free", {})):
        body = {"slot": "host0/0", **body}
        arriving.append(SimpleNamespace(kind=kind, sender=b"peer", body=body))
        coordinator.step(0.0)
    assert sent == [("stored", {"rollout": 7})]  # the host may unspool it
    assert (
        coordinator.env_crashes == 1
        and "rollout 7 cannot be stored" in coordinator.log_lines[0]
    )
    kinds = []
    while not coordinator.store_writer.inbox.empty():
        kinds.append(coordinator.store_writer.inbox.get()[0])
    assert kinds == ["died", "note"]


@pytest.mark.parametrize(
    "max_lag, group, least", [(1, 1, 6), (2, 1, 6), (0, 1, 7), (1, 2, 7)]
)
def test_a_rollout_asks_for_weights_within_the_lag(tmp_path, max_lag, group, least):
    """Only a group that began before the newest version may use the previous one."""
    free = SimpleNamespace(kind="free", sender=b"peer", body={"slot": "host0/0"})
    channel = mock.Mock(spec=messages.Channel)
    channel.receive.return_value = [free]
    run = RLRun(out=str(tmp_path), rollout=Rollout(max_lag=max_lag))
    coordinator = Coordinator(run, channel)
    coordinator.version = 7
    coordinator._first_group = 2
    coordinator.queue = [RolloutRequest(1, group, "click", 0, 5, False)]
    coordinator.step(0.0)
    kind, body, _ = channel.send.call_args.args
    assert (kind, body["least"]) == ("run", least)


def test_late_starting_process_receives_stop(stage):
    """Otherwise a run interrupted during startup would take a minute to exit."""
    stage.coordinator.stop()
    with messages.connect(stage.spec.keys) as channel:
        channel.send("beat", {"name": "learner", "pid": 0, "totals": {}})
        received = []

        def poll():
            received.extend(message.kind for message in channel.receive(0.0))
            return received

        stage.until(poll)
    assert received == ["stop"]
    assert all(slot.request is None for slot in stage.coordinator.slots.values())


@pytest.mark.parametrize("port", [None, 0])
def test_pause_outlasts_a_restart_only_with_a_dashboard(tmp_path, port):
    tasks = {"click", "color"}
    with Store(tmp_path) as store:
        for task in tasks:
            store.pause(task)
    keys = messages.new_keys()
    with messages.listen(keys) as channel:
        stage = Harness(tmp_path, channel, keys, dashboard_port=port)
        with contextlib.closing(stage):
            coordinator = stage.coordinator
            stage.until(lambda: coordinator.log_lines)
            assert "click, color" in coordinator.log_lines[0]
            if port is None:
                stage.until(lambda: coordinator.router.waiting)  # a rollout has begun
            paused = queries.paused_tasks(stage.store.database)
            assert paused == coordinator.paused == (set() if port is None else tasks)


def test_counters_survive_process_restarts():
    counters = Counters()
    counters.update("host0", {"steps": 3.0})
    counters.update("host0", {"steps": 5.0})
    counters.retire("host0")
    counters.update("host0", {"steps": 1.0})
    counters.update("host1", {"steps": 2.0})
    assert counters.total() == {"steps": 8.0}
