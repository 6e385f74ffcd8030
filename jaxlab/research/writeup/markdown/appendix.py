"""Generates a paper's appendix: one table of all plans, and the program.

Like the supplement, it is rendered from the records, so an author can omit no plan.
"""

import collections

from jaxlab.research.experimentation import preregistration
from jaxlab.research.statistics import analysis, attempts, history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans
from jaxlab.research.writeup import caveats, disclosures, tables
from jaxlab.research.writeup.facts import Ledger, fact_id
from jaxlab.research.writeup.markdown import program, supplement

MAX_NAMED_ARMS = 8
_STATUS_TITLES = tables.STATUS_TITLES | {"planned": "not run"}
_OUTCOMES = {
    "higher": "significant",
    "lower": "significant",
    "equivalent": "equivalent",
    "unstable": "unstable",
}


def format_appendix(workspace: Workspace, ledger: Ledger) -> str:
    """Returns the appendix as Markdown."""
    plans = history.load_plans(workspace)
    if not plans:
        return ""
    tries = attempts.list_attempts(workspace)
    rows = [_summarize_tries(workspace, plans, tries)] if tries else []
    denied = history.find_denied_plans(workspace.read_events())
    withdrawn = caveats.read_retractions(workspace).by_plan
    for n in sorted(plans.keys() - {attempt.plan for attempt in tries}):
        names = [program.format_arm(arm["name"]) for arm in plans[n]["arms"]]
        arms = ", ".join(names)
        if len(names) > MAX_NAMED_ARMS:
            arms = f"{len(names)} arms"
        runs = "denied by the user" if n in denied else _count_runs(ledger, n)
        is_void = n in denied or n in withdrawn
        tests = "–" if is_void else _count_tests(workspace, plans, n)
        rows.append(
            [supplement.label_plan(plans, n, n in withdrawn), arms, runs, tests]
        )
    caption = (
        "All plans, from the study's records. The supplement has each arm, try, test, "
        "amendment and script."
    )
    header = {"plan": "-", "arms": "-", "runs": "-", "tests": "-"}
    # These qualify the paper's claims, so they are not left to the supplement.
    limits = [
        *disclosures.describe_earlier_studies(plans, brief=True),
        *disclosures.describe_holdout(plans),
        *supplement.describe_data_changes(workspace),
        *supplement.describe_doubts(tries),
    ]
    blocks = ["## Appendix", *supplement.format_table(caption, header, rows)]
    blocks.append(" ".join(limits))
    blocks += program.describe_program(workspace)
    blocks += program.describe_patches(workspace, brief=True)
    return "\n\n".join(blocks)


def _summarize_tries(
    workspace: Workspace, plans: Plans, tries: list[attempts.Attempt]
) -> list[str]:
    statuses = {
        run: analysis.run_status(workspace, plans[attempt.plan], run)
        for attempt in tries
        for _, _, run in preregistration.iter_runs(plans[attempt.plan])
    }
    titles = [_STATUS_TITLES.get(status, status) for status in statuses.values()]
    kept = sum(attempt.kept and not attempt.retracted for attempt in tries[1:])
    arms = f"baseline, {len(tries) - 1} tried, {kept} kept"
    return ["exploration", arms, _format_counts(titles), "–"]


def _count_runs(ledger: Ledger, n: int) -> str:
    counts = []
    for status, title in _STATUS_TITLES.items():
        fact = fact_id(n, "runs", status=status)
        if ledger.get(fact, {}).get("value"):
            counts.append(f"{{fact:{fact}}} {title}")
    return ", ".join(counts)


def _count_tests(workspace: Workspace, plans: Plans, n: int) -> str:
    verdicts = history.plan_verdicts(workspace, plans, n).values()
    outcomes = [_OUTCOMES.get(verdict.found, "inconclusive") for verdict in verdicts]
    outcomes += ["not completed"] * (len(plans[n]["comparisons"]) - len(outcomes))
    return _format_counts(outcomes) or "–"


def _format_counts(words: list[str]) -> str:
    return ", ".join(f"{n} {word}" for word, n in collections.Counter(words).items())
