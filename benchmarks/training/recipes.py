"""Held-out loss of `gpt_tiny` with each recipe, and the seconds that it takes.

    python -m benchmarks.training.recipes --parts tune --results recipes.json
    python -m benchmarks.training.recipes --results recipes.json

Each run is a new process of `jaxlab train` that finds its tokens, but compiles its
programs. `tune` scores on one half of the held-out text, and the rest on the other.

- `tune`: AdamW and Muon get grids of the same size, on seed 0.
- `race`: the best setting of each takes turns, on other seeds. The target is AdamW's
  final loss. Muon runs at several lengths, each with its own schedule, and its time to
  the target is interpolated between them, in the logarithm of the time.
- `options`: the config as it is, with an EMA and with experts, at equal tokens.
"""

import dataclasses
import itertools
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jax

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from jaxlab import data, training
from jaxlab.cli import run_main
from jaxlab.core.model import VariablesApply, build_model
from jaxlab.core.step import eval_step, mean_loss
from jaxlab.system.flags import parse_options
from jaxlab.training.inputs.held_out import select_held_out
from jaxlab.training.metrics import read_jsonl

GRIDS = {
    "adamw": [
        f"--optimizer.lr {lr} --optimizer.b1 {b1}"
        for lr, b1 in ((2.5e-3, 0.6), (5e-3, 0.6), (1e-2, 0.6), (5e-3, 0.9))
    ],
    "muon": [
        f"--optimizer muon --optimizer.lr {lr} --optimizer.options beta {beta}"
        for lr, beta in ((2.5e-3, 0.8), (5e-3, 0.8), (1e-2, 0.8), (5e-3, 0.95))
    ],
}
OPTIONS = {
    "plain": "--optimizer.lr 0.005 --optimizer.b1 0.6",  # the config's own
    "ema": "--ema 0.999",
    "one expert a token": "--model.experts 4 --model.experts-per-token 1",
    "two experts a token": "--model.experts 4 --model.experts-per-token 2",
}
Part = Literal["tune", "race", "options"]


@dataclasses.dataclass(frozen=True)
class Options:
    """Compares the trainer's recipes on gpt_tiny."""

    parts: tuple[Part, ...] = ("race", "options")
    """what to run; race also tunes"""
    tune_steps: int = 500
    """steps of each run in the grids"""
    steps: tuple[int, ...] = (500, 1000)
    """lengths of Muon's runs in the race; all other runs have the last"""
    seeds: tuple[int, ...] = (1, 2, 3)
    """seeds of the race"""
    option_seeds: tuple[int, ...] = (1,)
    """seeds of the options"""
    flags: str = ""
    """further flags of every run"""
    results: str = ""
    """file that keeps finished runs, so that the benchmark resumes"""


def train(flags: str, holdout: bool) -> dict[str, float]:
    """Runs the trainer; returns its seconds, and its loss on one half of the text."""
    cache = os.environ.get("JAXLAB_CACHE", "~/.cache/jaxlab")
    with tempfile.TemporaryDirectory() as folder:
        out = f"{folder}/run"
        command = [sys.executable, "-m", "jaxlab", "train", "gpt_tiny", *flags.split()]
        command += ["--out", out, "--data.cache", cache, "--sample.tokens", "0"]
        environment = os.environ | {"JAXLAB_CACHE": folder}
        start = time.monotonic()
        subprocess.run(command, env=environment, check=True, stdout=subprocess.DEVNULL)
        result = {"seconds": time.monotonic() - start, "loss": score(out, holdout)}
        rows = read_jsonl(Path(out, "metrics.jsonl"))
    for tag in ("time/step", "train/expert_load"):
        if values := [row[tag] for row in rows if tag in row]:
            result[tag] = statistics.median(values[len(values) // 2 :])
    return result


def score(out: str, holdout: bool) -> float:
    """Returns a run's loss on one half of the held-out text, or on the other."""
    trained = training.load_trained(out)
    run = trained.run
    tokens = training.load_tokens(run.data, run.data.corpus)
    half = select_held_out(tokens, 0.5, run.data.release, holdout).eval
    model = build_model(trained.model, trained.tokenizer.vocab_size)
    evaluate = jax.jit(partial(eval_step, apply=VariablesApply(model)))
    batches = data.eval_batches(half, length=run.seq_len, batch=run.batch_size)
    return mean_loss([evaluate(trained.params, batch) for batch in batches])[0]


def interpolate_seconds(runs: list[dict[str, float]], target: float) -> float | None:
    """Returns the seconds to a loss, from runs of growing length; None if none has it.

    If even the shortest run is below the target, its time is an upper bound.
    """
    if runs[0]["loss"] <= target:
        return runs[0]["seconds"]
    for short, long in itertools.pairwise(runs):
        if long["loss"] <= target:
            fraction = (short["loss"] - target) / (short["loss"] - long["loss"])
            growth = math.log(long["seconds"] / short["seconds"])
            return short["seconds"] * math.exp(fraction * growth)
    return None


def main(arguments: list[str]) -> None:
    """Runs the chosen parts, and prints the report."""
    options = parse_options(Options, arguments, "benchmarks.training.recipes")
    results = Results(options.results)

    def run(flags: str, steps: int, seed: int) -> dict[str, float]:
        flags = f"{flags} --steps {steps} --seed {seed} {options.flags}".strip()
        return results.get(flags, lambda: train(flags, holdout=seed != 0))

    report: dict[str, Any] = {}
    if {"tune", "race"} & {*options.parts}:
        report["tune"] = {
            name: {flags: run(flags, options.tune_steps, 0)["loss"] for flags in grid}
            for name, grid in GRIDS.items()
        }
    if "race" in options.parts:
        best = {name: min(x, key=x.__getitem__) for name, x in report["tune"].items()}
        report["race"] = {"settings": best}
        for seed in options.seeds:
            adamw = run(best["adamw"], options.steps[-1], seed)
            muon = [run(best["muon"], steps, seed) for steps in options.steps]
            report["race"][f"seed {seed}"] = {
                "adamw": adamw,
                "muon": muon,
                "muon's seconds": interpolate_seconds(muon, adamw["loss"]),
            }
    if "options" in options.parts:
        report["options"] = {
            name: [run(flags, options.steps[-1], x) for x in options.option_seeds]
            for name, flags in OPTIONS.items()
        }
    print_report(report, "optax")


if __name__ == "__main__":
    run_main(main)
