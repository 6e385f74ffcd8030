"""Measures what two more islands at half speed add to a pair, in simulated time.

    taskset -c 0 python -m benchmarks.islands.half_speed --out half.json  # 11 minutes

The four islands either all exchange with each other, or form a ring in which the two
fast ones are adjacent. All arms have the same hyperparameters and links.

The slow islands share the fast ones' links, so the weights drift further apart. A ring
gains a little more, but four islands do not form one by default, since it leaves them
no third neighbor with which to bypass a slow link.
"""

import dataclasses
from collections.abc import Collection
from functools import partial
from unittest import mock

import jax

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from benchmarks.islands.support import arms, baselines, streaming
from benchmarks.islands.support.arms import CASES, LONG, REPORT_SIZES, TUNING_SIZES
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.islands.streaming.arrays import Programs
from jaxlab.islands.streaming.neighbors import Neighbors, choose_neighbors
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.system.flags import parse_options

FOUR = CASES["two more at half speed"]
OPPOSITE = {"i0": "i2", "i1": "i3", "i2": "i0", "i3": "i1"}
"""The islands that are not adjacent in the ring; i0 and i1 are slow."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints each arm's results as JSON."""

    seeds: tuple[int, ...] = (31, 32)
    """random seeds"""
    steps: int = LONG
    """steps of a fast island"""
    tuning_text: bool = False
    """evaluate on the held-out text for tuning, not on that for reports"""
    out: str = ""
    """file that keeps finished runs, from which the benchmark resumes"""


def choose_ring(name: str, others: Collection[str], slow: Collection[str]) -> Neighbors:
    """Returns two neighbors, once the slow islands have measured their speed."""
    if len(slow) < FOUR.slow_islands:
        return choose_neighbors(name, others, slow)
    return Neighbors(tuple(x for x in others if x != OPPOSITE[name]))


ARMS = {
    "pair": (CASES["two islands"], choose_neighbors),
    "four": (FOUR, choose_neighbors),
    "four in a ring": (FOUR, choose_ring),
}


def main(arguments: list[str]) -> None:
    """Trains each arm and prints JSON."""
    command = "python -m benchmarks.islands.half_speed"
    options = parse_options(Options, arguments, command)
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    use_compilation_cache()
    sizes = TUNING_SIZES if options.tuning_text else REPORT_SIZES
    params = baselines.load_task(sizes).init(0)
    programs = Programs(jax.tree.leaves(params), donate=True)
    results = Results(options.out)
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in ARMS}
    for seed in options.seeds:
        for name, (case, choose) in ARMS.items():
            settings = arms.STREAMING[LONG], Tuning(), options.steps, seed, sizes
            run = partial(arms.measure_streaming, programs, case, *settings)
            with mock.patch.object(streaming, "_choose_neighbors", choose):
                runs[name].append(results.get((name, *settings), run))
    print_report({"benchmark": "islands_half_speed", "seeds": options.seeds, **runs})


if __name__ == "__main__":
    run_main(main)
