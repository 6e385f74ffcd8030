"""Measures the input pipeline's throughput and its CPU cost on the host.

python -m benchmarks.training.data > data.json

`gather` is the upper bound: one thread copies windows of the memory-mapped file in a
precomputed order. It is interleaved with:

- `access`: `dataset[step]` of `jaxlab.data.train_batches`, in the calling thread;
- `prefetch_N`: the same through `jaxlab.data.prefetch` with N threads;
- `grain`: the baseline, Grain's `shuffle().repeat().batch()` with 2 threads and the
  same copy;
- `grain_rows`: Grain's usual form, with one element per sequence, batched by stacking.

The key "beside_a_step" simulates training: each step takes `step_seconds` while 2
threads prefetch. `cpu_share` is CPU time over wall time (1 is one core), and `wait` is
the seconds that a step waits for its batch.

The key "tokenizing" has the time and peak memory of `jaxlab.data.prepare` in a fresh
process, for a corpus and for one ten times as large.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import grain
import numpy as np

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.data import Batch, prefetch, train_batches
from jaxlab.system.flags import parse_options

SHAPES = {"16x256": (16, 256), "64x2048": (64, 2048), "512x1024": (512, 1024)}
TOKENS = 2**26
PREPARE = """
import json, sys, time
from jaxlab import data
wall, cpu = time.perf_counter(), time.process_time()
data.prepare(sys.argv[1], cache=sys.argv[2])
wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
with open("/proc/self/status") as status:  # getrusage would include the parent's peak
    (peak,) = [int(line.split()[1]) for line in status if line.startswith("VmHWM")]
print(json.dumps({"seconds": wall, "cpu_seconds": cpu, "peak_mib": peak / 1024}))
"""


@dataclass(frozen=True)
class Options:
    """Prints the throughput of the input pipeline and its baselines, as JSON."""

    rounds: int = 7
    """interleaved rounds; medians and extremes are reported"""
    seconds: float = 0.5
    """duration of one measurement"""
    step_seconds: float = 0.02
    """duration of the simulated training step"""
    megabytes: float = 40.0
    """size of the smaller corpus to tokenize; 0: skip tokenizing"""
    batches: bool = True
    """measure the throughput of batches"""


Source = contextlib.AbstractContextManager[Iterator[Batch]]


@contextlib.contextmanager
def read_with_grain(
    dataset: grain.MapDataset, number: int
) -> Iterator[Iterator[Batch]]:
    """Reads a dataset with Grain's prefetching."""
    options = grain.ReadOptions(num_threads=number, prefetch_buffer_size=2 * number)
    batches = iter(dataset.to_iter_dataset(options))
    yield batches
    batches.close()


def make_sources(
    tokens: np.ndarray, batch: int, length: int
) -> dict[str, Callable[[], Source]]:
    """Returns, for each contender, a function that opens an infinite batch stream."""
    number = (len(tokens) - 1) // length
    inputs = tokens[: number * length].reshape(number, length)
    targets = tokens[1 : number * length + 1].reshape(number, length)
    order = np.random.default_rng(0).permutation(number)
    mask = np.ones((1, batch, length), np.float32)

    def copy(indices: np.ndarray) -> Batch:
        input_ids, target_ids = (
            table[indices].astype(np.int32) for table in (inputs, targets)
        )
        return Batch(input_ids[None], target_ids[None], mask, None)

    def gather(step: int) -> Batch:
        return copy(order.take(range(step * batch, (step + 1) * batch), mode="wrap"))

    ours = train_batches(tokens, length=length, batch=batch, seed=0)
    indices = grain.MapDataset.range(number).seed(0).shuffle().repeat()
    baseline = indices.batch(batch, batch_fn=np.asarray).map(copy)
    rows = indices.map(
        lambda i: (inputs[i].astype(np.int32), targets[i].astype(np.int32))
    ).batch(batch)
    return {
        "gather": lambda: contextlib.nullcontext(map(gather, count())),
        "access": lambda: contextlib.nullcontext(map(ours.__getitem__, count())),
        "prefetch_1": lambda: prefetch(ours, threads=1),
        "prefetch_2": lambda: prefetch(ours, threads=2),
        "grain": lambda: read_with_grain(baseline, 2),
        "grain_rows": lambda: read_with_grain(rows, 2),
    }


