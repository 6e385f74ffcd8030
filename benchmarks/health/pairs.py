"""Measures whether pairs planned around a slow link speed up NoLoCo's exchange.

    python -m benchmarks.health.pairs > pairs.json      # as root; 1 minute

Needs Linux. A `jax.distributed` job runs on CPU (Gloo) on fully connected simulated
hosts (`benchmarks.common.hosts`), one replica each. `measure_pairing` plans the pairs.
Each round then times `outer_step` with that round's partners under every pairing,
interleaved. An exchange's time is that of its slowest process, in seconds.

Cases: uniform links; one link slow in both directions.
"""

import contextlib
import dataclasses
import functools
import json
import os
import statistics
import sys
import tempfile
import time
from typing import Any

import numpy as np

from benchmarks.common.hosts import full_mesh
from benchmarks.common.namespaces import (
    START_SECONDS,
    Job,
    join_job,
    stop_on_signals,
    summary,
)
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

SEED = 0
SLOW_LINKS = [(1, 2), (2, 1)]


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the exchange time of planned, random and round-robin pairs as JSON."""

    processes: int = 4
    """hosts, one replica each"""
    rate: int = 200
    """Mbit/s of a link"""
    slow_rate: int = 20
    """Mbit/s of the slow link"""
    kibibytes: int = 512
    """size of the float32 parameters"""
    rounds: int = 32
    """interleaved rounds"""


def run_worker(index: int, processes: int) -> None:
    """Runs one process of the job, which replies to JSON requests on stdin."""
    replies = join_job(index, processes)
    import jax
    import optax

    from jaxlab import health, optim

    auto = (jax.sharding.AxisType.Auto,)
    mesh = jax.make_mesh((processes,), ("replica",), axis_types=auto)
    tx = optim.noloco(optax.identity(), axis_size=processes, inner_steps=None)

    def to_global(x, spec):
        local = np.asarray(x)[None] if len(spec) else np.asarray(x)
        sharding = jax.NamedSharding(mesh, spec)
        return jax.make_array_from_process_local_data(sharding, local)

    @functools.cache
    def compile_exchange(row: tuple[int, ...], kibibytes: int):
        slow = np.random.default_rng(index).standard_normal(256 * kibibytes, np.float32)
        local = 1.01 * slow, jax.device_get(tx.init(slow))
        specs, axes = optim.replica_specs(local), (0, optim.replica_axes(local[1]))
        step = functools.partial(optim.outer_step, row=row, axis_size=processes)
        mapped = jax.vmap(step, in_axes=axes, out_axes=axes)
        sharded = jax.shard_map(mapped, mesh=mesh, in_specs=specs, out_specs=specs)
        inputs = jax.tree.map(to_global, local, specs)
        return functools.partial(jax.jit(sharded), *inputs)

    def answer(row=None, kibibytes=0, at=0.0) -> dict[str, Any]:
        if row is None:
            pairing = health.measure_pairing(mesh, seed=SEED)
            return {"pairing": np.asarray(pairing).tolist()}
        exchange = compile_exchange(tuple(row), kibibytes)
        time.sleep(max(0.0, at - time.monotonic()))
        jax.block_until_ready(exchange())
        return {"seconds": time.monotonic() - at}

    print(json.dumps({"jax": jax.__version__}), file=replies)
    for line in sys.stdin:
        print(json.dumps(answer(**json.loads(line))), file=replies)
    os._exit(0)  # a clean shutdown would wait for processes that may be gone


def measure_case(job: Job, options: Options) -> dict[str, Any]:
    """Plans the pairs on the current links, and times all pairings."""
    from jaxlab.optim import partners

    plan = job.ask()[0]["pairing"]
    planned = plan if isinstance(plan, str) else np.array(plan)
    arms = {"planned": planned, "random": "random", "round_robin": "round_robin"}
    rounds = [
        (name, tuple(partners(pairing, options.processes, SEED, i).tolist()))
        for i in range(options.rounds)
        for name, pairing in arms.items()
    ]
    for row in {row for _, row in rounds}:
        job.ask(row=row, kibibytes=options.kibibytes)  # compiles
    seconds: dict[str, list[float]] = {name: [] for name in arms}
    for name, row in rounds:
        start = time.monotonic() + 0.02
        replies = job.ask(row=row, kibibytes=options.kibibytes, at=start)
        seconds[name].append(max(reply["seconds"] for reply in replies))
    return {
        "plan": plan,
        "mean": {k: round(statistics.mean(x), 5) for k, x in seconds.items()},
        "median_min_max": {name: summary(x) for name, x in seconds.items()},
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    os.environ["JAX_PLATFORMS"] = "cpu"
    if arguments[:1] == ["--process"]:
        run_worker(*map(int, arguments[1:]))
        return
    options = parse_options(Options, arguments, "python -m benchmarks.health.pairs")
    stop_on_signals()
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile())
        hosts = stack.enter_context(full_mesh(options.processes, options.rate))
        job = Job(list(hosts.names), __file__, log)
        stack.callback(job.close)
        job.answers(START_SECONDS)
        cases = {"healthy": measure_case(job, options)}
        for link in SLOW_LINKS:
            hosts.slow(link, options.slow_rate)
        cases["slow link"] = measure_case(job, options)
    report = {
        "benchmark": "health_pairs",
        "options": dataclasses.asdict(options),
        "cases": cases,
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
