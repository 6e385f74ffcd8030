"""Measures held-out loss against time for data parallelism, DiLoCo, NoLoCo and islands.

    python -m benchmarks.noloco.time_to_loss > time_to_loss.json

Four workers train a byte-level GPT with jaxlab's optimizers, on one device. Time is
simulated (`support/clock.py`); `benchmarks.islands.links` checks it against real links.

The synchronous methods train on equally many tokens in every setting. Islands get a
deadline instead, at which their learning-rate schedule ends: DiLoCo's time, or half of
it with the slow worker. In the setting `three`, islands and DiLoCo train to that same
deadline without the slow worker.

Each method is tuned with the same number of trials, on `--tuning-seed` in the setting
`link`. Finished runs are kept in `--out`; delete it after changing the code.
"""

import dataclasses
import statistics
from collections.abc import Iterator
from typing import Any

from benchmarks.common.report import print_report
from benchmarks.noloco.support import clock, replay
from benchmarks.noloco.support.cache import load_or_run
from benchmarks.noloco.support.task import (
    WORKERS,
    HParams,
    Sizes,
    Task,
    train_data_parallel,
    train_replicas,
)
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.core.state import parameter_count
from jaxlab.errors import ConfigError
from jaxlab.system.flags import parse_options

METHODS = "dp", "diloco", "noloco", "islands"
SETTINGS = "link", "slow", "preempted", "three"
MARKS = 0.1, 0.2, 0.35, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0
"""Fractions of a run after which it is evaluated."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Held-out loss against simulated time, as JSON."""

    methods: tuple[str, ...] = METHODS
    """methods to compare"""
    settings: tuple[str, ...] = SETTINGS
    """equal workers, a slow one, preemptions, and training without the slow worker"""
    tune: bool = True
    """tune each method; otherwise all use the search's starting point"""
    seeds: tuple[int, ...] = (0, 1, 2)
    """reported seeds, for initialization, data order and pairing"""
    tuning_seed: int = 100
    """seed on which hyperparameters are chosen"""
    sizes: Sizes = Sizes()
    step_seconds: float = 0.2
    """simulated time of one worker's step"""
    mbit: float = 100.0
    """rate of each worker's link, in Mbit/s"""
    out: str = "runs/time_to_loss"
    """folder for finished runs"""


def build_cluster(setting: str, options: Options) -> clock.Cluster:
    """Returns the workers of a setting."""
    slowdowns = {"slow": (1.0, 1.0, 1.0, 4.0), "three": (1.0, 1.0, 1.0)}
    unit = options.sizes.steps * options.step_seconds / 12
    outages = clock.Outage(3, 2 * unit, 5 * unit), clock.Outage(1, 8 * unit, 11 * unit)
    return clock.Cluster(
        slowdowns.get(setting, (1.0,) * WORKERS),
        outages if setting == "preempted" else (),
        options.step_seconds,
        options.mbit,
    )


