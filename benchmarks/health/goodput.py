"""Runs `jaxlab train` through twenty faults, under `jaxlab supervise` and in a loop.

    python -m benchmarks.health.goodput   # as root, on Linux; 20 minutes on two cores

Three ranks train `support/faulty_config.py` on simulated hosts. The two arms run at the
same time, each on a core of its own:

- `loop` restarts on the same hosts when a rank exits, or when its watchdog has seen no
  step for too long. It takes snapshots at Young's interval.
- `supervised` has one spare host, and the watchdog's time as its `--timeout`. It is
  also given the fault rate, from which the trainer spaces its snapshots.

Each arm first runs a healthy job, which fills the compilation cache and measures the
start-up, the steps, an evaluation and a save. The watchdog allows half as much again as
the longest silence of those jobs, since start-ups vary by that much.

Both arms then meet the same faults at the same steps, in the proportions of
`cluster_goodput` and in a random order. A slow host or link is never repaired. Goodput
is the time that the loop's job would take without faults, divided by an arm's time. A
fault's downtime lasts until the job logs a step that it had not reached before.

A rerun skips the calibrations and arms that have a result in `--out`.

Each step waits 0.2 s on the host, in place of an accelerator, and a fault comes every
90 steps. The supervisor's agents share the job's core, and it waits for a snapshot that
is being written. Both add to its downtime.
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import math
import multiprocessing
import multiprocessing.connection
import os
import random
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

from benchmarks.common.faults import JobLayout, Victim, find_ring_links, inject_fault
from benchmarks.common.hosts import full_mesh
from benchmarks.common.namespaces import address, stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.health.cluster_goodput import MIX
from benchmarks.health.fault_injection import HEALTHY_MBIT
from benchmarks.health.lifetime import LASTING, NUM_FAULTS, Event
from benchmarks.health.support.faulty_config import PERIOD, RANKS
from benchmarks.health.support.launchers import Launcher, RestartLoop, Step, Supervised
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.files import write_text
from jaxlab.system.flags import parse_options

ARMS = "supervised", "loop"
FAULT_STEPS = 90
"""The steps between two faults, in which the supervisor must learn its baseline."""
FAULT_S = 40.0
"""The approximate seconds between two faults, to space the snapshots."""
TIMEOUT_S = 300.0
"""The longest wait for the step of the next fault."""
SLOW_MBIT = 25.0
"""A slow link's rate, which makes a step about 1.5 times as long."""
WATCHDOG_MARGIN = 1.5
HANG_PHASES = "step", "checkpoint"

Row = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Options:
    """Measures goodput under faults."""

    out: str = "runs/goodput"
    """folder for the calibrations, the results and the logs"""
    seed: int = 0
    """determines the order of the faults, and their ranks"""


class Calibration(NamedTuple):
    """The times of an arm's healthy job, in seconds."""

    startup: float
    step: float
    """The mean, with snapshots."""
    save: float
    evaluation: float

    @property
    def longest_silence(self) -> float:
        """The longest time without a step."""
        return max(self.startup, self.evaluation + self.step)

    @property
    def young_interval(self) -> float:
        """The time between saves that loses least."""
        return math.sqrt(2 * self.save * FAULT_S)

    def predict_seconds(self, steps: int) -> float:
        """Returns the time from the launch to a step, without faults."""
        evaluations = (steps - 1) // PERIOD
        return self.startup + (steps - 1) * self.step + evaluations * self.evaluation


