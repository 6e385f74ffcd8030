"""Simulated hosts and ranks, which execute the actions of the supervisor's `decide`."""

import abc
import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxlab.health import steer
from jaxlab.health.steer import Job, Slot, SteerConfig
from jaxlab.health.supervisor import actions, observation
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.decisions import decide, needs_no_reports
from jaxlab.health.supervisor.detection import Memory
from jaxlab.health.supervisor.diagnostics.stack_report import parse_response
from jaxlab.health.supervisor.observation import Observation, Ranks
from jaxlab.health.supervisor.state import Finished, State, init_state
from jaxlab.health.types import DetectConfig, Phase

VICTIM, PEER = "a", "b"
"""The default host of a fault, and the other end of a faulty link."""
LINK_S = 1e-3
"""The delay of a healthy link."""
AWAITS_STEP = "block_until_ready", "/jax/_src/array.py", 1


class Fault(NamedTuple):
    """A fault that begins at a step.

    "crash", "stop" and "hang" happen once. "stall" (one rank) and "pause" (all) are the
    program's own: they take `seconds` whenever that step runs. "slow" (the host),
    "slow_out" (its links) and "link" add `seconds` to every step that uses them.
    So does "starved", a lack of CPU that delays the host inside the collective.
    "error" is an exit with code 1 that happens once, and "bug" one that always does.
    """

    kind: str
    step: int
    seconds: float = math.inf
    until: float = math.inf
    """The time at which it is repaired."""
    host: str = VICTIM
    peer: str = PEER


@dataclasses.dataclass(frozen=True)
class Program:
    """A data-parallel program with a ring all-reduce; times are in seconds."""

    steps: int = 120
    step_time: float = 0.5
    startup: float = 10.0
    checkpoint_every: int = 20
    declares_checkpoints: bool = True
    handles_sigterm: bool = True
    saves_on_sigterm: bool = True
    ranks: int = 4
    sizes: tuple[int, ...] = ()
    """The process counts with which it can run, besides `ranks`."""


class Hosts(abc.ABC):
    """A job's hosts and one spare, with a slot each, on a clock of their own."""

    def __init__(self, ranks: int) -> None:
        """The job starts when the supervisor requests it."""
        self.sizes: tuple[int, ...] | None = (ranks,)
        self.hosts = "abcdefgh"[: ranks + 1]
        self.now = 0.0
        self.generation = 0
        self.events: list[Mapping[str, Any]] = []
        self.members: dict[str, int] = {}
        self._ranks = Ranks()
        self._news = Observation(0.0, self._ranks)

    @abc.abstractmethod
    def start(self) -> None:
        """Begins a generation."""

    @abc.abstractmethod
    def advance(self) -> dict[str, dict[str, Any]]:
        """Advances the clock, and returns the report of each host's rank."""

    @abc.abstractmethod
    def diagnose(self, host: str) -> dict[str, Any]:
        """Returns the stack and the counters of a host's rank."""

    @abc.abstractmethod
    def link_delay(self, source: str, target: str) -> float:
        """Returns the seconds that a fault adds to a link."""

    def test_slot(self, host: str) -> str:
        """Returns why a host fails the test for readmission; "" if it passes."""
        return ""

    def signal(self) -> None:  # noqa: B027  (a program may ignore it)
        """Asks the ranks to stop."""

    def kill(self) -> None:
        """Kills the ranks."""
        self.members = {}

    def select(self, *names: str) -> list[Mapping[str, Any]]:
        """Returns the supervisor's events with these names."""
        return [event for event in self.events if event["event"] in names]

    def run(self) -> None:
        """Advances the clock to the next reports."""
        entries: list[Any] = [
            entry | {"rank": self.members[host], "pid": 1}
            for host, entry in self.advance().items()
        ]
        self._ranks, samples = observation.add_reports(self._ranks, entries, self.now)
        samples = observation.join_samples(self._news.samples, samples)
        self._news = self._news._replace(samples=samples)

    def observe(self) -> Observation:
        """Returns the job's state, and the news since the last call."""
        news = self._news._replace(now=self.now, ranks=self._ranks)
        self._news = Observation(self.now, self._ranks)
        return news

    def execute(self, action: actions.Effect, step: int) -> None:
        """Executes an action of the supervisor, whose job has reached `step`."""
        match action:
            case actions.Launch(job):
                self._launch(job, step)
            case actions.Signal():
                self.signal()
            case actions.Kill():
                self.kill()
            case actions.CheckSlot(slot):
                results = {**self._news.slot_tests, slot: self.test_slot(slot.host)}
                self._news = self._news._replace(slot_tests=results)
            case actions.Record(event, text, fields):
                self._record(event, step, text, **fields)
            case actions.ReadStats() | actions.ReadStacks() | actions.ProbeLinks():
                reply = self._fetch_reply(action)
                self._news = self._news._replace(replies={action: reply})

    def _record(self, event: str, step: int, text: str, **fields: Any) -> None:
        row = {"time": self.now, "event": event, "step": step, "text": text}
        self.events.append(row | fields)

    def _launch(self, job: Job, step: int) -> None:
        self.generation = job.generation
        self.members = {slot.host: rank for rank, slot in enumerate(job.members)}
        size = len(job.members)
        self._ranks = observation.start_generation(self._ranks, size, self.now)
        self._news = self._news._replace(samples={})
        self._record("start", step, f"generation {job.generation}")
        self.start()

    def _fetch_reply(self, request: actions.Request) -> Any:
        if isinstance(request, actions.ProbeLinks):
            hosts = [slot.host for slot in request.slots] or list(self.members)
            delay = np.array([[self.link_delay(a, b) for b in hosts] for a in hosts])
            np.fill_diagonal(delay, math.nan)
            return delay + LINK_S
        until = self.now + getattr(request, "delay", 0.0)
        while self.now < until:
            self.run()
        replies = [parse_response(self.diagnose(host)) for host in self.members]
        return {rank: report for reply in replies for rank, report in reply.items()}


