"""Generates a paper's supplement, which lists everything that its study tried.

It is rendered from the plans and the journal, never stored in the manuscript, so an
author cannot leave anything out.
"""

from collections.abc import Collection, Iterator

from jaxlab.research.statistics import analysis, attempts, grouped, history, row_scores
from jaxlab.research.storage.state import find_denials
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans
from jaxlab.research.writeup import (
    caveats,
    disclosures,
    facts,
    scripts,
    tables,
)
from jaxlab.research.writeup.facts import Ledger
from jaxlab.research.writeup.markdown.program import describe_patches, format_arm
from jaxlab.research.writeup.markdown.syntax import escape, fence, format_block

PROGRESS_CAPTION = (
    "Every try on the exploration seeds, and the incumbent. The best of many tries is "
    "optimistic; only the tests on fresh seeds are evidence."
)


def format_supplement(
    workspace: Workspace, ledger: Ledger, shown: Collection[str]
) -> str:
    """Returns the supplement as Markdown; `shown` are the paper's own figures."""
    plans = history.load_plans(workspace)
    if not plans:
        return ""
    blocks = [
        "## Everything that was tried",
        "This record is generated from the study's records. Pilots and tries are "
        "exploratory: their results are untested, and subject to selection bias.",
    ]
    tries = attempts.list_attempts(workspace)
    if tries:
        blocks += _attempts_table(tries, ledger)
        blocks += describe_data_changes(workspace)
        blocks += describe_doubts(tries)
        if len(tries) > 1 and "progress" not in shown:
            blocks.append(f"![{PROGRESS_CAPTION}](progress)")
    others = {n: p for n, p in plans.items() if n not in {a.plan for a in tries}}
    if others:
        blocks += _arms_table(workspace, others, ledger, {a.arm for a in tries})
    if tests := list(_tests(workspace, plans, ledger)):
        blocks += ["### Tests", format_block({"items": tests})]
    if items := disclosures.required_disclosures(workspace):
        blocks += ["### History", format_block({"items": items})]
    blocks += describe_patches(workspace)
    for name, code in scripts.load_scripts(workspace).items():
        blocks += [f"### Script {escape(name)}", fence(code, "python")]
    return "\n\n".join(blocks)


def format_cell(ledger: Ledger, n: int, op: str, **selector: object) -> str:
    """Returns a fact's placeholder, or a dash if the ledger lacks it."""
    name = facts.fact_id(n, op, **selector)
    return f"{{fact:{name}}}" if name in ledger else "–"


def format_table(
    caption: str, header: dict[str, str], rows: list[list[str]]
) -> list[str]:
    """Returns a caption and its table; `header` has each column's alignment."""
    lines = (f"| {' | '.join(row)} |" for row in (header, header.values(), *rows))
    return [f"Table: {caption}", "\n".join(lines)]


def _attempts_table(tries: list[attempts.Attempt], ledger: Ledger) -> list[str]:
    is_timed = any(attempt.step_seconds for attempt in tries)
    lineage = attempts.list_lineage(tries, tries[-1].n)
    rows = []
    for attempt in tries:
        parent = "" if attempt.parent is None else attempts.arm_name(attempt.parent)
        mean = format_cell(ledger, attempt.plan, "mean", arm=attempt.arm)
        if attempt.score is None:
            mean = "–"  # a later try may have repeated its runs
        row = [
            format_arm(attempt.arm),
            format_arm(parent),
            _format_idea(attempt, ledger),
            format_cell(ledger, attempt.plan, "runs", arm=attempt.arm, status="done"),
            mean,
        ]
        if is_timed:
            row.append(f"{attempt.step_seconds:#.3g}" if attempt.step_seconds else "–")
        row.append(_format_outcome(attempt, attempt in lineage))
        rows.append(row)

    metric = f"{{fact:p{tries[0].plan}.plan.metric}}"
    header = {"try": "-", "parent": "-"}
    header |= {"idea and change": "-", "runs": "-:", metric: "-:"}
    if is_timed:
        header["s/step"] = "-:"
    header["outcome"] = "-"
    caption = f"All tries, with their mean {metric} on the exploration seeds."
    return format_table(caption, header, rows)


def _format_idea(attempt: attempts.Attempt, ledger: Ledger) -> str:
    """Returns a try's idea, with the settings, files and budget that it changed."""
    text = escape(attempt.idea)
    settings = [f"{name}={value}" for name, value in attempt.settings.items()]
    changes = [", ".join(settings), *attempt.files]
    listed = "; ".join(change for change in changes if change)
    if listed:
        text += f" *({escape(listed)})*"
    if f"p{attempt.plan}.budget" in ledger:
        text += f" Ran {{fact:p{attempt.plan}.budget}}."
    return text


def _format_outcome(attempt: attempts.Attempt, in_lineage: bool) -> str:
    """Returns a try's outcome; `in_lineage` means that the last try builds on it."""
    if attempt.n == 0:  # the baseline
        return ""
    if attempt.retracted:
        return "retracted"
    if attempt.status != "done":
        outcome = tables.STATUS_TITLES[attempt.status]
    elif not attempt.kept:
        outcome = "discarded"
    elif not in_lineage:
        outcome = "kept, later reverted"
    else:
        outcome = "kept"
    if attempt.confirmed is not None:
        outcome += ", confirmed" if attempt.confirmed else ", not confirmed"
    return f"{outcome}, flagged" if attempt.jump else outcome


