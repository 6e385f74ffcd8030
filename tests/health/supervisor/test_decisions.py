"""Tests `decide` on lists of observations, and on drawn histories."""

import collections
import math
import pickle
import random
from signal import SIGKILL

import numpy as np
import pytest

from jaxlab.health import steer
from jaxlab.health.hardware.events import HardwareEvent
from jaxlab.health.steer import Action, Job, Slot, SteerConfig
from jaxlab.health.supervisor import actions, observation, restarts
from jaxlab.health.supervisor.context import Context, Settings
from jaxlab.health.supervisor.decisions import REPLY_TIMEOUT_S, decide
from jaxlab.health.supervisor.detection import Memory, should_defer
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.diagnostics.stacks import Frame, Process, Thread
from jaxlab.health.supervisor.hardware_history import HostEvent
from jaxlab.health.supervisor.observation import Observation, Ranks
from jaxlab.health.supervisor.responses import describe_recovery, estimate_cost
from jaxlab.health.supervisor.state import (
    Finished,
    Investigating,
    Running,
    Saving,
    Stopping,
    init_state,
)
from jaxlab.health.types import Diagnosis, Kind, Phase

SLOTS = tuple(Slot(host, 0) for host in "abc")
SLOW_LINK = Diagnosis(Kind.COMM_SLOW, (), ((0, 1),), "point", "slow", 0.9)
RUNNING = {"pid": 7, "code": None, "stopped": False}
KILLED = RUNNING | {"code": -SIGKILL}
IN_STEP = RUNNING | dict(heartbeat=0, progress=0, enter_seq=2, exit_seq=1, step=1)
IN_STEP |= {"phase": Phase.STEP, "samples": []}
SAVING = IN_STEP | {"phase": Phase.CHECKPOINT, "enter_seq": 1}


def make_report(*files, wait="futex_wait"):
    """Returns a rank whose threads are in these files, the main one first."""
    threads = tuple(Thread("", (Frame("f", file, 1),)) for file in files)
    process = Process(7, "python", "S", wait, threads)
    return RankDiagnostics((process,))


class Supervised:
    """Feeds `decide` with observations, and collects its actions."""

    def __init__(self, members=SLOTS, spares=(), **settings):
        job = Job(members, spares)
        self.state = init_state(Settings(**settings), job, Memory({}), 0.0)
        self.ranks = observation.start_generation(Ranks(), len(members), 0.0)
        self.actions = []
        self.answer = lambda request: {}

    def see(self, now, *entries, **news):
        """Observes one entry for each rank, and takes all decisions that are due."""
        entries = [x | {"rank": rank} for rank, x in enumerate(entries)]
        self.ranks, _ = observation.add_reports(self.ranks, entries, now)
        replies = {}
        for _ in range(8):
            seen = Observation(now, self.ranks, replies=replies, **news)
            self.state, todo = decide(self.state, seen)
            self.actions += todo
            replies = {
                x: self.answer(x) for x in todo if isinstance(x, actions.Request)
            }
            if self.select(actions.Launch, todo):
                size = len(self.state.job.members)
                self.ranks = observation.start_generation(self.ranks, size, now)
                break
        return self

    def select(self, kind, todo=None):
        todo = self.actions if todo is None else todo
        return [action for action in todo if isinstance(action, kind)]

    @property
    def events(self):
        return [record.event for record in self.select(actions.Record)]


def test_nothing_happens_without_a_fault():
    job = Supervised().see(1.0, IN_STEP, IN_STEP, IN_STEP)
    assert job.state.stage == Running() and not job.actions


@pytest.mark.parametrize(("least", "event"), [(1, "restart"), (4, "give_up")])
def test_logs_are_read_before_the_workers_are_killed(least, event):
    job = Supervised(steer=SteerConfig(least=least)).see(1.0, IN_STEP, KILLED, IN_STEP)
    assert job.actions[0] == actions.ReadStats()
    assert job.events == ["diagnosis", event]
    assert len(job.state.job.crashes) == 1  # the abandoned try is not counted
    assert len(job.select(actions.Launch)) == (event == "restart")


