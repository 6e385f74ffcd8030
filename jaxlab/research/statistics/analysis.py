"""Computes run statuses, metrics and verdicts from the files of a plan's runs.

A plan's looks are its interim analyses: the numbers of seeds at which it is tested.

*Rows* are the scores of single evaluation examples, which a program may report. A
plan's `rules` is the version of the statistical rules that it was registered with.
"""

import collections
import dataclasses
import json
import math
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from jaxlab.research.statistics import grouped, hypothesis_tests, row_scores, staged
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan

NON_FINITE = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}
FINAL_STATUSES = ("done", "failed", "diverged", "timeout")
_SEED_TOLERANCE = 1e-6
"""A relative spread up to this is roundoff: about 8 times float32's epsilon."""


def read_result(workspace: Workspace, run: str) -> dict[str, Any] | None:
    """Returns a run's `result.json`, or None if it has none yet."""
    path = f"runs/{run}/result.json"
    return workspace.read_json(path) if workspace.exists(path) else None


def has_finished(workspace: Workspace, run: str) -> bool:
    """Returns whether a run has a final status; cancelled runs can be restarted."""
    return (read_result(workspace, run) or {}).get("status") in FINAL_STATUSES


def final_metric(workspace: Workspace, run: str, metric: str) -> int | float | None:
    """Returns the last value of a metric in a run's `metrics.jsonl`, or None."""
    text = _read_metrics_text(workspace, run)
    end = text.rfind("\n")
    while end >= 0:  # backwards, since splitting a long file takes most of the time
        previous = text.rfind("\n", 0, end)
        if metric in (row := json.loads(text[previous + 1 : end])):
            return NON_FINITE.get(row[metric], row[metric])
        end = previous
    return None


def read_metrics(workspace: Workspace, run: str) -> list[dict[str, Any]]:
    """Returns the complete records of a run's `metrics.jsonl`, even while it runs."""
    records = map(json.loads, _read_metrics_text(workspace, run).split("\n")[:-1])
    return [{k: NON_FINITE.get(v, v) for k, v in row.items()} for row in records]


def _read_metrics_text(workspace: Workspace, run: str) -> str:
    """Returns `metrics.jsonl`; a record after the last newline is being written."""
    path = f"runs/{run}/metrics.jsonl"
    return workspace.read_text(path) if workspace.exists(path) else ""


def run_status(workspace: Workspace, plan: StoredPlan, run: str) -> str:
    """Returns the status in a run's result, or "planned" (no result) or "no metric"."""
    result = read_result(workspace, run)
    if result is None:
        return "planned"
    if result["status"] != "done":
        return result["status"]
    value = final_metric(workspace, run, plan["metric"])
    if value is None:
        return "no metric"
    return "done" if math.isfinite(value) else "diverged"


def run_statuses(workspace: Workspace, plan: StoredPlan) -> dict[str, list[str]]:
    """Returns the status of each of a plan's runs, by arm, in seed order."""
    return {
        arm: [run_status(workspace, plan, run) for run in runs]
        for arm, runs in plan["runs"].items()
    }


def metric_by_arm(workspace: Workspace, plan: StoredPlan) -> dict[str, np.ndarray]:
    """Returns each arm's final metric, float64[seeds]; NaN for unsuccessful runs."""
    table = {}
    for arm, runs in plan["runs"].items():
        table[arm] = np.full(len(runs), math.nan)
        for index, run in enumerate(runs):
            if run_status(workspace, plan, run) == "done":
                table[arm][index] = final_metric(workspace, run, plan["metric"])
    return table


def seeds_complete(workspace: Workspace, plan: StoredPlan) -> int:
    """Returns the number of leading seeds whose runs have finished in every arm."""
    by_arm = plan["runs"].values()
    done = [[has_finished(workspace, run) for run in runs] for runs in by_arm]
    incomplete = (i for i, row in enumerate(zip(*done, strict=True)) if not all(row))
    return next(incomplete, len(plan["seeds"]))


def completed_looks(workspace: Workspace, plan: StoredPlan) -> list[int]:
    """Returns the zero-based indices of the looks whose runs have all finished."""
    n_complete = seeds_complete(workspace, plan)
    return [k for k, n in enumerate(plan["looks"]) if n <= n_complete]


def paired_differences(workspace: Workspace, plan: StoredPlan) -> dict[str, np.ndarray]:
    """Returns each comparison's differences, float64[seeds]; NaN if a run failed."""
    table = metric_by_arm(workspace, plan)
    by_comparison = {}
    for c in plan["comparisons"]:
        arms = {arm: table[arm] for arm in c["weights"]}
        if c["scale"] == "log":
            with np.errstate(invalid="ignore", divide="ignore"):
                arms = {arm: np.log(v) for arm, v in arms.items()}
        d = hypothesis_tests.contrast(arms, c["weights"])
        d = np.where(np.isfinite(d), d, math.nan)
        is_unseeded = all(map(ignores_seed, arms.values())) and not plan.get("rows")
        if plan.get("rules", 1) >= 3 and is_unseeded:
            # Identical repeats have no variance, and would make any difference
            # significant. Only the first one counts.
            repeats = np.flatnonzero(np.isfinite(d))[1:]
            d[repeats] = math.nan
        by_comparison[c["name"]] = d
    return by_comparison