class Experiment:
    """Trains and times the runs."""

    def __init__(self, options: Options) -> None:
        self.options, self.task = options, Task(options.sizes)

    def time_steps(self, method: str, setting: str) -> list[clock.Step]:
        """Returns the steps of a synchronous method."""
        sizes, cluster = self.options.sizes, build_cluster(setting, self.options)
        period = 1 if method == "dp" else sizes.inner_steps
        sent = {n: self.task.bytes_sent(method, n) for n in (WORKERS - 1, WORKERS)}
        if setting != "three":
            return clock.time_steps(cluster, sizes.steps, period, sent)
        steps = clock.time_steps(cluster, 4 * sizes.steps, period, sent)
        count = sum(step.end <= self.deadline(setting) for step in steps)
        return steps[: count - count % period]

    def deadline(self, setting: str) -> float:
        """Returns the time at which islands finish."""
        if setting in ("slow", "three"):
            return self.time_steps("diloco", "slow")[-1].end / 2
        return self.time_steps("diloco", setting)[-1].end

    def run(
        self, method: str, setting: str, hparams: HParams, seed: int
    ) -> dict[str, Any]:
        """Returns a run's `seconds` and `loss` at each mark, and its `steps`."""
        options, task = self.options, self.task
        marks = MARKS[-1:] if seed == options.tuning_seed else MARKS
        inputs: dict[str, Any] = dict(
            method=method, hparams=hparams, seed=seed, marks=marks
        )
        inputs |= dataclasses.asdict(options.sizes)
        if method == "islands":
            cluster, deadline = build_cluster(setting, options), self.deadline(setting)
            inputs |= dict(cluster=dataclasses.asdict(cluster), deadline=deadline)
            return load_or_run(
                options.out,
                inputs,
                lambda: replay.train(task, hparams, seed, cluster, deadline, marks),
            )
        steps = self.time_steps(method, setting)
        workers = [step.workers for step in steps]
        at = [max(round(mark * len(steps)), 1) for mark in marks]
        if method == "dp":
            models = train_data_parallel(task, hparams, seed, len(steps))
        else:
            models = train_replicas(task, method, hparams, seed, workers)
            inputs["workers"] = [
                (i, n) for i, n in enumerate(workers) if i == 0 or n != workers[i - 1]
            ]
        losses = load_or_run(
            options.out,
            inputs | {"steps": len(steps)},
            lambda: {i: task.loss(x) for i, x in enumerate(models, 1) if i in at},
        )
        return {
            "seconds": [round(steps[i - 1].end, 2) for i in at],
            "loss": [losses[str(i)] for i in at],
            "steps": len(steps),
        }

    def tune(self, method: str) -> list[tuple[float, HParams]]:
        """Returns six trials of a coordinate search, as (final loss, values)."""
        trials: list[tuple[float, HParams]] = []

        def attempt(**changes: float) -> None:
            hparams = (min(trials)[1] if trials else HParams())._replace(**changes)
            run = self.run(method, "link", hparams, self.options.tuning_seed)
            trials.append((run["loss"][-1], hparams))

        def search(name: str, first: float, further: float, opposite: float) -> None:
            attempt(**{name: first})
            attempt(**{name: further if min(trials) == trials[-1] else opposite})

        attempt()
        lr = HParams().lr
        search("lr", lr / 1.5, lr / 2.25, 1.5 * lr)
        attempt(b1=0.9 if method == "dp" else 0.3)
        if method == "dp":  # it has no outer momentum
            lr = min(trials)[1].lr
            search("lr", 1.25 * lr, 2 * lr, 0.8 * lr)
        else:
            search("momentum", 0.75, 0.85, 0.4)
        return trials


def time_to_reach(run: dict[str, Any], target: float) -> float | None:
    """Returns when a run's loss first reaches `target`, interpolating linearly."""
    points = list(zip(run["seconds"], run["loss"], strict=True))
    for (t0, before), (t1, after) in zip(points[:1] + points, points, strict=False):
        if after <= target:
            fraction = (before - target) / (before - after) if before > after else 1
            return round(t0 + fraction * (t1 - t0), 2)
    return None


def summarize(runs: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yields a row per setting and method; targets are DiLoCo's losses, by seed."""
    targets = {
        (x["setting"], x["seed"]): x["loss"][-1]
        for x in runs
        if x["method"] == "diloco"
    }
    for setting, method in dict.fromkeys((x["setting"], x["method"]) for x in runs):
        own = [x for x in runs if (x["setting"], x["method"]) == (setting, method)]
        losses = [x["loss"][-1] for x in own]
        reference = "slow" if setting == "three" else setting
        yield {
            "setting": setting,
            "method": method,
            "seconds": round(statistics.mean(x["seconds"][-1] for x in own), 1),
            "loss": round(statistics.mean(losses), 4),
            "losses": losses,
            "seconds_to_diloco_loss": [
                time_to_reach(x, targets[reference, x["seed"]])
                for x in own
                if (reference, x["seed"]) in targets
            ],
        }


def main(arguments: list[str]) -> None:
    """Tunes, trains and prints JSON."""
    prog = "python -m benchmarks.noloco.time_to_loss"
    options = parse_options(Options, arguments, prog)
    for given, known in (options.methods, METHODS), (options.settings, SETTINGS):
        if unknown := sorted({*given} - {*known}):
            raise ConfigError(f"unknown {unknown[0]!r}; choose from {', '.join(known)}")
    if options.tuning_seed in options.seeds:
        raise ConfigError("--tuning-seed is one of --seeds; choose another")
    use_compilation_cache()
    experiment = Experiment(options)
    trials = {x: experiment.tune(x) for x in options.methods if options.tune}
    best = {method: min(rows)[1] for method, rows in trials.items()}
    runs = [
        {"setting": setting, "method": method, "seed": seed}
        | experiment.run(method, setting, best.get(method, HParams()), seed)
        for seed in options.seeds
        for setting in options.settings
        for method in options.methods
        if setting != "three" or method in ("diloco", "islands")
    ]
    report = {
        "benchmark": "noloco_time_to_loss",
        "options": dataclasses.asdict(options),
        "parameters": parameter_count(experiment.task.shapes),
        "bytes": {x: experiment.task.bytes_sent(x, WORKERS) for x in options.methods},
        "tuning": {
            method: [{"loss": loss} | hparams._asdict() for loss, hparams in rows]
            for method, rows in trials.items()
        },
        "summary": list(summarize(runs)),
        "runs": runs,
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
