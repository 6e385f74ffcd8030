"""Tools that edit the manuscript and compile it to a PDF, with Typst.

Nothing is compiled while the lint has findings, such as a typed result, an unknown
citation or an unsupported claim.
"""

import json
import re
from typing import Any

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.research import pdf
from jaxlab.research.experimentation import preregistration
from jaxlab.research.literature import library
from jaxlab.research.statistics import history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import (
    caveats,
    fonts,
    manuscript,
    rendered,
    templates,
)
from jaxlab.research.writeup.manuscript import (
    BUILD_INFO_PATH,
    MANUSCRIPT_PATH,
    load_manuscript,
)
from jaxlab.research.writeup.markdown import paper
from jaxlab.system.package import installed_versions

EARLIER_PAPERS = "earlier-papers"
RULE_BASED_FOOTER = (
    "Written by a rule-based driver, not by a person or a language model."
)


def check_no_symlinks(workspace: Workspace) -> None:
    """Raises `ToolError` if Typst's input has a symlink, which it would follow."""
    for folder in ("paper", "figures"):
        for path in (workspace.root / folder, *(workspace.root / folder).rglob("*")):
            if path.is_symlink():
                name = path.relative_to(workspace.root)
                raise ToolError(f"{name} is a symbolic link; remove it")


def compile_typst(
    workspace: Workspace, source: str = "main.typ"
) -> tuple[bytes, list[pdf.Span]]:
    """Compiles a source in `paper/`; returns the PDF and the positions of its spans.

    The output is deterministic for a given Typst version, since only workspace files
    and Typst's bundled fonts are used. A failure raises `ToolError`.
    """
    try:
        import typst
    except ImportError:
        raise UserError(format_missing_extra("a paper", "research")) from None
    check_no_symlinks(workspace)
    root = str(workspace.root)
    embedded = [str(workspace.root / fonts.FOLDER)]
    compiler = typst.Compiler(root=root, font_paths=embedded, ignore_system_fonts=True)
    main = str(workspace.root / "paper" / source)
    try:
        pdf_bytes = compiler.compile(main, timestamp=0)
        assert isinstance(pdf_bytes, bytes)
        positions = json.loads(compiler.query("<spans>", field="value", one=True))
    except typst.TypstError as error:
        raise ToolError(f"typst: {error}") from None
    return pdf_bytes, pdf.parse_spans(positions)


def _credit_models(options: dict[str, Any]) -> str:
    """Names the manager's models, of which a resumed study may have had several."""
    by_agent = options.get("agent_models") or {
        "manager": [options.get("model", "rule")]
    }
    leaders = by_agent["manager"]
    others = sorted({m for models in by_agent.values() for m in models} - {*leaders})
    if {*leaders, *others} == {"rule"}:
        return RULE_BASED_FOOTER
    if not others:
        return f"Led and written by {_name_models(leaders)}."
    return (
        f"Led by {_name_models(leaders)}, with {_name_models(others)} for other agents."
    )


def _name_models(models: list[str]) -> str:
    names = [
        "fixed rules" if m == "rule" else f"the language model {m}" for m in models
    ]
    return " and ".join(names)


def authorship_footer(options: dict[str, Any]) -> str:
    """Returns the page footer that states who wrote the paper."""
    footer = _credit_models(options)
    if options.get("author") or options.get("led_by") == "verbs":
        footer = f"Led and written by {options.get('author') or 'an external agent'}."
    footer += "" if options.get("reviewed", True) else " It was not reviewed."
    return f"{footer} Numbers in blue are recomputed from the study's records."


@tool("idempotent")
def draft_section(
    context: Context, section: str, plan: int | None = None, place: bool = False
) -> dict[str, Any] | Result:
    """Generates a section from a template and computed facts, for `set_section`.

    Args:
        section: title, abstract, introduction, related, method, results, follow-up,
            discussion, limits or runs.
        plan: number of the plan to describe; default: the study's main plan.
        place: put the draft into the paper instead of returning it.
    """
    plans = preregistration.active_plans(context.workspace, context.events())
    withdrawn = caveats.read_retractions(context.workspace).by_plan
    if plan in withdrawn:
        raise ToolError(f"plan {plan} has a retracted try; describe another")
    plans = {n: body for n, body in plans.items() if n not in withdrawn}
    denied = history.find_denied_plans(context.events()) - {plan}
    plans = {n: p for n, p in plans.items() if n not in denied}
    untested = plans and not any(p["comparisons"] for p in plans.values())
    if plan is None and untested:
        ran = [
            n for n in plans if history.finished_runs(context.workspace, {n: plans[n]})
        ]
        plan = max(ran, default=None)  # its values are all that there is to report
    main = templates.select_main_plan(plans) if plan is None else plan
    draft = templates.render_section(context.workspace, section, main, plans)
    if not place:
        return draft
    if not draft["blocks"]:
        return {"findings": [], "empty": True}
    return set_section(context, draft["title"], draft["blocks"])


