"""Measures the downtime of a kill and of a hang, with and without standby processes.

    python -m benchmarks.health.downtime   # as root, on Linux; 11 minutes on two cores

Three ranks train `support/faulty_config.py` on simulated hosts. The arms take turns, so
each has the whole machine. They share a compilation cache, and take snapshots at the
same interval.

- `loop` restarts when a rank exits, or when its watchdog has seen no step for half as
  much again as a start-up takes. The job has no evaluation that it would have to cover.
- `supervised` is `jaxlab supervise` with its defaults.
- `standby` adds `--standby`.

In each round, an arm's job first runs without faults, and then meets `FAULTS`. A
fault's `restart` lasts from the last step before it to the first step after it. Its
`downtime` lasts until the job logs a step that it had not reached before.

Each step waits 0.2 s on the host, in place of an accelerator, so the healthy job's CPU
time shows an overhead better than its step time. Memory is the proportional set size of
all processes. A rerun skips the rounds that have a result in `--out`.
"""

import contextlib
import dataclasses
import json
import math
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import psutil

from benchmarks.common.hosts import full_mesh
from benchmarks.common.namespaces import stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.health.fault_injection import HEALTHY_MBIT
from benchmarks.health.support.faulty_config import RANKS
from benchmarks.health.support.launchers import Launcher, RestartLoop, Supervised
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.health.steer import SteerConfig
from jaxlab.system.files import write_text
from jaxlab.system.flags import parse_options

ARMS = "loop", "supervised", "standby"
FAULTS = "kill", "hang", "kill", "hang", "kill"
SETTLE_STEPS = 25
"""The steps after a start in which the standbys do their imports."""
HEALTHY_STEPS = 20
SNAPSHOT_S = 2.0
WATCHDOG_MARGIN = 1.5
TIMEOUT_S = 300.0
"""The longest wait for a step or a restart."""

Row = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Options:
    """Measures the downtime of faults."""

    out: str = "runs/downtime"
    """folder for the compilation cache, the results and the logs"""
    rounds: int = 3
    """jobs for each arm"""
    timeout: bool = False
    """give the supervisor the loop's watchdog as its --timeout; needs a new --out"""


@contextlib.contextmanager
def start_job(arm: str, folder: Path, watchdog: float) -> Iterator[Launcher]:
    """Yields a job that has been launched on new hosts and in an empty folder."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    with full_mesh(RANKS, HEALTHY_MBIT) as hosts:
        if arm == "loop":
            job = RestartLoop(hosts, folder, watchdog, SNAPSHOT_S)
        else:
            mtbf = SteerConfig().mtbf
            job = Supervised(hosts, folder, watchdog, mtbf, standby=arm == "standby")
            job.train_flags += ["--checkpoint.snapshot-seconds", str(SNAPSHOT_S)]
        job.train_flags += ["--evaluate.every", "0"]
        with contextlib.closing(job):
            job.start()
            yield job


def calibrate_watchdog(out: Path) -> float:
    """Fills the caches unless that was done; returns the loop's watchdog in seconds."""
    path = out / "watchdog.json"
    if not path.exists():
        out.mkdir(parents=True, exist_ok=True)
        (out / "corpus.txt").write_text("to be or not to be " * 10_000)
        with start_job("loop", out / "calibration", math.inf) as job:
            job.run_to_step(SETTLE_STEPS, TIMEOUT_S)
            for _ in range(2):  # the first restore still compiles
                seconds = measure_fault(job, "kill", 1)["restart"]
        write_text(path, json.dumps(WATCHDOG_MARGIN * seconds))
    return json.loads(path.read_text())


def list_processes(job: Launcher) -> list[psutil.Process]:
    """Returns all of a job's processes, with any supervisor, agents and standbys."""
    roots = [psutil.Process(process.pid) for process in job.processes]
    return [x for root in roots for x in (root, *root.children(recursive=True))]


def measure_healthy(job: Launcher) -> Row:
    """Returns the step time, the CPU time and the memory of a job without faults."""

    def run_to(step: int) -> float:
        job.run_to_step(step, TIMEOUT_S)
        return sum(sum(x.cpu_times()[:2]) for x in list_processes(job))

    before = run_to(SETTLE_STEPS)
    after = run_to(SETTLE_STEPS + HEALTHY_STEPS)
    times = {step.number: step.time for step in job.read_steps()}
    settled = times[SETTLE_STEPS + HEALTHY_STEPS] - times[SETTLE_STEPS]
    memory = sum(x.memory_full_info().pss for x in list_processes(job))
    return {
        "step_s_after_start": (times[SETTLE_STEPS] - times[1]) / (SETTLE_STEPS - 1),
        "step_s": settled / HEALTHY_STEPS,
        "cpu_s_per_step": (after - before) / HEALTHY_STEPS,
        "memory_mib": memory / 2**20,
    }


