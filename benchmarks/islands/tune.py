"""Tunes each arm of `benchmarks.islands.streaming`, on another seed and held-out text.

    taskset -c 0 python -m benchmarks.islands.tune --out tuning.json    # 40 minutes

Prints each setting's loss, the best first. Everything runs in simulated time.
"""

import collections
import dataclasses
import statistics
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from benchmarks.islands.support import arms, baselines
from benchmarks.islands.support.arms import CASES, LONG, SHORT, TUNING_SIZES
from benchmarks.islands.support.baselines import Inner, Outer
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError
from jaxlab.islands.streaming.arrays import Programs
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.system.flags import parse_options

ALONE = {
    7500: [
        (Inner(2e-3, 0.3), Outer(2.0, 0.6)),
        (Inner(1.3e-3, 0.3), Outer(2.0, 0.6)),
        (Inner(1.2e-3, 0.3), Outer(3.2, 0.8)),
        (Inner(2e-3, 0.9), Outer(1.0, 0.0)),
    ],
    1200: [
        (Inner(2e-3, 0.3), Outer(2.0, 0.6)),
        (Inner(3e-3, 0.3), Outer(1.5, 0.4)),
        (Inner(1.5e-3, 0.3), Outer(2.0, 0.6)),
        (Inner(3e-3, 0.7), Outer(1.0, 0.0)),
    ],
}
"""By steps: 2.5 times the islands' long run, and twice their short one."""
DILOCO = {
    "equal": [
        (Inner(1.6e-3, 0.3), Outer(3.2, 0.7, 4)),
        (Inner(3e-3, 0.6), Outer(1.7, 0.25, 4)),
        (Inner(2e-3, 0.3), Outer(2.5, 0.5, 8)),
        (Inner(2.2e-3, 0.6), Outer(1.9, 0.25, 6)),
    ],
    "one slow link": [
        (Inner(3e-3, 0.6), Outer(1.5, 0.05, 4)),
        (Inner(2e-3, 0.6), Outer(2.2, 0.4, 4)),
    ],
}
STREAMING = {
    LONG: [
        (Inner(1.7e-3, 0.9), Tuning(follow_steps=20.0)),
        (Inner(1.7e-3, 0.9), Tuning(follow_steps=10.5)),
        (Inner(1.25e-3, 0.9), Tuning(follow_steps=20.0)),
        (Inner(1.7e-3, 0.9), Tuning(follow_steps=35.0)),
    ],
    SHORT: [
        (Inner(1.7e-3, 0.9), Tuning(follow_steps=20.0)),
        (Inner(1.7e-3, 0.9), Tuning(follow_steps=10.5)),
        (Inner(2.3e-3, 0.9), Tuning(gain_exponent=0.7, follow_steps=10.5)),
        (Inner(2.3e-3, 0.3), Tuning(gain_exponent=0.7, follow_steps=10.5)),
    ],
}
Trials = Iterator[tuple[str, Any, float]]
"""The name of a search, a setting, and its loss with one seed."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the tuning losses as JSON."""

    arms: tuple[str, ...] = ("streaming", "alone", "diloco")
    """the arms to tune"""
    seeds: tuple[int, ...] = (100,)
    """random seeds"""
    out: str = ""
    """file that keeps finished runs, from which the benchmark resumes"""


def measure_last(trajectory: Iterator[Callable[[], Any]]) -> float:
    """Returns the tuning loss of the last parameters."""
    (get_params,) = collections.deque(trajectory, maxlen=1)
    return baselines.load_task(TUNING_SIZES).loss([get_params()])


def tune_alone(results: Results, seed: int) -> Trials:
    """Tunes one machine for each length."""
    task = baselines.load_task(TUNING_SIZES)
    for steps, settings in ALONE.items():
        for setting in settings:
            trajectory = baselines.train_alone(task, *setting, steps, seed)
            run = partial(measure_last, trajectory)
            loss = results.get(("alone", setting, steps, seed), run)
            yield f"alone, {steps} steps", setting, loss


def tune_diloco(results: Results, seed: int) -> Trials:
    """Tunes Streaming DiLoCo for each case."""
    task = baselines.load_task(TUNING_SIZES)
    for name, settings in DILOCO.items():
        link = arms.describe_link(CASES[name])
        for setting in settings:
            train = baselines.train_streaming_diloco
            run = partial(measure_last, train(task, *setting, LONG, seed, link))
            loss = results.get(("diloco", name, setting, seed), run)
            yield f"diloco, {name}", setting, loss


def tune_streaming(results: Results, seed: int) -> Trials:
    """Tunes the inner optimizer and streaming gossip's constants, on equal links."""
    params = baselines.load_task(TUNING_SIZES).init(0)
    programs = Programs(jax.tree.leaves(params), donate=True)
    for steps, settings in STREAMING.items():
        for setting in settings:
            arguments = programs, CASES["equal"], *setting, steps, seed
            run = partial(arms.simulate_streaming, *arguments)
            loss = results.get(("streaming", setting, steps, seed), run)
            yield f"streaming, {steps} steps", setting, loss


SEARCHES = {"streaming": tune_streaming, "alone": tune_alone, "diloco": tune_diloco}


def main(arguments: list[str]) -> None:
    """Tunes and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.islands.tune")
    if unknown := sorted({*options.arms} - {*SEARCHES}):
        choices = ", ".join(SEARCHES)
        raise ConfigError(f"unknown arm {unknown[0]!r}; choose from {choices}")
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    use_compilation_cache()
    results = Results(options.out)
    losses: dict[str, dict[str, list[float]]] = {}
    for arm in options.arms:
        for seed in options.seeds:
            for name, setting, loss in SEARCHES[arm](results, seed):
                losses.setdefault(name, {}).setdefault(repr(setting), []).append(loss)
    rankings = {
        name: sorted((round(statistics.fmean(x), 4), key) for key, x in table.items())
        for name, table in losses.items()
    }
    print_report({"benchmark": "islands_tune", "seeds": options.seeds, **rankings})


if __name__ == "__main__":
    run_main(main)