def measure_rate(source: Callable[[], Source], seconds: float) -> tuple[float, float]:
    """Returns batches per second, and CPU seconds per batch over all threads."""
    with source() as batches:
        next(batches)
        number, wall, cpu = 0, time.perf_counter(), time.process_time()
        while (elapsed := time.perf_counter() - wall) < seconds:
            next(batches)
            number += 1
        return number / elapsed, (time.process_time() - cpu) / number


def measure_during_steps(
    source: Callable[[], Source], step: float, seconds: float
) -> tuple[float, float]:
    """Returns the CPU utilization during simulated steps, and the wait per step."""
    steps = max(1, round(seconds / step))
    with source() as batches:
        next(batches)
        waited, wall, cpu = 0.0, time.perf_counter(), time.process_time()
        for _ in range(steps):
            time.sleep(step)
            requested = time.perf_counter()
            next(batches)
            waited += time.perf_counter() - requested
        elapsed = time.perf_counter() - wall
        return (time.process_time() - cpu) / elapsed, waited / steps


def compare(tokens: np.ndarray, batch: int, length: int, options: Options) -> dict:
    """Measures all sources at one shape, interleaved to spread noise evenly."""
    contenders = make_sources(tokens, batch, length)
    rates = {name: [] for name in contenders}
    costs = {name: [] for name in contenders}
    utilizations, waits = [], []
    for _ in range(options.rounds):
        for name, source in contenders.items():
            batches, cost = measure_rate(source, options.seconds)
            rates[name].append(batches)
            costs[name].append(cost)
        utilization, wait = measure_during_steps(
            contenders["prefetch_2"], options.step_seconds, options.seconds
        )
        utilizations.append(utilization)
        waits.append(wait)
    limit = statistics.median(rates["gather"])
    return {
        "batch": batch,
        "length": length,
        "sources": {
            name: {
                "batches_per_second": median_and_range(rates[name]),
                "tokens_per_second": median_and_range(
                    [r * batch * length for r in rates[name]]
                ),
                "cpu_seconds_per_batch": median_and_range(costs[name]),
                "of_limit": round(statistics.median(rates[name]) / limit, 3),
            }
            for name in contenders
        },
        "beside_a_step": {
            "step_seconds": options.step_seconds,
            "cpu_share": median_and_range(utilizations),
            "wait": median_and_range(waits),
        },
    }


def measure_tokenizing(megabytes: float, rounds: int) -> dict:
    """Tokenizes 4 and 40 files of 4 kB records into bytes, interleaved."""
    line = json.dumps({"text": "to be or not to be. " * 200}) + "\n"
    results: dict[str, list[dict]] = {"1x": [], "10x": []}
    with tempfile.TemporaryDirectory() as folder:
        first = Path(folder, "first")
        first.write_text(line * max(round(megabytes * 1e6 / 4 / len(line)), 1))
        for name, files in ("1x", 4), ("10x", 40):
            Path(folder, name).mkdir()
            for number in range(files):
                os.link(first, Path(folder, name, f"{number}.jsonl"))
        for _ in range(rounds):
            for name, runs in results.items():
                with tempfile.TemporaryDirectory() as cache:
                    command = [sys.executable, "-c", PREPARE, f"{folder}/{name}", cache]
                    runs.append(json.loads(subprocess.check_output(command)))
    return {"megabytes": megabytes} | {
        name: {key: median_and_range([run[key] for run in runs]) for key in runs[0]}
        for name, runs in results.items()
    }


def main(arguments: list[str]) -> None:
    """Writes a token file, measures, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.training.data")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "train.bin")
        ids = np.random.default_rng(0).integers(0, 2**16, TOKENS, dtype=np.uint16)
        ids.tofile(path)
        tokens = np.asarray(np.memmap(path, np.uint16, "r"))
        shapes = {
            name: compare(tokens, batch, length, options)
            for name, (batch, length) in SHAPES.items()
            if options.batches
        }
    result = {
        "benchmark": "data",
        "tokens": TOKENS,
        "rounds": options.rounds,
        "shapes": shapes,
    }
    if options.megabytes:
        result["tokenizing"] = measure_tokenizing(options.megabytes, options.rounds)
    print_report(result, "grain")


if __name__ == "__main__":
    run_main(main)
