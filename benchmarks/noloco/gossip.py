"""Compares compressed gossip with its rivals, by held-out loss against bits sent.

    python -m benchmarks.noloco.gossip > gossip.json    # as root for `clock`; resumes

Replicas train a byte-level GPT on Python's standard library, on one device, since the
methods are synchronous and their losses do not depend on the links. Each contender gets
eight trials on a small model, with a seed and text for tuning only. Its best setting is
then confirmed with two new seeds. Gossip's defaults get no trials, and take data
parallelism's inner optimizer; one-bit DiLoCo takes MuLoCo's.

- `bits` trains a model of twice the width and a million parameters, at half the rate.
  Gossip does not steer there, and has trials of its own.
- `replicas` trains the small model with 4 and 16 replicas, each with the same batch.
  With sixteen, each contender gets four more trials, and MuLoCo four for its outer
  step.
- `large` trains the model of `bits` with sixteen replicas, on one seed. It takes an
  hour, and runs only on request.
- `clock` trains the small model in four processes on limited links, and needs an idle
  machine. Data parallelism gets the shortest run that reaches gossip's loss, with a
  schedule of that length.

A rival's trials include other ways to spend its bits. Gossip's vary only the inner
optimizer, since it derives its outer settings.

The links of `clock` have 10 Mbit/s and a round trip of 5 ms. The length of data
parallelism's run is a multiple of 50 steps.
"""

import contextlib
import dataclasses
import math
import statistics
from functools import cache, partial
from typing import Any, Literal, NamedTuple

from benchmarks.common.namespaces import stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.common.router import Links
from benchmarks.noloco.support import live, simulate
from benchmarks.noloco.support.arms import Arm, Rates, count_bits
from benchmarks.noloco.support.cache import load_or_run
from benchmarks.noloco.support.task import Sizes, Task
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

REPLICAS = 4
STEPS = 600
TUNING_SEED = 100
SEEDS = 11, 12
TUNING = Sizes(layers=2, width=48, corpus="stdlib", held_out=1024, scan=True)
SMALL = dataclasses.replace(TUNING, held_out_start=TUNING.held_out)
LARGE = dataclasses.replace(SMALL, layers=9, width=96)
START_LR = {"adamw": 6e-3, "muon": 1.8e-2}
LR_FACTOR = 1.5
LINKS = Links((10.0,) * REPLICAS, round_trip=0.005)
SHORTER_RUNS = range(200, STEPS + 1, 50)
"""The lengths among which data parallelism takes the first that matches gossip."""

Part = Literal["bits", "replicas", "large", "clock"]
Setting = dict[str, Any]
"""Fields of an `Arm` and of its `Rates`."""


class Contender(NamedTuple):
    """A method at a number of bits, with its trials."""

    start: Setting
    changes: list[Setting]
    """Three trials, of which each changes the best setting so far."""
    follows: str = ""
    """Another contender, whose inner optimizer it takes in place of any trials."""


INNER_CHANGES = [{"b1": 0.8}, {"b1": 0.6}]
"""The last two trials of every contender."""
NO_OUTER_CHANGES = [{"b1": 0.95}, {"lr_factor": 1.2}, {"lr_factor": 1 / 1.2}]
MULOCO_CHANGES = [{"outer_lr": x} for x in (1.3, 1.6, 2.0)]
MULOCO_CHANGES += [{"bits": 1, "interval": 18}]
"""Further trials with sixteen replicas, whose mean and two roundings shorten a step."""


