"""The ten gates that check a paper's numbers, figures, claims and runs.

A study exits with code 0 only if all pass. Each gate is a pure function of the
workspace and the journal that yields one line per problem. The reviewer's score is
advisory.
"""

import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jaxlab.config_json import omit_later_defaults
from jaxlab.research import pdf
from jaxlab.research.experimentation import preregistration
from jaxlab.research.literature import library
from jaxlab.research.patching import patches
from jaxlab.research.review.stored_paper import check_build, has_other_renderer
from jaxlab.research.statistics import analysis, history, matched_budget
from jaxlab.research.storage.journal import Event, hash_json
from jaxlab.research.storage.state import find_denials, fold_events
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import GateResult, ToolError
from jaxlab.research.writeup import build_pdf, caveats, facts, figures
from jaxlab.research.writeup.markdown import paper, syntax

Events = Sequence[Event]
# Exceptions that reading a tampered file can raise.
READ_ERRORS = (
    ToolError,
    KeyError,
    ValueError,
    TypeError,
    AttributeError,
    IndexError,
    OSError,
    RecursionError,
)
MIN_LETTERS = 200
"""The footer and the appendix alone have more, so a shorter PDF has lost its text."""
REVIEW_ITEMS = ("claims", "tests", "failures", "method", "limits")


def run_gates(workspace: Workspace, events: Events) -> list[GateResult]:
    """Returns the results of all gates."""
    workspace = facts.cache_workspace(workspace)  # no gate writes
    return [run_gate(name, workspace, events) for name in GATES]


def run_gate(name: str, workspace: Workspace, events: Events) -> GateResult:
    """Returns the result of one gate, "G1" to "G10"."""
    findings: list[str] = []
    try:
        for finding in GATES[name](workspace, events):
            findings.append(finding)
    except READ_ERRORS as error:
        findings.append(f"{type(error).__name__}: {error}")
    return GateResult(name, not findings, tuple(findings))


def check_plans(workspace: Workspace, events: Events) -> Iterator[str]:
    """G1: plans were registered before their runs and have not changed since."""
    registrations = preregistration.registration_events(events)
    if not registrations:
        yield "no plan was registered"
    for n, event in registrations.items():
        if workspace.ref(f"plans/{n}.json").sha256 != event.data["sha256"]:
            yield f"plans/{n}.json was changed after it was registered"
        starts = [e for e in events if e.kind == "run_start"]
        first = [e.i for e in starts if e.data.get("plan") == n]
        if first and first[0] < event.i:
            yield f"plan {n} was registered after its first run"
        if event.kind == "amendment" and not event.data.get("why"):
            yield f"plan {n} amends another and does not say why"
        yield from _check_run_ids(preregistration.read_plan(workspace, n), n)


def _check_run_ids(plan: StoredPlan, n: int) -> Iterator[str]:
    for arm, resolved in plan["resolved"].items():
        for seed, run in zip(plan["seeds"], plan["runs"][arm], strict=True):
            config = resolved["config"] | {"seed": seed}
            spec = {"config": config, "data": resolved["data"]}
            if preregistration.run_id(spec | {"code_hash": plan["code_hash"]}) != run:
                yield f"plan {n}: run {run} of arm {arm} is not the run planned"


def check_runs(workspace: Workspace, events: Events) -> Iterator[str]:
    """G2: every planned run finished or was not needed, and its files are unchanged.

    The appendix reports unfinished plans; only agents can be sent back to finish one.
    """
    withdrawn = caveats.read_retractions(workspace).by_plan
    plans = preregistration.active_plans(workspace, events)
    if plans and _has_agents(events) and _is_live(events):
        statuses = analysis.run_statuses(workspace, plans[max(plans)]).values()
        if {status for arm in statuses for status in arm} <= {"failed", "timeout"}:
            yield f"plan {max(plans)}: all its runs failed; see their stdout.log"
    for n, plan in plans.items():
        is_test = plan["comparisons"] and n not in withdrawn
        if is_test and _has_agents(events):
            yield from check_looks(workspace, events, plan, n)
        for runs in plan["runs"].values():
            for run in runs:
                yield from check_run_files(workspace, events, plan, run)


def check_looks(
    workspace: Workspace, events: Events, plan: StoredPlan, n: int
) -> Iterator[str]:
    """Yields a finding if a plan is unfinished although it was allowed to run."""
    if n in find_denials(events):
        return
    state = analysis.summarize(workspace, plan)
    endings = [e.data.get("status") for e in events if e.kind == "finish"]
    is_partial = "budget" in endings and not _is_live(events)
    if not state["over"] and not is_partial:
        yield f"plan {n}: {state['looks_taken']} of {len(plan['looks'])} looks taken"


