"""Measures the type I error rate and power of a study's whole decision procedure.

Each simulated study goes from question to verdict with the real tools: pilot, sample
size, interim analyses, Holm's correction and follow-up. A run is a sample from a normal
distribution instead of a training job.

    null       two arms that differ only in their noise
    sweep      four equivalent values: three comparisons, and a follow-up whenever the
               best appears to be at the edge (half of the time)
    planted    two arms that differ by the minimum effect size, with the number of seeds
               that the pilot predicts for a power of 0.9

python -m benchmarks.research.error_rates --studies 200

Plans understate their power, because they use the pilot's upper 80 % bound on the
standard deviation.
"""

import argparse
import json
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.research.experimentation import arms, preregistration, runner, worker
from jaxlab.research.ideation import next_plan, question_parser
from jaxlab.research.statistics import analysis
from jaxlab.research.tool import Context
from jaxlab.research.types import Arm
from jaxlab.rl.algorithm.intervals import wilson_interval
from tests.research.support.study import FIELDS, study, write_config

NOISE, EFFECT = 0.01, 0.02


class SimulatedExecutor:
    """An executor whose runs finish at once, with loss = level + shared + own noise."""

    def start(self, folder: Path) -> None:
        """Samples the run's loss and writes its result."""
        spec = json.loads((folder / "spec.json").read_text())
        config = spec["config"]
        own = np.random.default_rng([config["study"], config["seed"], config["arm"]])
        common = np.random.default_rng([config["study"], config["seed"]])
        loss = config["level"] + 0.05 * common.normal() + NOISE * own.normal()
        row = {"step": config["steps"], "eval/loss": loss}
        (folder / "metrics.jsonl").write_text(json.dumps(row) + "\n")
        worker.write_result(folder, spec, time.time(), "done", "", 0, 0, 0.0)

    def running(self, folder: Path) -> bool:
        """Returns False: runs finish in `start`."""
        return False

    def end(self, folder: Path) -> None:
        """Does nothing."""


def fake_resolve_arm(arm: Arm, context: Context) -> dict[str, Any]:
    """Replaces `arms.resolve_arm`, without starting a trainer."""
    fields = {"study": context.options["study"], "arm": 0, "level": 2.0, "steps": 3}
    return {"config": {"seed": 0, **fields, **arm.overrides}, "data": "none"}


def simulate_study(kind: str, number: int, folder: Path) -> dict[str, Any]:
    """Simulates one study and returns its verdicts and sizes."""
    config = write_config(folder, "base")
    options: dict[str, Any] = {
        "configs": [config],
        "config": config,
        "study": number,
        "min_effect": EFFECT,
    }
    if kind == "sweep":
        options["sweep"] = "arm=1,2,3,4"
        question = "Which?"
    else:
        level = 2.0 + (EFFECT if kind == "planted" else 0.0)
        question = f"does {config} with arm=1 match {config} with arm=2, level={level}?"
    with study(folder / "ws", question, **options) as context:
        runs = 0
        while (step := next_plan.follow_up(context, register_plan=True)) is not None:
            value = step.value if hasattr(step, "value") else step
            if value["next"] == "none":
                break
            runner.run_plan(context, value["plan_number"])
        outcomes, sizes, powers, stages = [], [], [], []
        for n, plan in preregistration.active_plans(
            context.workspace, context.events()
        ).items():
            verdicts = analysis.compute_verdicts(context.workspace, plan)
            outcomes += [v.found for v in verdicts.values()]
            runs += (
                sum(e.kind == "run_start" for e in context.events()) if n == 1 else 0
            )
            stages.append(plan["stage"])
            if plan["stage"] == "confirmatory":
                sizes.append(len(plan["seeds"]))
                powers.append(plan["power"])
    return {
        "found": outcomes,
        "runs": runs,
        "size": sizes[0],
        "power": powers[0],
        "stages": stages,
    }


def simulate_studies(kind: str, studies: int) -> dict[str, Any]:
    """Simulates many studies of one kind and returns their statistics."""
    results = []
    with (
        mock.patch.object(runner, "make_executor", lambda options: SimulatedExecutor()),
        mock.patch.object(preregistration, "resolve_arm", fake_resolve_arm),
        mock.patch.object(question_parser, "resolve_arm", fake_resolve_arm),
        mock.patch.object(arms, "code_fingerprint", lambda trainer: "fixed"),
        mock.patch.object(runner, "POLL_SECONDS", 0.0),
    ):
        for number in range(studies):
            with tempfile.TemporaryDirectory() as name:
                results.append(simulate_study(kind, number, Path(name)))
    claims = sum(any(f in ("higher", "lower") for f in t["found"]) for t in results)
    outcomes = [f for t in results for f in t["found"]]
    return {
        "studies": studies,
        "with a claim of difference": claims,
        "share": claims / studies,
        "interval": [round(end, 4) for end in wilson_interval(claims, studies)],
        "found": {f: outcomes.count(f) for f in sorted(set(outcomes))},
        "seeds, median": float(np.median([t["size"] for t in results])),
        "power stated, mean": float(np.mean([t["power"] for t in results])),
        "runs, median": float(np.median([t["runs"] for t in results])),
        "with a follow-up": sum("follow-up" in t["stages"] for t in results),
    }


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--studies", type=int, default=100)
    parser.add_argument("--kinds", nargs="+", default=["null", "sweep", "planted"])
    args = parser.parse_args()
    start = time.perf_counter()
    result = {kind: simulate_studies(kind, args.studies) for kind in args.kinds}
    setup = {"alpha": 0.05, "noise": NOISE, "effect": EFFECT, "fields": len(FIELDS)}
    setup["seconds"] = round(time.perf_counter() - start, 1)
    print_report(setup | result)


if __name__ == "__main__":
    main()
