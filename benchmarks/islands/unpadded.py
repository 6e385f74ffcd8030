"""Trains two `gpt_islands` on loopback, with a core each and without padded steps.

    python -m benchmarks.islands.unpadded --out runs.json    # 30 minutes

- `repeats`: equal runs, which differ only through timing. Each gives its held-out loss.
- `texts`: one island reads Python's source, and the other its documentation, at equal
  speeds or with the second 1.5 times slower. Each gives the final loss on both texts.
"""

import contextlib
import dataclasses
import functools
import json
import multiprocessing
import os
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from threading import Barrier
from typing import Any

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

TEXTS = ("stdlib", "pydocs")
SLOWDOWN = 1.5


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the losses as JSON."""

    repeats: int = 5
    """number of equal runs"""
    flags: tuple[str, ...] = ()
    """further flags of `jaxlab train`, as NAME=VALUE"""
    texts: bool = True
    """also train on two texts"""
    out: str = ""
    """file that keeps finished runs, from which the benchmark resumes"""


def run_island(core: int, flags: list[str], slowdown: float, barrier: Barrier) -> dict:
    """Trains in a process of its own; returns the steps taken and the final loss."""
    os.sched_setaffinity(0, {core})
    import jax

    from jaxlab import config
    from jaxlab.train import train

    ends = []

    def pace(step: int, state: Any, metrics: Any) -> None:
        if not ends:  # both have compiled before either trains on
            barrier.wait()
        elif slowdown > 1 and len(ends) > 1:
            jax.block_until_ready(metrics)
            time.sleep((slowdown - 1) * (time.monotonic() - ends[-1]))
        ends.append(time.monotonic())

    run = config.parse(["gpt_islands", *flags])
    run = dataclasses.replace(run, loggers=("jsonl",))
    with contextlib.redirect_stdout(sys.stderr):
        train(run, print, pace)
    latest = {}
    for line in Path(run.out, "metrics.jsonl").read_text().splitlines():
        latest |= json.loads(line)
    return {
        "loss": round(latest["eval/loss"], 4),
        "steps": len(ends),
        "seconds": round(ends[-1] - ends[0], 1),
        "interval": latest.get("island/interval"),
    }


def run_pair(corpora: tuple[str, str], slowdown: float, flags: list[str]) -> list[dict]:
    """Trains two islands, of which the second is `slowdown` times slower."""
    context = multiprocessing.get_context("spawn")
    cores = sorted(os.sched_getaffinity(0))
    with (
        tempfile.TemporaryDirectory() as folder,
        context.Manager() as manager,
        ProcessPoolExecutor(2, context) as pool,
    ):
        barrier = manager.Barrier(2)
        runs = []
        for index, name in enumerate("ab"):
            own = [f"--out={folder}/{name}", f"--data.corpus={corpora[index]}"]
            own += [f"--island.name={name}", f"--island.rendezvous={folder}/group"]
            pace = slowdown if index else 1.0
            runs.append(
                pool.submit(run_island, cores[index], own + flags, pace, barrier)
            )
        return [run.result() for run in runs]


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.islands.unpadded")
    flags = [f"--{flag}" for flag in options.flags]
    results = Results(options.out)

    def measure(corpora: tuple[str, str], slowdown: float, repeat: int = 0) -> Any:
        run = functools.partial(run_pair, corpora, slowdown, flags)
        return results.get((corpora, slowdown, flags, repeat), run)

    repeats = [measure((TEXTS[0],) * 2, 1.0, x) for x in range(options.repeats)]
    slowdowns = (1.0, SLOWDOWN) if options.texts else ()
    texts = {f"{x:g} times slower": measure(TEXTS, x) for x in slowdowns}
    print_report({"benchmark": "islands_unpadded", "repeats": repeats, "texts": texts})


if __name__ == "__main__":
    run_main(main)