@contextlib.contextmanager
def start_job(
    arm: str, folder: Path, watchdog: float, snapshot_seconds: float
) -> Iterator[Launcher]:
    """Yields a job that has been launched on new hosts and in an empty folder."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    with full_mesh(RANKS + 1, HEALTHY_MBIT) as hosts:
        if arm == "loop":
            job = RestartLoop(hosts, folder, watchdog, snapshot_seconds)
        else:
            job = Supervised(hosts, folder, watchdog, mtbf=FAULT_S)
        with contextlib.closing(job):
            job.start()
            yield job


def calibrate(out: Path, arm: str) -> None:
    """Runs an arm's healthy job, and stores its times."""
    (out / arm).mkdir(parents=True, exist_ok=True)
    (out / arm / "corpus.txt").write_text("to be or not to be " * 10_000)
    folder = out / arm / "healthy"
    with start_job(arm, folder, math.inf, 2.0) as job:  # only fills the caches
        job.run_to_step(20, TIMEOUT_S)
    with start_job(arm, folder, math.inf, 2.0) as job:
        job.run_to_step(PERIOD + 2, TIMEOUT_S)
    steps = job.read_steps()
    training = steps[PERIOD // 2 : PERIOD - 2]
    step_time = fmean(b.time - a.time for a, b in itertools.pairwise(training))
    calibration = Calibration(
        startup=steps[0].time - job.started_at,
        step=step_time,
        save=median(step.save_seconds for step in training if step.save_seconds),
        # A step is logged one step late, except before an evaluation.
        evaluation=steps[PERIOD].time - steps[PERIOD - 2].time - 2 * step_time,
    )
    write_text(out / arm / "calibration.json", json.dumps(calibration._asdict()))
    print(f"{arm}: {calibration}", file=sys.stderr, flush=True)


def draw_events(seed: int) -> list[Event]:
    """Returns the faults of a lifetime, which has each kind in its exact proportion."""
    rng = random.Random(seed)
    kinds = [x for x, share in MIX.items() for _ in range(round(share * NUM_FAULTS))]
    rng.shuffle(kinds)
    steps = itertools.count(FAULT_STEPS - 5, FAULT_STEPS)  # none is at an evaluation
    return [Event(kind, next(steps), rng.randrange(RANKS)) for kind in kinds]


def apply_fault(
    job: Launcher, event: Event, hang_phases: Iterator[str]
) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which the job has the fault."""
    layout = JobLayout(job.hosts, job.list_hosts(), job.list_pids(), ())
    rank = event.rank % len(layout.pids)
    if event.kind == "crash":
        return inject_fault("kill", layout, Victim((rank,)))
    if event.kind == "link":
        peer = dict(find_ring_links(job.hosts, layout.host_of))[rank]
        return inject_fault("slow_link", layout, Victim((), ((rank, peer),)), SLOW_MBIT)
    if event.kind == "slow":
        (job.folder / f"slow-{address(layout.host_of[rank])}").touch()
    else:
        (job.folder / f"hang-{next(hang_phases)}-{rank}").touch()
    return contextlib.nullcontext()


def measure_downtime(steps: Sequence[Step], event: Event) -> float:
    """Returns the seconds from the last step before a fault's restart to a new step."""
    onset = next(i for i, step in enumerate(steps) if step.number >= event.step)
    restart = next(
        i for i in range(onset, len(steps)) if steps[i].pid != steps[onset].pid
    )
    last = steps[restart - 1]
    return next(x.time for x in steps[restart:] if x.number > last.number) - last.time


def run_lifetime(out: Path, arm: str, seed: int) -> None:
    """Runs an arm's job through all faults, and stores the result."""
    calibrations = read_calibrations(out)
    watchdog = WATCHDOG_MARGIN * max(x.longest_silence for x in calibrations.values())
    healthy = calibrations["loop"]
    events = draw_events(seed)
    last_step = events[-1].step + FAULT_STEPS
    hang_phases = itertools.cycle(HANG_PHASES)
    with contextlib.ExitStack() as stack:
        folder = out / arm / f"seed-{seed}"
        job = stack.enter_context(
            start_job(arm, folder, watchdog, healthy.young_interval)
        )
        launched_at = job.started_at
        for event in events:
            job.run_to_step(event.step, TIMEOUT_S)
            stack.enter_context(apply_fault(job, event, hang_phases))
            print(f"{arm}: {event}", file=sys.stderr, flush=True)
        job.run_to_step(last_step, TIMEOUT_S)
        processes = len(job.list_pids())
    steps = job.read_steps()
    seconds = next(x.time for x in steps if x.number >= last_step) - launched_at
    downtimes: dict[str, list[float]] = {}
    for event in events:
        if event.kind not in LASTING:
            downtime = round(measure_downtime(steps, event), 1)
            downtimes.setdefault(event.kind, []).append(downtime)
    restarts = [x for x in job.read_events() if x["event"] in ("restart", "reorder")]
    result = {
        "watchdog": watchdog,
        "seconds": seconds,
        "goodput": healthy.predict_seconds(last_step) / seconds,
        "downtimes": downtimes,
        "restarts": len(restarts),
        "evictions": sum(len(x.get("without", ())) for x in restarts),
        "final_processes": processes,
    }
    write_text(out / arm / f"seed-{seed}.json", json.dumps(result))


def read_results(out: Path, name: str) -> dict[str, Row]:
    """Returns the contents of a JSON file, for each arm that has it."""
    paths = [out / arm / name for arm in ARMS]
    return {x.parent.name: json.loads(x.read_text()) for x in paths if x.exists()}


def read_calibrations(out: Path) -> dict[str, Calibration]:
    """Returns the calibration of each arm that has one."""
    rows = read_results(out, "calibration.json")
    return {arm: Calibration(**row) for arm, row in rows.items()}


def run_on_cores(tasks: Sequence[Callable[[], None]]) -> None:
    """Runs the tasks in order, each in a process that has a core to itself."""

    def run_pinned(task: Callable[[], None], core: int) -> None:
        os.setsid()  # Ctrl-C and the SIGTERM below would interrupt it twice
        os.sched_setaffinity(0, {core})
        with contextlib.suppress(KeyboardInterrupt):
            task()

    fork = multiprocessing.get_context("fork").Process  # namespaces are named by pid
    pending = list(tasks)
    running = {}
    try:
        while pending or running:
            for core in sorted(os.sched_getaffinity(0) - {*running})[: len(pending)]:
                running[core] = fork(target=run_pinned, args=(pending.pop(0), core))
                running[core].start()
            multiprocessing.connection.wait([x.sentinel for x in running.values()])
            running = {core: x for core, x in running.items() if x.is_alive()}
    finally:
        for process in running.values():
            process.terminate()
            process.join()


def complete_arms(out: Path, name: str, task: Callable[[str], None]) -> dict[str, Row]:
    """Runs a task for the arms that lack its file `name`, and returns all results."""
    missing = [arm for arm in ARMS if arm not in read_results(out, name)]
    run_on_cores([functools.partial(task, arm) for arm in missing])
    results = read_results(out, name)
    if len(results) < len(ARMS):
        raise UserError(f"an arm has failed; see its log in {out}, and run this again")
    return results


def main(arguments: list[str]) -> None:
    """Measures the arms and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.health.goodput")
    out = Path(options.out).resolve()
    stop_on_signals()
    healthy = complete_arms(out, "calibration.json", functools.partial(calibrate, out))
    run = functools.partial(run_lifetime, out, seed=options.seed)
    arms = complete_arms(out, f"seed-{options.seed}.json", run)
    events = [event._asdict() for event in draw_events(options.seed)]
    print_report({"calibration": healthy, "faults": events} | arms)


if __name__ == "__main__":
    run_main(main)