class Cluster(Hosts):
    """Runs a program that has faults in its steps."""

    def __init__(self, program: Program, faults: Sequence[Fault]) -> None:
        """The program starts when the supervisor requests it."""
        super().__init__(program.ranks)
        self.program, self.faults = program, list(faults)
        self.sizes = (program.ranks, *program.sizes)
        self.steps_run = 0
        self._saved_step = 0

    @property
    def seconds_lost(self) -> float:
        """The run time beyond that of the program without faults."""
        program = self.program
        own = sum(f.seconds for f in self.faults if f.kind in ("stall", "pause"))
        return self.now - program.startup - program.steps * program.step_time - own

    def start(self) -> None:
        """Resumes from the last checkpoint."""
        self._step = self._saved_step + 1
        self._began, self._saved_at = self.now + self.program.startup, None
        self._is_stopping = self._has_exited = False

    def signal(self) -> None:
        """Asks the ranks to stop."""
        self._is_stopping = self.program.handles_sigterm

    def kill(self) -> None:
        """Kills the ranks, which ends the faults that happen once."""
        once = "crash", "stop", "hang", "error"
        ended = [f for f in self._active() if f.kind in once]
        self.faults = [f for f in self.faults if f not in ended]
        super().kill()

    def diagnose(self, host: str) -> dict[str, Any]:
        """Returns the stack and the counters of a host's rank."""
        stack = [("load", "train.py", 7)]
        if any(fault.kind in ("crash", "error", "bug") for fault in self._active()):
            stack.insert(0, AWAITS_STEP)  # which needs the dead rank
        process = 1, "python", "S", "", [("main", stack)]
        waited = self.now * self._delay(host, "starved")
        stats = 0.02 * self.now, waited, 0
        return {"ranks": [(self.members[host], [process], ("", [], [], False), stats)]}

    def advance(self) -> dict[str, dict[str, Any]]:
        """Runs until the agents' next report."""
        self.now += self.choose_tick()
        return {host: self._describe(host, x) for host, x in self._run_steps().items()}

    def choose_tick(self) -> float:
        """Returns the seconds until the next report: a step, or half a second."""
        return max(self.program.step_time, 0.5)

    def test_slot(self, host: str) -> str:
        """Finds a lack of CPU, but not a host that only the job's work slows down."""
        return "it is starved" if self._delay(host, "starved") else ""

    def _has_error(self, host: str) -> bool:
        """Returns whether the program fails by itself, which happens in rank 0."""
        is_due = any(f.kind in ("error", "bug") for f in self._active())
        return is_due and self.members[host] == 0

    def _active(self) -> list[Fault]:
        lasting = "slow", "slow_out", "link", "starved"
        begun = [f for f in self.faults if f.step <= self._step and self.now < f.until]
        return [f for f in begun if f.step == self._step or f.kind in lasting]

    def _delay(self, host: str, *kinds: str) -> float:
        faults = [f for f in self._active() if f.host == host and f.kind in kinds]
        return math.fsum(f.seconds for f in faults)

    def link_delay(self, source: str, target: str) -> float:
        """Returns the seconds that a fault adds to a link."""
        faults = [f for f in self._active() if f.kind == "link"]
        own = [f.seconds for f in faults if (f.host, f.peer) == (source, target)]
        return math.fsum(own) + self._delay(source, "slow_out")

    def _arrival(self, host: str) -> float:
        if self._has_error(host):
            return math.inf
        delay = self._delay(host, "crash", "stop", "hang", "stall", "slow")
        delay += math.fsum(f.seconds for f in self._active() if f.kind == "pause")
        return self._began + 0.8 * self.program.step_time + delay

    def _run_steps(self) -> dict[str, list[tuple]]:
        program, ring = self.program, sorted(self.members, key=self.members.__getitem__)
        samples: dict[str, list[tuple]] = {host: [] for host in ring}
        while ring and not self._has_exited:
            end = max(map(self._arrival, ring)) + 0.2 * program.step_time
            end += max(map(self.link_delay, ring, ring[1:] + ring[:1], strict=True))
            end += max(self._delay(host, "starved") for host in ring)
            if end > self.now:
                break
            for host in ring:
                times = self._began, self._arrival(host), end
                samples[host].append((self._step, *times, int(Phase.STEP), 0.0))
            is_requested = self._is_stopping and program.saves_on_sigterm
            if is_requested or self._step % program.checkpoint_every == 0:
                self._saved_step, self._saved_at = self._step, end
            self._has_exited = self._is_stopping or self._step >= program.steps
            self._step, self._began = self._step + 1, end
            self.steps_run += 1
        return samples

    def _describe(self, host: str, samples: list[tuple]) -> dict[str, Any]:
        age, waited = self.now - self._began, self.now - self._arrival(host)
        kinds = [f.kind for f in self._active() if f.host == host and age >= 0]
        entry = {
            "code": 0 if self._has_exited else -9 if "crash" in kinds else None,
            "stopped": "stop" in kinds,
            "listens": self.program.handles_sigterm,
            "heartbeat": age * ("stop" in kinds),
            "progress": waited if waited >= 0 else max(age, 0.0),
            "enter_seq": self._step + (waited >= 0),
            "exit_seq": self._step,
            "phase": int(Phase.STARTING if age < 0 else Phase.STEP),
            "step": self._step,
            "samples": samples,
        }
        if age >= 0 and self._has_error(host):
            # Exit handlers close the monitor, so the loop seems to have ended.
            entry |= {"code": 1, "phase": int(Phase.DONE)}
        if self._saved_at is not None and self.program.declares_checkpoints:
            entry["saved"] = self.now - self._saved_at
        return entry


