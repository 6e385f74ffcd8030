"""Simulates jobs that each meet twenty faults, supervised and in a restart loop.

    python -m benchmarks.health.lifetime --out lifetime.json   # resumes

A job has 2 to 4 ranks, one spare host, steps of 1 to 5 s and a start-up of 10 to 60 s.
It declares a checkpoint every 10 to 120 s. After every five minutes of training, on
average, a fault hits a random rank. All arms meet the same faults at the same steps:

- `loop` restarts in place when a rank exits, or when its watchdog has seen no step for
  a tenth longer than the healthy job's longest silence, which is its start-up.
- `loop with spare` also knows which host is slow, and replaces it by the spare at its
  next restart. That is an upper bound, since something has to name that host.
- `defaults` is the supervisor's own `decide` with its default options.
- `timeout` is the supervisor with the loop's watchdog as its `--timeout`.

A kill or hang passes with a restart. A slow host or link makes a step 1.5 times as long
and is never repaired. `mix` draws the faults with the weights of `cluster_goodput`. The
scenarios `one hang`, `slow host` and `slow link` have only one fault, after five
minutes. With fewer processes, a step takes longer in proportion.

Goodput is the time of the job without faults divided by its time with them.

A `healthy` job has no fault, but three long steps, in which one rank waits without any
sign of progress. Their extra time is log-normal with a median of 4 s, and 1 % exceed a
minute. The arm `impatient` is the supervisor, as if the job had hung before.
"""

import dataclasses
import functools
import math
import random
from collections.abc import Sequence
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from benchmarks.health.cluster_goodput import MIX, SLOWDOWN
from benchmarks.health.support.simulated import (
    Cluster,
    Fault,
    Program,
    run_decisions,
    supervise,
)
from jaxlab.cli import run_main
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.detection import Memory
from jaxlab.system.flags import parse_options

NUM_FAULTS = 20
PERIOD_S = 300.0
WATCHDOG_MARGIN = 1.1
POLL_S = 0.4
"""The supervisor's polling interval, at which the clock runs around a fault."""
STEPS_PER_TICK = 8
"""The steps between two reports of a healthy job, to save the simulation's time."""
SCENARIOS = {
    "kills": {"crash": 1.0},
    "hangs": {"hang": 1.0},
    "one hang": {"hang": 1.0},
    "slow host": {"slow": 1.0},
    "slow link": {"link": 1.0},
    "mix": MIX,
}
LASTING = "slow", "link"
SINGLE = "one hang", "slow host", "slow link"
LONG_STEPS = 3


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the goodput of each arm in each scenario, as JSON."""

    jobs: int = 20
    """number of jobs in each scenario"""
    healthy_jobs: int = 300
    """number of jobs without a fault"""
    first: int = 1000
    """the first job's seed; the rules were developed on lower ones"""
    out: str = ""
    """file that keeps finished jobs, from which the benchmark resumes"""


class Event(NamedTuple):
    """A fault that hits whichever host has `rank` when the job first reaches `step`."""

    kind: str
    step: int
    rank: int


class Lifetime(Cluster):
    """Runs a program through its events, at a speed that depends on its size."""

    def __init__(self, program: Program, events: Sequence[Event]) -> None:
        """The program starts when the supervisor requests it."""
        super().__init__(program, [])
        self._full_size = program
        self._pending = list(events)

    def start(self) -> None:
        """Resumes from the last checkpoint."""
        full = self._full_size
        step_time = full.step_time * full.ranks / max(len(self.members), 1)
        self.program = dataclasses.replace(full, step_time=step_time)
        super().start()
        self._first_step = self._step

    def choose_tick(self) -> float:
        """Places the next fault, and polls at the real rate once it is near."""
        if self._pending and self._pending[0].step <= self._step + STEPS_PER_TICK + 1:
            self._place_fault(self._pending.pop(0))
        step_time = self.program.step_time
        if self.now < self._began:  # in start-up
            return max(self._began - self.now, POLL_S)
        ahead = [f.step - self._step for f in self.faults if f.kind not in LASTING]
        ahead = [steps for steps in ahead if steps >= 0]  # a long step has ended
        steps = min(STEPS_PER_TICK, self.program.steps - self._step, *ahead)
        is_new = self._step <= self._first_step + 1  # else the start-up seems longer
        if is_new or self._is_stopping or steps <= 1:
            return POLL_S
        return (steps - 1) * step_time

    def _place_fault(self, event: Event) -> None:
        ring = sorted(self.members, key=self.members.__getitem__)
        host, peer = (ring[(event.rank + i) % len(ring)] for i in (0, 1))
        fault = Fault(event.kind, event.step, host=host, peer=peer)
        if event.kind in LASTING:
            fault = fault._replace(seconds=(SLOWDOWN - 1) * self._full_size.step_time)
        self.faults.append(fault)


