r"""Measures goodput with and without C4, under one fault every 15 minutes.

    python -m benchmarks.health.goodput   # as root; 3.5 hours
    python -m benchmarks.health.goodput --arms supervised plain --back-to-back \
        --classes stop stuck cut --faults 3 --slot 300 --step-seconds 0.2 --watchdog 60
    python -m benchmarks.health.goodput --summary

Needs Linux. Uses the job, hosts and faults of `fault_injection`, and a hang in each
other phase: each class in turn, in random order. Each fault starts at a random time in
the first minute of its slot, and is removed when the slot ends or a supervised job
recovers. The supervisor has its default options; with shorter slots, its hourly limits
are scaled to match. Before the first slot, one evaluation is ten times as long. Arms:

- `quiet`: that healthy beginning under the supervisor, as the reference. It runs first
  and alone; the other two then run side by side.
- `supervised`: the same job with faults.
- `plain`: the same faults without C4, in a restart loop with a watchdog. When a process
  exits, or the job has logged no step for a tenth longer than it ever does in `quiet`,
  it restarts all ranks from the checkpoint, on the same hosts. It notices no slowdown
  and cannot locate a broken link, but at the end of each slot an operator repairs the
  fault and restarts a hung job, so no fault costs more than a slot. JAX's own heartbeat
  has its default settings.

`--back-to-back` skips the healthy rest of each slot, and gives only the seconds lost.
Each fault then starts halfway between two checkpoints, and the operator comes after the
mean time, so that both arms get the average case.

`goodput` is the rate of steps completed for the first time, relative to `quiet`. A
fault is detected at the first report or, in `plain`, at the first restart. Each line of
`--out` is one slot, and the summary is printed as JSON. All arms evaluate and write a
checkpoint every 200 steps, and save on SIGTERM.
"""

import contextlib
import dataclasses
import itertools
import json
import multiprocessing
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Container, Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.faults import (
    JobLayout,
    Victim,
    find_ring_links,
    inject_fault,
    sample_victim,
)
from benchmarks.common.hosts import Hosts, full_mesh
from benchmarks.common.machine import bootstrap_interval
from benchmarks.common.namespaces import address, stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.health.fault_injection import (
    EXPECTED_KINDS,
    HEALTHY_MBIT,
    RANKS,
    is_training,
    read_layout,
    read_results,
    summarize_events,
)
from benchmarks.health.support.supervised import (
    PROGRESS_EVERY,
    Job,
    Policy,
    Workload,
    job_environment,
    run_job,
)
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError, UserError
from jaxlab.health.steer import SteerConfig
from jaxlab.system.flags import parse_options

MEGABITS, CPU_SECONDS = 2.5, 0.006
"""What a slow link sends and a throttled rank computes in the time of a healthy step.

Each about doubles the step time.
"""
SPARES = 3
"""Enough to replace the hosts that are evicted before the first is readmitted."""
BASELINE_S = 14.0
"""Seconds of healthy steps from which the supervisor learns its baseline."""
PERIOD = Workload.checkpoint
"""Steps from one checkpoint and evaluation to the next."""
WATCHDOG_MARGIN = 1.1
"""The watchdog's timeout over the longest healthy pause, which varies a little."""
DELAYS_S = (5.0, 60.0)
"""The range of a fault's delay from the start of its slot."""
ARMS = ("quiet", "supervised", "plain")
PHASE_HANGS = "startup", "compilation", "evaluation", "checkpoint"
"""One rank hangs in that phase; to reach start-up, it is killed first."""
FAULTS = (*(kind for kind in EXPECTED_KINDS if kind != "clean"), *PHASE_HANGS)


