"""Measures how often studies of a program without any effect claim one.

A history is a study and two continuations, and in every other one they share a holdout.
Each study makes random calls of the real tools, on a workspace in memory: it proposes,
repeats and amends plans, edits the program, tests the most favorable of its known seeds
again, and confirms tries. Half of its tests request all the alpha that is left.

python -m benchmarks.research.alpha_account --histories 1000
"""

import argparse
import contextlib
import dataclasses
import json
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import Any
from unittest import mock

import numpy as np

from benchmarks.common.report import print_report
from benchmarks.research.improvement_loop import ALPHA, make_context, resolve_arm
from jaxlab.research import continuation, improvement
from jaxlab.research.experimentation import (
    arms,
    preregistration,
    project_code,
    runner,
    runtime,
)
from jaxlab.research.statistics import analysis, history
from jaxlab.research.storage.journal import Event
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.rl.algorithm.intervals import wilson_interval

STUDIES, MOVES, ROWS = 3, 5, 30


class History:
    """A program whose settings only change its noise, and a user who studies it."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = np.random.default_rng(seed)
        self.has_holdout = seed % 2 == 1
        self.version = 0
        self.request: dict[str, Any] = {}
        """The arguments of the last proposed plan."""

    def sample_noise(self, *key: object) -> np.ndarray:
        """Returns standard normal values for the rows, which depend only on `key`."""
        seed = zlib.crc32(repr(key).encode())
        return np.random.default_rng([self.seed, seed]).normal(size=ROWS)

    def run_all(
        self, context: Context, number: int, plan: dict[str, Any], wanted: Sequence[Any]
    ) -> bool:
        """Replaces `runner.run_all`: writes the files of each run that has none."""
        workspace = context.workspace
        for _, arm, run in wanted:
            if workspace.exists(f"runs/{run}/result.json"):
                continue
            config = plan["resolved"][arm]["config"]
            losses = self.sample_noise(run)
            result: dict[str, Any] = {"status": "done"}
            if "holdout" in plan:  # its luck is the same for all seeds and studies
                losses = 0.1 * losses + self.sample_noise(config)
                text = json.dumps(losses.round(5).tolist())
                sha = workspace.write_text(f"runs/{run}/row_scores.json", text).sha256
                result["row_scores"] = {"sha256": sha, "count": ROWS, "ids": ""}
            row = json.dumps({"eval/loss": losses.mean()})
            workspace.write_text(f"runs/{run}/metrics.jsonl", row + "\n")
            workspace.write_json(f"runs/{run}/result.json", result)
            context.record("run_end", run=run, status="done")
        return True

    def open_study(self, past: Context | None) -> Context:
        """Returns a new study, with what `--past` would carry over."""
        options: dict[str, Any] = {"past": [], "taken_over": []}
        files = {}
        if past is not None:
            events = past.events()
            plans = preregistration.read_plans(past.workspace, events)
            summaries = continuation.summarize_plans(past.workspace, events, plans)
            options["past"] = [{"study": "", "notes": [], "plans": summaries}]
            contents = vars(past.workspace)["contents"]
            files = {k: v for k, v in contents.items() if k.startswith("runs/")}
            runs = {name.split("/")[1] for name in files}
            options["taken_over"] = [{"id": run, "study": ""} for run in sorted(runs)]
        keys = ("holdout", "rows") if self.has_holdout else ()
        context = make_context(files, [], keys)
        events = []

        def record(kind: str, /, **data: Any) -> Event:
            hash = str(self.rng.integers(2**62))
            events.append(Event(len(events), 0.0, "user", kind, data, hash, hash))
            return events[-1]

        options |= context.options
        record("study", question="Does x matter?", options=options)
        return dataclasses.replace(
            context, options=options, record=record, events=lambda: events
        )

    def make_move(self, context: Context) -> None:
        """Makes a random call, which may raise `ToolError`."""
        rng = self.rng
        move = rng.choice(["new", "repeat", "edit", "select", "amend", "confirm"])
        alpha = None
        if rng.random() < 0.5:
            alpha = preregistration.remaining_alpha(context) or None
        if move == "confirm":
            improvement.open_goal(context, "fit")
            x = int(rng.integers(10**6))
            tried = improvement.try_change(context, "An idea.", {"x": x}, parent=0)
            improvement.confirm(context, tried["try"], 0, 3, alpha)
            return
        plans = preregistration.read_plans(context.workspace, context.events())
        tests = [n for n, plan in plans.items() if "x1" in plan["runs"]]
        first = int(rng.integers(1, 40))
        seeds = list(range(first, first + 6))
        if move == "amend" and tests:
            changes = {"seeds": seeds, "looks": [6]}
            result = preregistration.amend_plan(context, tests[-1], "Why not?", changes)
        else:
            if move == "select" and tests:
                plan = plans[tests[-1]]
                (d,) = analysis.paired_differences(context.workspace, plan).values()
                seeds = [plan["seeds"][i] for i in np.argsort(d)[:3]]
                self.request = {"seeds": seeds}
            elif move == "new" or not self.request:
                looks = [[6], [3, 6], [5, 6]][rng.integers(3)]
                self.request = {"seeds": seeds, "looks": looks, "alpha": alpha}
            self.version += move == "edit"
            result = preregistration.propose_plan(
                context,
                "eval/loss",
                "lower",
                [
                    {"name": f"x{x}", "config": "fit", "overrides": {"x": x}}
                    for x in (1, 2)
                ],
                comparisons=[{"name": "x1_vs_x2", "weights": {"x1": 1, "x2": -1}}],
                **self.request,
            )
        if rng.random() < 0.8:
            runner.run_plan(context, result.value["plan"])

    @contextlib.contextmanager
    def patch_runs(self) -> Iterator[None]:
        """Makes the tools run this program."""
        with (
            mock.patch.object(runner, "run_all", self.run_all),
            mock.patch.object(arms, "resolve_arm", resolve_arm),
            mock.patch.object(preregistration, "_resolve_with_data", resolve_arm),
            mock.patch.object(
                preregistration, "plan_code_hash", lambda plan: str(self.version)
            ),
            mock.patch.object(project_code, "hash_projects", lambda plan: {}),
            mock.patch.object(runtime, "read_environment", lambda options, plan: {}),
        ):
            yield

    def iter_studies(self) -> Iterator[Context]:
        """Yields each study after its last move."""
        context = None
        with self.patch_runs():
            for _ in range(STUDIES):
                context = self.open_study(context)
                for _ in range(MOVES):
                    with contextlib.suppress(ToolError):
                        self.make_move(context)
                yield context


@dataclasses.dataclass(frozen=True)
class FinishedTest:
    """A plan that has had its last look."""

    alpha: float
    has_claim: bool


def list_tests(context: Context) -> list[FinishedTest]:
    """Returns a study's finished tests."""
    plans = preregistration.read_plans(context.workspace, context.events())
    tests = []
    for n, plan in plans.items():
        for verdict in history.plan_verdicts(context.workspace, plans, n).values():
            has_claim = verdict.found in ("higher", "lower")
            if has_claim or verdict.look == len(plan["looks"]) - 1:
                tests.append(FinishedTest(plan["alpha"], has_claim))
    return tests


