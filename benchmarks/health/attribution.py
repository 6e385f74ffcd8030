"""Measures how often `monitor()` names the right cause and rank, without a supervisor.

    python -m benchmarks.health.attribution > attribution.json     # 4 minutes

Jobs of a few processes run a jitted step with an all-reduce, whose device time is a
sleep in a callback. A trial opens a new monitor, runs healthy steps, and then injects
one fault on one rank, with a random size and onset:

- `input`: the data iterator sleeps.
- `gc`: the loop runs full garbage collections.
- `compilation`: a jitted preprocessing function gets a new shape in each step.
- `device`: the step takes longer on the rank's device, ahead of the all-reduce.

Half of the trials read the loss one step late, so that dispatch is asynchronous. A
trial ends when a finding names a rank. It is correct if that is the faulty rank, and no
finding has another cause or rank.
"""

import dataclasses
import gc
import itertools
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError, UserError
from jaxlab.system.flags import parse_options

CAUSES = ("input", "gc", "compilation", "device")
QUICK = dict(trials=4, jobs=1, processes=2)
WORKER_ENV = "ATTRIBUTION_WORKER"
"""Environment variable with a worker's job, rank, coordinator and results folder."""

_lengths = itertools.count(1)


@dataclasses.dataclass(frozen=True)
class Options:
    """Attribution of injected faults, as JSON."""

    trials: int = 100
    """trials in all; the causes take turns"""
    jobs: int = 4
    """jobs that run at the same time"""
    processes: int = 3
    """processes of a job"""
    timeout: float = 60.0
    """seconds after which a fault counts as missed"""
    seed: int = 0
    """seed of the faults' ranks, sizes and onsets"""
    quick: bool = False
    """one trial of each cause"""


def build_step() -> Callable[[float, bool], Any]:
    """Returns a step of given device seconds, which sums a flag over the ranks."""
    import jax
    from jax.sharding import Mesh, NamedSharding
    from jax.sharding import PartitionSpec as P

    def work(x):
        time.sleep(float(x[0]))
        return x

    def local(x):
        return jax.lax.psum(jax.pure_callback(work, x, x)[1], "d")

    mesh = Mesh(np.array(jax.devices()), ("d",))
    specs: Any = dict(mesh=mesh, in_specs=P("d"), out_specs=P(), check_vma=False)
    jitted, sharding = (
        jax.jit(jax.shard_map(local, **specs)),
        NamedSharding(mesh, P("d")),
    )

    def step(seconds: float, flag: bool) -> Any:
        x = np.array([seconds, flag], np.float32)
        return jitted(jax.make_array_from_process_local_data(sharding, x))

    return step


def run_trial(options: Options, trial: int, step: Callable[..., Any]) -> dict[str, Any]:
    """Runs a trial on this rank; the result is valid on rank 0."""
    import jax

    from jaxlab.health import monitor

    rng = np.random.default_rng([options.seed, trial])
    cause, rank = CAUSES[trial % 4], int(rng.integers(options.processes))
    onset, late = int(rng.integers(25, 40)), bool(rng.integers(2))
    base, delay = rng.uniform(0.03, 0.05), rng.uniform(0.08, 0.2)
    jitter = np.random.default_rng([options.seed, trial, jax.process_index()])
    preprocess = jax.jit(lambda x: jax.numpy.tanh(x).sum())

    def get_fault(number: int) -> str | None:
        return cause if number >= onset and jax.process_index() == rank else None

    def load() -> Iterator[int]:
        for number in itertools.count():
            time.sleep(delay if get_fault(number) == "input" else 0.0)
            yield number

    previous, began = None, time.monotonic()
    with monitor() as health:
        step_fn = health.wrap(step)
        for number in health.iterate(load()):
            fault = get_fault(number)
            began = time.monotonic() if number <= onset else began
            if fault == "gc":
                gc.collect()
            elif fault == "compilation":
                preprocess(np.ones(next(_lengths), np.float32))
            seconds = base * jitter.uniform(0.9, 1.1) + delay * (fault == "device")
            is_named = any(finding.ranks for finding in health.findings)
            flag = step_fn(
                seconds, is_named or time.monotonic() > began + options.timeout
            )
            previous, done = flag, previous if late else flag
            if done is not None and float(done):
                break
        elapsed = time.monotonic() - began
        jax.block_until_ready(previous)
    found = [(finding.cause, finding.ranks) for finding in health.findings]
    return {
        "cause": cause,
        "rank": rank,
        "correct": {*found} - {(cause, ())} == {(cause, (rank,))},
        "seconds": round(elapsed, 1),
        "findings": [str(finding) for finding in health.findings],
    }


def run_worker(
    options: Options, job: int, rank: int, address: str, folder: str
) -> None:
    """Runs one rank of a job's trials."""
    import jax

    jax.config.update("jax_num_cpu_devices", 1)
    jax.distributed.initialize(address, options.processes, rank)
    step = build_step()
    float(step(0.0, False))
    trials = np.array_split(np.arange(options.trials), options.jobs)[job].tolist()
    results = [run_trial(options, trial, step) for trial in trials]
    if rank == 0:
        Path(folder, f"{job}.json").write_text(json.dumps(results))


def run_jobs(options: Options, arguments: list[str]) -> list[dict[str, Any]]:
    """Starts the jobs by hand, and returns their trials."""
    workers = []
    with tempfile.TemporaryDirectory() as folder:
        try:
            for job in range(options.jobs):
                with socket.create_server(("127.0.0.1", 0)) as server:
                    address = f"127.0.0.1:{server.getsockname()[1]}"
                for rank in range(options.processes):
                    env = {
                        **os.environ,
                        WORKER_ENV: json.dumps([job, rank, address, folder]),
                    }
                    command = [sys.executable, __file__, *arguments]
                    workers.append(subprocess.Popen(command, env=env, stdout=2))
            if any(worker.wait() for worker in workers):
                raise UserError("a process of a job failed")
        finally:
            for worker in workers:
                worker.kill()
        files = sorted(Path(folder).iterdir())
        return [trial for file in files for trial in json.loads(file.read_text())]


def main(arguments: list[str]) -> None:
    """Measures and prints JSON; in a process of a job, runs its trials."""
    os.environ["JAX_PLATFORMS"] = "cpu"
    options = parse_options(
        Options, arguments, "python -m benchmarks.health.attribution"
    )
    options = dataclasses.replace(options, **(QUICK if options.quick else {}))
    if options.processes < 2 or not 0 < options.jobs <= options.trials:
        raise ConfigError("a job needs at least 2 processes and 1 trial")
    if WORKER_ENV in os.environ:
        return run_worker(options, *json.loads(os.environ[WORKER_ENV]))
    trials = run_jobs(options, arguments)
    by_cause = {
        cause: {
            "trials": len(own),
            "correct": sum(trial["correct"] for trial in own),
            "median_seconds": statistics.median(trial["seconds"] for trial in own),
        }
        for cause in CAUSES
        if (own := [trial for trial in trials if trial["cause"] == cause])
    }
    report = {
        "benchmark": "health_attribution",
        "options": dataclasses.asdict(options),
        "correct": sum(trial["correct"] for trial in trials) / len(trials),
        "by_cause": by_cause,
        "wrong": [trial for trial in trials if not trial["correct"]],
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