def describe_rows(workspace: Workspace, plan: StoredPlan) -> row_scores.Record:
    """Describes the rows that a plan tests on; {} if the runs scored different rows."""
    runs = [run for runs in plan["runs"].values() for run in runs if plan.get("rows")]
    records = [(read_result(workspace, run) or {}).get("row_scores") for run in runs]
    records = [record for record in records if record]
    kinds = {(r["count"], r["ids"], r.get("statistic", "mean")) for r in records}
    return records[0] if len(kinds) == 1 else {}


def describe_row_mismatch(workspace: Workspace, plan: StoredPlan) -> str:
    """Returns why the rows of a test's first seed cannot be paired, or ""."""
    counts = {}
    kinds = set()
    for arm, runs in plan["runs"].items() if plan.get("rows") else ():
        if record := (read_result(workspace, runs[0]) or {}).get("row_scores"):
            counts[arm] = record["count"]
            kinds.add((record["count"], record["ids"]))
    if len(kinds) < 2:
        return ""
    sizes = ", ".join(f"{arm} has {count}" for arm, count in counts.items())
    return f"the runs scored different rows ({sizes}); make them score the same ones"


def count_rows(workspace: Workspace, plan: StoredPlan) -> int:
    """Returns the number of rows that a plan tests on; 0 if its runs' rows differ."""
    return describe_rows(workspace, plan).get("count", 0)


def count_groups(workspace: Workspace, plan: StoredPlan) -> int:
    """Returns the number of groups that a plan tests on; 0 if its rows name none."""
    return describe_rows(workspace, plan).get("groups", 0)


def list_caveats(workspace: Workspace, plan: StoredPlan) -> list[str]:
    """Lists the limits of a test's result that follow from its data and its seeds."""
    caveats = []
    if "holdout" not in plan:
        caveats.append(
            "without a holdout, a gain may only fit the data that selected the tries"
        )
    if not plan.get("rows"):
        caveats.append(
            "without `rows`, the interval omits the sampling error of the data"
        )
    caveats += list_row_caveats(workspace, plan)
    for arm, values in metric_by_arm(workspace, plan).items():
        if ignores_seed(values):
            caveats.append(f"{arm} has the same score with every seed")
    return caveats


def list_row_caveats(workspace: Workspace, plan: StoredPlan) -> list[str]:
    """Lists a row test's assumptions, and any reason why it cannot be significant."""
    caveats = []
    if describe_rows(workspace, plan).get("groups") == 0:
        caveats.append(
            "the test assumes independent rows; if several rows share a user, patient "
            "or document, name it in a column `group`"
        )
    if obstacle := find_row_obstacle(workspace, plan):
        caveats.append(obstacle)
    return caveats


def find_row_obstacle(workspace: Workspace, plan: StoredPlan) -> str:
    """Returns why no difference can be significant on a plan's rows, or ""."""
    record = describe_rows(workspace, plan)
    if not row_scores.is_resampled(record):
        return ""
    unit = "group" if record["groups"] else "row"
    count = record["groups"] or record["count"]
    needed = grouped.count_groups_needed(plan["alpha"])
    if count < needed:
        return (
            f"too few {unit}s: with {count}, no difference can be significant at alpha "
            f"{plan['alpha']:g}; evaluate at least {needed}"
        )
    for sample in _row_differences(workspace, plan).values():
        is_grouped = isinstance(sample, grouped.GroupedSample)
        if is_grouped and not sample.take(sample.n).is_defined:
            return (
                f"without one of the {unit}s, {record['statistic']} is undefined, so "
                f"nothing was tested; each target must occur in several {unit}s"
            )
    return ""


def _row_differences(
    workspace: Workspace, plan: StoredPlan
) -> dict[str, np.ndarray | grouped.GroupedSample]:
    shared = describe_rows(workspace, plan)
    records = {
        run: (read_result(workspace, run) or {})["row_scores"]
        for runs in plan["runs"].values()
        for run in runs
        if shared and run_status(workspace, plan, run) == "done"
    }
    return row_scores.contrast_rows(
        workspace, plan["comparisons"], plan["runs"], records, shared
    )


def read_differences(
    workspace: Workspace, plan: StoredPlan
) -> Mapping[str, staged.Differences]:
    """Returns the differences that each comparison tests: of rows, if it has them."""
    if plan.get("rows"):
        return _row_differences(workspace, plan)
    return paired_differences(workspace, plan)