def simulate_histories(count: int, seed: int = 0) -> dict[str, Any]:
    """Returns the claims and the most alpha lost, by study and by holdout."""
    groups: dict[str, list[list[FinishedTest]]] = {"studies": [], "holdouts": []}
    for number in range(seed, seed + count):
        simulated = History(number)
        studies = [list_tests(study) for study in simulated.iter_studies()]
        groups["studies"] += studies
        if simulated.has_holdout:
            groups["holdouts"].append([test for tests in studies for test in tests])
    summary = {}
    for name, rows in groups.items():
        claims = sum(any(test.has_claim for test in tests) for tests in rows)
        lost = [sum(t.alpha for t in tests if not t.has_claim) for tests in rows]
        summary[name] = {
            "count": len(rows),
            "tests": sum(map(len, rows)),
            "with a claim": claims,
            "interval": [round(end, 4) for end in wilson_interval(claims, len(rows))],
            "most alpha lost": round(max(lost), 9),
        }
    return summary


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--histories", type=int, default=200)
    parser.add_argument("--seed", type=int, default=10_000, help="of the first history")
    args = parser.parse_args()
    start = time.perf_counter()
    result = simulate_histories(args.histories, args.seed)
    setup = {"alpha": ALPHA, "seconds": round(time.perf_counter() - start, 1)}
    print_report(setup | result)


if __name__ == "__main__":
    main()
