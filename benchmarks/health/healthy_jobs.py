"""Measures what the supervisor's default options cost jobs without a fault.

    python -m benchmarks.health.healthy_jobs

Each job has two ranks and three epochs. An epoch has an evaluation (undeclared in every
other job), a slow save on rank 0, and a stall of one rank that ends by itself. Stalls
are log-normal with a median of 4 s, and 1 % exceed a minute. A job's time counts from
its first step, and all of it is lost that was not spent on the last run of a step.
"""

import dataclasses
import math
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.common.report import print_report
from benchmarks.health.support.supervised import job_environment
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

MODULE = "benchmarks.health.healthy_jobs"
EPOCHS, STEP_S = 3, 0.25


@dataclasses.dataclass(frozen=True)
class Options:
    """Supervises healthy jobs."""

    jobs: int = 20
    first: int = 0
    """the first job's seed"""
    steps: int = 400
    """steps in an epoch, of a quarter of a second each"""
    stagger: float = 30.0
    """seconds between the jobs' launches; a slow start-up would delay restarts"""


def run_rank(seed: int, steps: int) -> None:
    """Trains in the working directory, from its checkpoint if there is one."""
    import jax
    from jax.experimental.multihost_utils import sync_global_devices

    from jaxlab.health import monitor

    jax.distributed.initialize()
    rank, rng, checkpoint = jax.process_index(), random.Random(seed), Path("checkpoint")
    stalls = {}
    for epoch in range(EPOCHS):
        step_and_rank = epoch * steps + rng.randrange(1, steps), rng.randrange(2)
        stalls[step_and_rank] = rng.lognormvariate(math.log(4), 1.16)
    first = int(checkpoint.read_text()) + 1 if checkpoint.exists() else 1
    with monitor() as health, open(f"steps{rank}", "a", buffering=1) as log:
        for step in range(first, EPOCHS * steps + 1):
            began = time.time()
            time.sleep(STEP_S + stalls.get((step, rank), 0))
            with health.timed(step):
                sync_global_devices("step")
            if step % steps == 0:
                with (health.pause if seed % 2 else health.section)("evaluation"):
                    time.sleep(rng.uniform(2, 15))
                    Path(f"output-{step}-{rank}").touch()
            if (is_stopping := health.should_save()) or step % steps == 0:
                with health.pause("checkpoint"):
                    if rank == 0:
                        time.sleep(2 + seed % 5)
                        checkpoint.write_text(str(step))
            print(step, began, time.time(), file=log)
            if is_stopping:
                break


def measure_job(seed: int, options: Options) -> dict[str, Any]:
    """Supervises one job; returns its time, the time lost and its missing outputs."""
    time.sleep((seed - options.first) * options.stagger)
    with tempfile.TemporaryDirectory() as name:
        folder, python = Path(name), (sys.executable, "-m")
        command = [*python, "jaxlab", "supervise", "--local", "2", "--"]
        command += [*python, MODULE, "rank", str(seed), str(options.steps)]
        env = job_environment(folder)
        run = subprocess.run(command, cwd=folder, env=env, capture_output=True)
        lines = (folder / "steps0").read_text().splitlines()
        missing = 2 * EPOCHS - len([*folder.glob("output-*")])
    rows = [[*map(float, line.split())] for line in lines]
    seconds = rows[-1][2] - rows[0][1]
    useful = {step: ended - began for step, began, ended in rows}
    return {
        "seconds": seconds,
        "seconds_lost": seconds - sum(useful.values()),
        "restarts": run.stdout.count(b"[start]") - 1,
        "missing_outputs": missing,
        "failed": run.returncode != 0,
    }


def main(arguments: list[str]) -> None:
    """Prints the totals and each job's result."""
    if arguments[:1] == ["rank"]:
        return run_rank(*map(int, arguments[1:]))
    options = parse_options(Options, arguments, f"python -m {MODULE}")
    seeds = range(options.first, options.first + options.jobs)
    with ThreadPoolExecutor(options.jobs) as pool:
        jobs = list(pool.map(lambda seed: measure_job(seed, options), seeds))
    total = {key: sum(job[key] for job in jobs) for key in jobs[0]}
    total["fraction_lost"] = total["seconds_lost"] / total["seconds"]
    print_report(total | {"jobs": jobs})


if __name__ == "__main__":
    run_main(main)