@tool("idempotent")
def set_section(context: Context, title: str, blocks: list[dict[str, Any]]) -> Result:
    """Adds or replaces one section of paper/paper.json; then call `compile_paper`.

    Args:
        title: the section's heading, or "Title" or "Abstract" to set those.
        blocks: each {"text": Markdown}, {"items": texts}, {"figure": name, "caption":
            text} or {"table": name, "caption": text, "header": texts, "rows": lists of
            texts}. Write results as {fact:ID}, test outcomes as {claim:PLAN/COMPARISON}
            and citations as {cite:KEY}. An empty list removes the section.
    """
    workspace = context.workspace
    document: dict[str, Any] = {"title": "", "abstract": "", "sections": []}
    if workspace.exists(MANUSCRIPT_PATH):
        document = load_manuscript(workspace)
    if title in ("Title", "Abstract"):
        if len(blocks) != 1 or set(blocks[0]) != {"text"}:
            raise ToolError(f"{title} is one block of text")
        document[title.lower()] = blocks[0]["text"]
    else:
        titles = [s["title"] for s in document["sections"]]
        section = {"title": title, "blocks": blocks}
        if title in titles and blocks:
            document["sections"][titles.index(title)] = section
        elif blocks:
            order = SECTION_ORDER
            later = order[order.index(title) + 1 :] if title in order else ()
            index = next((i for i, t in enumerate(titles) if t in later), len(titles))
            document["sections"].insert(index, section)
        else:
            sections = document["sections"]
            document["sections"] = [s for s in sections if s["title"] != title]
    manuscript.check_schema(document)
    keys = re.findall(r"\{cite:([^{}]+)\}", json.dumps(blocks))
    refs = library.copy_entries(workspace, keys, library.find_user_library(context))
    ref = workspace.write_json(MANUSCRIPT_PATH, document)
    return Result({"findings": paper.lint_manuscript(workspace)[:10]}, (*refs, ref))


SECTION_ORDER = ("Introduction", "Related work", "Method", "Results", "Follow-up")
SECTION_ORDER += ("Discussion", "Limitations", "Runs")


@tool("idempotent")
def compile_paper(context: Context) -> Result:
    """Compiles the stored sections to paper/paper.pdf, or returns what to fix."""
    workspace = context.workspace
    problems = paper.lint_manuscript(workspace)
    if problems:
        raise ToolError("\n".join(problems[:20]))
    footer = authorship_footer(context.options)
    _keep_earlier_paper(workspace)
    build, refs = paper.prepare_build(workspace, footer)
    for name, text in paper.render_sources(workspace, build).items():
        refs.append(workspace.write_text(f"paper/{name}", text))
    pdf_bytes, _ = compile_typst(workspace)
    refs.append(workspace.write_bytes("paper/paper.pdf", pdf_bytes))
    supplement, _ = compile_typst(workspace, "supplement.typ")
    refs.append(workspace.write_bytes("paper/supplement.pdf", supplement))
    build |= {
        "renderer": rendered.hash_renderer(),
        "versions": tool_versions(),
        "pages": max((c.page for c in pdf.read_chars(pdf_bytes)), default=0),
    }
    refs.append(workspace.write_json(BUILD_INFO_PATH, build))
    value = {"pages": build["pages"], "warnings": build["warnings"]}
    return Result(value, rendered.withhold_hashes(context, refs))


def _keep_earlier_paper(workspace: Workspace) -> None:
    """Copies the compiled paper into `EARLIER_PAPERS`, unless it is there."""
    if not workspace.exists("paper/paper.pdf"):
        return
    current = (workspace.root / "paper/paper.pdf").read_bytes()
    kept = list(workspace.root.glob(f"{EARLIER_PAPERS}/*/paper.pdf"))
    if any(path.read_bytes() == current for path in kept):
        return
    for path in workspace.root.glob("paper/*.pdf"):
        copy = f"{EARLIER_PAPERS}/{len(kept) + 1}/{path.name}"
        workspace.write_bytes(copy, path.read_bytes())


def tool_versions() -> dict[str, str]:
    """Returns the versions of the packages that write and read the PDF."""
    return installed_versions(("typst", "matplotlib", "pypdfium2"))


TOOLS = (draft_section, set_section, library.cite, compile_paper)
