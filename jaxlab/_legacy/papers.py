"""Drafts, builds and checks the plain-text papers of released versions.

`_moved.protocols.by_protocol` routes each function of the same name here. Results and
findings keep their wording and order, so that stored studies verify and replay.
"""

import inspect
import json
import re
from collections.abc import Iterator
from typing import Any

from jaxlab._legacy import manuscript, typeset
from jaxlab.research.experimentation import preregistration
from jaxlab.research.literature import library
from jaxlab.research.review import checks
from jaxlab.research.review.checks import Events
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import Ref
from jaxlab.research.writeup import build_pdf, disclosures, facts, figures, templates
from jaxlab.research.writeup.manuscript import iter_texts
from jaxlab.research.writeup.tables import STATUS_TITLES, Block, Ledger, count_fact_id

METHOD_CITATIONS = ("student1908", "holm1979", "landemets1983")
RELEASED_WORDING = {
    "we ran these arms": "we trained these arms",
    "Each arm was run with": "Each arm was trained with",
    "Runs of one seed are paired.": "Runs of one seed are paired: they share the order "
    "of the data.",
    "runs came first; the appendix lists its arms.": "runs showed how far seeds "
    "scatter the result, and so how many are needed.",
    "sign-flip test": "sign-flip test {cite:student1908}",
    "ends the plan": "ends the training",
    "by step: mean": "in the course of training: mean",
    "The estimate of each comparison": "The first arm's mean less the second's",
    "these settings are unstable": "these settings are at the edge of what can be "
    "trained",
    "computed. More seeds will not tell them apart": "computed, as a schedule that "
    "never leaves its warm-up. Longer runs may tell them apart, more seeds will not",
    "these settings and this data; the appendix lists all that was tried.": "these "
    "configs, this data and this length of training; nothing was tried beyond them.",
    "This text comes from templates, which offer no mechanism and do not": "The text "
    "was put together from templates by a rule-based driver. It has no ideas of its "
    "own, offers no mechanism, and did not",
}
"""The released form of each phrase of the templates that has changed."""


PLACEHOLDER = re.compile(r"\{(?:fact|claim):[^{}]*\}")


def missing_placeholders(workspace: Workspace, text: str) -> Iterator[str]:
    """Yields the required placeholders that the manuscript `text` lacks."""
    required = PLACEHOLDER.findall(
        "\n".join(disclosures.required_disclosures(workspace))
    )
    yield from (item for item in dict.fromkeys(required) if item not in text)


def render_section(
    workspace: Workspace, section: str, plan: int, plans: templates.Plans
) -> dict[str, Any]:
    """Returns a section in its released wording; the runs have one of their own."""
    draft = inspect.unwrap(templates.render_section)(workspace, section, plan, plans)
    blocks = _describe_runs(workspace, plans) if section == "runs" else draft["blocks"]
    text = json.dumps(blocks)
    for phrase, released in RELEASED_WORDING.items():
        text = text.replace(phrase, released)
    return draft | {"blocks": json.loads(text)}


def _describe_runs(workspace: Workspace, plans: templates.Plans) -> list[Block]:
    ledger = facts.load_ledger(workspace)
    items = disclosures.required_disclosures(workspace)
    changes = [{"items": items}] if items else []
    complete = templates.all_complete(workspace, plans)
    text = (
        "A comparison uses the pairs of seeds whose runs all ended well; an arm that "
        "diverged is not judged by what is left of it."
    )
    if any(ledger.get(f"p{m}.runs.planned", {}).get("value") for m in plans):
        text += (
            " Planned runs were not needed where an earlier look had settled all."
            if complete
            else " Runs that were not made are for want of budget."
        )
    if not any(fact["op"] == "left_out" for fact in ledger.values()):
        text = f"No run is left out. {text}"
    table = runs_table(ledger, list(plans), complete)
    return [{"text": text}, table, *changes]


def runs_table(ledger: Ledger, numbers: list[int], complete: bool) -> Block:
    """Returns the run counts of plans `numbers`, with a column per observed status.

    `complete` means that the skipped runs were not needed.
    """
    with_facts = [n for n in numbers if f"p{n}.runs" in ledger]
    statuses = [
        s
        for s in STATUS_TITLES
        if any(ledger.get(count_fact_id(n, s), {}).get("value") for n in with_facts)
    ]
    rows = []
    for n in with_facts:
        counts = [count_fact_id(n, status) for status in statuses]
        ids = [f"p{n}.plan.stage", f"p{n}.runs", *counts]
        rows.append([f"{{fact:{i}}}" for i in [*ids, f"p{n}.cost.seconds"]])
    titles = STATUS_TITLES if complete else STATUS_TITLES | {"planned": "not run"}
    return {
        "table": "runs",
        "caption": "All planned runs and what became of them, with their time together "
        "in seconds.",
        "header": ["plan", "planned", *(titles[s] for s in statuses), "time"],
        "rows": rows,
    }