@dataclasses.dataclass(frozen=True)
class Options:
    """Measures goodput under faults."""

    out: str = "goodput.jsonl"
    """output file, with a line per slot"""
    arms: tuple[str, ...] = ARMS
    classes: tuple[str, ...] = FAULTS
    back_to_back: bool = False
    """end a slot once the job has recovered; gives only the seconds lost"""
    faults: int = len(FAULTS)
    """number of slots"""
    slot: float = 900.0
    """seconds from one fault to the next"""
    seed: int = 0
    summary: bool = False
    """only read the output, and print the summary"""
    evict_after: float = SteerConfig.evict_after
    """the supervisor's --recovery.evict-after"""
    profile: bool = False
    """the supervisor's --profile"""
    step_seconds: float = 0.1
    """time that a step waits, as for an accelerator; longer steps need less CPU"""
    watchdog: float | None = None
    """seconds without a step after which the arm `plain` restarts; inf: never; None:
    the shortest that spares the pauses of the arm `quiet`
    """

    @property
    def workload(self) -> Workload:
        """The job, whose second evaluation is long."""
        return Workload(
            rest=self.step_seconds,
            evaluation=PERIOD,
            evaluation_batches=25,
            long_evaluation=2 * PERIOD,
        )

    @property
    def repair_after(self) -> float:
        """The mean seconds from a fault to the end of its slot."""
        return self.slot - sum(DELAYS_S) / 2

    @property
    def severity(self) -> tuple[float, float]:
        """A slow link's Mbit/s, and a throttled rank's share of a core."""
        return MEGABITS / self.step_seconds, CPU_SECONDS / self.step_seconds

    @property
    def policy(self) -> Policy:
        """The supervisor's options, with hourly limits in proportion to the faults."""
        speedup = Options.slot / (BASELINE_S if self.back_to_back else self.slot)
        limits = {
            "evictions_per_hour": round(SteerConfig.evictions_per_hour * speedup),
            "restarts_per_hour": round(SteerConfig.restarts_per_hour * speedup),
            "readmit_after": SteerConfig.readmit_after / speedup,
        }
        return Policy(self.evict_after, self.profile, limits)


# ------------------------------------------------------------ a launcher without C4


