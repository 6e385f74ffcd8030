"""Builds the result of `compare` from the runs of its two sides."""

import json
import math
from pathlib import Path

from jaxlab.research.comparison import merge, sides, summary
from jaxlab.research.comparison.sides import Side
from jaxlab.research.experimentation import overridden_edits
from jaxlab.research.patching import working_tree
from jaxlab.research.statistics import analysis, history, jumps, staged
from jaxlab.research.statistics.hypothesis_tests import Verdict
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.types import Json, ToolError


def are_identical(workspace: Workspace, plan: StoredPlan, count: int) -> bool:
    """Returns whether both sides have the same score and rows on the first seeds."""
    base, head = analysis.metric_by_arm(workspace, plan).values()
    rows = [
        [(analysis.read_result(workspace, run) or {}).get("row_scores") for run in runs]
        for runs in (runs[:count] for runs in plan["runs"].values())
    ]
    return bool((base == head)[:count].all()) and rows[0] == rows[1]


def check_testable(workspace: Workspace, plan: StoredPlan) -> None:
    """Raises `ToolError` if the test could not find a difference of any size."""
    scores = analysis.metric_by_arm(workspace, plan).values()
    statuses = analysis.run_statuses(workspace, plan).values()
    if any("diverged" in row for row in statuses):
        return
    if not plan.get("rows") and all(map(analysis.ignores_seed, scores)):
        raise ToolError(
            f"each side has the same {plan['metric']} with every seed, so a test would "
            "count one draw many times; make the program use its seed, or write `rows`"
        )
    if plan.get("rows") and not analysis.count_rows(workspace, plan):
        raise ToolError("the runs scored different rows; make them score the same ones")
    if obstacle := analysis.find_row_obstacle(workspace, plan):
        raise ToolError(obstacle)


def describe_identical(workspace: Workspace, plan: StoredPlan, count: int) -> Json:
    """Returns the result of a comparison whose first `count` seeds need no test."""
    return _describe_runs(workspace, plan, count) | {
        "verdict": summary.NO_DIFFERENCE,
        "difference": 0.0,
        "interval": [0.0, 0.0],
        "level": 1.0,
        "p": 1.0,
        "alpha": 0.0,
        "short_of": None,
        "warnings": [],
    }


def describe_test(
    workspace: Workspace, plan: StoredPlan, verdict: Verdict, count: int
) -> Json:
    """Returns the result of a test that has ended after `count` seeds."""
    result = _describe_runs(workspace, plan, count)
    outcome = verdict.found
    if outcome in ("higher", "lower"):
        outcome = "better" if outcome == plan["direction"] else "worse"
    short_of = None
    if outcome == "undecided":
        (differences,) = analysis.read_differences(workspace, plan).values()
        short_of = staged.find_shortage(differences, count, plan["alpha"])
    warnings = analysis.list_caveats(workspace, plan)
    if budget := history.budget_changes(workspace, plan):
        warnings.append(f"the commits have unequal budgets: {json.dumps(budget)}")
    if outcome == "better":
        scores = result["base"]["score"], result["head"]["score"]
        if not plan["resolved"]["base"]["program"].get("score"):
            warnings.append(
                "without a `score` command, HEAD computes its own metric; check that "
                "it has not changed how"
            )
        if jump := jumps.describe_jump(plan["metric"], *scores, gains=[]):
            warnings.insert(0, f"{jump}; check for a leak or a broken measurement")
    return result | {
        "verdict": outcome,
        "difference": analysis.round_metric(verdict.mean),
        "interval": [*map(analysis.round_metric, (verdict.low, verdict.high))],
        "level": verdict.level,
        "p": analysis.round_metric(verdict.p),
        "alpha": plan["alpha"],
        "short_of": short_of,
        "warnings": warnings,
    }


def _describe_runs(workspace: Workspace, plan: StoredPlan, count: int) -> Json:
    """Returns each side's mean score on the first seeds; None if a run diverged."""
    result: Json = {"metric": plan["metric"]}
    for side, scores in analysis.metric_by_arm(workspace, plan).items():
        mean = float(scores[:count].mean())
        result[side] = {"score": mean if math.isfinite(mean) else None}
    return result | {
        "data": history.describe_data(plan),
        "seeds": plan["seeds"][:count],
    }


def complete(
    result: Json, trees: merge.Trees, pair: tuple[Side, Side], require: str
) -> Json:
    """Adds the commits and what differs between their programs, and decides `ok`."""
    is_ok = result["verdict"] == "better"
    if require == "not-worse":
        is_ok = result["verdict"] != "worse" and result["head"]["score"] is not None
    old, new = (side.program.fields for side in pair)
    own = {
        "base": {"commit": trees.base} | result["base"],
        "head": {"commit": trees.head} | result["head"],
        "merged": trees.merged != trees.head,
        "trees": {"base": trees.base_tree, "head": trees.merged_tree},
        "settings": {name: x for name, x in new.items() if x != old.get(name)},
        "left_out": list_left_out(pair[1]),
    }
    return {"ok": is_ok, "verdict": result["verdict"]} | result | own


def list_left_out(head: Side) -> list[str]:
    """Returns the scorer's files that HEAD changes."""
    return [name for name, source in head.replaced.items() if source]


def describe_withheld(checkout: Path, side: Side) -> str:
    """Names the user's ignored files that a side's runs lack; "" if there are none."""
    if not (names := sides.list_withheld(checkout, side)):
        return ""
    return (
        f"runs lack the ignored {', '.join(names[:8])}; list data under `data` in "
        f"{side.program.path.name}, and build code by `setup`"
    )


def list_warnings(
    checkout: Path,
    clone: Path,
    trees: merge.Trees,
    pair: tuple[Side, Side],
    omitted: list[str],
) -> list[str]:
    """Returns the ways in which the trees may not have run as the user meant.

    `omitted` are the fields that the runs did not receive.
    """
    base, head = pair
    warnings = [describe_withheld(checkout, base)]
    if trees.is_ancestor:
        warnings.append("BASE contains HEAD, so nothing was merged; HEAD ran as it is")
    config = head.program.path.name
    fields = {k: v for k, v in head.program.fields.items() if k not in omitted}
    unchanged = [x for x in fields if fields[x] == base.program.fields.get(x)]
    lines = working_tree.compare_lines(
        lambda argv: merge.run_git(clone, *argv), trees.base, trees.merged
    )
    for name, file in overridden_edits.find_overridden(unchanged, lines).items():
        warnings.append(
            f"{file} seems to change the default of {name}, but runs receive "
            f"{name}={fields[name]}; change it under [fields] in {config}"
        )
    return [warning for warning in warnings if warning]