def test_decision_is_taken_without_a_reply_that_does_not_come():
    job = Supervised()
    entries = [x | {"rank": r} for r, x in enumerate([IN_STEP, KILLED, IN_STEP])]
    ranks, _ = observation.add_reports(job.ranks, entries, 1.0)
    state, _ = decide(job.state, Observation(1.0, ranks))
    event = HostEvent("b", "", 1, HardwareEvent("xid 79", "GPU lost", "broken"))
    state, todo = decide(state, Observation(2.0, ranks, host_events=(event,)))
    assert isinstance(state.stage, Investigating) and not todo
    state, _ = decide(state, Observation(1.0 + REPLY_TIMEOUT_S, ranks))
    assert isinstance(state.stage, Saving)
    _, todo = decide(state, Observation(20.0, ranks))
    assert todo[0].event == "hardware"  # news that came meanwhile is not lost


def test_watch_mode_reports_a_crash_once_and_returns_its_code():
    job = Supervised(watch_only=True)
    for now in 1.0, 2.0:
        job.see(now, RUNNING, KILLED, RUNNING)
    assert job.events == ["diagnosis"] and not job.select(actions.Kill)
    job.see(3.0, RUNNING | {"code": 1}, KILLED, RUNNING | {"code": 1})
    assert job.state.stage == Finished(128 + SIGKILL)


def test_watch_mode_reports_a_freeze_then_its_stacks_and_then_its_recovery():
    job = Supervised(watch_only=True, steer=SteerConfig(evict_after=0.0))
    for now in range(1, 10):
        frozen = IN_STEP | {"stopped": True, "heartbeat": now}
        job.see(float(now), IN_STEP, frozen, IN_STEP)
    job.see(10.0, IN_STEP, IN_STEP, IN_STEP)
    assert job.events == ["diagnosis", "diagnosis", "healthy"]
    assert len(job.select(actions.WriteStacks)) == 1 and not job.select(actions.Kill)


@pytest.mark.parametrize(
    ("least", "returns", "events"),
    [
        (1, False, ["diagnosis", "restart"]),
        (3, False, ["diagnosis", "give_up"]),
        (3, True, []),
    ],
)
def test_only_indispensable_hosts_are_awaited_until_the_timeout(least, returns, events):
    job = Supervised(steer=SteerConfig(least=least))
    lost = {"absent": frozenset("c"), "unreported": (2,)}
    job.see(5.0, IN_STEP, IN_STEP, **lost)
    if least == 3:
        assert not job.see(64.0, IN_STEP, IN_STEP, **lost).events
        job.see(65.0, IN_STEP, IN_STEP, **{} if returns else lost)
    assert job.events == events


@pytest.mark.parametrize(("least", "event"), [(1, "restart"), (3, "give_up")])
def test_preempted_job_restarts_or_waits_and_gives_up(least, event):
    job = Supervised(steer=SteerConfig(least=least))
    news = {"absent": frozenset("c"), "stopping": (2,)}
    job.see(1.0, RUNNING, RUNNING, RUNNING, **news)
    assert job.select(actions.Signal) == [("SIGTERM",)] and job.events == ["stop"]
    job.see(2.0, *[RUNNING | {"code": 0}] * 3, **news)
    if least == 3:
        assert job.see(80.0, **news).events == ["stop"]
        job.see(81.0, **news)
    assert job.events == ["stop", event]
    assert len(job.state.job.members) == (2 if least == 1 else 3)


def test_stop_is_extended_only_while_a_rank_saves():
    job = Supervised(SLOTS[:1])
    for now in 1.0, 21.0, 100.0:
        job.see(now, SAVING, signal="SIGUSR1")
    assert job.select(actions.Signal) == [("SIGUSR1",)] and not job.select(actions.Kill)
    job.see(101.0, IN_STEP, signal="SIGUSR1")
    assert job.events == ["stop", "waiting", "stopped"] and job.select(actions.Kill)


def test_job_that_saves_in_every_step_does_not_delay_a_stop():
    job = Supervised(SLOTS[:1])
    for step, now in enumerate([1.0, 21.0, 22.0]):
        sample = step, now - 1, now, now, Phase.STEP, 0.0
        job.see(now, SAVING | {"samples": [sample]}, signal="SIGTERM")
    assert job.events == ["stop", "waiting", "stopped"]


def report_saves(started, ended):
    saves = dict(
        started=started, ended=ended, committed=ended, is_moving=started > ended
    )
    return RUNNING | {"saves": saves}


@pytest.mark.parametrize("peer", [RUNNING, KILLED], ids=["signal", "crash"])
def test_the_writers_pending_save_and_the_next_may_take_any_time(peer):
    job = Supervised(SLOTS[:2], steer=SteerConfig(evict_after=0.0))
    news = {"signal": "SIGTERM"} if peer is RUNNING else {}
    for now, started in (1.0, 5), (30.0, 5), (2000.0, 5), (4000.0, 6):
        job.see(now, report_saves(started, started - 1), peer, **news)
    assert not job.select(actions.Kill)
    job.see(4001.0, report_saves(7, 6), peer, **news)  # it has trained on
    assert job.select(actions.Kill)


