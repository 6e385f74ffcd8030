"""The real supervisor with simulated agents and ranks, on a controlled clock."""

import abc
import contextlib
import dataclasses
import math
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab.health.protocol import encode_delays
from jaxlab.health.steer import SteerConfig
from jaxlab.health.supervisor.launcher import JOB_FILE
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.phases.history import HISTORY_FILE
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.supervisor.supervisor import Supervisor
from jaxlab.health.types import DetectConfig, Phase
from jaxlab.system.channel import Channel, Message

VICTIM, PEER = "a", "b"
"""The default host of a fault, and the other end of a faulty link."""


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


class Agents(Channel, abc.ABC):
    """Answers the supervisor as the agents of a job's hosts and one spare would."""

    def __init__(self, ranks: int) -> None:
        """The job starts when the supervisor requests it."""
        self.sizes: tuple[int, ...] | None = (ranks,)
        self.hosts = "abcdefgh"[: ranks + 1]
        self.now = 0.0
        self.generation = 0
        self.first_generation: int | None = None
        """That of this run, which continues the numbers of an earlier one."""
        self.events: list[Mapping[str, Any]] = []
        self.members: dict[str, int] = {}
        self._inbox: list[Message] = []
        for host in self.hosts:
            hello = dict(instance="", slots=1, probe=1, port=2, running=[])
            self._reply(host, "hello", host=host, address=host, **hello)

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

    @property
    def restarts(self) -> int:
        """The number of restarts in this run."""
        return self.generation - (self.first_generation or 0)

    def select(self, *names: str) -> list[Mapping[str, Any]]:
        """Returns the supervisor's events with these names."""
        return [event for event in self.events if event["event"] in names]

    def send(self, kind: str, body: Any, to: bytes = b"") -> bool:
        """Executes a command of the supervisor."""
        host = to.decode()
        if kind == "start":
            for worker in body["workers"]:
                self.members[host] = worker["rank"]
            self.generation = body["generation"]
            if self.first_generation is None:
                self.first_generation = self.generation
            self.start()
        elif kind == "kill":
            self.members = {}
            self._reply(host, "killed", port=2)
        elif kind == "probe":
            delay = [p and 1e-3 + self.link_delay(host, p[0]) for p in body["peers"]]
            cells = encode_delays(np.array(delay, float))
            self._reply(host, "probed", id=body["id"], delay=cells)
        elif kind == "tell" and host in self.members:
            self._reply(host, "told", id=body["id"], **self.diagnose(host))
        elif kind == "test":
            self._reply(host, "tested", index=0, failure=self.test_slot(host))
        return True

    def test_slot(self, host: str) -> str:
        """Returns why a host fails the test for readmission; "" if it passes."""
        return ""

    def receive(self, seconds: float, wake_fds: Sequence[int] = ()) -> list[Message]:
        """Returns pending replies, or else advances the clock and reports."""
        if not self._inbox:
            workers = {host: [] for host in self.hosts}
            for host, entry in self.advance().items():
                rank = self.members[host]
                entry |= {"rank": rank, "generation": self.generation, "pid": 1}
                workers[host].append(entry)
            for host, entries in workers.items():
                self._reply(host, "report", workers=entries, facts=[])
        messages, self._inbox = self._inbox, []
        return messages

    def _reply(self, sender: str, kind: str, **body: Any) -> None:
        self._inbox.append(Message(sender.encode(), kind, body))


class Cluster(Agents):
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

    def send(self, kind: str, body: Any, to: bytes = b"") -> bool:
        """Executes a command of the supervisor."""
        if kind == "end":
            self._is_stopping = self.program.handles_sigterm
        elif kind == "kill":
            once = "crash", "stop", "hang", "error"
            ended = [f for f in self._active() if f.kind in once]
            self.faults = [f for f in self.faults if f not in ended]
        return super().send(kind, body, to)

    def diagnose(self, host: str) -> dict[str, Any]:
        """Returns the stack and the counters of a host's rank."""
        process = 1, "python", "S", "", [("main", [("load", "train.py", 7)])]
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
            end += max(map(self.link_delay, ring, ring[1:] + ring[:1]))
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


class _EventsOnly(EventLog):
    def write_json(self, name: str, contents: Mapping[str, Any]) -> None:
        """Skips the status file, which would be written for every simulated second."""
        if name in (HISTORY_FILE, JOB_FILE):
            super().write_json(name, contents)


def supervise(
    *jobs: Agents,
    detect: DetectConfig | None = None,
    recovery: SteerConfig | None = None,
    timeout: float = math.inf,
) -> None:
    """Supervises runs of one command to their ends, in turn and in the same folder."""
    with tempfile.TemporaryDirectory() as name:
        for job in jobs:
            _run_supervisor(job, Path(name), detect, recovery or SteerConfig(), timeout)


def _run_supervisor(
    job: Agents,
    folder: Path,
    detect: DetectConfig | None,
    recovery: SteerConfig,
    timeout: float,
) -> None:
    def clock() -> float:
        return job.now

    log = _EventsOnly(folder, None, lambda _: None, clock, job.events.append)
    with contextlib.closing(log):
        supervisor = Supervisor(
            ["train"],
            Roster(job, log, clock=clock),
            folder,
            log,
            steer_config=dataclasses.replace(recovery, sizes=job.sizes),
            detect_config=detect,
            clock=clock,
            timeout=timeout,
        )
        supervisor.run(dict.fromkeys(job.hosts, 1))


def simulate(program: Program, *faults: Fault) -> Cluster:
    """Supervises a program with the default options until the job is over."""
    cluster = Cluster(program, faults)
    supervise(cluster)
    return cluster
