"""Summarizes an improvement loop for the dashboard: its tries, tests and alpha."""

import dataclasses
import functools
import json
from collections.abc import Sequence

from jaxlab.research.experimentation import preregistration
from jaxlab.research.experimentation.program_inputs import read_hashes
from jaxlab.research.review import old_scores
from jaxlab.research.statistics import alpha_spending, analysis
from jaxlab.research.statistics.attempts import Attempt, find_incumbent, fold_attempts
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.types import Json, ToolError


def describe_loop(ws: Workspace, events: Sequence[Event]) -> Json | None:
    """Returns a study's loop as JSON; None if it has no baseline yet."""
    if not any(event.kind == "try" for event in events):
        return None
    kinds = "plan", "amendment", "look", "try", "confirm", "data_change", "retract"
    last = next(event for event in reversed(events) if event.kind in kinds)
    return _describe_until(ws, last.i, last.hash)


@functools.lru_cache(maxsize=8)
def _describe_until(ws: Workspace, index: int, hash: str) -> Json:
    """Describes the loop at an event; cached, since a verdict may need resampling."""
    events = ws.read_events()[: index + 1]
    options = events[0].data["options"]
    attempts = fold_attempts(events)
    goal = [event.data for event in events if event.kind == "goal"][-1]
    changes = [event for event in events if event.kind == "data_change"]
    # A test whose failed runs were repeated has several events, and the last counts.
    tests = {event.data["plan"]: event for event in events if event.kind == "confirm"}
    loop = {
        "metric": goal["metric"],
        "direction": goal["direction"],
        "incumbent": find_incumbent(attempts).n,
        "tries": [_describe_try(attempt) for attempt in attempts],
        "tests": [
            test.data | {"stale": any(change.i > test.i for change in changes)}
            for test in tests.values()
        ],
        "data_changes": [change.data for change in changes],
        "alpha": alpha_spending.total_alpha(options),
        "alpha_left": None,
        "warnings": [],
    }
    try:
        plans = preregistration.read_plans(ws, events)
        for row, attempt in zip(loop["tries"], attempts, strict=True):
            row |= _compare_with_parent(ws, plans[attempt.plan], attempt, attempts)
        for test in loop["tests"]:
            test |= _measure_test(ws, plans[test["plan"]])
            # Only a try records a change, so an earlier test may have had the new data.
            if _has_same_data(plans[test["plan"]], plans[attempts[-1].plan]):
                test["stale"] = False
        holdout = alpha_spending.name_holdout(plans[attempts[0].plan])
        alpha = alpha_spending.total_alpha(options, holdout)
        loop["alpha_left"] = alpha_spending.remaining_alpha(ws, plans, alpha)
        loop["warnings"] = old_scores.list_warnings(ws)
    except ToolError as error:  # the journal alone still gives scores and verdicts
        loop["warnings"] = [f"some results cannot be read: {error}"]
    return loop


def _has_same_data(test: StoredPlan, pilot: StoredPlan) -> bool:
    """Returns whether an arm of a program had the same inputs in two plans."""
    for arm in test["resolved"].keys() & pilot["resolved"].keys():
        before, now = (read_hashes(plan["resolved"][arm]) for plan in (test, pilot))
        if before and before == now:
            return True
    return False


def _describe_try(attempt: Attempt) -> Json:
    """Returns a try with its settings as text, since JavaScript rounds integers."""
    return dataclasses.asdict(attempt) | {
        "settings": _format_settings(attempt.settings),
        "overrides": _format_settings(attempt.overrides),
    }


def _format_settings(settings: Json) -> list[str]:
    return [
        f"{name}={value if isinstance(value, str) else json.dumps(value)}"
        for name, value in settings.items()
        if name != "patch"
    ]


def _compare_with_parent(
    ws: Workspace, plan: StoredPlan, attempt: Attempt, attempts: Sequence[Attempt]
) -> Json:
    """Returns the difference from the parent's runs on the same seeds and data."""
    difference = None
    if attempt.parent is not None and attempt.score is not None:
        parent_scores = analysis.metric_by_arm(ws, plan)[attempts[attempt.parent].arm]
        difference = analysis.finite_or_none(attempt.score - parent_scores.mean())
    runs = plan["runs"][attempt.arm]
    results = [analysis.read_result(ws, run) or {} for run in runs]
    reasons = [result["reason"] for result in results if result.get("reason")]
    return {"difference": difference, "runs": runs, "reason": "".join(reasons[:1])}


def _measure_test(ws: Workspace, plan: StoredPlan) -> Json:
    """Returns a test's difference and interval, as `confirm` computes them."""
    design = {
        "alpha": plan["alpha"],
        "seeds": len(plan["seeds"]),
        "rows": analysis.count_rows(ws, plan),
        "groups": analysis.count_groups(ws, plan),
    }
    verdict = next(iter(analysis.compute_verdicts(ws, plan).values()), None)
    if verdict is None:  # its failed runs are being repeated
        return design
    return design | {
        "difference": analysis.finite_or_none(verdict.mean),
        "interval": [analysis.finite_or_none(x) for x in (verdict.low, verdict.high)],
        "level": analysis.finite_or_none(verdict.level),
        "caveats": analysis.list_row_caveats(ws, plan),
        "p": analysis.finite_or_none(verdict.p),
    }
