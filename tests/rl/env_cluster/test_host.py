"""Tests of environment slots, their failure handling, and process restarts."""

import multiprocessing
import subprocess
import threading
import time
from pathlib import Path

import gymnasium
import numpy as np
import pytest

from jaxlab.rl import messages
from jaxlab.rl.config import Envs
from jaxlab.rl.data_manager.trajectory import decode
from jaxlab.rl.env_cluster import host
from jaxlab.rl.env_cluster.host import EnvSlot, HostSpec, StateTimer
from jaxlab.rl.envs.api import Kind, action_space, observation_space
from jaxlab.rl.runtime.local_backend import (
    CRASH_WINDOW_S,
    MAX_CRASHES,
    Backend,
    LocalBackend,
    restart_delay,
)
from jaxlab.system.files import write_text
from tests.rl.support.coordinator import FakeCoordinator, rollout_request
from tests.support.waiting import FOREVER_S, PATIENCE_S, wait_until


class FaultyEnv(gymnasium.Env):
    """Ends after two steps, raises or hangs, depending on the task."""

    observation_space = observation_space(8, 8, 4, 2, 8)
    action_space = gymnasium.spaces.Discrete(2)
    released = threading.Event()

    def reset(self, *, seed=None, options=None):
        self.task, self.t = options["task"], 0
        return self._see(), {}

    def _see(self):
        image = np.full((8, 8, 3), self.t, np.uint8)
        return {"image": image, "instruction": np.zeros(2, np.int32), "text": "go"}

    def step(self, action):
        self.t += 1
        if self.task == "raise":
            raise RuntimeError("the page crashed")
        if self.task == "hang":
            self.released.wait(FOREVER_S)
        return self._see(), float(self.t == 2), self.t == 2, False, {}

    def abort(self):
        self.released.set()


gymnasium.register(id="Stubborn-v0", entry_point=FaultyEnv)


class ScoredAtEndEnv(FaultyEnv):
    """Gives most of its reward only when it is scored at the end."""

    action_space = action_space(4)

    def step(self, action):
        done = action["kind"] == Kind.DONE
        return self._see(), 0.75 if done else 0.125, bool(done), False, {}


def kinds(received):
    return [kind for kind, _ in received]


@pytest.fixture
def spec(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "make_env", lambda envs: FaultyEnv())
    envs = Envs(id="Stubborn-v0", slots=1, step_timeout=1.0, max_steps=5)
    (tmp_path / "spool").mkdir()
    return HostSpec("host0", messages.new_keys(), envs, str(tmp_path / "spool"))


def spooled(spec):
    return sorted(path.name for path in Path(spec.spool).glob("*.trajectory"))


def test_rollout_is_submitted_and_unspooled_once_stored(spec):
    with messages.listen(spec.keys) as channel:
        coordinator = FakeCoordinator(
            channel, [rollout_request(4, "end"), rollout_request(5, "end", cap=1)]
        )
        slot = EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == 2)
        coordinator.requests.append(rollout_request(6, "end"))
        coordinator.run(lambda received: len(received) == 3)
        slot.abandoned.set()
        slot.thread.join(PATIENCE_S)
    first, second = (decode(body["blob"]) for _, body in coordinator.received[:2])
    assert first.id == 4 and first.length == 2 and first.reward == 1
    assert not first.truncated and first.version.tolist() == [3, 3]
    assert [image[0, 0, 0] for image in first.images] == [0, 1]
    assert first.final[0, 0, 0] == 2
    assert second.length == 1 and second.cap_truncated and second.reward == 0
    assert "4.trajectory" not in spooled(spec) and "5.trajectory" not in spooled(spec)
    assert slot.steps == 5 and slot.episodes == 3


def test_truncated_episode_is_scored(spec, monkeypatch):
    monkeypatch.setattr(host, "make_env", lambda envs: ScoredAtEndEnv())
    with messages.listen(spec.keys) as channel:
        coordinator = FakeCoordinator(channel, [rollout_request(4, "end", cap=2)])
        slot = EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == 1)
        slot.abandoned.set()
        slot.thread.join(PATIENCE_S)
    traj = decode(coordinator.received[0][1]["blob"])
    assert (traj.length, traj.reward, traj.cap_truncated) == (2, 1.0, True)


@pytest.mark.slow
def test_episode_is_truncated_before_exceeding_blob_limit(spec, monkeypatch):
    monkeypatch.setattr(host, "max_storable_steps", lambda image: 1)
    with messages.listen(spec.keys) as channel:
        coordinator = FakeCoordinator(channel, [rollout_request(4, "end")])
        slot = EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == 1)
        slot.abandoned.set()
        slot.thread.join(PATIENCE_S)
    assert decode(coordinator.received[0][1]["blob"]).length == 1


@pytest.mark.slow
def test_unacknowledged_rollout_is_resubmitted_after_restart(spec):
    with messages.listen(spec.keys) as channel:
        coordinator = FakeCoordinator(channel, [rollout_request(4, "end")])
        coordinator.store = False
        slot = EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == 1)
        slot.abandoned.set()
        slot.thread.join(PATIENCE_S)
        assert spooled(spec) == ["4.trajectory"]
        restarted = FakeCoordinator(channel, [])
        slot = EnvSlot(spec, 0)
        restarted.run(lambda received: len(received) == 1)
        slot.abandoned.set()
        slot.thread.join(PATIENCE_S)
    assert restarted.received[0][1]["blob"] == coordinator.received[0][1]["blob"]


def test_rollout_whose_message_was_lost_is_not_run_again(spec):
    with messages.listen(spec.keys) as channel:
        coordinator = FakeCoordinator(channel, [rollout_request(4, "end")] * 2)
        coordinator.store = False
        slot = EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == 2)
        slot.abandoned.set()
    assert coordinator.received[0] == coordinator.received[1] and slot.episodes == 1


