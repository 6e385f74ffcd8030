"""The account of a study's significance level (alpha), from which every test draws.

Plans arrive one at a time and their number is unknown. Each reserves part of alpha. A
plan that rejects all its null hypotheses releases its part, and an amended plan keeps
what its completed looks spent. This is the online fallback procedure (Tian and Ramdas
2021, after Wiens and Dmitrienko 2005).

The family-wise error rate is at most alpha under any dependence: until the first false
rejection, plans with a true null release nothing, so their levels sum to at most alpha.

A study that continues others tests on fresh seeds, and so has an alpha of its own. A
holdout is not fresh, so what earlier studies spent on it stays spent.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jaxlab.research.statistics import analysis, history, hypothesis_tests
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans, StoredPlan
from jaxlab.research.types import ToolError

MIN_ALPHA = 1e-6
"""With less than this left, alpha counts as spent; halving alone never reaches 0."""
NEW_HOLDOUT = (
    "For a new alpha, point the `holdout` command, or a config's corpus, to data that "
    "no test has used"
)


def grant_alpha(
    workspace: Workspace, options: Mapping[str, Any], plans: Plans, new: StoredPlan
) -> float:
    """Returns the alpha of a new test, or raises `ToolError` if too little is left.

    If the plan `new` requests no alpha, it gets `default_alpha`. An amendment instead
    gets the alpha that the amended plan has not spent, or less if it requests less.
    `plans` are the study's earlier plans, and `options` are the study's options.
    """
    requested = new["alpha"]
    holdout = name_holdout(new) if "holdout" in new else None
    total = total_alpha(options, holdout)
    if new["amends"]:
        available = amendment_alpha(workspace, plans, new["amends"], total)
        alpha = min(available, requested or available)
    else:
        available = remaining_alpha(workspace, plans, total)
        alpha = requested or default_alpha(available)
    if available > MIN_ALPHA and alpha <= available + 1e-12:
        return alpha
    if new["amends"]:
        problem = f"plan {new['amends']} is over; register a new one"
    elif available > MIN_ALPHA:
        problem = (
            f"alpha {alpha:.4g} is more than the {available:.4f} that earlier tests "
            "have left; request less, or lower an unfinished plan's with amend_plan"
        )
    else:
        problem = "earlier tests have left no alpha, so this question stays open"
    raise ToolError(f"{problem}. {describe_renewal(workspace, new)}")


def describe_renewal(workspace: Workspace, test: StoredPlan) -> str:
    """Returns advice on how to get new alpha, for when too little is left for `test`.

    A test on the holdout needs a new holdout. Any other needs a new study on new seeds.
    """
    if "holdout" in test:
        return f"{NEW_HOLDOUT}; then compare again, or open a study with --past"
    return f"For a new alpha, test new seeds in a study with --past {workspace.root}"


def total_alpha(options: Mapping[str, Any], holdout: str | None = None) -> float:
    """Returns a study's alpha, without what earlier studies spent on `holdout`."""
    earlier = merge_earlier_plans(options).values() if holdout is not None else ()
    spent = math.fsum(test["spent"] for test in earlier if test["holdout"] == holdout)
    return options.get("alpha", 0.05) - spent


def name_holdout(plan: StoredPlan) -> str | None:
    """Returns the identity of the holdout that a plan's arms have, used or not."""
    arm = plan["resolved"][plan["arms"][-1]["name"]]
    if program := arm.get("program"):
        # The words that training shares, such as its fields, do not select the data.
        words = [w for w in program.get("holdout", ()) if w not in program["words"]]
        return " ".join(words) if "holdout" in program else None
    data = arm["config"].get("data")
    if not isinstance(data, dict):
        return None
    return str(data.get("validation") or data.get("corpus"))


