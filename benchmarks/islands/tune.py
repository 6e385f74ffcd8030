"""Tunes each arm of `benchmarks.islands.streaming`, on other seeds and held-out text.

    python -m benchmarks.islands.tune --out tuning.json    # as root, 30 minutes

Prints each setting's mean loss, the best first. Streaming gossip is tuned in simulated
time, and exchanges in rounds by the real clock, which needs root and an idle machine.
"""

import collections
import dataclasses
import statistics
from collections.abc import Iterator
from functools import partial
from typing import Any

import jax

from benchmarks.common import namespaces
from benchmarks.common.report import print_report
from benchmarks.islands.support import arms, baselines
from benchmarks.islands.support.arms import CASES, TUNING_SIZES, Results
from benchmarks.islands.support.baselines import Inner, Outer
from benchmarks.islands.support.real_clock import GroupRun, open_testbed
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError
from jaxlab.islands.streaming.arrays import Programs
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.system.flags import parse_options

ALONE = [Inner(lr, b1) for lr in (2e-3, 3e-3, 4.5e-3) for b1 in (0.5, 0.7, 0.85)]
DILOCO = {
    "equal": [
        (Inner(4e-3, 0.6), Outer(1.5, 0.05)),
        (Inner(4e-3, 0.6), Outer(1.7, 0.25)),
        (Inner(3e-3, 0.6), Outer(1.5, 0.05)),
        (Inner(3e-3, 0.3), Outer(2.0, 0.3)),
        (Inner(2.3e-3, 0.3), Outer(2.2, 0.5)),
        (Inner(3e-3, 0.6), Outer(2.0, 0.4)),
        (Inner(4e-3, 0.4), Outer(1.3, 0.2)),
    ],
    "one slow link": [
        (Inner(4e-3, 0.6), Outer(1.5, 0.05)),
        (Inner(4e-3, 0.6), Outer(1.1, 0.05)),
        (Inner(3e-3, 0.6), Outer(1.5, 0.3)),
        (Inner(3e-3, 0.75), Outer(1.3, 0.05)),
        (Inner(3e-3, 0.4), Outer(1.6, 0.05)),
    ],
}
STREAMING = [
    (Inner(2.3e-3, 0.3), Tuning()),
    (Inner(2.7e-3, 0.2), Tuning()),
    (Inner(2.7e-3, 0.45), Tuning()),
    (Inner(2e-3, 0.45), Tuning()),
    (Inner(2e-3, 0.3), Tuning(gain_exponent=0.9)),
    (Inner(2.8e-3, 0.4), Tuning(gain_exponent=0.55)),
    (Inner(2.3e-3, 0.3), Tuning(follow_steps=7.0)),
]
_ROUND = {"inner_steps": 40, "fragments": 4, "delay": 1, "nesterov": True}
ROUNDS = [
    (Inner(4e-3, 0.6), _ROUND | {"outer_lr": 1.0, "momentum": 0.3}),
    (Inner(3e-3, 0.6), _ROUND | {"outer_lr": 1.0, "momentum": 0.3}),
    (Inner(3e-3, 0.6), _ROUND | {"outer_lr": 0.7, "momentum": 0.6}),
    (Inner(4e-3, 0.6), _ROUND | {"outer_lr": 1.0, "momentum": 0.3, "inner_steps": 32}),
    (Inner(4e-3, 0.6), _ROUND | {"outer_lr": 1.0, "momentum": 0.3, "inner_steps": 52}),
    (Inner(4e-3, 0.6), _ROUND | {"outer_lr": 1.0, "momentum": 0.3, "inner_steps": 68}),
]
GROUPS = 4
ARMS = ("alone", "diloco", "streaming", "rounds")
Trials = Iterator[tuple[str, Any, float]]
"""The name of a search, a setting, and its loss with one seed."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the tuning losses as JSON."""

    arms: tuple[str, ...] = ARMS
    """the arms to tune"""
    seeds: tuple[int, ...] = (100, 101, 102)
    """random seeds; rounds use the first two"""
    out: str = ""
    """file that keeps finished runs, from which the benchmark resumes"""


