"""Reconstructs a study's history: amendments, dropped arms, unused runs and budgets."""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.statistics import analysis, hypothesis_tests, matched_budget
from jaxlab.research.statistics.matched_budget import TOKEN_FIELDS
from jaxlab.research.storage.journal import Event, canonical_json
from jaxlab.research.storage.state import find_denials
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import EarlierStudy, Plans, StoredPlan
from jaxlab.research.tool import Context

TIME_TOLERANCE = 0.1
"""Relative tolerance when arms are compared at equal wall-clock time."""


def prior_knowledge(context: Context, plans: Plans, new: StoredPlan) -> dict[str, Any]:
    """Returns what is known when plan `new` is registered, which a paper must disclose.

    The keys are `runs` (the study's finished runs), `own` (those of them in `new`),
    `looks` (completed by the plan that it amends) and `studies` (earlier studies used).
    """
    workspace = context.workspace
    options = context.options
    own_runs = {run for runs in new["runs"].values() for run in runs}
    others = {r for p in plans.values() for runs in p["runs"].values() for r in runs}
    ended = {run for run in own_runs | others if analysis.has_finished(workspace, run)}
    old = plans.get(new["amends"] or 0)
    looks = len(analysis.completed_looks(workspace, old)) if old else 0
    studies = [_summarize_study(study, options) for study in options.get("past", ())]
    own = len(ended & own_runs)
    return {"runs": len(ended), "own": own, "looks": looks, "studies": studies}


def _summarize_study(
    study: Mapping[str, Any], options: Mapping[str, Any]
) -> dict[str, Any]:
    reused = [r["id"] for r in options["taken_over"] if r["study"] == study["study"]]
    notes = study["notes"]
    findings = [n["text"] for n in notes if n["type"] in ("finding", "negative")]
    names = "question", "verdicts", "code_hashes"
    copied = {name: study[name] for name in names if name in study}
    return copied | {"found": " ".join(findings), "runs": reused}


def load_plans(workspace: Workspace) -> Plans:
    """Returns every registered plan by number, including amended ones."""
    paths = [f for f in workspace.files("plans") if f.endswith(".json")]
    numbers = sorted(int(Path(path).stem) for path in paths)
    plans = {n: workspace.read_json(f"plans/{n}.json") for n in numbers}
    has_amendments = any(plan.get("amends") for plan in plans.values())
    return (
        mark_void(workspace, plans, workspace.read_events())
        if has_amendments
        else plans
    )


def find_denied_plans(events: Sequence[Event]) -> set[int]:
    """Returns the plans that the user denied before they had started any run."""
    started = {
        e.data["plan"] for e in events if e.kind == "run_start" and "plan" in e.data
    }
    return find_denials(events) - started


def mark_void(workspace: Workspace, plans: Plans, events: Sequence[Event]) -> Plans:
    """Marks the denied amendments of finished plans, whose results thus stand."""
    amendments = {n: plan["amends"] for n, plan in plans.items() if plan["amends"]}
    denied = find_denied_plans(events) if amendments else set()
    plans = dict(plans)
    for n in sorted(denied & amendments.keys(), reverse=True):
        if amendment_of(plans, n) is None:
            plans[n] = plans[n].copy()
            plans[n]["void"] = _has_result(workspace, plans, amendments[n], denied)
    return plans


def _has_result(workspace: Workspace, plans: Plans, n: int, denied: set[int]) -> bool:
    """Returns whether plan `n` is over, or the one before it if `n` was denied."""
    if n in denied and (earlier := plans[n]["amends"]):
        return _has_result(workspace, plans, earlier, denied)
    return analysis.summarize(workspace, plans[n])["over"]


def fact_specs(
    workspace: Workspace, plans: Plans, n: int
) -> list[tuple[str, dict[str, Any]]]:
    """Returns (operation, selector) for each fact that discloses a plan's history."""
    plan = plans[n]
    specs = []
    for arm in plan["runs"]:
        if arm in dropped_arms(plans, n) or unused_runs(workspace, plans, n, arm):
            specs += [("left_out", {"arm": arm}), ("settings", {"arm": arm})]
    if "before" not in plan:
        return specs
    specs += [("made", {}), *(("before", {"part": p}) for p in ("runs", "own"))]
    if plan["amends"] is not None:
        specs.append(("changed", {}))
    for i, study in enumerate(plan["before"]["studies"]):
        parts = "question", "found", "runs", *name_verdicts(study)
        specs += [("study", {"i": i, "part": part}) for part in parts]
    resource = matched_budget.matched_resource(plan["question"])
    if resource is not None:
        specs += [("measured", {"arm": arm, "what": resource}) for arm in plan["runs"]]
    return specs


def name_verdicts(study: EarlierStudy) -> dict[str, str]:
    """Returns an earlier study's verdicts, by the last part of their facts' ids."""
    return {f"verdict{i}": x for i, x in enumerate(study.get("verdicts", ()), 1)}