@dataclasses.dataclass
class BaselineLauncher:
    """Launches the ranks of an unsupervised job, and restarts them."""

    hosts: Hosts
    job: Job
    watchdog: float
    processes: list[subprocess.Popen] = dataclasses.field(default_factory=list)
    started_at: float = 0.0

    def start(self) -> None:
        """Starts or restarts all ranks."""
        self.stop()
        self.started_at = time.time()
        with socket.socket() as free:  # a port that is free here will do
            free.bind(("", 0))
            port = free.getsockname()[1]
        coordinator_env = {
            "JAX_COORDINATOR_ADDRESS": f"{address(0)}:{port}",
            "JAX_NUM_PROCESSES": str(RANKS),
        }
        for rank, name in enumerate(self.hosts.names[:RANKS]):
            command = ["ip", "netns", "exec", name, *self.job.command]
            with open(self.job.folder / f"rank{rank}.log", "ab") as log:
                process = subprocess.Popen(
                    ["setpriv", "--pdeathsig", "KILL", *command],
                    env=job_environment(self.job.folder)
                    | coordinator_env
                    | {"JAX_PROCESS_ID": str(rank)},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            self.processes.append(process)

    def stop(self) -> None:
        """Kills all ranks."""
        for process in self.processes:
            process.send_signal(signal.SIGCONT)
            process.kill()
            process.wait()
        self.processes.clear()

    def watch(
        self, until: float, is_done: Callable[[], bool] = lambda: False
    ) -> list[float]:
        """Restarts the job when a process exits or it hangs; returns those times."""
        times = []
        while time.time() < until and not is_done():
            has_exited = any(p.poll() is not None for p in self.processes)
            if has_exited or self.is_overdue(time.time()):
                times.append(time.time())
                self.start()
            time.sleep(0.1)
        return times

    def is_overdue(self, now: float) -> bool:
        """Returns whether the watchdog has expired; each start and step resets it."""
        stepped_at = max((at for _, at in self.job.progress()), default=0.0)
        return now - max(stepped_at, self.started_at) > self.watchdog

    def has_new_steps(self) -> bool:
        """Returns whether the latest start has got further than the earlier ones."""
        return count_new_steps(self.job.progress(), self.started_at, time.time()) > 0

    def layout(self) -> JobLayout:
        """Returns the job's current layout."""
        host_of = tuple(range(RANKS))
        return JobLayout(
            self.hosts,
            host_of,
            tuple(p.pid for p in self.processes),
            find_ring_links(self.hosts, host_of),
        )

    def is_stalled(self) -> bool:
        """Returns whether the job has reported no step for 20 s."""
        done = self.job.progress()
        return not done or done[-1][1] < time.time() - 20


# -------------------------------------------------------------------------- slots


def fault_schedule(options: Options) -> list[tuple[str, float]]:
    """Returns each slot's fault, and its delay in seconds from the slot's start."""
    rng = random.Random(options.seed)
    order: list[str] = []
    while len(order) < options.faults:
        more = list(options.classes)
        rng.shuffle(more)
        order += more
    return [(fault, rng.uniform(*DELAYS_S)) for fault in order[: options.faults]]


def count_new_steps(
    progress: Sequence[tuple[int, float]], begin: float, end: float
) -> int:
    """Counts the steps in an interval that had not been completed before."""
    before = max((step for step, at in progress if at < begin), default=0)
    return max((step for step, at in progress if at < end), default=0) - before


def has_caught_up(job: Job) -> bool:
    """Returns whether the job is past the steps that a restart made it repeat."""
    progress = job.progress()
    return progress[-1] == max(progress)


def wait_for_step(job: Job, offsets: Container[int], timeout: float) -> None:
    """Waits until the job next reports a step at one of these offsets in a period."""
    seen = len(job.progress())
    deadline = time.time() + timeout
    while all(step % PERIOD not in offsets for step, _ in job.progress()[seen:]):
        if time.time() > deadline:
            raise UserError(f"the job does not step, see the logs in {job.folder}")
        time.sleep(0.1)


def wait_for_training(job: Job, timeout: float) -> None:
    """Waits until no evaluation is near, so that the traffic shows the ring's links."""
    wait_for_step(job, range(1, PERIOD - PROGRESS_EVERY), timeout)


def apply_fault(
    fault: str, job: Job, layout: JobLayout, victim: Victim, options: Options
) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which the job has the fault."""
    if fault in PHASE_HANGS:
        (job.folder / f"hang-{fault}-{victim.ranks[0]}").touch()
        if fault != "startup":
            return contextlib.nullcontext()
        fault = "kill"
    return inject_fault(fault, layout, victim, *options.severity)


def read_onset(fault: str, job: Job, injected_at: float) -> float:
    """Returns when a fault began; a hang waits for its phase."""
    return (
        (job.folder / "hung").stat().st_mtime if fault in PHASE_HANGS else injected_at
    )


def run_plain_slot(
    launcher: BaselineLauncher,
    fault: str,
    rng: random.Random,
    end: float,
    options: Options,
) -> dict[str, Any]:
    """Injects a fault that an operator repairs at `end`, and returns the result."""
    wait_for_training(launcher.job, options.slot)
    layout = launcher.layout()
    victim = sample_victim(fault, layout, rng)
    start = time.time()

    def is_over() -> bool:
        has_restarted = launcher.started_at > start
        return options.back_to_back and has_restarted and launcher.has_new_steps()

    with apply_fault(fault, launcher.job, layout, victim, options):
        restarts = launcher.watch(end, is_over)
    stalled = launcher.is_stalled()
    if stalled:
        launcher.start()
    if options.back_to_back:
        restarts += launcher.watch(time.time() + options.slot, launcher.has_new_steps)
    onset = read_onset(fault, launcher.job, start)
    delays = [at - onset for at in restarts if at > onset]
    return {
        "victim": victim._asdict(),
        "first": {"seconds": delays[0]} if delays else None,
        "restarts": len(restarts),
        "stood": stalled,
        "watchdog": launcher.watchdog,
    }


def run_supervised_slot(
    job: Job, fault: str, rng: random.Random, end: float, options: Options
) -> dict[str, Any]:
    """Injects a fault into a supervised job, and returns the result."""
    try:
        job.wait(lambda: is_training(job), 60, "steps")
        wait_for_training(job, 60)
    except UserError:
        return {"skipped": True}
    layout = read_layout(job)
    victim, start = sample_victim(fault, layout, rng), time.time()
    with apply_fault(fault, job, layout, victim, options):
        while time.time() < end:
            seen = [event["event"] for event in job.events(start)]
            if "recovered" in seen or "give_up" in seen:
                break
            time.sleep(0.1)
    onset = read_onset(fault, job, start)
    return {"victim": victim._asdict()} | summarize_events(job.events(onset), onset)


def run_healthy_start(job: Job, timeout: float) -> dict[str, Any]:
    """Waits until the long evaluation is over; returns the speed and longest pause."""
    while job.progress()[-1][0] <= 2 * PERIOD:
        wait_for_step(job, range(PERIOD), timeout)
    times = dict(job.progress())
    pairs = itertools.pairwise(times.values())
    return {
        "steps": PERIOD,
        "seconds": times[PROGRESS_EVERY + PERIOD] - times[PROGRESS_EVERY],
        "longest_pause": max(later - earlier for earlier, later in pairs),
        "diagnoses": [event["event"] for event in job.events()].count("diagnosis"),
    }


@contextlib.contextmanager
def open_arm(arm: str, options: Options, hosts: Hosts, folder: Path) -> Iterator[Any]:
    """Starts an arm's job; yields it and a function that runs one slot."""
    schedule, workload = fault_schedule(options), options.workload
    if arm != "plain":
        with run_job(hosts, folder, workload, RANKS, options.policy) as job:
            job.wait(lambda: is_training(job), 180, "steps")

            def with_c4(index: int, begin: float) -> dict[str, Any]:
                end = begin + options.slot
                fault, delay = schedule[index]
                if not options.back_to_back:
                    time.sleep(max(begin + delay - time.time(), 0))
                rng = random.Random(f"{options.seed} {index}")
                row = run_supervised_slot(job, fault, rng, end, options)
                if options.back_to_back:
                    time.sleep(BASELINE_S)
                    job.wait(lambda: has_caught_up(job), options.slot, "new steps")
                else:
                    time.sleep(max(end - time.time(), 0))
                return {"fault": fault} | row

            yield job, with_c4
        return
    job = Job(hosts, folder, workload, RANKS)
    assert options.watchdog is not None
    launcher = BaselineLauncher(hosts, job, options.watchdog)
    launcher.start()
    try:
        limit = time.time() + 180
        while launcher.is_stalled():
            if time.time() > limit:
                raise UserError(f"the job does not step, see {folder}/rank0.log")
            time.sleep(0.2)

        def without(index: int, begin: float) -> dict[str, Any]:
            fault, delay = schedule[index]
            if options.back_to_back:
                end = begin + options.repair_after
            else:
                end = begin + options.slot
                launcher.watch(begin + delay)
            rng = random.Random(f"{options.seed} {index}")
            return {"fault": fault} | run_plain_slot(launcher, fault, rng, end, options)

        yield job, without
    finally:
        launcher.stop()


def measure(arm: str, options: Options) -> None:
    """Runs all slots of an arm, and writes a line for each."""
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(full_mesh(RANKS + SPARES, HEALTHY_MBIT))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        out = stack.enter_context(open(options.out, "a", encoding="utf-8"))
        job, slot = stack.enter_context(open_arm(arm, options, hosts, folder))
        start = run_healthy_start(job, options.slot)
        if arm == "quiet":
            out.write(json.dumps({"arm": arm, **start}) + "\n")
            return
        healthy = throughput([start])
        begin = time.time()
        for index in range(options.faults):
            if options.back_to_back:
                wait_for_step(job, [PERIOD // 2], options.slot)
                begin = time.time()
            row = slot(index, begin)
            end = time.time()
            steps = count_new_steps(job.progress(), begin, end)
            row = {"arm": arm, "index": index, "seed": options.seed, **row}
            row |= {"seconds": end - begin, "steps": steps, "load": os.getloadavg()[0]}
            row["seconds_lost"] = end - begin - steps / healthy
            out.write(json.dumps(row) + "\n")
            out.flush()
            print(
                f"{arm} {index} {row.get('fault', '')}: {steps} steps in "
                f"{end - begin:.0f} s",
                file=sys.stderr,
                flush=True,
            )
            begin = end


def choose_watchdog(rows: Sequence[dict[str, Any]]) -> float:
    """Returns the shortest timeout that spares the pauses of the quiet arm."""
    pauses = [row["longest_pause"] for row in rows if "longest_pause" in row]
    if not pauses:
        raise ConfigError("without the arm quiet, the arm plain needs --watchdog")
    return WATCHDOG_MARGIN * max(pauses)


def measure_arms(options: Options) -> None:
    """Runs the reference alone, and then the arms with faults at the same time."""
    if "quiet" in options.arms:
        measure("quiet", options)
    if options.watchdog is None and "plain" in options.arms:
        watchdog = choose_watchdog(read_results(Path(options.out)))
        options = dataclasses.replace(options, watchdog=watchdog)
    fork = multiprocessing.get_context("fork").Process  # namespaces are named by pid
    arms = [arm for arm in options.arms if arm != "quiet"]
    children = [fork(target=measure, args=(a, options), daemon=True) for a in arms]
    for child in children:
        child.start()
    for child in children:
        child.join()
    if any(child.exitcode for child in children):
        raise UserError(f"an arm has failed; {options.out} has its complete slots")


# ------------------------------------------------------------------------ summary


def throughput(rows: Sequence[dict[str, Any]]) -> float:
    """Returns the new steps per second."""
    return sum(r["steps"] for r in rows) / max(sum(r["seconds"] for r in rows), 1e-9)


def summarize(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns each arm's faults and, given the quiet arm, its goodput."""
    by_arm = {arm: [row for row in rows if row["arm"] == arm] for arm in ARMS}
    quiet = by_arm.pop("quiet")
    summary: dict[str, Any] = {}
    if reference := throughput(quiet):
        alarms = sum(row["diagnoses"] for row in quiet)
        summary["quiet"] = {"steps_per_second": reference, "false_alarms": alarms}
    for arm, slots in by_arm.items():
        if not slots:
            continue
        result = summary.setdefault(arm, {})
        result["hours"] = sum(row["seconds"] for row in slots) / 3600
        result["seconds_lost"] = sum(row.get("seconds_lost", 0.0) for row in slots)
        if reference:
            fractions = [throughput([row]) / reference for row in slots]
            result |= {"goodput": throughput(slots) / reference}
            result |= {"interval": bootstrap_interval(fractions)}
        result["faults"] = [
            {key: row.get(key) for key in ("fault", "seconds_lost", "load", "skipped")}
            | {"detected": (row.get("first") or {}).get("seconds")}
            for row in slots
        ]
    return summary


def main(arguments: list[str]) -> None:
    """Measures the arms and prints the summary."""
    options = parse_options(Options, arguments, "python -m benchmarks.health.goodput")
    for given, known in (options.arms, ARMS), (options.classes, FAULTS):
        if not given or {*given} - {*known}:
            raise ConfigError(f"{' '.join(given)}: choose from {', '.join(known)}")
    if options.back_to_back and "quiet" in options.arms:
        raise ConfigError(
            "--back-to-back has no arm quiet; pass --arms supervised plain"
        )
    if options.watchdog is not None and not options.watchdog > 0:
        raise ConfigError(f"--watchdog {options.watchdog:g} must be positive, or inf")
    stop_on_signals()
    if not options.summary:
        measure_arms(options)
    print_report(summarize(read_results(Path(options.out))))


if __name__ == "__main__":
    run_main(main)