def measure_last(trajectory: Iterator[Any]) -> float:
    """Returns the tuning loss of the last parameters."""
    (params,) = collections.deque(trajectory, maxlen=1)
    return baselines.load_task(TUNING_SIZES).loss([params])


def tune_alone(results: Results, seeds: tuple[int, ...]) -> Trials:
    """Tunes one machine for the islands' time, and for twice that."""
    task = baselines.load_task(TUNING_SIZES)
    for steps in TUNING_SIZES.steps, 2 * TUNING_SIZES.steps:
        for inner in ALONE:
            for seed in seeds:
                run = partial(
                    measure_last, baselines.train_alone(task, inner, steps, seed)
                )
                loss = results.get(("alone", inner, steps, seed), run)
                yield f"alone, {steps} steps", inner, loss


def tune_diloco(results: Results, seeds: tuple[int, ...]) -> Trials:
    """Tunes Streaming DiLoCo for each case."""
    task = baselines.load_task(TUNING_SIZES)
    for name, settings in DILOCO.items():
        bits = CASES[name].bits_per_step / CASES[name].link_slowdown
        for setting in settings:
            for seed in seeds:
                trajectory = baselines.train_streaming_diloco(
                    task, *setting, TUNING_SIZES.steps, seed, bits
                )
                run = partial(measure_last, trajectory)
                loss = results.get(("diloco", name, setting, seed), run)
                yield f"diloco, {name}", setting, loss


def tune_streaming(results: Results, seeds: tuple[int, ...]) -> Trials:
    """Tunes the inner optimizer and streaming gossip's constants, on equal links."""
    params = baselines.load_task(TUNING_SIZES).init(0)
    programs = Programs(jax.tree.leaves(params), donate=True)
    for setting in STREAMING:
        for seed in seeds:
            run = partial(
                arms.simulate_streaming, programs, CASES["equal"], *setting, seed
            )
            yield "streaming", setting, results.get(("streaming", setting, seed), run)


def tune_rounds(results: Results, seeds: tuple[int, ...]) -> Trials:
    """Tunes exchanges in rounds on equal links, with several groups side by side."""
    runs = [GroupRun(seed, *setting) for setting in ROUNDS for seed in seeds[:2]]
    with open_testbed(GROUPS, arms.PARAMETERS, arms.STEP_S) as testbed:
        for start in range(0, len(runs), GROUPS):
            batch = runs[start : start + GROUPS]
            train = partial(testbed.run, CASES["equal"], TUNING_SIZES, batch)
            outcomes = results.get(("rounds", batch), train)
            for run, outcome in zip(batch, outcomes, strict=True):
                yield "rounds", (run.inner, run.settings), outcome["loss"]


def main(arguments: list[str]) -> None:
    """Tunes and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.islands.tune")
    if unknown := sorted({*options.arms} - {*ARMS}):
        raise ConfigError(f"unknown arm {unknown[0]!r}; choose from {', '.join(ARMS)}")
    namespaces.stop_on_signals()
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    searches = tune_alone, tune_diloco, tune_streaming, tune_rounds
    results = Results(options.out)
    losses: dict[str, dict[str, list[float]]] = {}
    for arm in options.arms:
        search = searches[ARMS.index(arm)]
        for name, setting, loss in search(results, options.seeds):
            losses.setdefault(name, {}).setdefault(repr(setting), []).append(loss)
    rankings = {
        name: sorted((round(statistics.fmean(x), 4), key) for key, x in table.items())
        for name, table in losses.items()
    }
    print_report({"benchmark": "islands_tune", "seeds": options.seeds, **rankings})


if __name__ == "__main__":
    run_main(main)