def _is_live(events: Events) -> bool:
    """Returns whether a study can still make runs, being neither over nor a replay."""
    kinds = [e.kind for e in events if e.kind in ("resume", "finish")]
    return kinds[-1:] != ["finish"] and "recorded" not in events[0].data["options"]


def _has_agents(events: Events) -> bool:
    return any(event.kind == "agent_start" for event in events)


def check_run_files(
    workspace: Workspace, events: Events, plan: StoredPlan, run: str
) -> Iterator[str]:
    """Yields a finding for each file of a run that differs from the journal's hash."""
    result = analysis.read_result(workspace, run)
    if result is None:
        return
    metrics = f"runs/{run}/metrics.jsonl"
    body = workspace.read_bytes(metrics) if workspace.exists(metrics) else b""
    if hashlib.sha256(body).hexdigest() != result["metrics_sha256"]:
        yield f"{metrics} was changed after the run ended"
    curves = f"runs/{run}/curves.json"
    if (sha := result.get("curves_sha256")) and workspace.ref(curves).sha256 != sha:
        yield f"{curves} was changed after the run ended"
    ends = [e for e in events if e.kind == "run_end" and e.data.get("run") == run]
    sha = workspace.ref(f"runs/{run}/result.json").sha256
    taken_over = events[0].data.get("options", {}).get("taken_over", ())
    if not ends and any((r["id"], r["sha256"]) == (run, sha) for r in taken_over):
        pass  # imported from an earlier study and not needed by this one
    elif not ends:
        yield f"run {run} has a result, but the journal has no end of it"
    elif ends[-1].data.get("sha256") != sha:
        yield f"runs/{run}/result.json was changed after the run ended"
    elif ends[-1].data.get("metrics_sha256") != result["metrics_sha256"]:
        yield f"{metrics} was changed after the run ended"
    if result["run_id"] != run or result["code_hash"] != plan["code_hash"]:
        yield f"runs/{run}/result.json belongs to another run"


def check_facts(workspace: Workspace, _: Events) -> Iterator[str]:
    """G3: every fact in the ledger equals its recomputed value."""
    entries = workspace.facts()
    workspace = facts.cache_workspace(workspace)
    if not entries:
        yield "there are no facts"
    is_reworded = has_other_renderer(workspace)
    for fact in entries:
        if is_reworded and fact["op"] in facts.PROSE_OPS:
            continue
        if mismatch := facts.recompute(workspace, fact):
            yield mismatch
    ids = [fact["id"] for fact in entries]
    if len(set(ids)) < len(ids):
        yield "the ledger has an id twice"


def check_numbers(workspace: Workspace, _: Events) -> Iterator[str]:
    """G4: no result is typed, and the PDF is what the manuscript and the facts make."""
    if has_other_renderer(workspace):
        yield from check_build(workspace)
    else:
        yield from paper.check_text(workspace)
    yield from check_pages(workspace, "main.typ", "paper.pdf")
    if workspace.exists("paper/supplement.typ"):  # earlier releases wrote none
        yield from check_pages(workspace, "supplement.typ", "supplement.pdf")


def check_pages(workspace: Workspace, source: str, name: str) -> Iterator[str]:
    """Yields each difference between the PDF and what its source and facts give."""
    rebuilt, spans = build_pdf.compile_typst(workspace, source)
    stored = workspace.read_bytes(f"paper/{name}")
    chars = pdf.read_chars(stored)
    if mismatch := pdf.first_difference(chars, pdf.read_chars(rebuilt)):
        yield f"{name}: {mismatch}"
    elif (
        stored != rebuilt
        and build_pdf.tool_versions()
        == workspace.read_json(build_pdf.BUILD_INFO_PATH)["versions"]
    ):
        yield f"{name} differs from what its source makes, though not in its text"
    ledger = facts.load_ledger(workspace)
    fact_spans = [span for span in spans if span.kind == "fact"]
    for span, actual in zip(fact_spans, pdf.span_texts(fact_spans, chars), strict=True):
        fact_id, *fmt = span.id.split(":", 1)
        fact = facts.with_format(ledger[fact_id], "".join(fmt))
        if isinstance(fact["value"], str):  # the first releases marked words too
            continue
        expected = "".join(facts.format_fact(fact).split())
        if actual != expected:
            location = f"{name}, page {span.start[0]}"
            yield f"{location}: {actual!r} for {span.id}, which is {expected!r}"