@pytest.mark.parametrize(
    ("spares", "exits_at", "launched_at", "hosts"),
    [(0, 60, 60, "ab"), (1, 2, 2, "ab"), (1, 60, 5, "bc"), (0, 999, 602, "b")],
)
def test_a_slot_is_reused_only_after_its_rank_has_exited(
    spares, exits_at, launched_at, hosts
):
    job = Supervised(SLOTS[:2], SLOTS[2 : 2 + spares], steer=SteerConfig(sizes=(1, 2)))
    for now in 1, 2, 5, 60, 602:
        busy = frozenset("a" if now < exits_at else "")
        if job.see(float(now), IN_STEP, KILLED, busy=busy).select(actions.Launch):
            break
    assert (now, "".join(x.host for x in job.state.job.members)) == (launched_at, hosts)
    assert len(job.state.job.retries.failures) == 1 and not job.state.job.evicted


def test_ranks_that_exit_without_having_joined_get_one_warning():
    job = Supervised(SLOTS[:2])
    alone = RUNNING | {"is_unjoined": True}
    assert job.see(70.0, alone, alone).events == ["warning"]  # they may yet join
    job.see(71.0, *[alone | {"code": 0}] * 2)
    assert job.events == ["warning", "done"] and job.state.stage == Finished(0)


@pytest.mark.parametrize(("save_age", "unsaved"), [(1.0, 0.0), (50.0, 70.0)])
def test_unsaved_work_counts_once_a_handler_has_not_saved(save_age, unsaved):
    """The job exits 2 s after a stop request, so an older save is not its handler's."""
    job = Supervised(SLOTS[:1])
    listening = IN_STEP | {"listens": True, "saved": 0.0}
    job.see(52.0, listening)
    restart = Action("restart", "slow", SLOTS[:1])
    stop = Stopping("slow", is_final=False, since=100.0, deadline=120.0, action=restart)
    job.state = job.state._replace(stage=stop)
    job.see(102.0, listening | {"saved": save_age, "code": 0})
    assert job.select(actions.Launch)

    def estimate_at(now):
        context = Context(Observation(now, job.ranks), Settings())
        return estimate_cost(job.state, is_running=True, context=context)

    job.see(200.0, listening)
    assert estimate_at(270.0) - estimate_at(200.0) == unsaved


ORBAX_BARRIER = "/site-packages/orbax/checkpoint/multihost.py"
IDLE = "/python3.12/threading.py"


ALLGATHER = "/site-packages/jax/experimental/multihost_utils.py"
FETCHES = "/jax/_src/array.py"


def wait_for_kill(entry, choose_files):
    """Returns the seconds from one rank's death until the other is killed."""
    job = Supervised(SLOTS[:2])
    for seconds in *range(25), 599, 600:
        report = make_report(*choose_files(seconds), wait="")
        job.answer = lambda request, report=report: {0: report}
        if job.see(1.0 + seconds, entry, KILLED).select(actions.Kill):
            return seconds
    return math.inf


@pytest.mark.parametrize(
    ("entry", "files", "seconds"),
    [
        (IN_STEP, [FETCHES, "loader.py"], 0),  # its step needs the dead rank
        (IN_STEP, [], 0),  # its stacks cannot be read
        (RUNNING, [ALLGATHER], 0),
        (RUNNING, [IDLE, ORBAX_BARRIER], 0),
        (SAVING, [ORBAX_BARRIER], 0),
        (SAVING, [ALLGATHER], 0),
        (RUNNING | {"code": 1}, ["save.py"], 0),  # it has exited
        (RUNNING | {"finished": True}, ["/jax/_src/distributed.py"], 0),
        (RUNNING | {"stopped": True}, ["save.py"], 0),
        (RUNNING | {"code": 1, "exited": False}, [IDLE, IDLE], 0),
        (IN_STEP | {"phase": Phase.STARTING, "exit_seq": 0}, ["data.py"], 0),
        (IN_STEP, ["save.py"], 20),  # an exception handler
        (IN_STEP | {"saved": 1.0}, ["save.py"], 20),
        (RUNNING, [IDLE, "save.py"], 20),
        (RUNNING, [], 20),
        (RUNNING | {"code": 1, "exited": False}, [IDLE, "save.py"], 20),
        (SAVING, [FETCHES], 20),
        (SAVING, ["save.py"], 600),
    ],
)
def test_survivor_of_a_kill_gets_time_unless_it_only_waits(entry, files, seconds):
    assert wait_for_kill(entry, lambda _: files) == seconds


