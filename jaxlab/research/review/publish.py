"""Implements the verbs `facts` and `paper`: from a study's runs to a verified PDF."""

from collections.abc import Mapping, Sequence
from typing import Any

from jaxlab.research.literature import ingest, library
from jaxlab.research.review import verify
from jaxlab.research.statistics import history
from jaxlab.research.stored_plan import Plans
from jaxlab.research.tool import Context
from jaxlab.research.types import Ref, ToolError
from jaxlab.research.writeup import build_pdf, caveats, figures, manuscript
from jaxlab.research.writeup import facts as ledgers
from jaxlab.research.writeup.markdown import paper, syntax
from jaxlab.research.writeup.markdown.syntax import SYNTAX
from jaxlab.research.writeup.scripts import record_script

_VERDICT_PARTS = ("mean", "low", "high", "level", "n", "p_adjusted")
_MAX_CITATIONS = 200


def collect_facts(
    context: Context,
    plan: int | None = None,
    facts: Sequence[Mapping[str, Any]] | None = None,
    scripts: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Computes a study's facts, and returns what a paper can state and show.

    Args:
        context: the open study.
        plan: list every fact of this plan; None: the results of all plans.
        facts: further facts of `plan`, each {op, selector, fmt}; see `writeup.facts`.
        scripts: Python sources to record, by name; see `writeup.scripts`.

    Raises:
        ToolError: there is no such plan, or a fact or script cannot be computed.
    """
    workspace = context.workspace
    plans = _require_plans(context)
    if plan is not None and plan not in plans:
        raise ToolError(f"there is no plan {plan}; the plans are 1 to {max(plans)}")
    for name, code in (scripts or {}).items():
        _record(context, "fact", [record_script(workspace, name, code)])
        # It is stored at once, so that its author can inspect it.
        drawn = [figures.SCRIPT_PREFIX + name] if code.strip() else []
        cached = ledgers.CachedWorkspace(workspace)
        for figure in figures.select_available(cached, drawn):
            _record(context, "fact", figures.write_figure(cached, figure))
    named = {}
    if facts:
        result = ledgers.compute_facts(context, plan, [*map(dict, facts)])
        named = result.value["facts"]
    ledger = ledgers.refresh_facts(workspace)
    _record(context, "fact", [ledgers.write_ledger(workspace, ledger)])
    retractions = caveats.read_retractions(workspace)
    claims = [
        f"{n}/{name}"
        for n in plans
        if n not in retractions.by_plan
        for name in history.plan_verdicts(workspace, plans, n)
    ]
    listed = {
        name: ledgers.format_fact(fact)
        for name, fact in ledger.items()
        if not retractions.find_in_fact(fact)
        if fact["op"] == "script"
        or (name.startswith(f"p{plan}.") if plan else _is_headline(fact, plans))
    }
    return {
        "facts": listed | named,
        "claims": {claim: manuscript.format_claim(claim, ledger) for claim in claims},
        "figures": [
            name
            for name in figures.list_figures(workspace)
            if not retractions.find_in_figure(name)
        ],
        "syntax": SYNTAX,
    } | _list_citations(context)


def _list_citations(context: Context) -> dict[str, Any]:
    """Returns the citable titles by key, and how to get others."""
    is_external = context.options.get("led_by") == "verbs"
    # Agents search the user's library instead, so that they replay on other machines.
    user = library.user_entries() if is_external else {}
    stored = library.citable_entries(context.workspace)
    entries = [*(stored | library.bundled_entries() | user | stored).values()]
    hint = "pass BibTeX to `paper` as `bibtex`" if is_external else "search with `cite`"
    if len(entries) > _MAX_CITATIONS:
        hint += "; `jaxlab research library` lists those that are omitted here"
    titles = {entry.key: entry.title for entry in entries[:_MAX_CITATIONS]}
    return {"citations": titles, "other_citations": hint}


def _is_headline(fact: Mapping[str, Any], plans: Plans) -> bool:
    op = fact["op"]
    selector = fact["selector"]
    if op == "verdict":
        return selector["part"] in _VERDICT_PARTS
    is_tested = bool(plans[ledgers.plan_number(fact)]["comparisons"])
    if op in ("mean", "sd", "difference", "relative"):
        return is_tested or (op == "mean" and "metric" not in selector)
    if op in ("arm", "measured", "data"):
        return is_tested
    return op == "study" and ledgers.plan_number(fact) == 1


def publish_paper(context: Context, markdown: str, bibtex: str = "") -> dict[str, Any]:
    """Typesets a paper written as `SYNTAX` describes, and verifies it.

    Returns `ok` and all `problems`; if the text has none, also `pdf`, `pages` and
    `warnings`. A text with problems leaves the previous paper as it was. The entries
    of `bibtex` are stored with the paper.
    """
    workspace = context.workspace
    _require_plans(context)
    text = markdown.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
    text = text.encode(errors="replace").decode()  # lone surrogates
    parts = [syntax.parse(text)]
    keys = syntax.placeholders(parts, "cite")
    folder = library.find_user_library(context)
    _record(context, "paper", library.copy_entries(workspace, keys, folder))
    references, errors = ingest.parse_bibtex(bibtex) if bibtex else ([], [])
    if bibtex.strip() and not references and not errors:
        errors = ["there is no entry such as @article{key, title = {...}}"]
    new_keys = [reference.key for reference in references]
    problems = paper.lint_markdown(workspace, parts, new_keys, bibtex)
    if new_keys and set(keys) - {*new_keys, *library.citable_entries(workspace)}:
        errors.append(f"its entries are cited as {', '.join(new_keys)}")
    problems += [f"bibtex: {error}" for error in errors]
    try:
        document = syntax.to_document(text)
        if problems:
            return {"ok": False, "problems": problems}
        for reference in references:
            _record(context, "paper", ingest.write_reference(workspace, reference))
        ref = workspace.write_json(build_pdf.MANUSCRIPT_PATH, document)
        _record(context, "paper", [ref, workspace.write_text("paper/paper.md", text)])
        result = build_pdf.compile_paper(context)
    except ToolError as error:
        return {"ok": False, "problems": [*str(error).splitlines(), *problems]}
    _record(context, "paper", result.refs)
    # A review, if the study needs one, can only follow the paper.
    findings = verify.verify(workspace.root).findings
    problems = [finding for finding in findings if not finding.startswith("G10")]
    return {
        "ok": not problems,
        "problems": problems,
        "warnings": result.value["warnings"],
        "pdf": str(workspace.root / "paper/paper.pdf"),
        "pages": result.value["pages"],
    }


def _require_plans(context: Context) -> Plans:
    if not (plans := history.load_plans(context.workspace)):
        raise ToolError("the study has no runs yet; try something first")
    return plans


def _record(context: Context, kind: str, refs: Sequence[Ref]) -> None:
    """Journals the hashes of written files, which `verify` checks."""
    if refs:
        context.record(kind, refs=[ref.json() for ref in refs])
