"""Summarizes the agents' plans for the dashboard: each arm's metric, and the tests."""

import functools
import math
from collections.abc import Sequence
from typing import TypedDict

from jaxlab.research.statistics import analysis, history
from jaxlab.research.statistics.hypothesis_tests import Verdict
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans, StoredComparison, StoredPlan
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import facts, figures


class Answer(TypedDict):
    """The verdict of one comparison, as the two halves of a sentence."""

    claim: str
    evidence: str
    decided: bool


class ArmSummary(TypedDict):
    """An arm, with the final metric of its successful runs."""

    name: str
    settings: str
    runs: list[str]
    values: list[float]


class PlanSummary(TypedDict):
    """A plan's results so far."""

    n: int
    stage: str
    amended: bool
    metric: str
    direction: str
    axis: str
    """The x-axis of its curves."""
    arms: list[ArmSummary]
    answers: list[Answer]


def summarize_plans(ws: Workspace, events: Sequence[Event]) -> list[PlanSummary]:
    """Returns the plans, except denied ones and those of `tries.describe_loop`."""
    kinds = "plan", "amendment", "run_end", "look"
    changes = [event.hash for event in events if event.kind in kinds]
    in_loop = frozenset(e.data["plan"] for e in events if e.kind in ("try", "confirm"))
    omitted = in_loop | history.find_denied_plans(events)
    try:
        return _summarize_at(ws, changes[-1], omitted) if changes else []
    except ToolError, KeyError, ValueError:  # `verify` names the corrupt file
        return []


@functools.lru_cache(maxsize=8)
def _summarize_at(
    ws: Workspace, hash: str, omitted: frozenset[int]
) -> list[PlanSummary]:
    """Summarizes the plans at an event; cached, since a verdict may need resampling."""
    ws = facts.CachedWorkspace(ws)
    plans = history.load_plans(ws)
    return [_summarize_plan(ws, plans, n) for n in plans if n not in omitted]


def _summarize_plan(ws: Workspace, plans: Plans, n: int) -> PlanSummary:
    plan = plans[n]
    values = analysis.metric_by_arm(ws, plan)
    verdicts = history.plan_verdicts(ws, plans, n)
    tested = [c for c in plan["comparisons"] if c["name"] in verdicts]
    arms = [
        ArmSummary(
            name=name,
            settings=history.format_overrides(plan, name),
            runs=plan["runs"][name],
            values=[float(value) for value in values[name] if math.isfinite(value)],
        )
        for name in (arm["name"] for arm in plan["arms"])
    ]
    return PlanSummary(
        n=n,
        stage=plan["stage"],
        amended=history.amendment_of(plans, n) is not None,
        metric=plan["metric"],
        direction=plan["direction"],
        axis=figures.select_axis(ws, plan),
        arms=arms,
        answers=[describe_verdict(plan, c, verdicts[c["name"]]) for c in tested],
    )


def describe_verdict(
    plan: StoredPlan, comparison: StoredComparison, verdict: Verdict
) -> Answer:
    """Returns a test's verdict in words, with its confidence interval."""
    weights = {arm: weight for arm, weight in comparison["weights"].items() if weight}
    metric = plan["metric"]
    found = verdict.found
    if sorted(weights.values()) == [-1, 1]:
        b, a = (f"“{arm}”" for arm in sorted(weights, key=weights.__getitem__))
        quality = "better" if found == plan["direction"] else "worse"
        estimate = "log ratio" if comparison["scale"] == "log" else "difference"
        claim = {
            "equivalent": f"{a} and {b} are equivalent in {metric}",
            "undecided": f"No difference in {metric} is shown between {a} and {b}",
            "unstable": f"{a} and {b} cannot be compared",
        }.get(found, f"{a} has a {found} ({quality}) {metric} than {b}")
    else:
        estimate = "estimate"
        outcome = {
            "higher": "is positive",
            "lower": "is negative",
            "equivalent": "is negligible",
            "undecided": "is not shown to differ from zero",
            "unstable": "cannot be tested",
        }[found]
        claim = f"The contrast {comparison['name']} of {metric} {outcome}"

    if found == "unstable":
        evidence = "runs diverged"
    elif not math.isfinite(verdict.low):
        evidence = "the runs give no confidence interval"
    else:
        evidence = (
            f"{estimate} {verdict.mean:+.3g}, {100 * verdict.level:.6g} % interval "
            f"{verdict.low:+.3g} to {verdict.high:+.3g}, {verdict.n} runs per arm"
        ).replace(" -", " −")
    if found == "equivalent":
        evidence += f", minimum effect size {plan['min_effect']:.3g}"
    decided = found not in ("undecided", "unstable")
    return Answer(claim=claim, evidence=evidence, decided=decided)