def amendment_of(plans: Plans, n: int) -> StoredPlan | None:
    """Returns the amendment that replaced plan `n`, or None if the plan is active."""
    amendments = (plan for plan in plans.values() if plan["amends"] == n)
    return next((plan for plan in amendments if not plan.get("void")), None)


def plan_verdicts(
    workspace: Workspace, plans: Plans, n: int
) -> dict[str, hypothesis_tests.Verdict]:
    """Returns a plan's verdicts; for an amended plan, as of the amendment.

    Later plans may have completed its other runs since.
    """
    taken = analysis.completed_looks(workspace, plans[n])
    new = amendment_of(plans, n)
    if new is not None and "before" in new:
        taken = taken[: new["before"]["looks"]]
    return analysis.compute_verdicts(workspace, plans[n], taken)


def finished_runs(workspace: Workspace, plans: Plans) -> set[str]:
    """Returns the ids of all the study's runs that have a result, of any status."""
    runs = {run for p in plans.values() for row in p["runs"].values() for run in row}
    return {run for run in runs if analysis.read_result(workspace, run)}


def unused_runs(workspace: Workspace, plans: Plans, n: int, arm: str) -> list[str]:
    """Returns the finished runs of `arm` that an amendment of plan `n` has left unused.

    A run is unused if no active plan, and no plan after `n`, includes it. The list is
    empty if plan `n` was not amended.
    """
    others = [p for m, p in plans.items() if m > n or amendment_of(plans, m) is None]
    if amendment_of(plans, n) is None:
        return []
    used = {run for p in others for runs in p["runs"].values() for run in runs}
    arm_runs = dict.fromkeys(plans[n]["runs"][arm])
    return [r for r in arm_runs if r not in used and analysis.read_result(workspace, r)]


def dropped_arms(plans: Plans, n: int) -> list[str]:
    """Returns an amended plan's arms whose configs are in no active or later plan."""
    if amendment_of(plans, n) is None:
        return []
    others = [p for m, p in plans.items() if m > n or amendment_of(plans, m) is None]
    kept = {_config_key(plan, arm) for plan in others for arm in plan["resolved"]}
    return [a for a in plans[n]["resolved"] if _config_key(plans[n], a) not in kept]


def _config_key(plan: StoredPlan, arm: str) -> str:
    resolved = dict(plan["resolved"][arm])
    if "folder" in resolved.get("snapshot", {}):
        # An arm stays the same if the agents take or revise the snapshot of its code.
        snapshot = resolved.pop("snapshot")
        if program := resolved.get("program"):
            file = program["file"].replace(snapshot["tree"], snapshot["root"])
            program = {name: x for name, x in program.items() if name != "out"}
            resolved |= {"program": program | {"file": file}, "outputs": None}
    return canonical_json(resolved | {"config": resolved["config"] | {"seed": 0}})


def format_overrides(plan: StoredPlan, arm: str) -> str:
    """Formats an arm's overrides, or its config's name if it has none."""
    spec = next(a for a in plan["arms"] if a["name"] == arm)
    assignments = [f"{name}={value}" for name, value in spec["overrides"].items()]
    return ", ".join(assignments) or Path(spec["config"]).stem


def passes_seed(plan: StoredPlan) -> bool:
    """Returns whether a plan's runs receive their seed, which a program may decline."""
    programs = [arm["program"] for arm in plan["resolved"].values() if "program" in arm]
    return all("{seed}" in " ".join(x.get("words", ["{seed}"])) for x in programs)


def describe_data(test: StoredPlan) -> str:
    """Returns the words that say what a test's result rests on."""
    runs = "fresh seeds" if passes_seed(test) else "repeated runs"
    if "holdout" in test:
        return f"on {runs} and the holdout"
    # This names no data, since a program may draw its data from the seed.
    return f"on {runs}, without a holdout"


def describe_amendment(old: StoredPlan, new: StoredPlan) -> str:
    """Describes how an amendment differs from the plan that it replaces."""
    changes = []
    for arm in dict.fromkeys([*old["resolved"], *new["resolved"]]):
        if arm not in new["resolved"]:
            changes.append(f"without {arm}")
        elif arm not in old["resolved"]:
            changes.append(f"with {arm} ({format_overrides(new, arm)})")
        elif _config_key(old, arm) != _config_key(new, arm):
            before = format_overrides(old, arm)
            now = format_overrides(new, arm)
            changes.append(f"{arm} has {now}, not {before}")
    tests = [{c["name"]: c["weights"] for c in p["comparisons"]} for p in (old, new)]
    if tests[0] != tests[1]:
        changes.append(f"comparisons {_join(tests[1])}, not {_join(tests[0])}")
    for name in ("seeds", "looks"):
        if old[name] != new[name]:
            changes.append(f"{name} {_join(new[name])}, not {_join(old[name])}")
    for name, label in (
        ("min_effect", "smallest effect that matters"),
        ("alpha", "alpha"),
    ):
        if old[name] != new[name] and tests[1]:
            changes.append(f"{label} {new[name]:.3g}, not {old[name]:.3g}")
    if old["limits"] != new["limits"]:
        changes.append("limits of the runs")
    if old["code_hash"] != new["code_hash"]:
        is_same = old.get("environment") == new.get("environment")
        cause = "the code" if is_same else "the environment"
        changes.append(f"{cause}, so that all runs were made anew")
    for arm in old["resolved"].keys() & new["resolved"].keys():
        before, now = (plan["resolved"][arm] for plan in (old, new))
        if "outputs" in before and before["data"] != now["data"]:  # a program's hashes
            return "; ".join([*changes, "the data, so that all runs were made anew"])
    return "; ".join(changes)


