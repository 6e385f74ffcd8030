"""Measures whether a mesh planned around a slow link speeds up an all-reduce.

    python -m benchmarks.health.plan > plan.json      # as root; 3 minutes
    python -m benchmarks.health.plan --quick

Needs Linux. A `jax.distributed` job runs on CPU (Gloo) on fully connected simulated
hosts (`benchmarks.common.hosts`). In each case `ppermute_probe` measures the delays,
`classify_matrix` diagnoses them and `plan_order` orders the devices. A psum is then
timed with the default order, the planned one, and the worst by the measured delays.
Rounds are interleaved; results are [median, min, max] seconds of the slowest process.

Cases: uniform links; one link slow in both directions; one host whose links are all
slow, which no order can avoid.
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import os
import sys
import tempfile
import time
from typing import Any

import numpy as np

from benchmarks.common.hosts import Hosts, full_mesh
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


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the all-reduce time of planned and other device orders as JSON."""

    processes: int = 4
    """hosts, one process each"""
    rate: int = 400
    """Mbit/s of a link"""
    slow_rate: int = 40
    """Mbit/s of a slow link"""
    mebibytes: int = 2
    """size of the all-reduce"""
    rounds: int = 12
    """interleaved rounds"""
    quick: bool = False
    """two rounds"""


def run_worker(index: int, processes: int) -> None:
    """Runs one process of the job, which replies to JSON requests on stdin."""
    replies = join_job(index, processes)
    import jax
    from jax.sharding import AxisType, Mesh, NamedSharding
    from jax.sharding import PartitionSpec as P

    from jaxlab.health.measurement.link_probe import ppermute_probe
    from jaxlab.health.measurement.on_demand import make_process_mesh

    devices = make_process_mesh().devices

    @functools.cache
    def program(order: tuple[int, ...], mebibytes: int):
        mesh = Mesh(devices[list(order)], ("data",), axis_types=(AxisType.Auto,))
        sharding = NamedSharding(mesh, P("data"))
        local = np.ones((1, mebibytes * 2**18), np.float32)
        x = jax.make_array_from_process_local_data(sharding, local)
        total = jax.jit(
            jax.shard_map(
                lambda x: jax.lax.psum(x, "data"),
                mesh=mesh,
                in_specs=P("data"),
                out_specs=P(),
            )
        )
        return total, x

    def answer(what: str, at: float = 0.0, **order: Any) -> dict[str, Any]:
        if what == "probe":
            return {"delay": ppermute_probe(make_process_mesh()).tolist()}
        total, x = program(tuple(order["order"]), order["mebibytes"])
        time.sleep(max(0.0, at - time.monotonic()))
        y = jax.block_until_ready(total(x))
        seconds = time.monotonic() - at
        return {"seconds": seconds, "right": bool((np.asarray(y) == processes).all())}

    print(json.dumps({"jax": jax.__version__}), file=replies)
    for line in sys.stdin:
        print(json.dumps(answer(**json.loads(line))), file=replies)
    os._exit(0)  # a clean shutdown would wait for processes that may be gone


def measure_case(
    job: Job, hosts: Hosts, slow: list[tuple[int, int]], options: Options
) -> dict[str, Any]:
    """Probes, plans and times the all-reduce with the given links slowed down."""
    from jaxlab.health.detectors.slow_link import classify_matrix
    from jaxlab.health.planning.topology import plan_order, ring_cost

    for link in slow:
        hosts.slow(link, options.slow_rate)
    delay = np.array(job.ask(what="probe")[0]["delay"])
    planned = tuple(plan_order(delay))
    # Rotations of a ring are equivalent, so fix node 0.
    orders = [(0, *rest) for rest in itertools.permutations(range(1, len(delay)))]
    worst = max(orders, key=lambda order: tuple(ring_cost(delay, order)))
    arms = {"default": tuple(range(len(delay))), "planned": planned, "worst": worst}
    seconds: dict[str, list[float]] = {name: [] for name in arms}
    for round_index in range(-1, 2 if options.quick else options.rounds):
        for name, order in arms.items():
            start = time.monotonic() + 0.05
            request = dict(order=order, mebibytes=options.mebibytes, at=start)
            replies = job.ask(what="psum", **request)
            assert all(answer["right"] for answer in replies)
            if round_index >= 0:  # the first round compiles
                seconds[name].append(max(answer["seconds"] for answer in replies))
    for link in slow:
        hosts.restore(link)
    diagnosis = classify_matrix(delay)
    return {
        "slow": slow,
        "delay_ms": np.round(delay * 1e3, 3).tolist(),
        "diagnosis": str(diagnosis),
        "orders": arms,
        "ring_ms": {k: round(1e3 * ring_cost(delay, o)[0], 3) for k, o in arms.items()},
        "seconds": {name: summary(values) for name, values in seconds.items()},
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    os.environ["JAX_PLATFORMS"] = "cpu"
    if arguments[:1] == ["--process"]:
        run_worker(*map(int, arguments[1:]))
        return
    options = parse_options(Options, arguments, "python -m benchmarks.health.plan")
    stop_on_signals()
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile())
        hosts = stack.enter_context(full_mesh(options.processes, options.rate))
        job = Job(list(hosts.names), __file__, log)
        stack.callback(job.close)
        job.answers(START_SECONDS)
        node = [link for link in hosts.links() if 2 in link]
        cases = {"healthy": [], "slow link": [(1, 2), (2, 1)], "slow host": node}
        results = {k: measure_case(job, hosts, v, options) for k, v in cases.items()}
    report = {
        "benchmark": "health_plan",
        "options": dataclasses.asdict(options),
        "cases": results,
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
