"""Divides a question's significance level (alpha) among its plans.

Plans arrive one at a time and their number is unknown. Each reserves part of alpha. A
plan that rejects all its null hypotheses releases its part, and an amended plan keeps
what its completed looks spent. This is the online fallback procedure (Tian and Ramdas
2021, after Wiens and Dmitrienko 2005).

The family-wise error rate is at most alpha under any dependence: until the first false
rejection, plans with a true null release nothing, so their levels sum to at most alpha.
"""

import math
from collections.abc import Iterator, Sequence

from jaxlab.research.statistics import analysis, hypothesis_tests
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans, StoredPlan
from jaxlab.research.types import ToolError

MIN_ALPHA = 1e-6
"""With less than this left, alpha counts as spent; halving alone never reaches 0."""


def remaining_alpha(workspace: Workspace, plans: Plans, alpha: float) -> float:
    """Returns the part of the question's `alpha` that `plans` have not reserved."""
    amendments = {plan["amends"]: plan for plan in plans.values()}
    reserved = [reserved_alpha(workspace, plans[n], amendments.get(n)) for n in plans]
    return max(0.0, alpha - sum(reserved))


def reserved_alpha(
    workspace: Workspace, plan: StoredPlan, amendment: StoredPlan | None = None
) -> float:
    """Returns the alpha that `plan` reserves, given its `amendment`, if any."""
    taken = analysis.completed_looks(workspace, plan)
    if amendment is not None:
        # Runs that finish after the amendment do not add looks to the replaced plan.
        taken = taken[: amendment.get("before", {}).get("looks", len(taken))]
    verdicts = analysis.compute_verdicts(workspace, plan, taken).values()
    if not plan["comparisons"] or hypothesis_tests.all_settled(verdicts):
        return 0.0
    if amendment is None:
        return plan["alpha"]
    levels = hypothesis_tests.look_levels(plan["looks"], plan["alpha"])
    return math.fsum(levels[: len(taken)])


def amendment_alpha(workspace: Workspace, plans: Plans, n: int, alpha: float) -> float:
    """Returns the alpha available to an amendment of plan `n`.

    This is the plan's alpha minus what its completed looks spent, or less if the plan
    had released its alpha and another has taken it since.
    """
    taken = len(analysis.completed_looks(workspace, plans[n]))
    amendment = plans[n].copy()
    amendment["before"] = {"runs": 0, "own": 0, "looks": taken, "studies": []}
    spent = reserved_alpha(workspace, plans[n], amendment)
    released = reserved_alpha(workspace, plans[n])  # released when the plan is replaced
    available = remaining_alpha(workspace, plans, alpha) + released
    return min(plans[n]["alpha"], available) - spent


def check_unseen(events: Sequence[Event], plans: Plans, new: StoredPlan) -> None:
    """Rejects post hoc tests: comparisons chosen after their results were known.

    Plan `new` may test a pair of runs if one of them has not finished, or if an earlier
    plan already spent alpha on that pair. Otherwise this raises `ToolError`.
    """
    ends = [e.data for e in events if e.kind == "run_end"]
    seen = {end["run"] for end in ends if end["status"] in analysis.FINAL_STATUSES}
    tested = {pair for plan in plans.values() for _, _, pair in _pairs(plan)}
    for name, seed, pair in _pairs(new):
        if pair <= seen and pair not in tested:
            raise ToolError(
                f"{name}: the results of seed {seed} are already known, and no plan "
                "preregistered this comparison; use new seeds"
            )


def _pairs(plan: StoredPlan) -> Iterator[tuple[str, int, frozenset[str]]]:
    """Yields (comparison, seed, run ids) for everything that a plan tests."""
    for comparison in plan["comparisons"]:
        arms = [arm for arm, weight in comparison["weights"].items() if weight]
        for i, seed in enumerate(plan["seeds"]):
            runs = frozenset(plan["runs"][arm][i] for arm in arms)
            yield comparison["name"], seed, runs


def default_alpha(remaining: float) -> float:
    """Returns a plan's default alpha: half of the remainder, since more may follow."""
    return float(f"{remaining / 2:.3g}")
