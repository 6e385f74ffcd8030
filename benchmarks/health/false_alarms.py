"""Measures the false alarm rate of jaxlab.health on a fault-free job.

    python -m benchmarks.health.false_alarms --hours 1 --arms clean nasty
    python -m benchmarks.health.false_alarms --summary

Needs Linux and root. Runs the supervised job of `fault_injection` without faults:

- `clean`: training steps, and a checkpoint every 200.
- `nasty`: adds busy loops on every CPU, in random bursts of 2 to 15 s (a fraction
  `burst` of the time); a checkpoint every 20 steps, an evaluation every 50, a
  recompilation every 500, and a garbage collection of a million objects every 100.

The arms run in sequence, or concurrently in separate processes. Each output line covers
a ten-minute segment from a job's first step. Segments add up, so an interrupted run is
still useful. Start-up time is excluded. An alarm is any diagnosis that the supervisor
logs; an action is its response, such as a restart.
"""

import contextlib
import dataclasses
import json
import math
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.hosts import full_mesh
from benchmarks.common.namespaces import stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.health.fault_injection import (
    ACTIONS,
    HEALTHY_MBIT,
    RANKS,
    is_training,
    read_results,
)
from benchmarks.health.support.supervised import Workload, run_job
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError
from jaxlab.system.flags import parse_options

ARMS = {
    "clean": Workload(),
    "nasty": Workload(checkpoint=20, evaluation=50, recompile=500, garbage=100),
}
BURST_SECONDS = (2.0, 15.0)
"""Minimum and maximum seconds of a load burst."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Counts false alarms."""

    out: str = "alarms.jsonl"
    """output file, with a line per segment"""
    hours: float = 1.0
    """duration of each arm"""
    arms: tuple[str, ...] = tuple(ARMS)
    part: float = 600.0
    """seconds per segment"""
    rest: float = 0.06
    """idle seconds per step; larger values leave room for concurrent jobs"""
    ranks: int = RANKS
    """number of ranks in the job"""
    burst: float = 0.2
    """fraction of the time in which `nasty` loads all CPUs"""
    summary: bool = False
    """only read the output, and print the summary"""


@contextlib.contextmanager
def cpu_load_bursts(rng: random.Random, fraction: float) -> Iterator[list[float]]:
    """Loads all CPUs in random bursts; on exit the list has their end times."""
    burn = "while True: pass"
    end_times: list[float] = []
    script = f"""
import random, subprocess, sys, time
rng = random.Random({rng.random()})
while True:
    time.sleep(rng.expovariate({fraction / (sum(BURST_SECONDS) / 2) / (1 - fraction)}))
    burning = [
        subprocess.Popen([sys.executable, "-c", {burn!r}])
        for _ in range({os.cpu_count()})
    ]
    try:
        time.sleep(rng.uniform{BURST_SECONDS})
    finally:
        for process in burning:
            process.kill()
            process.wait()
    print(time.time(), flush=True)
"""
    # SIGTERM has to run the `finally` above.
    head = "import signal; signal.signal(signal.SIGTERM, signal.default_int_handler)"
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(
            [sys.executable, "-c", head + script], stdout=log, stderr=log
        )
        try:
            yield end_times
        finally:
            process.terminate()
            process.wait()
            log.seek(0)
            # The log also has the traceback of the interruption.
            lines = log.read().splitlines()
            end_times += [float(x) for x in lines if x.replace(".", "", 1).isdigit()]


