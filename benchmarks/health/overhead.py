"""Measures the CPU overhead of `monitor` and `jaxlab supervise`, thread by thread.

    python -m benchmarks.health.overhead > overhead.json     # 2 minutes
    python -m benchmarks.health.overhead --processes 4
    python -m benchmarks.health.overhead --alone

The effect on the step time is below the noise, so this reads per-thread CPU clocks. A
supervised data-parallel job runs pairs of blocks of steps in alternating order: one
with `monitor()`, and one without it inside a pause. Like the trainer, the loop reads
the loss one step late.

- `step`: a process's CPU time per step without monitoring.
- `threads`: the recorder threads' CPU time per step; `main`: the main thread's extra
  CPU time. `overhead` is their sum as a fraction of `step`.
- `agent`, `supervisor`: their CPU use in cores.

Results are medians over pairs with 95 % bootstrap intervals, averaged over processes.

With `--alone` there is no supervisor: one process runs blocks of 100 ms steps with and
without `monitor(logdir)`. The step is a sleep and a small jitted function, and
`overhead` is `threads` plus `main` as a fraction of its duration.
"""

import contextlib
import dataclasses
import itertools
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.machine import bootstrap_interval
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError, UserError
from jaxlab.system.flags import parse_options

STEP_S = 0.1
QUICK = dict(pairs=10, steps=3, width=64, rows=8)
RESULTS_FOLDER_ENV = "OVERHEAD_FOLDER"
"""Environment variable that names the folder for the processes' results."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Overhead of a supervised job, as JSON."""

    processes: int = 2
    """processes of the job"""
    pairs: int = 20
    """pairs of blocks; at least 10"""
    steps: int = 10
    """steps per block"""
    width: int = 640
    """width of the square weight matrix"""
    rows: int = 512
    """batch size per process"""
    quick: bool = False
    """smoke test with small steps and few pairs"""
    alone: bool = False
    """measure the monitor without a supervisor"""


def build_program(options: Options) -> tuple[Callable[..., Any], Any, Any]:
    """Returns a jitted train step, its state and a global batch."""
    import jax
    import jax.numpy as jnp
    from jax.sharding import AxisType, NamedSharding
    from jax.sharding import PartitionSpec as P

    mesh = jax.make_mesh((jax.device_count(),), ("data",), axis_types=(AxisType.Auto,))
    width = options.width

    def loss_fn(w, x):
        for _ in range(4):
            x = jnp.tanh(x @ w)
        return (x**2).mean()

    @jax.jit
    def train_step(w, x):
        loss, gradient = jax.value_and_grad(loss_fn)(w, x)
        return w - 1e-3 * gradient, loss

    w = np.random.default_rng(0).standard_normal((width, width)) / width**0.5
    x = np.ones((options.rows, width), np.float32)
    return (
        train_step,
        jax.device_put(w.astype(np.float32), NamedSharding(mesh, P())),
        jax.make_array_from_process_local_data(NamedSharding(mesh, P("data")), x),
    )