def describe_doubts(tries: list[attempts.Attempt]) -> Iterator[str]:
    """Yields a paragraph for each retraction, and for each jump that still stands."""
    for attempt in tries:
        name = f"Try&nbsp;{attempt.n}"
        parent = tries[attempt.parent or 0]
        if attempt.retracted and attempt.retracted == parent.retracted:
            yield f"{name} was retracted with try&nbsp;{parent.n}, on which it builds."
        elif attempt.retracted:
            yield f"{name} was retracted: {escape(attempt.retracted.rstrip('.'))}."
        elif attempt.jump:
            yield (
                f"{name} is flagged: {escape(attempt.jump)}. A leak or a broken "
                "measurement would pass every test, also in the tries that build on it."
            )


def label_plan(plans: Plans, n: int, is_withdrawn: bool) -> str:
    """Returns a plan's number, stage and fate."""
    label = f"{n}, {plans[n]['stage']}"
    if plans[n].get("holdout"):
        label += ", holdout"
    if history.amendment_of(plans, n):
        label += ", amended"
    return f"{label}, withdrawn" if is_withdrawn else label


def _arms_table(
    workspace: Workspace, plans: Plans, ledger: Ledger, described: set[str]
) -> list[str]:
    all_plans = history.load_plans(workspace)
    metrics = list(dict.fromkeys(escape(plan["metric"]) for plan in plans.values()))
    withdrawn = caveats.read_retractions(workspace).by_plan
    events = workspace.read_events()
    denied = history.find_denied_plans(events)
    denied_later = find_denials(events) - denied
    rows = []
    for n, plan in plans.items():
        label = label_plan(all_plans, n, n in withdrawn)
        if len(metrics) > 1:
            label += f", {escape(plan['metric'])}"
        titles = dict(tables.STATUS_TITLES)
        # Only a plan that is over shows that its remaining runs were not needed.
        if not analysis.summarize(workspace, plan)["over"]:
            titles["planned"] = "not run"
            if n in denied_later:
                label += ", ended by the user"

        for arm, statuses in analysis.run_statuses(workspace, plan).items():
            name = format_arm(arm)
            if arm not in described:
                settings = history.format_overrides(plan, arm)
                if settings != arm:
                    name += f" *({escape(settings)})*"
            if n in denied:
                # Any run that it shares with another plan is listed there.
                rows.append([label, name, "none: denied by the user", "–", "–"])
                continue
            counts = []
            for status, title in titles.items():
                if status in statuses:
                    count = format_cell(ledger, n, "runs", arm=arm, status=status)
                    counts.append(f"{count} {title}")
            mean = format_cell(ledger, n, "mean", arm=arm)
            sd = format_cell(ledger, n, "sd", arm=arm)
            rows.append([label, name, ", ".join(counts), mean, sd])

    header = {"plan": "-", "arm": "-", "runs": "-", "mean": "-:", "s.d.": "-:"}
    caption = (
        f"The arms of all {'other ' if described else ''}plans, with the mean and "
        f"standard deviation of {' or '.join(metrics)} over the runs that "
        "completed."
    )
    return format_table(caption, header, rows)


def _tests(workspace: Workspace, plans: Plans, ledger: Ledger) -> Iterator[str]:
    retractions = caveats.read_retractions(workspace).by_plan
    for n, plan in plans.items():
        if plan["comparisons"] and n in retractions:
            yield (
                f"Plan {n} ($\\alpha$ = {{fact:p{n}.plan.alpha}}) is withdrawn, since "
                f"try&nbsp;{retractions[n][0].n} was retracted. It still counts toward "
                "the study's error rate."
            )
            continue
        verdicts = history.plan_verdicts(workspace, plans, n)
        rows = analysis.describe_rows(workspace, plan)
        is_t_test = plan["test"] == "t" and not row_scores.is_resampled(rows)
        test = "paired *t*-test" if is_t_test else "paired sign-flip test"
        over = " over seeds" if history.passes_seed(plan) else " over repeated runs"
        if rows.get("groups"):
            test += f"{over} and {{fact:p{n}.groups}} groups of evaluation samples"
        elif plan.get("rows"):
            test += f"{over} and evaluation samples"
        has_try = any(facts.is_try(ledger, n, arm) for arm in plan["runs"])
        if not has_try:  # a try's claim names its data
            test += f" {{fact:p{n}.data}}"
        lead = f"Plan {n} ({test}, $\\alpha$ = {{fact:p{n}.plan.alpha}})."
        lead = " ".join([lead, *_describe_row_limits(rows, plan["alpha"])])
        for name in (comparison["name"] for comparison in plan["comparisons"]):
            untested = f"The test {escape(name)} was planned and not completed"
            yield f"{lead} {f'{{claim:{n}/{name}}}' if name in verdicts else untested}."


def _describe_row_limits(rows: row_scores.Record, alpha: float) -> Iterator[str]:
    if "groups" not in rows:  # earlier releases did not record them
        return
    if not rows["groups"]:
        yield "The test assumes that the evaluation samples are independent."
    count = rows["groups"] or rows["count"]
    if row_scores.is_resampled(rows) and count < grouped.count_groups_needed(alpha):
        yield "They are too few for any difference to be significant."


def describe_data_changes(workspace: Workspace) -> Iterator[str]:
    """Yields a paragraph for each change that makes scores incomparable."""
    events = workspace.read_events()
    changes = {e.data["n"]: e.data for e in events if e.kind == "data_change"}
    for n, change in changes.items():
        what = change.get("what", "data")
        names = escape(", ".join(change["inputs"]))
        yield (
            f"The {what} changed before try&nbsp;{n} ({names}), so "
            f"scores before try&nbsp;{n} are not comparable with those from then on."
        )