def test_raising_env_is_reported_and_recreated(spec):
    with messages.listen(spec.keys) as channel:
        coordinator = FakeCoordinator(
            channel, [rollout_request(4, "raise"), rollout_request(5, "end")]
        )
        slot = EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == 2)
        slot.abandoned.set()
    assert kinds(coordinator.received) == ["died", "done"]
    assert coordinator.received[0][1]["rollout"] == 4
    assert coordinator.received[0][1]["error"] == "RuntimeError: the page crashed"


@pytest.mark.slow
def test_hung_env_is_abandoned(spec):
    FaultyEnv.released.clear()
    main = threading.Thread(target=host.host_main, args=(spec,), daemon=True)
    with messages.listen(spec.keys) as channel:
        coordinator = FakeCoordinator(
            channel, [rollout_request(4, "hang"), rollout_request(5, "end")]
        )
        main.start()
        try:
            coordinator.run(lambda received: len(received) == 2)
        finally:
            beats = stop_host(main, channel)
    assert kinds(coordinator.received) == ["died", "done"]
    assert "busy for more than 1.0 s" in coordinator.received[0][1]["error"]
    assert FaultyEnv.released.is_set()  # its `abort` was called
    assert beats[0].body["totals"]["busy"] >= 1.0


def stop_host(main, channel):
    """Stops a host, which would otherwise exit this process; returns its heartbeats."""
    beats = []

    def answer_beats():
        for message in channel.receive(0.1):
            if message.kind == "beat":
                channel.send("stop", {}, message.sender)
                beats.append(message)
        return not main.is_alive()

    wait_until(answer_beats, interval=0)
    return beats


def test_state_timer_sums_to_elapsed_time():
    now = [0.0]
    timer = StateTimer(lambda: now[0])
    for state, seconds in [("busy", 2.0), ("wait_policy", 1.0), ("busy", 3.0)]:
        timer.enter(state)
        now[0] += seconds
    totals = timer.totals()
    assert totals["busy"] == 5 and totals["wait_policy"] == 1
    assert sum(totals.values()) == now[0]
    assert timer.enter("down") == 3.0


def test_restart_delay_doubles_until_circuit_breaks():
    assert [restart_delay(n) for n in range(1, 5)] == [0.5, 1.0, 2.0, 4.0]
    assert restart_delay(MAX_CRASHES) == CRASH_WINDOW_S


class FakeBackend(Backend):
    """Starts nothing, and reports the exit codes that the test sets."""

    codes: dict[str, int | None] = {}

    def start(self, process):
        self.codes[process.name] = None
        return process.name

    def code(self, handle):
        return self.codes[handle]

    def kill(self, handle): ...


@pytest.mark.parametrize(
    "code, lived, waits",
    [(-9, 10, [0.5, 0.5, 0.5]), (-9, 1, [0.5, 1, 2]), (1, 10, [0.5, 1, 2])],
)
def test_external_kill_does_not_increase_restart_delay(code, lived, waits, monkeypatch):
    now = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    backend = FakeBackend()
    backend.add("host0", _sleep, 0)
    for wait in waits:
        backend.poll()
        now += lived
        backend.codes["host0"] = code
        assert backend.poll() == ["host0"]
        assert backend.processes["host0"].start_at - now == wait
        now += wait


def _sleep(spec):
    time.sleep(spec)


@pytest.mark.slow
def test_dead_process_is_restarted():
    backend = LocalBackend()
    backend.add("host0", _sleep, 60)
    backend.poll()
    first = backend.pid("host0")
    assert first is not None
    backend.kill(backend.processes["host0"].handle)
    assert backend.poll() == ["host0"] and backend.pid("host0") is None
    assert backend.processes["host0"].code == -9

    def poll_backend():
        backend.poll()
        return backend.pid("host0")

    wait_until(poll_backend)
    assert backend.pid("host0") not in (None, first)
    backend.stop(0.1)
    assert backend.processes["host0"].handle.exitcode == -9


def test_idle_env_is_closed_on_shutdown(spec):
    closed = threading.Event()
    with pytest.MonkeyPatch.context() as patch, messages.listen(spec.keys) as channel:
        patch.setattr(FaultyEnv, "close", lambda self: closed.set())
        coordinator = FakeCoordinator(channel, [rollout_request(4, "end")])
        slot = EnvSlot(spec, 0)
        coordinator.run(lambda received: len(received) == 1)
        slot.abandoned.set()
        slot.thread.join(PATIENCE_S)
    assert closed.is_set()


def _with_children(pid_file):
    """Starts three children: by exec, by fork and by spawn."""
    children = [subprocess.Popen(["sleep", "60"], start_new_session=True)]
    for method in ("fork", "spawn"):
        process = multiprocessing.get_context(method).Process(
            target=time.sleep, args=(60,)
        )
        process.start()
        children.append(process)
    write_text(pid_file, " ".join(str(child.pid) for child in children))
    time.sleep(60)


def test_killed_host_takes_its_children_with_it(tmp_path):
    pid_file, backend = tmp_path / "pids", LocalBackend()
    backend.add("host0", _with_children, pid_file)
    backend.poll()
    wait_until(pid_file.exists)
    children = [int(pid) for pid in pid_file.read_text().split()]
    assert len(children) == 3 and all(map(pid_exists, children))
    backend.kill(backend.processes["host0"].handle)
    wait_until(lambda: not any(map(pid_exists, children)))


def pid_exists(pid):
    """Returns whether a process exists, even as a zombie."""
    return Path(f"/proc/{pid}").exists()