def run_segment(
    arm: str, seconds: float, seed: int, options: Options
) -> dict[str, Any]:
    """Runs a job for `seconds`, and returns its alarms and actions."""
    workload = dataclasses.replace(ARMS[arm], rest=options.rest)
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(full_mesh(options.ranks + 1, HEALTHY_MBIT))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        job = stack.enter_context(run_job(hosts, folder, workload, options.ranks))
        job.wait(lambda: is_training(job), 180, "steps")
        start, first = time.time(), job.status()["step"]
        rng = random.Random(f"{arm} {seed}")
        load_bursts = contextlib.nullcontext([])
        if arm == "nasty":
            load_bursts = cpu_load_bursts(rng, options.burst)
        burst_times: list[float] = []
        loads, stopped = [], False
        try:
            with load_bursts as burst_times:
                while time.time() < start + seconds:
                    time.sleep(5)
                    loads.append(os.getloadavg()[0])
        except KeyboardInterrupt:
            stopped = True
        events = [e for e in job.events(start) if e["event"] != "delay"]
        ended, last = time.time(), job.status()["step"]
        # Time spent restarting does not count as training time.
        restart_seconds = sum(
            e["detection"] + e["isolation"] + e["reinit"]
            for e in events
            if e["event"] == "recovered"
        )
    return {
        "arm": arm,
        "seed": seed,
        "seconds": ended - start - restart_seconds,
        "steps": last - first,
        "bursts": len(burst_times),
        "load": sum(loads) / max(len(loads), 1),
        "learned": sum(e["event"] == "learned" for e in events),
        "alarms": [
            [e["time"] - start, e["event"], e["text"]]
            for e in events
            if e["event"] == "diagnosis"
        ],
        "actions": [
            [e["time"] - start, e["event"], e["text"]]
            for e in events
            if e["event"] in ACTIONS
        ],
        "stopped": stopped,
        "other": [
            [e["time"] - start, e["event"], e["text"]]
            for e in events
            if e["event"] in ("unanswered", "refused", "blind", "failed")
        ],
    }


# ------------------------------------------------------------------------- tables


def poisson_rate(count: int, hours: float) -> tuple[float, float, float]:
    """Returns events per hour, with an exact 95 % interval (Garwood 1936)."""
    from scipy.stats import chi2

    low = chi2.ppf(0.025, 2 * count) / 2 if count else 0.0
    high = chi2.ppf(0.975 if count else 0.95, 2 * count + 2) / 2
    return count / hours, low / hours, high / hours


def count_incidents(rows: Sequence[list[Any]], gap: float = 60.0) -> int:
    """Counts incidents: groups of alarms at most `gap` seconds apart."""
    times = sorted(row[0] for row in rows)
    return sum(not i or t - times[i - 1] > gap for i, t in enumerate(times))


def summarize(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns one arm's incidents and actions per hour, with 95 % intervals."""
    hours = math.fsum(row["seconds"] for row in rows) / 3600

    def summarize_count(count: int) -> dict[str, Any]:
        rate, *interval = poisson_rate(count, hours)
        return {"count": count, "per_hour": rate, "interval": interval}

    return {
        "hours": hours,
        "steps": sum(row["steps"] for row in rows),
        "bursts": sum(row["bursts"] for row in rows),
        "diagnoses": sum(len(row["alarms"]) for row in rows),
        "incidents": summarize_count(sum(count_incidents(r["alarms"]) for r in rows)),
        "actions": summarize_count(sum(len(row["actions"]) for row in rows)),
        "load": math.fsum(row["load"] * row["seconds"] for row in rows) / hours / 3600,
    }


def main(arguments: list[str]) -> None:
    """Runs the arms and prints the summary."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.health.false_alarms"
    )
    unknown = set(options.arms) - set(ARMS)
    if unknown:
        raise ConfigError(f"no arm {', '.join(unknown)}: there are {', '.join(ARMS)}")
    path = Path(options.out)
    stop_on_signals()
    for arm in () if options.summary else options.arms:
        while True:
            rows = [row for row in read_results(path) if row["arm"] == arm]
            remaining = 3600 * options.hours - sum(row["seconds"] for row in rows)
            if remaining < 30:
                break
            row = run_segment(arm, min(options.part, remaining), len(rows), options)
            with open(path, "a", encoding="utf-8") as out:
                out.write(json.dumps(row) + "\n")
            print(
                f"{arm}: {row['seconds']:.0f} s, {row['alarms']}, {row['actions']}",
                file=sys.stderr,
                flush=True,
            )
            if row["stopped"]:
                raise KeyboardInterrupt
    by_arm = {arm: [r for r in read_results(path) if r["arm"] == arm] for arm in ARMS}
    print_report({"arms": {arm: summarize(x) for arm, x in by_arm.items() if x}})


if __name__ == "__main__":
    run_main(main)