def _muloco(interval: int) -> Contender:
    start = dict(method="muloco", interval=interval, outer_lr=0.9, momentum=0.6)
    one_bit = {"bits": 1, "interval": interval // 2}
    return Contender(start, [one_bit, {"momentum": 0.7}, {"outer_lr": 1.1}])


def _sparseloco(top_k: int, more_often: Setting) -> Contender:
    start = dict(method="sparseloco", interval=15, top_k=top_k)
    start |= dict(outer_lr=0.8, momentum=0.95)
    return Contender(start, [more_often, {"outer_lr": 0.6}, {"momentum": 0.85}])


def _gossip(bits: int, interval: int, **setting: Any) -> Contender:
    start = dict(method="gossip", bits=bits, interval=interval, **setting)
    return Contender(start, NO_OUTER_CHANGES)


CONTENDERS = {
    "data parallel": Contender({"method": "dp"}, NO_OUTER_CHANGES),
    "NoLoCo": Contender(
        dict(method="noloco", interval=50, outer_lr=0.7, momentum=0.5),
        [{"nesterov": True}, {"momentum": 0.3}, {"outer_lr": 0.9}],
    ),
    "SparseLoCo 0.1": _sparseloco(320, {"interval": 5, "top_k": 80}),
    "MuLoCo 0.1": _muloco(30),
    "SparseLoCo 0.03": _sparseloco(80, {"interval": 10, "top_k": 48}),
    "DiLoCo 0.1": Contender(dict(method="diloco", interval=18), [], "MuLoCo 0.1"),
    "unsteered gossip 0.1": _gossip(1, 10, steer=False),
    "unsteered gossip 0.03": _gossip(1, 30, steer=False),
    "unsteered gossip 2": _gossip(2, 1, steer=False),
    "gossip 0.1": _gossip(1, 10),
    "gossip 2": Contender(dict(method="gossip"), [], "data parallel"),
}
WITH_ADAMW = [
    "data parallel",
    "NoLoCo",
    "SparseLoCo 0.1",
    "unsteered gossip 0.1",
    "unsteered gossip 2",
]
ONLY_MUON = ["MuLoCo 0.1", "SparseLoCo 0.03", "unsteered gossip 0.03"]
ROWS = [(x, "muon") for x in WITH_ADAMW + ONLY_MUON]
ROWS += [(x, "adamw") for x in WITH_ADAMW]
SCALING = {
    ("data parallel", "muon"): (4, 16),
    ("gossip 2", "muon"): (4, 16),
    ("gossip 0.1", "muon"): (4, 16),
    ("MuLoCo 0.1", "muon"): (4, 16),
    ("DiLoCo 0.1", "muon"): (4, 16),
    ("data parallel", "adamw"): (4, 16),
    ("gossip 2", "adamw"): (4, 16),
}
"""The numbers of replicas of each row of `replicas`. SparseLoCo's all-gather would send
five times as much with sixteen as with four."""
LARGE_ROWS = [
    ("data parallel", "adamw"),
    ("gossip 2", "adamw"),
    ("unsteered gossip 2", "adamw"),
    ("MuLoCo 0.1", "muon"),
    ("DiLoCo 0.1", "muon"),
]


@dataclasses.dataclass(frozen=True)
class Options:
    """Held-out loss against bits and against time, as JSON."""

    parts: tuple[Part, ...] = ("bits", "replicas", "clock")
    """the measurements to take"""
    out: str = "runs/gossip_benchmark"
    """folder for finished runs"""


load_task = cache(Task)


def split_setting(setting: Setting) -> tuple[Arm, Rates]:
    """Returns the part of a setting that determines its program, and the rest."""
    arm = {name: x for name, x in setting.items() if name in Arm._fields}
    rates = {name: x for name, x in setting.items() if name not in Arm._fields}
    return Arm(**arm), Rates(**rates)


def train(
    out: str,
    sizes: Sizes,
    replicas: int,
    setting: Setting,
    seed: int,
    steps: int = STEPS,
) -> float:
    """Returns a run's final loss; infinity if it has diverged."""
    inputs = setting | dataclasses.asdict(sizes)
    inputs |= dict(replicas=replicas, steps=steps, seed=seed)
    arguments = load_task(sizes), *split_setting(setting), replicas, seed, steps
    loss = load_or_run(out, inputs, partial(simulate.train, *arguments))
    return loss if math.isfinite(loss) else math.inf


def change_setting(setting: Setting, change: Setting) -> Setting:
    """Returns a setting with these values, and its rate multiplied by `lr_factor`."""
    changed = setting | change
    changed["lr"] = round(changed["lr"] * changed.pop("lr_factor", 1), 5)
    return changed


def tune(out: str, name: str, inner: str, replicas: int = REPLICAS) -> Setting:
    """Returns a contender's best setting for 4 or 16 replicas."""
    contender = CONTENDERS[name]
    if contender.follows:
        other = tune(out, contender.follows, inner, replicas)
        return contender.start | {x: other[x] for x in {"inner", "lr", "b1"} & {*other}}
    score = partial(train, out, TUNING, replicas, seed=TUNING_SEED)

    def attempt(best: Setting, change: Setting) -> Setting:
        return min(best, change_setting(best, change), key=score)

    if replicas == REPLICAS:
        start = contender.start | {"inner": inner, "lr": START_LR[inner]}
        changes = contender.changes + INNER_CHANGES
    else:
        start = tune(out, name, inner)
        changes = [{"b1": 0.9 if start.get("b1", 0.9) < 0.9 else 0.8}]
        if start["method"] == "muloco":
            changes += MULOCO_CHANGES
    best = attempt(start, {"lr_factor": LR_FACTOR})
    best = attempt(best, {"lr_factor": 1 / LR_FACTOR if best is start else LR_FACTOR})
    for change in changes:
        best = attempt(best, change)
    return best


def confirm(
    out: str, name: str, inner: str, sizes: Sizes, replicas: int
) -> dict[str, Any]:
    """Returns a contender's setting, bits and losses on the reported seeds."""
    setting = change_setting(
        tune(out, name, inner, replicas), {"lr_factor": TUNING.width / sizes.width}
    )
    is_costly = replicas * sizes.width > 16 * TUNING.width
    seeds = SEEDS[:1] if is_costly else SEEDS
    losses = [train(out, sizes, replicas, setting, seed) for seed in seeds]
    sent = count_bits(split_setting(setting)[0], load_task(sizes).shapes, replicas)
    return {
        "name": name,
        "replicas": replicas,
        "setting": setting,
        "bits": round(sent, 4),
        "loss": round(statistics.mean(losses), 4),
        "losses": losses,
    }


def compare_by_clock(out: str) -> list[dict[str, Any]]:
    """Returns the seconds in which gossip and data parallelism reach the same loss."""
    gossip = tune(out, "gossip 0.1", "muon")
    parallel = tune(out, "data parallel", "muon")
    score = partial(train, out, SMALL, REPLICAS)
    runs = []
    for seed in SEEDS:
        target = score(gossip, seed)
        enough = (x for x in SHORTER_RUNS if score(parallel, seed, x) <= target)
        runs += [(gossip, seed, STEPS), (parallel, seed, next(enough, STEPS))]

    with contextlib.ExitStack() as stack:
        replicas = live.start_replicas(load_task(SMALL), LINKS)
        start = cache(lambda: stack.enter_context(replicas))

        def measure(setting: Setting, seed: int, steps: int) -> dict[str, Any]:
            inputs = {"setting": setting, "seed": seed, "steps": steps, "links": LINKS}
            arguments = *split_setting(setting), seed, steps
            return inputs | load_or_run(out, inputs, lambda: start()(*arguments))

        return [measure(*run) for run in runs]


def main(arguments: list[str]) -> None:
    """Takes the measurements, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.gossip")
    stop_on_signals()
    use_compilation_cache()
    out = options.out
    parts = {
        "bits": lambda: [confirm(out, *row, LARGE, REPLICAS) for row in ROWS],
        "replicas": lambda: [
            confirm(out, *row, SMALL, n)
            for row, sizes in SCALING.items()
            for n in sizes
        ],
        "large": lambda: [confirm(out, *row, LARGE, 16) for row in LARGE_ROWS],
        "clock": lambda: compare_by_clock(out),
    }
    report = {"benchmark": "gossip"}
    print_report(report | {name: parts[name]() for name in options.parts})


if __name__ == "__main__":
    run_main(main)
