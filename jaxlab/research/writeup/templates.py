"""Templates that draft a paper's sections from its plans, facts and library.

A section with no content has no blocks.
"""

import math
from collections.abc import Callable
from typing import Any

from jaxlab.research.statistics import analysis, history, row_scores
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans, StoredPlan
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import disclosures, facts, tables
from jaxlab.research.writeup.facts import Ledger
from jaxlab.research.writeup.tables import Block

Section = tuple[str, list[Block]]
UNTESTED_TEXT = "Too few runs finished for any test, so the question is open."
CITATION_QUERIES = ("student", "holm", "landemets")
"""Queries for the templates' citations, to pass to `cite` before compiling."""


def select_main_plan(plans: Plans) -> int:
    """Returns the number of the first plan with comparisons, or raises `ToolError`."""
    tested = [n for n, plan in plans.items() if plan["comparisons"]]
    if not tested:
        raise ToolError("no plan of this question tests anything yet")
    return next((n for n in tested if plans[n]["stage"] != "follow-up"), tested[0])


def render_section(
    workspace: Workspace, section: str, plan: int, plans: Plans
) -> dict[str, Any]:
    """Returns a section's title and blocks, as `set_section` takes them.

    `plan` is the main one of the active `plans`. Raises `ToolError` if `section` is not
    in `SECTIONS` or facts are missing.
    """
    if section not in SECTIONS:
        raise ToolError(f"no section {section!r}; there are {', '.join(SECTIONS)}")
    ledger = facts.load_ledger(workspace)
    if f"p{plan}.question" not in ledger or plan not in plans:
        raise ToolError(f"compute the facts of plan {plan} first")
    title, blocks = _TEMPLATES[section](workspace, plans, plan, ledger)
    return {"title": title, "blocks": blocks}


def _later_plans(plans: Plans, n: int) -> list[int]:
    return [m for m in plans if m > n and plans[m]["comparisons"]]


def _title(_: Workspace, __: Plans, n: int, ___: Ledger) -> Section:
    return "Title", [{"text": f"{{fact:p{n}.question}}"}]


def _state_question(n: int, ledger: Ledger) -> str:
    question = ledger[f"p{n}.question"]["value"]
    stop = disclosures.full_stop(question)
    return f"We asked: {{fact:p{n}.question}}{stop}"


def _abstract(workspace: Workspace, plans: Plans, n: int, ledger: Ledger) -> Section:
    claims = [_answer(workspace, plans[n], n, ledger)]
    for m in _later_plans(plans, n):
        answer = _answer(workspace, plans[m], m, ledger)
        claims.append(f"In a follow-up experiment, {answer}")
    when = "before any had ended"
    if plans[n].get("before", {}).get("own"):
        when = f"when {{fact:p{n}.before.own}} of them had ended"
    elif plans[n]["amends"] is not None:
        when = "in a plan that amended an earlier one"
    arms = "one arm" if len(plans[n]["arms"]) == 1 else f"{{fact:p{n}.plan.arms}} arms"
    is_over = analysis.summarize(workspace, plans[n])["over"]
    text = (
        f"{_state_question(n, ledger)} {' '.join(claims)} We preregistered "
        f"{{fact:p{n}.runs}} runs of {arms} {when}; "
        f"{_describe_outcomes(ledger, n, is_over)}."
    )
    all_plans = history.load_plans(workspace)
    if _later_plans(plans, n) and f"p{max(all_plans)}.made" in ledger:
        text += f" {disclosures.total_runs_sentence(all_plans)}"
    return "Abstract", [{"text": text}]