def test_handler_may_fetch_an_array_between_two_files():
    files = {4: [FETCHES], 5: [FETCHES]}
    assert wait_for_kill(IN_STEP, lambda t: files.get(t, ["save.py"])) == 20
    assert wait_for_kill(IN_STEP, lambda t: [FETCHES if t else "data.py"]) == 1


def test_evicted_slot_is_not_tested_while_its_hardware_is_broken():
    member, broken, other = SLOTS
    job = Supervised((member,), steer=SteerConfig(readmit_after=10.0))
    evicted = (broken, 0.0), (other, 0.0)
    job.state = job.state._replace(job=job.state.job._replace(evicted=evicted))
    event = HostEvent("b", "", 1, HardwareEvent("xid 79", "GPU lost", "broken"))
    job.see(20.0, IN_STEP, host_events=(event,)).see(29.0, IN_STEP)
    assert job.select(actions.CheckSlot) == [(other,)]
    assert (broken,) in job.see(31.0, IN_STEP).select(actions.CheckSlot)


@pytest.mark.parametrize(
    ("diagnosis", "pending", "cooling_down", "deferred"),
    [
        (SLOW_LINK, True, False, True),
        (SLOW_LINK, False, True, False),
        (Diagnosis(Kind.COMM_SLOW), False, True, True),
        (Diagnosis(Kind.COMM_SLOW), False, False, False),
        (Diagnosis(Kind.HEALTHY), False, True, False),
    ],
)
def test_should_defer(diagnosis, pending, cooling_down, deferred):
    assert should_defer(diagnosis, pending, cooling_down) == deferred


def test_a_lasting_slowdown_is_not_called_a_recovery():
    assert "new baseline" in describe_recovery(0.4, 1.3, 0.1)
    for before, after in (0.4, 0.42), (math.nan, math.nan):
        assert "progress again" in describe_recovery(before, after, 0.1)


# ------------------------------------------------------------------ drawn histories

FATES = (
    "kill",
    "error",
    "freeze",
    "hang",
    "lose",
    "drain",
    "signal",
    "corrupt",
    "finish",
)
MAX_DECISIONS = 400


class History:
    """A job whose generations each meet a drawn fate, and whose agents are unreliable.

    Reports come after ever longer gaps, so that a wait of hours takes few decisions.
    Replies are lost or late, a save may never end, and signals may be ignored.
    """

    def __init__(self, rng):
        self.rng = rng
        self.slots = tuple(Slot(host, 0) for host in "abcd"[: rng.randint(1, 4)])
        self.fates = rng.choices(FATES, k=rng.randint(1, 2))
        self.is_doomed = rng.random() < 0.1  # the last fate repeats forever
        self.now = 0.0
        self.step = 0
        self.signal = ""
        self.absent = frozenset()
        self.ranks = Ranks()
        self.replies = {}
        self.faults = collections.Counter()
        self.corrupt = set()

    def launch(self, job):
        rng = self.rng
        assert job.members and self.absent.isdisjoint(x.host for x in job.members)
        self.members = job.members
        self.ranks = observation.start_generation(
            self.ranks, len(job.members), self.now
        )
        is_repeated = self.is_doomed and len(self.fates) == 1
        if is_repeated:
            self.fate = self.fates[0]
        else:
            self.fate = self.fates.pop(0) if self.fates else "finish"
            self.step += 1
        self.victim = rng.randrange(len(job.members))
        self.faults[job.members[self.victim]] += self.fate != "finish"
        self.saves_for = rng.choice([0.0, 0.0, 0.0, 5.0, math.inf])
        self.obeys = rng.random() < 0.7
        self.is_signaled = False
        self.began = self.now
        self.gap = 1.0

    def describe(self, rank):
        age = self.now - self.began
        entry = IN_STEP | {"rank": rank, "progress": age, "step": self.step}
        if age < self.saves_for and rank != self.victim:
            entry |= {"phase": Phase.CHECKPOINT}
        if self.fate == "finish" or (self.is_signaled and self.obeys):
            return entry | {"code": 0}
        own = {
            "kill": {"code": -SIGKILL},
            "error": {"code": 1},
            "freeze": {"stopped": True, "heartbeat": age},
            "hang": {"enter_seq": 1},
            "corrupt": {"phase": Phase.CORRUPT},
        }
        return entry | own.get(self.fate, {}) if rank == self.victim else entry

    def observe(self):
        if not self.replies:
            self.now += self.gap
            self.gap *= 3
        slot = self.members[self.victim]
        is_lost = self.fate == "lose"
        if self.fate in ("lose", "drain"):
            self.absent |= {slot.host}
        if self.fate == "signal":
            self.signal = "SIGTERM"
        if self.fate == "corrupt":
            self.corrupt.add(slot)
        ranks = [r for r in range(self.ranks.size) if not is_lost or r != self.victim]
        entries = list(map(self.describe, ranks))
        self.ranks, _ = observation.add_reports(self.ranks, entries, self.now)
        replies, self.replies = self.replies, {}
        return Observation(
            self.now,
            self.ranks,
            self.slots,
            self.absent,
            unreported=(self.victim,) * is_lost,
            stopping=(self.victim,) * (self.fate == "drain"),
            signal=self.signal,
            replies=replies,
        )

    def execute(self, action):
        if isinstance(action, actions.Launch):
            self.launch(action.job)
        elif isinstance(action, actions.Signal):
            self.is_signaled = True
        elif isinstance(action, actions.Request) and self.rng.random() < 0.9:
            size = self.ranks.size
            reply = dict.fromkeys(range(size), make_report("train.py", "save.py"))
            if isinstance(action, actions.ProbeLinks):
                reply = np.full((len(action.slots) or size,) * 2, 1e-3)
            self.replies = {action: reply}