def _join(items: Iterable[object]) -> str:
    return " ".join(map(str, items)) or "none"


def successful_runs(workspace: Workspace, plan: StoredPlan, arm: str) -> list[str]:
    """Returns the ids of an arm's successful runs."""
    runs = plan["runs"][arm]
    return [run for run in runs if analysis.run_status(workspace, plan, run) == "done"]


def _read_count(result: Mapping[str, Any], *units: str) -> float | None:
    """Returns the total of a unit that a program logged, or else had as a field."""
    budget = {name.lower(): value for name, value in result.get("budget", {}).items()}
    total = r"((n|num|max|total|train|training|global)[/_-])*"
    pattern = rf"{total}({'|'.join(units)})(ation)?s?"
    names = sorted(
        (n for n in budget if re.fullmatch(pattern, n)),
        key=lambda n: (n.endswith("s"), n),
    )
    return budget[names[0]] if names else None


def mean_usage(
    workspace: Workspace, plan: StoredPlan, arm: str, resource: str
) -> float | None:
    """Returns an arm's mean steps, tokens or seconds per run, as `resource` selects.

    Returns None if no run succeeded or the runs do not log their steps.
    """
    run_ids = successful_runs(workspace, plan, arm)
    results = [analysis.read_result(workspace, run) or {} for run in run_ids]
    config = plan["resolved"][arm]["config"]
    fields = TOKEN_FIELDS if resource in ("tokens", "compute") else ()
    if resource == "time":
        usages = [result.get("seconds") for result in results]
    elif workspace.format.measures_budgets and "program" in plan["resolved"][arm]:
        # In a program's metrics, `step` may only number the records.
        usages = [_read_count(result, "step", "iter") for result in results]
        tokens = [_read_count(result, "token") for result in results]
        if fields and (None not in tokens or not config.keys() & set(fields)):
            usages = tokens
            fields = ()
    else:
        rows = [analysis.read_metrics(workspace, run) for run in run_ids]
        usages = [row[-1].get("step") if row else None for row in rows]
    if not usages or None in usages:
        return None
    sizes = [config.get(name, 1) for name in fields]
    return float(math.fsum(filter(None, usages)) / len(usages) * math.prod(sizes))


def budget_changes(
    workspace: Workspace, plan: StoredPlan
) -> dict[str, dict[str, float]]:
    """Returns each arm's mean steps, tokens or epochs, for those that differ.

    A program's come from its fields and its output; see `metric_parsers.read_budget`.
    """
    table: dict[str, dict[str, float]] = {}
    for arm, resolved in plan["resolved"].items():
        runs = successful_runs(workspace, plan, arm)
        budgets = [
            (analysis.read_result(workspace, r) or {}).get("budget", {}) for r in runs
        ]
        if "program" not in resolved:
            names = ["steps", "tokens"] if "length" in resolved["config"] else ["steps"]
            budgets = [{name: mean_usage(workspace, plan, arm, name) for name in names}]
        for name in sorted({name for budget in budgets for name in budget}):
            if values := [
                v for budget in budgets if (v := budget.get(name)) is not None
            ]:
                table.setdefault(name, {})[arm] = math.fsum(values) / len(values)
    return {name: row for name, row in table.items() if len(set(row.values())) > 1}


def budget_mismatch(
    workspace: Workspace, plan: StoredPlan, resource: str
) -> str | None:
    """Describes the arms whose budgets do not match, or returns None if all do."""
    by_arm = {arm: mean_usage(workspace, plan, arm, resource) for arm in plan["runs"]}
    usage = {arm: value for arm, value in by_arm.items() if value is not None}
    if not usage:
        return None
    low = min(usage, key=lambda x: usage[x])
    high = max(usage, key=lambda x: usage[x])
    least = usage[low]
    most = usage[high]
    if most <= least * (1 + (TIME_TOLERANCE if resource == "time" else 1e-9)):
        return None
    return f"at equal {resource}, {low} took {least:.6g} and {high} {most:.6g}"