def lint_manuscript(workspace: Workspace) -> list[str]:
    """Returns the manuscript's lint findings."""
    document = build_pdf.load_manuscript(workspace)
    keys = list(library.citable_entries(workspace))
    return manuscript.lint(document, facts.load_ledger(workspace), keys)


def prepare_build(
    workspace: Workspace, footer: str
) -> tuple[dict[str, Any], list[Ref]]:
    """Returns the layout; the agents have computed the facts and figures."""
    return {"layout": typeset.LATEST_LAYOUT}, []


def render_sources(
    workspace: Workspace, footer: str, layout: int | None = None, missing: str = ""
) -> dict[str, str]:
    """Returns the compilers' input files, by default in the stored paper's layout."""
    if layout is None:
        path = build_pdf.BUILD_INFO_PATH
        build = workspace.read_json(path) if workspace.exists(path) else {}
        layout = int(build.get("layout", 1 if build else typeset.LATEST_LAYOUT))
    document = build_pdf.load_manuscript(workspace)
    ledger = facts.load_ledger(workspace)
    keys = typeset.citation_keys(iter_texts(document), ledger)
    return {
        "main.typ": typeset.to_typst(document, ledger, footer, bool(keys), layout).text,
        "main.tex": typeset.to_latex(document, ledger, footer, bool(keys), layout).text,
        "refs.bib": library.format_bibliography(workspace, keys),
    }


def check_runs(workspace: Workspace, events: Events) -> Iterator[str]:
    """G2: every planned run finished or was not needed, and the paper reports all."""
    path = build_pdf.MANUSCRIPT_PATH
    text = workspace.read_text(path) if workspace.exists(path) else ""
    for placeholder in missing_placeholders(workspace, text):
        yield f"the paper does not say {placeholder}"
    for n, plan in preregistration.active_plans(workspace, events).items():
        yield from checks.check_looks(workspace, events, plan, n)
        counts = analysis.summarize(workspace, plan)["runs"].values()
        statuses = sorted({status for count in counts for status in count})
        for fact in (f"p{n}.runs", *(count_fact_id(n, s) for s in statuses)):
            if f"{{fact:{fact}}}" not in text:
                yield f"the paper does not say {{fact:{fact}}}"
        for runs in plan["runs"].values():
            for run in runs:
                yield from checks.check_run_files(workspace, events, plan, run)


def check_numbers(workspace: Workspace, _: Events) -> Iterator[str]:
    """G4: no number is typed, and the PDF is what the manuscript and the facts make."""
    for finding in lint_manuscript(workspace):
        if "typed" in finding or "invisible" in finding or "no fact" in finding:
            yield finding
    yield from checks.check_sources(workspace)
    yield from checks.check_pages(workspace)


def check_figures(workspace: Workspace, _: Events) -> Iterator[str]:
    """G5: the included and the stored figures match their runs."""
    sections = build_pdf.load_manuscript(workspace)["sections"]
    included = [b["figure"] for s in sections for b in s["blocks"] if "figure" in b]
    files = workspace.files("figures")
    stored = [f.split("/")[1][:-5] for f in files if f.endswith(".json")]
    for name in dict.fromkeys([*included, *stored]):
        yield from figures.check_figure(workspace, name)


def check_claims(workspace: Workspace, events: Events) -> Iterator[str]:
    """G6: comparative words have a supporting claim, and every claim is reported."""
    for finding in lint_manuscript(workspace):
        if " is said" in finding or "name the arm" in finding:
            yield finding
    text = workspace.read_text(build_pdf.MANUSCRIPT_PATH)
    for n, plan in preregistration.active_plans(workspace, events).items():
        tested = (
            plan["comparisons"] if analysis.compute_verdicts(workspace, plan) else ()
        )
        for comparison in tested:
            if (claim := f"{{claim:{n}/{comparison['name']}}}") not in text:
                yield f"the paper does not say {claim}"


def check_citations(workspace: Workspace, _: Events) -> Iterator[str]:
    """G7: every citation is in the stored bibliography."""
    stored = library.citable_entries(workspace)
    for location, text in iter_texts(build_pdf.load_manuscript(workspace)):
        for piece in manuscript.parse(text):
            if piece.kind == "cite" and piece.value not in stored:
                yield f"{location}: {piece.value!r} is not in the stored bibliography"
