"""Measures how often an improvement loop reports a gain on a fixed validation set.

Each loop calls the real `open`, `try` and `confirm`, on a workspace in memory; only the
runs are computed in this process. A run fits least squares to the 90 % of 200 training
rows that its seed selects, and is scored on the same 200 validation rows. The expected
loss is known exactly, so a reported gain is known to be true or false. The tries:

    noise       each adds a column of noise, which does slight harm
    harmless    each flips the sign of a fixed weight on noise, which changes the
                rows' losses but not the expected loss
    gain        as noise, but the middle try adds a real feature

`confirm` has its defaults, and tests the last incumbent or each kept try; see `RULES`.

python -m benchmarks.research.improvement_loop --loops 100 --tries 30
"""

import argparse
import dataclasses
import functools
import hashlib
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.research import improvement
from jaxlab.research.experimentation import (
    arms,
    preregistration,
    project_code,
    runner,
    runtime,
)
from jaxlab.research.statistics.attempts import fold_attempts
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.study_format import LATEST
from jaxlab.research.tool import Context
from jaxlab.research.types import Arm, Ref
from jaxlab.rl.algorithm.intervals import wilson_interval

ALPHA = 0.05
FEATURES, ROWS, HOLDOUT_ROWS = 5, 200, 1000
PLANTED_WEIGHT, NOISE_WEIGHT = 0.5, 0.1
RULES = {
    "same data": (),
    "holdout without rows": ("holdout",),
    "holdout": ("holdout", "rows"),
    "holdout, each try": ("holdout", "rows"),
}
"""The optional keys in the program file, for each way to confirm."""
parse_json = functools.lru_cache(1024)(json.loads)


@dataclasses.dataclass(frozen=True)
class MemoryWorkspace(Workspace):
    """A workspace whose files are a dictionary."""

    contents: dict[str, bytes] = dataclasses.field(default_factory=dict)

    def read_bytes(self, relative: str) -> bytes:
        """Reads a file."""
        return self.contents[relative]

    def read_json(self, relative: str) -> Any:
        """Reads a JSON file, which is parsed only once."""
        return parse_json(self.contents[relative])

    def exists(self, relative: str) -> bool:
        """Returns whether there is such a file."""
        return relative in self.contents

    def write_bytes(self, relative: str, body: bytes) -> Ref:
        """Writes a file."""
        self.contents[relative] = body
        return Ref("file", relative, hashlib.sha256(body).hexdigest())


def make_context(
    contents: dict[str, bytes], events: list[Event], keys: Sequence[str] = ()
) -> Context:
    """Returns the context of a study with copies of these files and events."""
    workspace, events = MemoryWorkspace(Path("/nowhere"), (), dict(contents)), [*events]

    def record(kind: str, /, **data: Any) -> Event:
        events.append(Event(len(events), 0.0, "loop", kind, data, "", ""))
        return events[-1]

    options = {
        "alpha": ALPHA,
        "protocol": LATEST.version,
        "led_by": "verbs",
        "keys": keys,
    }
    return Context(workspace, "", "", options, record, lambda: events, record, bool)