def check_figures(workspace: Workspace, _: Events) -> Iterator[str]:
    """G5: the figures match their runs."""
    workspace = facts.cache_workspace(workspace)
    if has_other_renderer(workspace):
        # G4 checks the images' hashes. A script is the study's own, so it still runs.
        for name in paper.list_shown_figures(workspace):
            if name.startswith(figures.SCRIPT_PREFIX):
                yield from figures.check_figure(workspace, name, redraw=False)
        return
    for name in paper.included_figures(workspace):
        yield from figures.check_figure(workspace, name)


def check_claims(workspace: Workspace, events: Events) -> Iterator[str]:
    """G6: comparative words have a supporting claim, and every claim is reported."""
    if not has_other_renderer(workspace):  # it passed the lint of its own version
        yield from (x for x in paper.lint_manuscript(workspace) if " is said" in x)


def check_citations(workspace: Workspace, _: Events) -> Iterator[str]:
    """G7: every citation is in the stored bibliography."""
    stored = library.citable_entries(workspace)
    for key in syntax.placeholders(paper.parse_manuscript(workspace), "cite"):
        if key not in stored:
            yield f"{key!r} is not in the stored bibliography"


def _matches_plan(planned: dict[str, Any], actual: dict[str, Any]) -> bool:
    """Compares configs, ignoring `model` fields that the trainer fills in."""
    planned = omit_later_defaults(planned)
    actual = omit_later_defaults(actual)
    model, filled = (x.get("model") for x in (planned, actual))
    if isinstance(model, dict) and isinstance(filled, dict):
        kept = {k: None if model.get(k, 0) is None else v for k, v in filled.items()}
        actual = actual | {"model": kept}
    # A patch is applied to the code; the trainer has no such field.
    return actual in (planned, {k: v for k, v in planned.items() if k != "patch"})


def _check_budgets(workspace: Workspace, plan: StoredPlan, n: int) -> Iterator[str]:
    resource = matched_budget.matched_resource(plan["question"])
    if resource is None or not plan["comparisons"] or "before" not in plan:
        return
    if mismatch := history.budget_mismatch(workspace, plan, resource):
        yield f"plan {n} does not compare {mismatch}"


def check_patches(workspace: Workspace, plan: StoredPlan) -> Iterator[str]:
    """Yields a finding for each of a plan's patches whose file was modified."""
    for arm in plan["resolved"].values():
        if patch := arm.get("change", {}).get("patch"):
            diff = os.fsdecode(workspace.read_bytes(f"patches/{patch}.patch"))
            if patches.patch_hash(diff) != patch:
                yield f"patches/{patch}.patch was changed after it was tested"


def check_method(workspace: Workspace, events: Events) -> Iterator[str]:
    """G8: the runs used the planned configs, patches and budgets."""
    withdrawn = caveats.read_retractions(workspace).by_plan
    for n, plan in preregistration.active_plans(workspace, events).items():
        if n not in withdrawn:
            yield from _check_budgets(workspace, plan, n)
        yield from check_patches(workspace, plan)
        for i, arm, run in preregistration.iter_runs(plan):
            if analysis.read_result(workspace, run) is None:
                continue
            config = plan["resolved"][arm]["config"] | {"seed": plan["seeds"][i]}
            spec = workspace.read_json(f"runs/{run}/spec.json")
            if spec["config"] != config or spec["run_id"] != run:
                yield f"runs/{run}/spec.json is not what plan {n} says"
            data = plan["resolved"][arm]["data"]
            spec_hash = hash_json({"config": config, "data": data})
            if spec["spec_hash"] != spec_hash:
                yield f"runs/{run}/spec.json: its hash is another"
            if workspace.exists(f"runs/{run}/config.json"):
                actual = workspace.read_json(f"runs/{run}/config.json")
                actual = {k: v for k, v in actual.items() if k != "out"}
                if not _matches_plan(config, actual):
                    yield f"run {run} did not train what plan {n} says"


