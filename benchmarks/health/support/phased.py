"""Simulated jobs that start, compile, evaluate and save, for the real supervisor.

A job is a list of stages. In each, some ranks work and the others wait for them. The
agents report the stacks and counters that real processes have during such work.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.health.support.simulated import Hosts
from jaxlab.health.measurement.pause_file import NUM_LENGTHS
from jaxlab.health.types import Phase

JAX = "/lib/python3/site-packages/jax/_src"
SOCKET = "/lib/python3/socket.py"
BACKGROUND_CORES = 0.015
BACKGROUND_BYTES_PER_S = 2000
"""The load of heartbeats and of a thread that logs a status."""
TICK_FRACTION = 0.05
"""The clock advances by this fraction of the time in a stage, and by 1 s at least."""
MAX_STAGE_S = 48 * 3600.0
PHASES = {
    "start-up": Phase.STARTING,
    "compilation": Phase.STARTING,
    "step": Phase.STEP,
    "evaluation": Phase.EVALUATION,
    "checkpoint": Phase.CHECKPOINT,
    "download": Phase.OTHER,
    "undeclared": Phase.STEP,
}
PAUSES = "evaluation", "checkpoint", "download"
IN_STEP = "compilation", "step"


class Work(NamedTuple):
    """A rank's occupation, as its agent sees it; rates are per second."""

    function: str
    file: str = "train.py"
    wchan: str = "do_poll"
    cores: float = 0.0
    bytes: float = 0.0
    launches: float = 0.0
    prints: float = 0.0
    lines: int = 1
    """The number of source lines that it cycles through."""
    outage: float = 0.0
    """Seconds at the start of every five minutes in which no bytes are transferred."""


COMPILE = Work("backend_compile", f"{JAX}/compiler.py", "futex_wait", cores=1.0)
COMPUTE = Work("preprocess", wchan="0", cores=1.0)
TRANSFER = Work("recv_into", SOCKET, bytes=1e6)
DEVICE = Work("_value", f"{JAX}/array.py", "futex_wait")
BATCHES = DEVICE._replace(launches=2.0)
REQUESTS = Work("recv_into", SOCKET, prints=20.0)
BLOCKED = Work("recv_into", SOCKET)
NATIVE = Work("main", wchan="futex_wait")
"""A native call such as `Array.block_until_ready`."""


class Stage(NamedTuple):
    """A part of a job, which ends when all ranks have done their work."""

    name: str
    work: Work
    seconds: float
    worker: int | None = None
    """The only rank that works; None: all."""


class Hang(NamedTuple):
    """A rank's `work` that never ends, from `offset` seconds into a stage."""

    stage: int
    rank: int
    work: Work
    offset: float = 0.0
    cuts_link: bool = False


@dataclasses.dataclass(frozen=True)
class Script:
    """A job, which restarts from its first stage."""

    stages: Sequence[Stage]
    ranks: int = 4
    wait: Work = DEVICE
    """The occupation of a rank that waits for another."""
    waits_in_step: bool = False
    """Whether ranks leave a pause at once, and wait in the next step."""
    hang: Hang | None = None
    """It happens in one generation."""
    crash_at: int | None = None
    """A stage at which the first generation crashes; the hang is then in the second."""


