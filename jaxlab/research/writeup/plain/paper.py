"""The `PaperFormat` of plain-text papers.

Findings keep their wording and order, so that stored studies verify and replay.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from jaxlab.research.experimentation import preregistration
from jaxlab.research.literature import library
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.study_format import StudyFormat
from jaxlab.research.types import Ref
from jaxlab.research.writeup import disclosures, facts, manuscript, templates
from jaxlab.research.writeup.manuscript import iter_texts
from jaxlab.research.writeup.old_wording import reword
from jaxlab.research.writeup.plain import lint, render
from jaxlab.research.writeup.tables import STATUS_TITLES, Block, Ledger, count_fact_id

HAS_APPENDIX: bool = False
HAS_FREE_TEXT: bool = False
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
"""Each phrase of the templates that format 2 changed, and its earlier wording."""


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
    draft = templates.render_section(workspace, section, plan, plans)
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
    plans = [n for n in numbers if f"p{n}.runs" in ledger]
    titles = dict(STATUS_TITLES)
    if not complete:
        titles["planned"] = "not run"
    statuses = []
    for status in titles:
        counts = [ledger.get(count_fact_id(n, status), {}) for n in plans]
        if any(count.get("value") for count in counts):
            statuses.append(status)

    header = ["plan", "planned"]
    header += [reword(titles[status], StudyFormat(1)) for status in statuses]
    header.append("time")
    rows = []
    for n in plans:
        fact_ids = [f"p{n}.plan.stage", f"p{n}.runs"]
        fact_ids += [count_fact_id(n, status) for status in statuses]
        fact_ids.append(f"p{n}.cost.seconds")
        rows.append([f"{{fact:{fact_id}}}" for fact_id in fact_ids])
    return {
        "table": "runs",
        "caption": "All planned runs and what became of them, with their time together "
        "in seconds.",
        "header": header,
        "rows": rows,
    }


def lint_manuscript(workspace: Workspace) -> list[str]:
    """Returns the manuscript's lint findings."""
    document = manuscript.load_manuscript(workspace)
    keys = list(library.citable_entries(workspace))
    return lint.lint(document, facts.load_ledger(workspace), keys)


def prepare_build(
    workspace: Workspace, footer: str
) -> tuple[dict[str, Any], list[Ref]]:
    """Returns the layout; the agents have computed the facts and figures."""
    return {"footer": footer, "layout": render.LATEST_LAYOUT}, []


def render_sources(workspace: Workspace, build: dict[str, Any]) -> dict[str, str]:
    """Returns the compilers' input files, by default in the stored paper's layout."""
    footer = build["footer"]
    layout = build.get("layout")
    if layout is None:
        path = manuscript.BUILD_INFO_PATH
        build = workspace.read_json(path) if workspace.exists(path) else {}
        layout = int(build.get("layout", 1 if build else render.LATEST_LAYOUT))
    document = manuscript.load_manuscript(workspace)
    ledger = facts.load_ledger(workspace)
    keys = render.citation_keys(iter_texts(document), ledger)
    return {
        "main.typ": render.to_typst(document, ledger, footer, bool(keys), layout).text,
        "main.tex": render.to_latex(document, ledger, footer, bool(keys), layout).text,
        "refs.bib": library.format_bibliography(workspace, keys),
    }


def find_omissions(workspace: Workspace, plan: int | None) -> Iterator[str]:
    """Yields a finding for each disclosure or run count that the manuscript lacks."""
    path = manuscript.MANUSCRIPT_PATH
    text = workspace.read_text(path) if workspace.exists(path) else ""
    if plan is None:
        required = missing_placeholders(workspace, text)
    else:
        body = preregistration.read_plan(workspace, plan)
        statuses = set().union(*analysis.run_statuses(workspace, body).values())
        ids = f"p{plan}.runs", *(count_fact_id(plan, s) for s in sorted(statuses))
        required = [f"{{fact:{name}}}" for name in ids]
    yield from (f"the paper does not say {x}" for x in required if x not in text)


def check_text(workspace: Workspace) -> Iterator[str]:
    """Yields typed numbers, and sources that the manuscript and facts do not give."""
    for finding in lint_manuscript(workspace):
        if "typed" in finding or "invisible" in finding or "no fact" in finding:
            yield finding
    build = workspace.read_json(manuscript.BUILD_INFO_PATH)
    yield from manuscript.check_sources(workspace, render_sources(workspace, build))


def included_figures(workspace: Workspace) -> list[str]:
    """Returns the figures that the paper shows, and all other stored ones."""
    sections = manuscript.load_manuscript(workspace)["sections"]
    included = [b["figure"] for s in sections for b in s["blocks"] if "figure" in b]
    files = workspace.files("figures")
    stored = [f.split("/")[1][:-5] for f in files if f.endswith(".json")]
    return list(dict.fromkeys([*included, *stored]))


def check_claims(workspace: Workspace, events: Sequence[Event]) -> Iterator[str]:
    """Yields unsupported comparative words, and tests that the paper omits."""
    for finding in lint_manuscript(workspace):
        if " is said" in finding or "name the arm" in finding:
            yield finding
    text = workspace.read_text(manuscript.MANUSCRIPT_PATH)
    for n, plan in preregistration.active_plans(workspace, events).items():
        tested = (
            plan["comparisons"] if analysis.compute_verdicts(workspace, plan) else ()
        )
        for comparison in tested:
            if (claim := f"{{claim:{n}/{comparison['name']}}}") not in text:
                yield f"the paper does not say {claim}"


def check_citations(workspace: Workspace) -> Iterator[str]:
    """Yields the citations that the stored bibliography lacks."""
    stored = library.citable_entries(workspace)
    for location, text in iter_texts(manuscript.load_manuscript(workspace)):
        for piece in lint.parse(text):
            if piece.kind == "cite" and piece.value not in stored:
                yield f"{location}: {piece.value!r} is not in the stored bibliography"
