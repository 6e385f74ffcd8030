"""Runs two islands of 100M parameters through joining, gossip and the final model.

    python -m benchmarks.islands.real_size    # Linux; 20 minutes, 14 GB

A step adds a constant to the weights, so nearly all time and memory are jaxlab's. The
second island starts late, and adopts the first one's model. For each way to call
`islands.join`, this prints each island's peak memory in multiples of the model, which
include the model itself, and the CPU seconds that applying a fragment takes, and
that removing the momentum takes in each step.

glibc keeps memory that JAX has freed, which would double the peak. On CPU, `join`
therefore calls `malloc_trim` for a large model, and pays for that with page faults.
"""

import dataclasses
import multiprocessing
import statistics
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.common.report import print_report
from jaxlab import islands
from jaxlab.cli import run_main
from jaxlab.islands.streaming import actions
from jaxlab.islands.streaming.arrays import GossipArrays, Programs
from jaxlab.system.flags import parse_options

WIDTH = 2048
STEP_S = 1.0
HEAD_START = 1000
"""The steps with which the first island starts."""
EXCHANGES = 16
"""After so many, the first island hurries to the end."""
ARMS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "inner_momentum": {"inner_momentum": 0.9},
    "donate": {"donate": True},
    "donate, inner_momentum": {"donate": True, "inner_momentum": 0.9},
}


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints memory and time as JSON."""

    matrices: int = 24
    """number of square matrices of 4.2M parameters"""
    arms: tuple[str, ...] = tuple(ARMS)
    """arguments of `join`; see ARMS"""


def make_params(matrices: int) -> list[jax.Array]:
    """Returns the same weights in every process."""
    values = np.random.default_rng(0).standard_normal((WIDTH, WIDTH), np.float32)
    return [jnp.asarray(0.02 * values) + 1e-4 * index for index in range(matrices)]


def read_peak_bytes() -> int:
    """Returns the most memory that this process has used."""
    # Unlike this count, `getrusage` includes the parent's peak.
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def run_island(name: str, folder: str, matrices: int, arm: str) -> dict[str, Any]:
    """Trains as an island, in a process of its own."""
    jax.block_until_ready(jnp.zeros(1) + 1)
    baseline = read_peak_bytes()
    params = make_params(matrices)
    change = 1e-6 if name == "a" else -1e-6
    train_step = jax.jit(lambda xs: [x + change for x in xs], donate_argnums=0)
    start = HEAD_START if name == "a" else 0
    settings = {"name": name, "rendezvous": folder, "start": start, **ARMS[arm]}
    island = islands.join(params, steps=HEAD_START + 150, **settings)
    for _ in island:
        params = jax.block_until_ready(train_step(params))
        params = island.sync(params)
        metrics = island.metrics()
        if metrics["island/rounds"] < EXCHANGES:
            time.sleep(STEP_S)
    size = sum(x.nbytes for x in params)
    return {
        "peak_memory": round((read_peak_bytes() - baseline) / size, 2),
        "adoptions": metrics["island/adoptions"],
        "exchanges": metrics["island/rounds"] - metrics["island/alone"],
        "checksum": float(params[-1].sum()),
    }


def time_apply(matrices: int, donate: bool) -> float:
    """Returns the median CPU seconds of applying one fragment."""
    params = make_params(matrices)
    arrays = GossipArrays(Programs(params, donate), params)
    seconds = []
    for index in range(6):
        _, (message,) = arrays.run(params, [actions.Encode(0, index, 1.0)])
        payload = np.asarray(message).tobytes()
        exchange = actions.Exchange(0, index, 0.5, (1.0, 1.0, 0.3, 1.0), payload)
        start = time.process_time()
        params, _ = jax.block_until_ready(arrays.run(params, [exchange]))
        seconds.append(time.process_time() - start)
    return round(statistics.median(seconds[1:]), 3)  # the first one compiles


def time_momentum(matrices: int, donate: bool) -> float:
    """Returns the median CPU seconds of removing the momentum after one step."""
    params = make_params(matrices)
    arrays = GossipArrays(Programs(params, donate), params)
    arrays.run(params, [actions.Remember()])
    plan = [actions.RemoveMomentum(6.0), actions.Remember()]
    seconds = []
    for _ in range(6):
        start = time.process_time()
        params, _ = arrays.run(params, plan)
        jax.block_until_ready(jax.live_arrays())  # the remembered copy too
        seconds.append(time.process_time() - start)
    return round(statistics.median(seconds[1:]), 3)


def measure(matrices: int, arm: str) -> dict[str, Any]:
    """Returns the results of one arm."""
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(2, context) as pool,
    ):
        runs = {x: pool.submit(run_island, x, folder, matrices, arm) for x in "ab"}
        results = {name: run.result() for name, run in runs.items()}
    donate = "donate" in ARMS[arm]
    seconds = {"apply_cpu_seconds": time_apply(matrices, donate)}
    if "inner_momentum" in ARMS[arm]:
        seconds["momentum_cpu_seconds"] = time_momentum(matrices, donate)
    return {"arm": arm, **seconds, **results}


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.islands.real_size"
    )
    rows = [measure(options.matrices, arm) for arm in options.arms]
    parameters = options.matrices * WIDTH**2
    print_report({"benchmark": "islands_size", "parameters": parameters, "rows": rows})


if __name__ == "__main__":
    run_main(main)