def _answer(workspace: Workspace, plan: StoredPlan, n: int, ledger: Ledger) -> str:
    """Returns a plan's claims, led by the best arm if it wins every comparison."""
    names = _tested_comparisons(plan, n, ledger)
    if not names:
        return _untested_answer(plan, n, ledger)
    claims = [f"{{claim:{n}/{name}}}" for name in names]
    baselines = {name.partition("_vs_")[2] for name in names}
    outcomes = {ledger.get(f"p{n}.verdict.{x}.found", {}).get("value") for x in names}
    worse = {"lower": "higher", "higher": "lower"}[plan["direction"]]
    has_all_arms = len(names) == len(plan["arms"]) - 1
    if (
        len(names) > 1
        and has_all_arms
        and len(baselines) == 1
        and "" not in baselines
        and outcomes == {worse}
    ):
        best = f"{{fact:p{n}.arm.{baselines.pop()}}}"
        return f"{best} is the best of these arms: {', and '.join(claims)}."
    return " ".join(f"{claim}." for claim in claims)


def _untested_answer(plan: StoredPlan, n: int, ledger: Ledger) -> str:
    """Returns the paper's answer for a plan that has no verdict.

    For a plan without comparisons, it states each arm's mean. For other plans, and if
    the ledger lacks the needed facts, it is `UNTESTED_TEXT`.
    """
    means = [
        f"{{fact:p{n}.mean.{arm}}} for {{fact:p{n}.arm.{arm}}}"
        for arm in (a["name"] for a in plan["arms"])
        if f"p{n}.mean.{arm}" in ledger
    ]
    if plan["comparisons"] or not means or f"p{n}.design" not in ledger:
        return UNTESTED_TEXT
    text = f"The mean {{fact:p{n}.plan.metric}} is {', '.join(means)}."
    return text if len(plan["arms"]) == 1 else f"{text} No difference was tested."


def _tested_comparisons(plan: StoredPlan, n: int, ledger: Ledger) -> list[str]:
    names = [c["name"] for c in plan["comparisons"]]
    return [name for name in names if f"p{n}.verdict.{name}.found" in ledger]


def _describe_outcomes(ledger: Ledger, n: int, complete: bool) -> str:
    ids = {s: facts.fact_id(n, "runs", status=s) for s in facts.STATUSES}
    counts = {s: ledger[ids[s]]["value"] for s in ids}
    done = f"{{fact:p{n}.runs.done}}"
    if counts["done"] + counts["planned"] == ledger[f"p{n}.runs"]["value"]:
        if not counts["planned"]:
            return "all of them completed"
        return (
            f"testing stopped early, and {done} were needed"
            if complete
            else f"{done} of them were run"
        )
    others = [s for s, count in counts.items() if count and s != "done"]
    titles = tables.STATUS_TITLES | ({} if complete else {"planned": "not run"})
    phrases = [f"{done} completed"]
    phrases += [f"{titles[s]}: {{fact:{ids[s]}}}" for s in others]
    return ", ".join(phrases)


def _introduction(
    workspace: Workspace, plans: Plans, n: int, ledger: Ledger
) -> Section:
    plan = plans[n]
    arms = ", ".join(f"{{fact:p{n}.arm.{a['name']}}}" for a in plan["arms"])
    text = (
        f"{_state_question(n, ledger)} We compare these arms by their "
        f"{{fact:p{n}.plan.metric}}, where {{fact:p{n}.plan.direction}} values are "
        f"preferred: {arms}."
    )
    if len(plan["arms"]) == 1:
        text = f"{_state_question(n, ledger)} To answer it we ran {arms}."
    for m in (m for m in _later_plans(plans, n) if f"p{m}.question" in ledger):
        others = [f"{{fact:p{m}.arm.{a['name']}}}" for a in plans[m]["arms"]]
        text += f" A follow-up experiment compares {' and '.join(others)}."
    return "Introduction", [{"text": text}]