class PhasedCluster(Hosts):
    """Runs a script."""

    def __init__(self, script: Script) -> None:
        """The script starts when the supervisor requests it."""
        super().__init__(script.ranks)
        self.script = script
        self.hung_at = math.nan
        """When the hang began."""

    def start(self) -> None:
        """Begins a generation."""
        ranks = range(self.script.ranks)
        self._index = 0
        self._steps = 0
        self._began = self.now
        self._saved_at = None
        self._samples = []
        self._lengths = [{} for _ in ranks]
        names = "cores", "bytes", "launches", "prints"
        self._counts = [dict.fromkeys(names, 0.0) for _ in ranks]

    def link_delay(self, source: str, target: str) -> float:
        """Returns infinity for the link from the hung rank to the next, if cut."""
        hang = self._hang
        if hang is None or not hang.cuts_link:
            return 0.0
        ends = {hang.rank, (hang.rank + 1) % self.script.ranks}
        return math.inf if {self.members[source], self.members[target]} == ends else 0.0

    def diagnose(self, host: str) -> dict[str, Any]:
        """Returns the stack and the counters of a host's rank."""
        rank = self.members[host]
        work = self._find_work(rank)
        counts = self._counts[rank]
        frame = work.function, work.file, 1 + int(self.now) % work.lines
        stack = [frame, (self._stage.name, "train.py", 100)]
        process = 1, "python", "S", work.wchan, [("main", stack)]
        cpu = counts["cores"] + BACKGROUND_CORES * self.now
        stats = cpu, 0.0, int(counts["prints"] + self.now)
        total = int(counts["bytes"] + BACKGROUND_BYTES_PER_S * self.now)
        row = rank, [process], ("", [], [], False), stats
        return {"ranks": [row], "transfers": [(rank, (total, int(counts["prints"])))]}

    def advance(self) -> dict[str, dict[str, Any]]:
        """Runs for a tick, or to the end of the stage."""
        self._samples = []
        age = self.now - self._began
        assert age < MAX_STAGE_S, f"the job is never restarted: {self.events}"
        tick = max(TICK_FRACTION * age, 1.0)
        if self._exit_code is not None:
            self.now += tick
        elif hang := self._hang:
            self.hung_at = self._began + hang.offset
            self._run(tick)
        elif age + tick < self._stage.seconds:
            self._run(tick)
        else:
            self._run(self._stage.seconds - age)
            self._finish_stage()
        return {host: self._describe(rank) for host, rank in self.members.items()}

    @property
    def _stage(self) -> Stage:
        return self.script.stages[min(self._index, len(self.script.stages) - 1)]

    @property
    def _hang(self) -> Hang | None:
        hang = self.script.hang
        is_due = self.generation == (self.script.crash_at is not None)
        return hang if hang and is_due and hang.stage == self._index else None

    @property
    def _exit_code(self) -> int | None:
        if self.generation == 0 and self._index == self.script.crash_at:
            return -9
        return 0 if self._index == len(self.script.stages) else None

    def _find_length(self, rank: int) -> float:
        """Returns the seconds for which a rank works in this stage."""
        if self._hang and self._hang.rank == rank:
            return math.inf
        return self._stage.seconds * (self._stage.worker in (None, rank))

    def _find_work(self, rank: int) -> Work:
        age = self.now - self._began
        if self._hang and self._hang.rank == rank and age >= self._hang.offset:
            return self._hang.work
        return self._stage.work if age < self._find_length(rank) else self.script.wait

    def _run(self, seconds: float) -> None:
        def count_uptime(age: float, outage: float) -> float:
            return age - age // 300 * outage - min(age % 300, outage)

        age = self.now - self._began
        for rank, counts in enumerate(self._counts):
            work = self._find_work(rank)
            uptime = count_uptime(age + seconds, work.outage)
            uptime -= count_uptime(age, work.outage)
            for name in counts:
                counts[name] += getattr(work, name) * uptime
        self.now += seconds

    def _finish_stage(self) -> None:
        name = self._stage.name
        if name in IN_STEP:
            self._steps += 1
            times = self._began, self._began, self.now
            self._samples = [(self._steps, *times, int(PHASES[name]), 0.0)]
        if name in PAUSES:
            for rank, lengths in enumerate(self._lengths):
                seconds = self._stage.seconds
                if self.script.waits_in_step:
                    seconds = self._find_length(rank)
                lengths[name] = [*lengths.get(name, []), seconds][-NUM_LENGTHS:]
        self._index += 1
        self._began = self.now
        if self._stage.name == "checkpoint":
            self._saved_at = self.now

    def _describe(self, rank: int) -> dict[str, Any]:
        name = self._stage.name
        age = self.now - self._began
        length = self._find_length(rank)
        if self.script.waits_in_step and age >= length and name != "step":
            name = "step"
            age -= length
        counts = self._counts[rank]
        pauses = {
            "name": name if name in PAUSES else "",
            "launches": int(counts["launches"]),
            "lengths": self._lengths[rank],
        }
        entry = {
            "code": self._exit_code,
            "stopped": False,
            "heartbeat": 0.0,
            "progress": age,
            "enter_seq": self._steps + (name in IN_STEP),
            "exit_seq": self._steps,
            "phase": int(PHASES[name]),
            "step": self._steps or -1,
            "samples": self._samples,
            "pauses": pauses,
        }
        if age > 0:
            entry["used"] = counts["cores"]
        if self._saved_at is not None:
            entry["saved"] = self.now - self._saved_at
        return entry
