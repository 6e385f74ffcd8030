"""Disclosures that every paper must make about how its study was conducted.

They cover amendments, dropped arms, what was known when a plan was registered, earlier
studies, and measured budgets. The supplement prints them.
"""

from collections.abc import Iterator

from jaxlab.research.statistics import history, matched_budget
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans, read_prior_knowledge
from jaxlab.research.writeup.facts import fact_id


def required_disclosures(workspace: Workspace) -> list[str]:
    """Returns the disclosures, one per item, with fact and claim placeholders."""
    plans = history.load_plans(workspace)
    tracked = {n: plan for n, plan in plans.items() if "before" in plan}  # not v1 plans
    if not tracked:
        return []
    items = [total_runs_sentence(plans)]
    active = [p for n, p in plans.items() if not history.amendment_of(plans, n)]
    runs = [run for plan in active for arm in plan["runs"].values() for run in arm]
    if len(set(runs)) < len(runs):
        items[0] += " A run that several plans share appears under each of them."
    items += describe_earlier_studies(tracked)
    items += describe_holdout(plans)
    if count := len(list(workspace.root.glob("failed/*/result.json"))):
        items.append(f"Failed runs that were retried, not counted above: {count}.")
    items += _measured_budgets(workspace, plans)
    for n, plan in tracked.items():
        if plan.get("void"):
            continue  # the appendix lists it as denied
        if plan["amends"] is not None:
            items.append(_amendment(workspace, plans, n, plan["amends"]))
        elif plan["comparisons"] and history.amendment_of(plans, n) is None:
            items += _prior_knowledge(plans, n)
        items += _dropped_arms(workspace, plans, n)
    return items


def _fact(n: int, op: str, **selector: object) -> str:
    return f"{{fact:{fact_id(n, op, **selector)}}}"


def full_stop(text: str) -> str:
    """Returns the period that a user's sentence lacks."""
    return "." if text.rstrip()[-1:] not in ".?!。" else ""


def total_runs_sentence(plans: Plans) -> str:
    """Returns the sentence that gives the total number of finished runs."""
    return f"In all, {_fact(max(plans), 'made')} runs of this study have ended."


def describe_holdout(plans: Plans) -> Iterator[str]:
    """Yields how often the tests used the holdout."""
    if uses := [n for n, plan in plans.items() if plan.get("holdout")]:
        count = plans[uses[-1]].get("holdout", 0)
        text = f"The holdout was used for {_fact(uses[-1], 'plan', field='holdout')} "
        text += "test" if count == 1 else "tests"
        own = sum(not plans[n]["amends"] for n in uses)
        text += ", including those of earlier studies" if count > own else ""
        text += "."
        if count > 1:
            text += " The error rate holds only if no test's result guided a later try."
        yield text
    elif any(plan["comparisons"] for plan in plans.values()):
        yield (
            "No holdout was used: if all seeds share their evaluation data, the tests "
            "cannot detect overfitting to it."
        )


def describe_earlier_studies(plans: Plans, brief: bool = False) -> Iterator[str]:
    """Describes each earlier study's reused runs and, unless `brief`, its findings."""
    n, first = next(iter(plans.items()))
    for i, study in enumerate(read_prior_knowledge(first)["studies"]):
        text = (
            f"An earlier study had asked: “{_fact(n, 'study', i=i, part='question')}"
            f"{full_stop(study['question'])}” Its results were known when the plans "
            "of this study were made. Those plans include "
            f"{_fact(n, 'study', i=i, part='runs')} of its runs."
        )
        hashes = study.get("code_hashes")
        if hashes and any(plan["code_hash"] not in hashes for plan in plans.values()):
            text += " The code or the libraries differ from that study's."
        if brief:
            yield text
            continue
        for part in history.name_verdicts(study):
            text += f" That study found that {_fact(n, 'study', i=i, part=part)}."
        if study["found"]:
            text += f" It noted: {_fact(n, 'study', i=i, part='found')}"
        yield text


def _measured_budgets(workspace: Workspace, plans: Plans) -> Iterator[str]:
    resource = matched_budget.matched_resource(next(iter(plans.values()))["question"])
    if resource is None:
        return
    for n, plan in plans.items():
        if not plan["comparisons"] or history.amendment_of(plans, n) is not None:
            continue
        usages = []
        for arm in plan["runs"]:
            if history.mean_usage(workspace, plan, arm, resource) is not None:
                value = _fact(n, "measured", arm=arm, what=resource)
                usages.append(f"{_fact(n, 'arm', arm=arm)} {value}")
        if usages:
            unit = {"time": "seconds", "compute": "tokens"}.get(resource, resource)
            yield f"Measured {unit} per run, on average: {', '.join(usages)}."
        else:
            yield f"The runs of plan {n} do not report their {resource}."


def _prior_knowledge(plans: Plans, n: int) -> Iterator[str]:
    """Yields what was known at plan `n`'s registration, if earlier tests had begun."""
    earlier = [m for m, plan in plans.items() if m < n and plan["comparisons"]]
    if not earlier or not read_prior_knowledge(plans[n])["runs"]:
        return
    tests = " and ".join(_fact(n, "arm", arm=arm) for arm in plans[n]["runs"])
    text = (
        f"The plan for {tests} was made when {_fact(n, 'before', part='runs')} runs of "
        "this study had ended and their results were known"
    )
    if read_prior_knowledge(plans[n])["own"]:
        text += f"; it takes over {_fact(n, 'before', part='own')} of those runs"
    yield f"{text}."


def _amendment(workspace: Workspace, plans: Plans, n: int, m: int) -> str:
    """Describes plan `n`, which amends plan `m`."""
    text = f"A plan was amended when {_fact(n, 'before', part='runs')} runs had ended"
    if read_prior_knowledge(plans[n])["own"]:
        text += f"; {_fact(n, 'before', part='own')} of those runs are still its own"
    text += (
        f". The reason: {_fact(n, 'plan', field='why')}"
        f"{full_stop(plans[n].get('why', ''))} What was changed: "
        f"{_fact(n, 'changed')}."
    )
    names = history.plan_verdicts(workspace, plans, m)
    claims = "".join(f" {{claim:{m}/{name}}}." for name in names)
    return text + (f" The results until then:{claims}" if claims else "")


def _dropped_arms(workspace: Workspace, plans: Plans, n: int) -> Iterator[str]:
    for arm in plans[n]["runs"]:
        dropped = arm in history.dropped_arms(plans, n)
        if not dropped and not history.unused_runs(workspace, plans, n, arm):
            continue
        name = _fact(n, "arm", arm=arm)
        runs = _fact(n, "left_out", arm=arm)
        if dropped:
            overrides = _fact(n, "settings", arm=arm)
            yield (
                f"The arm {name} ({overrides}) was planned and then dropped. Of its "
                f"runs {runs} had ended; they are in no table."
            )
        else:
            yield f"Of the arm {name} {runs} runs ended that are in no table."