def run_decisions(job: Hosts, settings: Settings, memory: Memory) -> Iterator[State]:
    """Supervises a job to its end, and yields the state after each decision."""
    settings = settings._replace(
        steer=dataclasses.replace(settings.steer, sizes=job.sizes)
    )
    slots = tuple(Slot(host, 0) for host in job.hosts)
    members = steer.next_members(Job(slots), (), settings.steer)
    state = init_state(settings, Job(members, slots[len(members) :]), memory, job.now)
    job.execute(actions.Launch(state.job, None), 0)
    is_due = False
    while not isinstance(state.stage, Finished):
        if not is_due:
            job.run()
        before = state.stage
        state, todo = decide(state, job.observe())
        for action in todo:
            job.execute(action, state.account.step)
        is_due = needs_no_reports(before, state.stage, todo)
        yield state


def supervise(
    *jobs: Hosts,
    detect: DetectConfig | None = None,
    recovery: SteerConfig | None = None,
    timeout: float = math.inf,
) -> None:
    """Supervises runs of one command in turn; each knows the earlier ones' phases."""
    settings = Settings(
        recovery or SteerConfig(), detect or DetectConfig(), timeout=timeout
    )
    lengths = {}
    for job in jobs:
        for state in run_decisions(job, settings, Memory(lengths)):
            if isinstance(state.stage, Finished):
                lengths = state.detectors.watch.longest


def simulate(program: Program, *faults: Fault) -> Cluster:
    """Supervises a program with the default options until the job is over."""
    cluster = Cluster(program, faults)
    supervise(cluster)
    return cluster