def cpu_seconds(pid: int) -> float:
    """Returns the CPU seconds of a process's live threads."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def read_cpu_clocks() -> list[float]:
    """Returns the CPU seconds of this process, its main thread and the recorder."""
    recorder_threads = [
        t for t in threading.enumerate() if t.name.startswith("jaxlab-")
    ]
    clock_ids = (
        time.pthread_getcpuclockid(t.ident) for t in recorder_threads if t.ident
    )
    spent = sum(map(time.clock_gettime, clock_ids))
    return [time.process_time(), time.thread_time(), spent]


def train(options: Options, folder: Path) -> None:
    """Runs one process of the job, and writes the CPU times of its blocks."""
    import jax

    from jaxlab.health.worker import monitor

    jax.distributed.initialize()
    unmonitored, w0, x = build_program(options)
    parent = os.getppid()
    supervisor_pids = (parent, int(Path(f"/proc/{parent}/stat").read_text().split()[3]))
    number, results = 0, []
    with monitor() as health:
        monitored = health.wrap(unmonitored)

        def block(
            step_fn: Callable[..., Any], report_step: Callable[[int], Any]
        ) -> list:
            nonlocal number
            w, before, begin = w0, None, []
            for i in range(options.steps + 2):
                if i == 2:  # skip the transient after switching blocks
                    begin = read_cpu_clocks()
                number += 1
                report_step(number)
                w, loss = step_fn(w, x)
                if before is not None:
                    before.block_until_ready()
                before = loss
            jax.block_until_ready(before)
            ends = zip(begin, read_cpu_clocks(), strict=True)
            return [(b - a) / options.steps for a, b in ends]

        def without() -> list:
            with health.pause("without"):
                return block(unmonitored, lambda number: None)

        block(monitored, health.step)  # compiles
        without()
        for pair in range(options.pairs):
            begin = time.monotonic(), *map(cpu_seconds, supervisor_pids)
            if pair % 2:
                off, on = without(), block(monitored, health.step)
            else:
                on, off = block(monitored, health.step), without()
            end = time.monotonic(), *map(cpu_seconds, supervisor_pids)
            spent = [b - a for a, b in zip(begin, end, strict=True)]
            results.append([off, on, spent])
    rank = jax.process_index()
    (folder / f"{rank}.json").write_text(json.dumps(results))


def median_with_interval(values: np.ndarray) -> dict[str, Any]:
    """Returns the median and its bootstrap interval."""
    low, high = bootstrap_interval(values, np.median)
    middle = float(np.median(values))
    return {
        "median": round(middle, 6),
        "interval": [round(low, 6), round(high, 6)],
    }


def measure(options: Options) -> dict[str, Any]:
    """Runs the job and returns its overheads."""
    shared = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=shared if shared.is_dir() else None) as folder:
        command = [sys.executable, "-m", "jaxlab", "supervise", "--watch"]
        command += ["--local", str(options.processes), "--health", f"{folder}/health"]
        command += ["--", sys.executable, __file__, *sys.argv[1:]]
        done = subprocess.run(
            command, env={**os.environ, RESULTS_FOLDER_ENV: folder}, stdout=2
        )
        if done.returncode:
            raise UserError(f"the job ended with exit code {done.returncode}")
        files = sorted(Path(folder).glob("*.json"))
        # [processes, pairs, (off, on, others), three numbers]
        table = np.array([json.loads(file.read_text()) for file in files])
    (step, main, _), (_, main_monitored, threads), _ = table.mean(0).transpose(1, 2, 0)
    seconds, agent, supervisor = table[0, :, 2].T
    return {
        "step": median_with_interval(step),
        "threads": median_with_interval(threads),
        "main": median_with_interval(main_monitored - main),
        "overhead": median_with_interval((threads + main_monitored - main) / step),
        "agent": median_with_interval(agent / seconds),
        "supervisor": median_with_interval(supervisor / seconds),
    }


def measure_alone(options: Options) -> dict[str, Any]:
    """Returns the CPU time that `monitor(logdir)` adds to a step of 100 ms."""
    import jax

    from jaxlab.health.worker import Monitor, monitor

    jitted, w = jax.jit(lambda w: (w + 1, w.sum())), jax.numpy.zeros(8)

    def train_step(w: Any) -> Any:
        time.sleep(STEP_S)
        return jitted(w)

    def run_block(health: Monitor) -> float:
        step_fn, begin = health.wrap(train_step), time.thread_time()
        for _ in health.iterate(range(options.steps)):
            health.step(next(numbers))
            _, loss = step_fn(w)
            health.record_loss(loss)
            float(loss)
        return (time.thread_time() - begin) / options.steps

    numbers, off, main = itertools.count(), Monitor(), []
    with tempfile.TemporaryDirectory() as folder, monitor(folder) as on:
        run_block(on)  # compiles
        for pair in range(options.pairs):
            spent = {}
            for health in (on, off) if pair % 2 else (off, on):
                with on.pause("without") if health is off else contextlib.nullcontext():
                    spent[health] = run_block(health)
            main.append(spent[on] - spent[off])
        # The threads work on a timer, so they are measured in one long stretch.
        begin, blocks = read_cpu_clocks()[2], 4 * options.pairs
        for _ in range(blocks):
            run_block(on)
        background = (read_cpu_clocks()[2] - begin) / (blocks * options.steps)
    return {
        "threads": round(background, 6),
        "main": median_with_interval(np.array(main)),
        "overhead": median_with_interval((np.array(main) + background) / STEP_S),
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON; in a process of the job, trains."""
    os.environ["JAX_PLATFORMS"] = "cpu"
    options = parse_options(Options, arguments, "python -m benchmarks.health.overhead")
    options = dataclasses.replace(options, **(QUICK if options.quick else {}))
    for name in ("steps", "width", "rows"):
        if getattr(options, name) <= 0:
            raise ConfigError(f"{name} is {getattr(options, name)}, not above 0")
    if options.processes < 2:
        raise ConfigError(f"{options.processes} processes: there must be at least 2")
    if options.pairs < 10:
        raise ConfigError(f"{options.pairs} pairs: an interval needs at least 10")
    if RESULTS_FOLDER_ENV in os.environ:
        return train(options, Path(os.environ[RESULTS_FOLDER_ENV]))
    results = measure_alone(options) if options.alone else measure(options)
    report = {
        "benchmark": "health_overhead",
        "options": dataclasses.asdict(options),
        **results,
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