def ignores_seed(values: np.ndarray) -> bool:
    """Returns whether there are several finite values, equal up to roundoff."""
    finite = values[np.isfinite(values)]
    if len(finite) < 2:
        return False
    return bool(np.ptp(finite) <= _SEED_TOLERANCE * np.abs(finite).max())


def compute_verdicts(
    workspace: Workspace, plan: StoredPlan, taken: list[int] | None = None
) -> dict[str, hypothesis_tests.Verdict]:
    """Returns each comparison's verdict; empty for a pilot or before the first look.

    `taken` lists the looks to use (default: all completed ones). Runs after the look
    that settled everything, which another plan may have launched, are ignored.
    """
    if taken is None:
        taken = completed_looks(workspace, plan)
    if not taken or not plan["comparisons"]:
        return {}
    n_seeds = plan["looks"][taken[-1]]
    by_arm = run_statuses(workspace, plan)
    unstable = [
        c["name"]
        for c in plan["comparisons"]
        if any("diverged" in by_arm[arm][:n_seeds] for arm in c["weights"])
    ]
    # Only plans before format 4 can have both a margin and another scale.
    scales = {c["scale"] for c in plan["comparisons"]}
    margin = plan["min_effect"] if scales == {"linear"} else 0.0
    differences = read_differences(workspace, plan)
    if plan.get("staged"):
        return {
            name: staged.decide(sample, len(taken), plan["alpha"], name in unstable)
            for name, sample in differences.items()
        }
    return hypothesis_tests.decide(
        differences,
        plan["looks"],
        plan["alpha"],
        margin,
        plan["test"],
        taken,
        unstable,
        plan.get("rules", 1),
    )


def is_over(verdicts: Collection[hypothesis_tests.Verdict]) -> bool:
    """Returns whether a plan with these verdicts needs no further look."""
    is_final = any(isinstance(v, staged.StageVerdict) and v.is_final for v in verdicts)
    return is_final or hypothesis_tests.all_settled(verdicts)


def list_levels(plan: StoredPlan) -> list[float]:
    """Returns the significance level of each of a plan's looks."""
    if plan.get("staged"):
        return staged.list_levels(plan["looks"], plan["alpha"])
    return hypothesis_tests.look_levels(plan["looks"], plan["alpha"])


def is_better(plan: StoredPlan, verdict: hypothesis_tests.Verdict) -> bool | None:
    """Returns whether a comparison's positive side is better; None if no difference."""
    if verdict.found not in ("higher", "lower"):
        return None
    return verdict.found == plan["direction"]


def summarize(workspace: Workspace, plan: StoredPlan) -> dict[str, Any]:
    """Returns a plan's progress and verdicts as JSON."""
    counts: dict[str, dict[str, int]] = {}
    for arm, arm_statuses in run_statuses(workspace, plan).items():
        counts[arm] = {s: arm_statuses.count(s) for s in sorted(set(arm_statuses))}
    verdicts = compute_verdicts(workspace, plan)
    results = {
        name: {k: _to_json(v) for k, v in dataclasses.asdict(verdict).items()}
        for name, verdict in verdicts.items()
    }
    taken = len(completed_looks(workspace, plan))
    over = taken == len(plan["looks"]) or is_over(verdicts.values())
    return {
        "stage": plan["stage"],
        "runs": counts,
        "looks_taken": taken,
        "over": over,
        "verdicts": results,
    }


def summarize_briefly(workspace: Workspace, plan: StoredPlan) -> dict[str, Any]:
    """Returns a plan's run counts, each comparison's outcome and each arm's values."""
    full = summarize(workspace, plan)
    statuses = run_statuses(workspace, plan).values()
    counts = dict(collections.Counter(status for row in statuses for status in row))
    outcomes = {name: v["found"] for name, v in full["verdicts"].items()}
    summary = {name: full[name] for name in ("stage", "over")}
    summary |= {"runs": counts, "found": outcomes}
    n_seeds = max(plan["looks"][: full["looks_taken"]], default=0)
    table = {arm: v[:n_seeds] for arm, v in metric_by_arm(workspace, plan).items()}
    summary["values"] = {arm: [*map(round_metric, v)] for arm, v in table.items()}
    if all(map(ignores_seed, table.values())) and not plan.get("rows"):
        summary["warning"] = "the seed has no effect, so each arm is a single draw"
    return summary


def finite_or_none(value: float) -> float | None:
    """Returns a number for JSON, which has no NaN or infinity."""
    return float(value) if math.isfinite(value) else None


def round_metric(value: float) -> float | None:
    """Rounds to six significant digits, for display; None if it is not finite."""
    return float(f"{value:.6g}") if math.isfinite(value) else None


def _to_json(value: object) -> object:
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value