def _method(workspace: Workspace, plans: Plans, n: int, ledger: Ledger) -> Section:
    pilots = [m for m in plans if m < n and plans[m]["stage"] == "pilot"]
    text = ""
    # A registered pilot need not have run.
    pilots = [m for m in pilots if analysis.summarize(workspace, plans[m])["over"]]
    if pilots and f"p{pilots[-1]}.runs" in ledger:
        text = (
            f"A pilot of {{fact:p{pilots[-1]}.runs}} runs came first; the supplement "
            "lists its arms. "
        )
    return "Method", _protocol(workspace, plans[n], n, ledger, text)


def _protocol(
    workspace: Workspace, plan: StoredPlan, n: int, ledger: Ledger, lead: str = ""
) -> list[Block]:
    _, shared = tables.partition_fields(plan, n, ledger)
    first = plan["arms"][0]["name"]
    text = (
        f"{lead}Each arm was run with {{fact:p{n}.plan.seeds}} seeds at most. Runs "
        "are paired by seed."
    )
    subject = "All arms share"
    if len(plan["arms"]) == 1:
        text = f"{lead}We planned {{fact:p{n}.runs}} runs, one per seed."
        subject = "They share"
    if not history.passes_seed(plan):
        text = (
            f"{lead}Each arm was run {{fact:p{n}.plan.seeds}} times at most. The "
            "program receives no seed."
        )
    if shared:
        settings = [
            f"{name} {tables.setting_cell(ledger, n, first, field)}"
            for field, name in shared.items()
        ]
        text += f" {subject} these settings: {', '.join(settings)}."
    blocks = [{"text": text}, *tables.settings_table(plan, n, ledger)]
    if plan["comparisons"]:
        rows = analysis.describe_rows(workspace, plan)
        blocks.append({"text": _describe_tests(plan, n, rows)})
        if f"p{n}.data" in ledger:
            blocks[-1]["text"] += f" The arms were tested {{fact:p{n}.data}}."
    return blocks


def _describe_tests(plan: StoredPlan, n: int, rows: row_scores.Record) -> str:
    f = f"{{fact:p{n}.plan."
    student = "a paired *t*-test {cite:student1908}"
    is_t_test = plan["test"] == "t" and not row_scores.is_resampled(rows)
    test = student if is_t_test else "a paired sign-flip test"
    if rows.get("groups"):
        test += f" over {{fact:p{n}.groups}} groups of evaluation samples"
    text = f"The arms are compared by {test}"
    if plan.get("staged"):
        text += f", at up to {f}looks}} preregistered analyses that share alpha equally"
    elif len(plan["looks"]) > 1:
        text += (
            f", at {f}looks}} preregistered analyses, stopping at the first "
            "conclusive one under O'Brien-Fleming alpha spending "
            f"{{cite:landemets1983}}"
        )
    if len(plan["comparisons"]) > 1:
        text += (
            f", with Holm's correction for {f}comparisons}} comparisons "
            f"{{cite:holm1979}}"
        )
    text += f". The family-wise error rate is {f}alpha}} at most."
    if plan["min_effect"]:
        text += f" The minimum effect size is {f}min_effect}}"
        if plan["power"] is not None:
            text += f"; the plan's estimate of the power to detect it is {f}power}}"
        text += "."
    return text


def _results(workspace: Workspace, plans: Plans, n: int, ledger: Ledger) -> Section:
    tested = _tested_comparisons(plans[n], n, ledger)
    claims = [f"{{claim:{n}/{name}}}." for name in tested]
    summary = {"items": claims} if len(claims) > 1 else {"text": "".join(claims)}
    summary = summary if claims else {"text": _untested_answer(plans[n], n, ledger)}
    return "Results", [summary, *tables.results_blocks(workspace, plans[n], n, ledger)]


def _follow_up(workspace: Workspace, plans: Plans, n: int, ledger: Ledger) -> Section:
    blocks = []
    for m in _later_plans(plans, n):
        text = "This experiment was preregistered separately. "
        blocks += _protocol(workspace, plans[m], m, ledger, text)
        blocks += _results(workspace, plans, m, ledger)[1]
    return "Follow-up", blocks