class Regression:
    """One loop's data and model."""

    def __init__(self, kind: str, seed: int, tries: int, holdout_rows: int) -> None:
        self.kind, self.truth = kind, np.r_[np.ones(FEATURES), np.zeros(tries)]
        self.truth[FEATURES + tries // 2] = PLANTED_WEIGHT * (kind == "gain")
        rng, self.splits = np.random.default_rng(seed), []
        for rows in (ROWS, ROWS, holdout_rows):
            x = rng.normal(size=(rows, len(self.truth)))
            self.splits.append((x, x @ self.truth + rng.normal(size=rows)))

    def fit(self, config: dict[str, Any], seed: int) -> np.ndarray:
        """Returns the weights of a run."""
        chosen = [int(name[1:]) for name in config if name[1:].isdigit()]
        (x, y), weights = self.splits[0], np.zeros(len(self.truth))
        if self.kind == "harmless":
            weights[FEATURES:] = NOISE_WEIGHT
            weights[chosen], chosen = -NOISE_WEIGHT, []
        columns = [*range(FEATURES), *chosen]
        rows = np.random.default_rng(seed).permutation(ROWS)[: ROWS * 9 // 10]
        weights[columns] = np.linalg.lstsq(x[rows][:, columns], y[rows])[0]
        return weights

    def excess_loss(self, config: dict[str, Any]) -> float:
        """Returns the loss on unlimited data above the optimum, over 20 seeds."""
        errors = [self.fit(config, seed) - self.truth for seed in range(100, 120)]
        return float(np.square(errors).sum(axis=1).mean())

    def run_all(
        self, context: Context, number: int, plan: dict[str, Any], wanted: Sequence[Any]
    ) -> bool:
        """Replaces `runner.run_all`: writes the files of each run that has none."""
        workspace = context.workspace
        for i, arm, run in wanted:
            if workspace.exists(f"runs/{run}/result.json"):
                continue
            resolved = plan["resolved"][arm]
            x, y = self.splits[2 if resolved.get("holdout") else 1]
            losses = (x @ self.fit(resolved["config"], plan["seeds"][i]) - y) ** 2
            row = json.dumps({"eval/loss": losses.mean()})
            workspace.write_text(f"runs/{run}/metrics.jsonl", row + "\n")
            result: dict[str, Any] = {"status": "done"}
            if plan.get("rows"):
                text = json.dumps(losses.round(5).tolist())
                sha = workspace.write_text(f"runs/{run}/row_scores.json", text).sha256
                result["row_scores"] = {"sha256": sha, "count": len(y), "ids": ""}
            workspace.write_json(f"runs/{run}/result.json", result)
            context.record("run_end", run=run, status="done")
        return True


def resolve_arm(arm: Arm, context: Context) -> dict[str, Any]:
    """Replaces `arms.resolve_arm`, without reading a program file."""
    program = {"metric": "eval/loss"} | dict.fromkeys(context.options["keys"], "")
    return {
        "config": {"type": arm.config, **arm.overrides},
        "data": None,
        "program": program,
    }


def simulate_loop(
    problem: Regression, name: str, rules: Sequence[str]
) -> dict[str, set[bool]]:
    """Runs one loop; returns, by rule, whether each gain that it reports is true."""
    context = make_context({}, [])
    context.record("study", question="Lower the loss.", options={})
    improvement.open_goal(context, name)
    for column in range(FEATURES, len(problem.truth)):
        improvement.try_change(context, f"Column {column}.", {f"c{column}": 1})
    attempts = fold_attempts(context.events())
    losses = {a.n: problem.excess_loss(a.overrides) for a in attempts if a.kept}
    kept = [*losses][1:]
    gains = {"keep or discard": [(n, 0) for n in kept[-1:]]}
    assert isinstance(context.workspace, MemoryWorkspace)
    for rule in rules:
        fork = make_context(
            context.workspace.contents, [*context.events()], RULES[rule]
        )
        # Halving leaves too little alpha for more than 15 tests.
        tests = [
            improvement.confirm(fork, n)
            for n in (kept[:15] if "each" in rule else kept[-1:])
        ]
        gains[rule] = [(t["attempt"], t["against"]) for t in tests if t["confirmed"]]
    return {
        rule: {losses[a] < losses[b] - 1e-9 for a, b in pairs}
        for rule, pairs in gains.items()
    }


def simulate_loops(
    kind: str,
    loops: int,
    tries: int,
    holdout_rows: int = HOLDOUT_ROWS,
    seed: int = 0,
    rules: Sequence[str] = (*RULES,),
) -> dict[str, Any]:
    """Returns the loops with a true and a false gain by rule, with 95% intervals."""
    results = []
    for number in range(seed, seed + loops):
        problem = Regression(kind, number, tries, holdout_rows)
        with (
            mock.patch.object(runner, "run_all", problem.run_all),
            mock.patch.object(arms, "resolve_arm", resolve_arm),
            mock.patch.object(preregistration, "_resolve_with_data", resolve_arm),
            mock.patch.object(preregistration, "plan_code_hash", lambda plan: "fixed"),
            mock.patch.object(project_code, "hash_projects", lambda plan: {}),
            mock.patch.object(runtime, "read_environment", lambda options, plan: {}),
        ):
            results.append(simulate_loop(problem, f"loop{number}", rules))
    summary: dict[str, Any] = {rule: {} for rule in results[0]}
    for rule, row in summary.items():
        for name in ("false", "true"):
            row[name] = sum((name == "true") in result[rule] for result in results)
            row[f"{name}, interval"] = [
                round(end, 3) for end in wilson_interval(row[name], loops)
            ]
    return summary


def main() -> None:
    """Prints the results as JSON, one line for each kind of try."""
    kinds = "noise", "harmless", "gain"
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=kinds, default=kinds)
    parser.add_argument("--rules", nargs="+", choices=RULES, default=[*RULES][:3])
    parser.add_argument("--loops", type=int, default=100)
    parser.add_argument("--tries", type=int, default=30)
    parser.add_argument("--holdout-rows", type=int, default=HOLDOUT_ROWS)
    parser.add_argument("--seed", type=int, default=10_000, help="of the first loop")
    args = vars(parser.parse_args())
    rows = []
    for kind in args.pop("kinds"):
        start, result = time.perf_counter(), simulate_loops(kind, **args)
        setup = {"kind": kind, "alpha": ALPHA}
        setup["seconds"] = round(time.perf_counter() - start, 1)
        rows.append(setup | result)
    print_report(args | {"kinds": rows})


if __name__ == "__main__":
    main()
