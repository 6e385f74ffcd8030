"""Describes tries, and the data and budgets of tests."""

import re
import textwrap
from collections.abc import Sequence

from jaxlab.research.experimentation import preregistration
from jaxlab.research.statistics import history
from jaxlab.research.statistics.attempts import Attempt, list_lineage
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import NumberedPlan, StoredPlan, read_prior_knowledge
from jaxlab.research.types import ToolError

_RATIONALE = re.compile(r"(, (so|since|which)|,? because) .*|\.$")


def describe_arms(
    workspace: Workspace,
    plan: StoredPlan,
    tries: Sequence[Attempt],
    brief: bool = False,
) -> dict[str, str]:
    """Returns the idea and number of each arm that is a try.

    A try includes the changes of the tries that it builds on, so its label also names
    the earlier changes that another arm lacks. A `brief` label, as for a figure, gives
    only the number of these changes.
    """
    lineages = {a.n: {x.n for x in list_lineage(tries, a.n)} for a in tries}
    compared = []
    labels = {}
    for a in tries:
        if a.arm in plan["runs"]:  # an interrupted try may have had the same name
            arm = preregistration.read_plan(workspace, a.plan)["arms"][0]
            compared += [a] if arm in plan["arms"] else []
    for a in (a for a in compared if a.n):
        others = [lineages[b.n] for b in compared if b is not a] or [{0}]
        earlier = sorted(lineages[a.parent or 0] - set.intersection(*others))
        if not brief:
            changes = [f"{_quote_idea(tries[n])} (try {n})" for n in (*earlier, a.n)]
            labels[a.arm] = " plus ".join(changes)
            continue
        count = len(earlier)
        noun = "changes" if count > 1 else "change"
        stacked = f", with {count} earlier {noun}" if count else ""
        labels[a.arm] = f"{_quote_idea(a)} (try {a.n}{stacked})"
    return labels


def _quote_idea(attempt: Attempt) -> str:
    lines = textwrap.fill(_RATIONALE.sub("", attempt.idea), 80)
    idea = re.sub(r"(?s)\n.*", "…", lines)
    return f"“{idea}”"


def describe_data(workspace: Workspace, plan: NumberedPlan) -> str:
    """Returns the seeds and data that a plan was evaluated on."""
    # A program may generate or split its data by the seed, or by an arm's settings.
    data = " and the holdout" if plan.get("holdout") else ""
    if plan["comparisons"] and not history.passes_seed(plan):
        return f"on repeated runs{data}"
    if plan.get("holdout"):
        return f"on fresh seeds{data}"
    if not plan["comparisons"]:
        return "on the exploration seeds"
    earlier = [preregistration.read_plan(workspace, n) for n in range(1, plan["n"])]
    # Only plans with a finished run of their own count, which a denied one lacks.
    shared = {run for runs in plan["runs"].values() for run in runs}
    earlier = [x for x in earlier if history.finished_runs(workspace, {0: x}) - shared]
    seen = {seed for other in earlier for seed in other["seeds"]}
    if read_prior_knowledge(plan)["own"] or seen & set(plan["seeds"]):
        return f"on seeds shared with an earlier plan{data}"
    return f"on fresh seeds{data}"


def describe_budgets(
    workspace: Workspace, plan: StoredPlan, comparison: str | None = None
) -> str:
    """Returns text such as "400 vs. 100 steps"; `ToolError` if no budget differs."""
    arms = [arm["name"] for arm in plan["arms"]]
    phrases = []
    for c in (c for c in plan["comparisons"] if c["name"] == comparison):
        arms = sorted(c["weights"], key=c["weights"].__getitem__, reverse=True)
    for name, usage in history.budget_changes(workspace, plan).items():
        values = [f"{usage[arm]:,.12g}" for arm in arms if arm in usage]
        if len(set(values)) > 1:
            phrases.append(f"{' vs. '.join(values)} {name.removesuffix('s')}s")
    if not phrases:
        raise ToolError("the arms report no difference in steps or tokens")
    return ", ".join(dict.fromkeys(phrases))