def summarize_plan(workspace: Workspace, plans: Plans, n: int) -> dict[str, Any]:
    """Returns what later studies need to know of plan `n`."""
    plan = plans[n]
    is_settled = not reserved_alpha(workspace, plan)
    return {
        **{name: plan[name] for name in ("question", "seeds", "amends")},
        "holdout": name_holdout(plan) if "holdout" in plan else None,
        "spent": reserved_alpha(workspace, plan, history.amendment_of(plans, n)),
        "settled": [pair for _, _, pair in _pairs(plan) if is_settled],
    }


def merge_earlier_plans(options: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Returns `summarize_plan` for each plan of the studies in `--past`, by its id."""
    studies = [study.get("plans", {}) for study in options.get("past", ())]
    return {id: plan for plans in studies for id, plan in plans.items()}


def remaining_alpha(workspace: Workspace, plans: Plans, alpha: float) -> float:
    """Returns the part of the question's `alpha` that `plans` have not reserved."""
    reserved = [
        reserved_alpha(workspace, plans[n], history.amendment_of(plans, n))
        for n in plans
    ]
    return max(0.0, alpha - sum(reserved))


def reserved_alpha(
    workspace: Workspace, plan: StoredPlan, amendment: StoredPlan | None = None
) -> float:
    """Returns the alpha that `plan` reserves, given its `amendment`, if any."""
    if not plan["comparisons"]:
        return 0.0
    taken = analysis.completed_looks(workspace, plan)
    if not taken and analysis.describe_row_mismatch(workspace, plan):
        return 0.0  # it has ended without a test
    if amendment is not None:
        # Runs that finish after the amendment do not add looks to the replaced plan.
        taken = taken[: amendment.get("before", {}).get("looks", len(taken))]
    verdicts = analysis.compute_verdicts(workspace, plan, taken).values()
    levels = analysis.list_levels(plan)[: len(taken)]
    if not hypothesis_tests.all_settled(verdicts):
        return plan["alpha"] if amendment is None else math.fsum(levels)
    if plan.get("rules", 1) >= 4 and any(v.found == "unstable" for v in verdicts):
        return math.fsum(levels[:-1])  # those looks preceded the divergence
    return 0.0


def amendment_alpha(workspace: Workspace, plans: Plans, n: int, alpha: float) -> float:
    """Returns the alpha available to an amendment of plan `n`.

    This is the plan's alpha, minus what the plan's completed looks (interim analyses)
    have spent. It is less if plan `n` had released its alpha, and another plan has
    reserved that alpha since. `alpha` is the study's total.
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

    For each comparison and seed, the plan `new` compares a set of runs. That is allowed
    if at least one of these runs has not finished, if one of `plans` already tests the
    same runs, or if an earlier study has settled a test of them. Otherwise this raises
    `ToolError`.
    """
    options = events[0].data.get("options", {})
    ends = [e.data for e in events if e.kind == "run_end"]
    seen = {end["run"] for end in ends if end["status"] in analysis.FINAL_STATUSES}
    seen |= {run["id"] for run in options.get("taken_over", ())}
    tested = {pair for plan in plans.values() for _, _, pair in _pairs(plan)}
    for test in merge_earlier_plans(options).values():
        tested.update(test["settled"])
    for name, seed, pair in _pairs(new):
        if seen.issuperset(pair.split()) and pair not in tested:
            raise ToolError(
                f"{name}: the results of seed {seed} are already known, and a test "
                "must be chosen before its results; use new seeds"
            )


def _pairs(plan: StoredPlan) -> Iterator[tuple[str, int, str]]:
    """Yields (comparison, seed, joined run ids) for everything that a plan tests."""
    for comparison in plan["comparisons"]:
        arms = [arm for arm, weight in comparison["weights"].items() if weight]
        for i, seed in enumerate(plan["seeds"]):
            runs = sorted(plan["runs"][arm][i] for arm in arms)
            yield comparison["name"], seed, " ".join(runs)


def default_alpha(remaining: float) -> float:
    """Returns a plan's default alpha: half of the remainder, since more may follow."""
    return float(f"{remaining / 2:.3g}")