def _discussion(_: Workspace, plans: Plans, n: int, ledger: Ledger) -> Section:
    items = []
    for m in (n, *_later_plans(plans, n)):
        for c in plans[m]["comparisons"]:
            f = f"{{fact:p{m}.verdict.{c['name']}."
            outcome = ledger.get(f"p{m}.verdict.{c['name']}.found", {}).get("value")
            if outcome is None:
                continue
            if ledger[f"p{m}.verdict.{c['name']}.n"]["value"] < 2:
                outcome = "unstable" if outcome == "unstable" else "failed"
            elif _all_zero(ledger, f"p{m}.verdict.{c['name']}"):
                outcome = "alike"
            arms = facts.compared_arms(ledger, m, c["name"])
            pair = " and ".join(f"{{fact:p{m}.arm.{arm}}}" for arm in arms or ())
            if not arms and f"p{m}.contrast.{c['name']}" in ledger:
                pair = f"the {{fact:p{m}.contrast.{c['name']}}}"
                outcome = (
                    "negligible" if outcome in ("equivalent", "alike") else outcome
                )
            if ledger.get(f"p{m}.design", {}).get("value") == "unseeded":
                outcome = "unseeded" if outcome == "failed" else outcome
            text = _INTERPRETATIONS.get(outcome, _INTERPRETATIONS["undecided"]).format(
                pair=pair or "the slope",
                effect=f"{f}mean}}",
                low=f"{f}low}}",
                high=f"{f}high}}",
            )
            if outcome in ("higher", "lower") and plans[m]["min_effect"]:
                text += (
                    f", where {{fact:p{m}.plan.min_effect}} is the minimum effect size"
                )
            items.append(f"{text}.")
    if len(items) == 1:
        return "Discussion", [{"text": items[0]}]
    return "Discussion", [{"items": items}] if items else []


def _all_zero(ledger: Ledger, verdict: str) -> bool:
    """Returns whether every paired difference is exactly zero."""
    mean, low = (float(ledger[f"{verdict}.{x}"]["value"]) for x in ("mean", "low"))
    return mean == 0 and math.isinf(low)


_SIGNIFICANT = (
    "For {pair}, the test rejects the null hypothesis, with an estimate of {effect}"
)
_INTERPRETATIONS = {
    "higher": _SIGNIFICANT,
    "lower": _SIGNIFICANT,
    "equivalent": "Between {pair} any difference lies within the equivalence margin, "
    "so other criteria such as speed or memory can decide",
    "unstable": "For {pair} the question is open, since runs diverged, which is a "
    "result as well",
    "negligible": "For {pair} any effect is below the minimum effect size",
    "unseeded": "For {pair} the question is open: the seed has no effect, so repeated "
    "runs give no estimate of the variance",
    "failed": "For {pair} the question is open, since too few runs completed",
    "alike": "In every pair, runs of {pair} agree to the last digit: the varied "
    "settings may have no effect on the computation",
    "undecided": "For {pair} the question is open: effects from {low} to {high} are "
    "consistent with the runs",
}


def _limits(_: Workspace, plans: Plans, n: int, ledger: Ledger) -> Section:
    items = [
        "Other settings and data may give another result; the supplement lists all "
        "that was tried.",
        "Sections that come from templates offer no mechanism and do not search "
        "the literature.",
    ]
    return "Limitations", [{"items": items}]


_TEMPLATES: dict[str, Callable[[Workspace, Plans, int, Ledger], Section]] = {
    "title": _title,
    "abstract": _abstract,
    "introduction": _introduction,
    "related": lambda *_: ("Related work", []),  # only an author can write it
    "method": _method,
    "results": _results,
    "follow-up": _follow_up,
    "discussion": _discussion,
    "limits": _limits,
    "runs": lambda *_: ("Runs", []),  # the appendix has them
}
SECTIONS = tuple(_TEMPLATES)