def check_pdf(workspace: Workspace, events: Events) -> Iterator[str]:
    """G9: the PDF has text, no unresolved references, and an authorship footer."""
    body = workspace.read_bytes("paper/paper.pdf")
    if not body.startswith(b"%PDF-"):
        yield "paper.pdf is no PDF"
    text = "".join(c.text for c in pdf.read_chars(body))
    text = text.replace("\x02", "-")  # PDFium's form of a hyphen that ends a line
    if len(text) < MIN_LETTERS:
        yield f"paper.pdf has {len(text)} letters"
    # A resumption may add a model.
    options = fold_events(e for e in events if e.kind in ("study", "resume")).options
    footer = workspace.read_json(build_pdf.BUILD_INFO_PATH)["footer"]
    is_expected = footer == build_pdf.authorship_footer(options)
    if not is_expected and not has_other_renderer(workspace):
        yield "the footer does not say who wrote the paper"
    elif footer.isascii() and "".join(footer.split()) not in text:
        yield "paper.pdf does not say who wrote it"


def check_review(workspace: Workspace, events: Events) -> Iterator[str]:
    """G10: the latest review is of the current text and has no open blockers.

    A partial report, written when the budget ran out, is labeled as such and needs no
    review until the study resumes. Nor does a study without a reviewer need one.
    """
    last = next((e for e in reversed(events) if e.kind in ("closing", "resume")), None)
    if last is not None and last.kind == "closing":
        text = workspace.ref(build_pdf.MANUSCRIPT_PATH)
        written = last.data.get("refs", ())
        if any((r["id"], r["sha256"]) == (text.id, text.sha256) for r in written):
            return
    numbers = [int(f[8:-5]) for f in workspace.files("reviews") if f[8:-5].isdigit()]
    if not numbers:
        starts = [e.data for e in events if e.kind in ("study", "resume")]
        if _has_agents(events) and (not starts or starts[-1].get("reviewed", True)):
            yield "the paper was not reviewed"
        return
    review = workspace.read_json(f"reviews/{max(numbers)}.json")
    if review["paper_sha256"] != workspace.ref(build_pdf.MANUSCRIPT_PATH).sha256:
        yield "the text was changed after its last review"
    for blocker in review["blockers"]:
        yield f"open blocker: {blocker}"
    for item in REVIEW_ITEMS:
        if review["checklist"].get(item) is not True:
            yield f"the review does not confirm {item!r}"


GATES: dict[str, Callable[[Workspace, Events], Iterator[str]]] = {
    "G1": check_plans,
    "G2": check_runs,
    "G3": check_facts,
    "G4": check_numbers,
    "G5": check_figures,
    "G6": check_claims,
    "G7": check_citations,
    "G8": check_method,
    "G9": check_pdf,
    "G10": check_review,
}


@tool("pure")
def check_gates(context: Context) -> dict[str, Any]:
    """Runs the quality gates, and returns "ok" or the problems for each.

    G1 to G9 check the plans, runs, facts and compiled paper. G10 requires a review of
    the current text without blockers. The study can finish only when all pass.
    """
    results = run_gates(context.workspace, context.events())
    return {r.gate: list(r.findings)[:5] or "ok" for r in results}


@tool("idempotent")
def record_review(
    context: Context,
    checklist: dict[str, bool],
    blockers: list[str],
    comments: str = "",
    score: int | None = None,
) -> Result:
    """Records your review of the current paper, superseding earlier reviews.

    The paper is accepted if all five checklist items are true and nothing blocks it.

    Args:
        checklist: whether each holds: "claims" (match the evidence), "tests" (are the
            preregistered ones), "failures" (are reported), "method" (describes what
            ran) and "limits" (limitations are stated).
        blockers: required changes, each with its location and fix; empty to accept.
        comments: optional suggestions.
        score: an advisory rating from 1 (worst) to 10.
    """
    unknown = sorted(set(checklist) - set(REVIEW_ITEMS))
    if unknown:
        raise ToolError(f"no item {unknown[0]!r}: {', '.join(REVIEW_ITEMS)}")
    workspace = context.workspace
    review = {
        "paper_sha256": workspace.ref(build_pdf.MANUSCRIPT_PATH).sha256,
        "checklist": checklist,
        "blockers": blockers,
        "comments": comments,
        "score": score,
        "by": context.agent,
    }
    n = 1
    while workspace.exists(f"reviews/{n}.json"):
        if workspace.read_json(f"reviews/{n}.json") == review:
            return Result({"review": n}, (workspace.ref(f"reviews/{n}.json"),))
        n += 1
    return Result({"review": n}, (workspace.write_json(f"reviews/{n}.json", review),))


TOOLS = (check_gates, record_review)