def measure_fault(job: Launcher, kind: str, rank: int) -> Row:
    """Injects a fault, and runs the job until it logs a new step; returns the times."""
    steps = job.read_steps()
    pid = steps[-1].pid
    if kind == "kill":
        psutil.Process(job.list_pids()[rank]).kill()
    else:
        (job.folder / f"hang-step-{rank}").touch()
    if not job.run_until(lambda: job.read_steps()[-1].pid != pid, TIMEOUT_S):
        raise UserError(f"no restart in {TIMEOUT_S:g} s; see {job.folder}/log")
    index = max(i for i, step in enumerate(steps) if step.pid == pid)
    last = steps[index]
    job.run_to_step(last.number + 1, TIMEOUT_S)
    later = steps[index + 1 :]
    new = next(step for step in later if step.number > last.number)
    return {"restart": later[0].time - last.time, "downtime": new.time - last.time}


def run_round(arm: str, folder: Path, watchdog: float, number: int) -> Row:
    """Runs one job of an arm through `FAULTS`."""
    with start_job(arm, folder, watchdog) as job:
        healthy = measure_healthy(job)
        faults = []
        for i, kind in enumerate(FAULTS):
            if i:  # the extra steps vary the time since the last snapshot
                steps = SETTLE_STEPS + (3 * number + 4 * i) % 10
                job.run_to_step(job.read_steps()[-1].number + steps, TIMEOUT_S)
            rank = (number + i) % RANKS
            faults.append({"kind": kind, **measure_fault(job, kind, rank)})
        restarts = [x for x in job.read_events() if x["event"] == "restart"]
    logs = [path.read_text() for path in folder.glob("run/health/logs/*.log")]
    warm_ranks = sum("continues in its standby" in log for log in logs)
    cold_ranks = sum("starts cold" in log for log in logs)
    counts = {"restarts": len(restarts), "warm": warm_ranks, "cold": cold_ranks}
    return {"healthy": healthy, "faults": faults, "counts": counts}


def summarize(rounds: Sequence[Row]) -> Row:
    """Returns the means of an arm's rounds, and each fault's downtime."""
    summary: Row = {
        name: round(fmean(row["healthy"][name] for row in rounds), 4)
        for name in rounds[0]["healthy"]
    }
    for name in rounds[0]["counts"]:
        summary[name] = sum(row["counts"][name] for row in rounds)
    for kind in dict.fromkeys(FAULTS):
        faults = [x for row in rounds for x in row["faults"] if x["kind"] == kind]
        summary[kind] = {
            "restart_s": round(fmean(x["restart"] for x in faults), 2),
            "downtime_s": round(fmean(x["downtime"] for x in faults), 2),
            "downtimes_s": [round(x["downtime"], 1) for x in faults],
        }
    return summary


def main(arguments: list[str]) -> None:
    """Measures the arms and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.health.downtime")
    out = Path(options.out).resolve()
    stop_on_signals()
    watchdog = calibrate_watchdog(out)
    results: dict[str, list[Row]] = {arm: [] for arm in ARMS}
    for number in range(options.rounds):
        for arm in reversed(ARMS) if number % 2 else ARMS:
            path = out / f"{arm}-{number}.json"
            if not path.exists():
                timeout = watchdog if arm == "loop" or options.timeout else math.inf
                row = run_round(arm, path.with_suffix(""), timeout, number)
                write_text(path, json.dumps(row))
                print(f"{path.stem}: {row}", file=sys.stderr, flush=True)
            results[arm].append(json.loads(path.read_text()))
    arms = {arm: summarize(rounds) for arm, rounds in results.items()}
    for summary in arms.values():
        for kind in dict.fromkeys(FAULTS):
            ratio = summary[kind]["downtime_s"] / arms["loop"][kind]["downtime_s"]
            summary[kind]["downtime_vs_loop"] = round(ratio, 2)
    print_report({"watchdog_s": round(watchdog, 1)} | arms)


if __name__ == "__main__":
    run_main(main)