def check_history(seed):
    """Runs a history to its end; returns the exit code and the stages it has seen."""
    rng = random.Random(seed)
    world = History(rng)
    size = rng.randint(max(len(world.slots) - 1, 1), len(world.slots))
    config = SteerConfig(sizes=rng.choice([None, (size,)]), grow_after=math.inf)
    settings = Settings(config, timeout=rng.choice([math.inf, 30.0, 30.0]))
    job = Job(world.slots[:size], world.slots[size:])
    state = init_state(settings, job, Memory({}), 0.0)
    world.launch(job)
    is_killed = False
    stages = set()
    for _ in range(MAX_DECISIONS):
        seen = world.observe()
        before = state
        state, todo = decide(state, seen)
        stage = state.stage
        stages.add(type(stage))
        for action in todo:
            assert is_killed or not isinstance(action, actions.Launch)
            if isinstance(action, actions.Kill | actions.Launch):
                is_killed = isinstance(action, actions.Kill)
            world.execute(action)

        job = state.job
        evicted = [slot for slot, _ in job.evicted]
        assert sorted([*job.members, *job.spares, *evicted]) == list(world.slots)
        for slot in evicted:  # a fault that has come back, or corrupt data
            assert world.faults[slot] > 1 or slot in world.corrupt
        if isinstance(stage, Finished):
            assert stage.code in (0, 1, restarts.STOPPED.code)
            assert (stage.code == restarts.STOPPED.code) == bool(world.signal)
            assert stage.code == 0 or world.signal or world.absent or world.is_doomed
            return stage.code, stages
        if not isinstance(stage, Running):
            assert stage.deadline <= seen.now + steer.HOUR_S
            is_same_wait = getattr(before.stage, "deadline", None) == stage.deadline
            assert seen.now < stage.deadline or not is_same_wait
    raise AssertionError(f"history {seed} does not end: {state.stage}")


@pytest.mark.seeds(0)
def test_every_drawn_job_ends_keeps_its_slots_and_waits_only_until_a_deadline(seed):
    results = [check_history(2000 * seed + i) for i in range(2000)]
    assert {code for code, _ in results} == {0, 1, 130}
    assert len(set().union(*(stages for _, stages in results))) == 7


@pytest.mark.parametrize("seed", range(20))
def test_decide_changes_neither_its_state_nor_its_observation(seed):
    world = History(random.Random(seed))
    state = init_state(Settings(), Job(world.slots), Memory({}), 0.0)
    world.launch(state.job)
    for _ in range(30):
        inputs = state, world.observe()
        stored = pickle.dumps(inputs)
        state, todo = decide(*inputs)
        assert pickle.dumps(inputs) == stored
        assert repr(decide(*inputs)) == repr((state, todo))
        for action in todo:
            world.execute(action)
