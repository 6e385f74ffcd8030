"""Measures streaming gossip on slow links by the real clock, beside its opponents.

    python -m benchmarks.islands.streaming --out runs.json    # as root, two hours

Four islands call `islands.join` with its defaults and Adam's usual `b1`, each in a
network namespace whose link has a 75 ms round trip. A sleep pads each step to 0.15 s,
and exchanges add to that. One group runs at a time, since groups that share the cores
delay each other. `loss` is that of the group's final model, on held-out text that
tuning has not used; `seconds` ends with the last step.

- `streaming`: each case of `arms.CASES`. `streaming, low b1` has a tuned momentum.
- `diloco` and `alone` need no network. They get as many steps as fit into the seconds
  of streaming gossip, or into a multiple of them. `diloco` is tuned for 3,000 steps
  only, so it is no fair opponent in a shorter run.

A step has 128 tokens of `pydocs`. The links' rate includes packet headers, and has the
ratio of 100 Mbit/s to 1B parameters and steps of 2.5 s. DiLoCo has gossip's latency and
headers, but its link is always full, encoding costs it nothing, and its loss is that of
the workers' mean. Runs of gossip differ by about 0.01 through timing alone.
"""

import contextlib
import dataclasses
import functools
import statistics
from collections.abc import Callable, Iterator
from typing import Any

import jax
import optax

from benchmarks.common import namespaces
from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from benchmarks.islands.support import arms, baselines
from benchmarks.islands.support.arms import CASES, LONG, SHORT, STEP_S
from benchmarks.islands.support.baselines import Inner
from benchmarks.islands.support.island_process import CURVE_POINTS
from benchmarks.islands.support.real_clock import GroupRun, Testbed, open_testbed
from benchmarks.noloco.support.task import Sizes
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError
from jaxlab.system.flags import parse_options

ALONE_MULTIPLES = {LONG: (1.0, 2.0, 2.5), SHORT: (1.0, 1.5, 2.0)}


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints each arm's losses as JSON."""

    seeds: tuple[int, ...] = (31, 32, 33)
    """random seeds, which tuning has not used"""
    cases: tuple[str, ...] = tuple(CASES)[:4]
    """conditions; see CASES in support/arms.py"""
    steps: int = LONG
    """steps of the islands; below 3,000, the settings are those tuned for 600"""
    simulated: bool = True
    """also run the arms that need no network"""
    out: str = ""
    """file that keeps finished runs, from which the benchmark resumes"""

    @property
    def length(self) -> int:
        """The length of run whose tuned settings apply."""
        return LONG if self.steps >= LONG else SHORT


def list_live_arms(options: Options) -> Iterator[tuple[str, str, Inner]]:
    """Yields each real-clock arm's name, case and optimizer."""
    for case in options.cases:
        yield "streaming", case, arms.STREAMING[options.length]
        if case == "equal" and options.length == SHORT:
            yield "streaming, low b1", case, arms.LOW_B1


def measure_live(options: Options, sizes: Sizes, results: Results) -> Iterator[dict]:
    """Yields a row for each arm that runs by the real clock."""
    with contextlib.ExitStack() as stack:

        @functools.cache
        def get_testbed() -> Testbed:
            testbed = open_testbed(arms.PARAMETERS, STEP_S)
            return stack.enter_context(testbed)

        def train(case: str, run: GroupRun, has_curve: bool) -> dict:
            return get_testbed().run(CASES[case], sizes, run, has_curve)

        for arm, case, inner in list_live_arms(options):
            has_curve = case == "equal" and options.length == LONG
            runs = []
            for seed in options.seeds:
                run = GroupRun(seed, inner)
                compute = functools.partial(train, case, run, has_curve)
                runs.append(results.get((case, sizes, run), compute))
            yield summarize(arm, case, runs)


def measure_simulated(
    options: Options, sizes: Sizes, results: Results, live: dict
) -> Iterator[dict]:
    """Yields the rows of the opponents of a row of streaming gossip."""
    task = baselines.load_task(sizes)
    name = live["case"]
    steps = live["seconds"] / STEP_S

    def measure(arm: str, train: Any, count: int, has_curve: bool) -> dict:
        runs = [
            results.get(
                (arm, name, count, seed, train.args[1:]),
                functools.partial(follow, sizes, train(count, seed), count, has_curve),
            )
            for seed in options.seeds
        ]
        return summarize(arm, name, runs)

    for multiple in ALONE_MULTIPLES[options.length] if name == "equal" else ():
        setting = arms.ALONE[options.length]
        train = functools.partial(baselines.train_alone, task, *setting)
        count = round(multiple * steps)
        yield measure(f"alone, {multiple:g} x", train, count, has_curve=multiple == 1)
    if name in arms.DILOCO:
        train = functools.partial(
            baselines.train_streaming_diloco,
            task,
            *arms.DILOCO[name],
            link=arms.describe_link(CASES[name]),
        )
        yield measure("diloco", train, round(steps), has_curve=name == "equal")


def follow(
    sizes: Sizes,
    trajectory: Iterator[Callable[[], optax.Params]],
    steps: int,
    has_curve: bool,
) -> dict[str, Any]:
    """Trains in simulated time, and returns a result like that of a live group."""
    task = baselines.load_task(sizes)
    every = max(sizes.steps // CURVE_POINTS, 1)
    points = []
    for step, get_params in enumerate(trajectory, 1):
        if step == steps or (has_curve and step % every == 0):
            points.append((round(step * STEP_S, 2), task.loss([get_params()])))
    seconds, loss = points.pop()
    return {"seconds": seconds, "loss": loss, "curve": points}


def summarize(arm: str, case: str, runs: list[dict]) -> dict[str, Any]:
    """Returns the means over the seeds, followed by each seed's result."""
    return {
        "arm": arm,
        "case": case,
        "loss": round(statistics.fmean(run["loss"] for run in runs), 4),
        "seconds": round(statistics.fmean(run["seconds"] for run in runs), 2),
        "runs": runs,
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.islands.streaming"
    )
    if unknown := sorted({*options.cases} - {*CASES}):
        raise ConfigError(
            f"unknown case {unknown[0]!r}; choose from {', '.join(CASES)}"
        )
    namespaces.stop_on_signals()
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    use_compilation_cache()
    sizes = dataclasses.replace(arms.REPORT_SIZES, steps=options.steps)
    results = Results(options.out)
    rows = list(measure_live(options, sizes, results))
    for live in [
        row for row in rows if options.simulated and row["arm"] == "streaming"
    ]:
        rows += measure_simulated(options, sizes, results, live)
    settings = dataclasses.asdict(options)
    print_report({"benchmark": "islands_streaming", "options": settings, "rows": rows})


if __name__ == "__main__":
    run_main(main)