def draw_job(
    seed: int, scenario: str, period: float = PERIOD_S
) -> tuple[Program, list[Event]]:
    """Draws a program, and a fault in each `period` of its training."""
    rng = random.Random(seed)
    ranks = rng.randint(2, 4)
    step_time = rng.uniform(1, 5)
    steps_per_period = round(period / step_time)
    program = Program(
        steps=(NUM_FAULTS + 1) * steps_per_period,
        step_time=step_time,
        startup=rng.uniform(10, 60),
        checkpoint_every=round(rng.uniform(10, 120) / step_time),
        ranks=ranks,
        sizes=tuple(range(1, ranks)),
    )
    weights = SCENARIOS[scenario]
    count = 1 if scenario in SINGLE else NUM_FAULTS
    events = []
    for number, kind in enumerate(
        rng.choices([*weights], [*weights.values()], k=count)
    ):
        step = round((number + rng.uniform(0.75, 1.25)) * steps_per_period)
        events.append(Event(kind, step, rng.randrange(ranks)))
    return program, events


def compute_watchdog(program: Program) -> float:
    """Returns the shortest timeout that spares the healthy job, even on a slow host."""
    return WATCHDOG_MARGIN * (program.startup + SLOWDOWN * program.step_time)


def run_loop(program: Program, events: Sequence[Event], spares: int = 0) -> float:
    """Returns the seconds that a job takes in a restart loop with a watchdog."""
    pending = {event.step: event for event in events}
    slow = {kind: [0.0] * program.ranks for kind in LASTING}
    seconds = program.startup
    step = 1
    while step <= program.steps:
        kind, _, rank = pending.pop(step, ("", step, 0))
        if kind in LASTING:
            slow[kind][rank] += SLOWDOWN - 1
        if kind in ("crash", "hang"):
            seconds += compute_watchdog(program) if kind == "hang" else 0.0
            seconds += program.startup
            step -= (step - 1) % program.checkpoint_every
            faulty = [(x, r) for x in slow.values() for r, y in enumerate(x) if y]
            for delays, rank in faulty[: min(spares, 1)]:
                delays[rank] = 0.0
                spares -= 1
            continue
        seconds += program.step_time * (1 + max(slow["slow"]) + max(slow["link"]))
        step += 1
    return seconds


def run_supervised(program: Program, events: Sequence[Event], arm: str) -> Lifetime:
    """Returns a job after its end under the supervisor."""
    job = Lifetime(program, events)
    timeout = compute_watchdog(program) if arm == "timeout" else float("inf")
    supervise(job, timeout=timeout)
    assert job.events[-1]["event"] == "done", job.events[-1]
    return job


def measure_job(seed: int, scenario: str) -> dict[str, float]:
    """Returns a job's goodput in each arm, and the slots that the defaults evict."""
    program, events = draw_job(seed, scenario)
    healthy = run_loop(program, [])
    jobs = {x: run_supervised(program, events, x) for x in ("defaults", "timeout")}
    row = {arm: healthy / job.now for arm, job in jobs.items()}
    row["loop"] = healthy / run_loop(program, events)
    row["loop with spare"] = healthy / run_loop(program, events, spares=1)
    row["evictions"] = sum(
        len(x["without"]) for x in jobs["defaults"].select("restart")
    )
    return row


def measure_healthy_job(seed: int) -> dict[str, bool]:
    """Returns whether each arm restarts a job with long steps, or gives it up."""
    program, _ = draw_job(seed, "kills")
    program = dataclasses.replace(program, steps=program.steps // 7)
    rng = random.Random(f"stalls {seed}")
    stalls = [
        Fault(
            "stall", step, rng.lognormvariate(math.log(4), 1.16), host=rng.choice("ab")
        )
        for step in rng.sample(range(2, program.steps), LONG_STEPS)
    ]
    longest = max(stall.seconds for stall in stalls) + program.step_time
    row = {"loop": longest > compute_watchdog(program), "given up": False}
    arms = {"defaults": Memory({}), "impatient": Memory({}, hung_at_step=0)}
    for arm, memory in arms.items():
        job = Lifetime(program, [])
        job.faults = list(stalls)
        *_, last = run_decisions(job, Settings(), memory)
        row[arm] = last.job.generation > 0
        row["given up"] |= job.events[-1]["event"] != "done"
    return row


def summarize(rows: Sequence[dict[str, float]]) -> dict[str, Any]:
    """Returns the means, and the range of each arm's lead over the loop."""
    summary: dict[str, Any] = {name: fmean(x[name] for x in rows) for name in rows[0]}
    for arm in "defaults", "timeout":
        leads = [row[arm] - row["loop"] for row in rows]
        summary[f"lead_of_{arm}"] = min(leads), max(leads)
    return summary


def main(arguments: list[str]) -> None:
    """Simulates the jobs, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.health.lifetime")
    results = Results(options.out)
    report: dict[str, Any] = {"simulated": True}
    for scenario in SCENARIOS:
        rows = []
        for seed in range(options.first, options.first + options.jobs):
            measure = functools.partial(measure_job, seed, scenario)
            rows.append(results.get((scenario, seed), measure))
        report[scenario] = summarize(rows)
    seeds = range(options.first, options.first + options.healthy_jobs)
    rows = [
        results.get(("healthy", seed), functools.partial(measure_healthy_job, seed))
        for seed in seeds
    ]
    restarted = {arm: sum(row[arm] for row in rows) for arm in rows[0]}
    report["healthy"] = {"jobs": len(rows)} | restarted
    print_report(report)


if __name__ == "__main__":
    run_main(main)
