"""Tools that edit the manuscript and compile it to Typst, LaTeX and PDF.

Nothing is compiled while the lint has findings, such as a typed result, an unknown
citation or an unsupported claim.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from jaxlab._moved.protocols import by_protocol, uses_markdown
from jaxlab.errors import UserError, format_missing_extra
from jaxlab.research import pdf
from jaxlab.research.experimentation import preregistration
from jaxlab.research.literature import library
from jaxlab.research.statistics import history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Ref, ToolError
from jaxlab.research.writeup import facts, figures, manuscript, templates
from jaxlab.research.writeup.markdown import appendix, fonts, lint, render, syntax
from jaxlab.system.package import installed_versions

MANUSCRIPT_PATH = "paper/paper.json"
BUILD_INFO_PATH = "paper/build.json"
RULE_BASED_FOOTER = (
    "Written by a rule-based driver, not by a person or a language model."
)
LLM_FOOTER = (
    "Written by a language model's agents; every number is recomputed from its runs."
)


def load_manuscript(workspace: Workspace) -> manuscript.Document:
    """Returns the manuscript; raises `ToolError` if it is missing or malformed."""
    document = workspace.read_json(MANUSCRIPT_PATH)
    manuscript.check_schema(document)
    return document


@by_protocol
def lint_manuscript(workspace: Workspace) -> list[str]:
    """Returns the manuscript's lint findings; see `markdown.lint`."""
    return lint_markdown(workspace, syntax.parse_document(load_manuscript(workspace)))


def lint_markdown(workspace: Workspace, parts: list[syntax.Part]) -> list[str]:
    """Returns the findings of parsed Markdown, computing the facts that it names."""
    ledger, wanted = facts.load_ledger(workspace), syntax.placeholders(parts, "fact")
    claims = (c.partition("/") for c in syntax.placeholders(parts, "claim"))
    if not ledger or {
        *wanted,
        *(f"p{n}.verdict.{c}.found" for n, _, c in claims),
    } - set(ledger):
        ledger = facts.refresh_facts(workspace, wanted)
    shown = syntax.list_floats(parts)["figure"]
    available = figures.list_figures(workspace) if shown else []
    return lint.lint(parts, ledger, library.citable_entries(workspace), available)


def parse_paper(workspace: Workspace) -> tuple[list[syntax.Part], syntax.Part]:
    """Returns the parsed parts of a Markdown manuscript, and its generated appendix."""
    parts = syntax.parse_document(load_manuscript(workspace))
    shown, ledger = syntax.list_floats(parts)["figure"], facts.load_ledger(workspace)
    return parts, syntax.parse(appendix.format_appendix(workspace, ledger, shown))


def included_figures(workspace: Workspace) -> list[str]:
    """Returns the figures that a Markdown paper and its appendix show."""
    parts, generated = parse_paper(workspace)
    return list(dict.fromkeys(syntax.list_floats([*parts, generated])["figure"]))


def check_no_symlinks(workspace: Workspace) -> None:
    """Raises `ToolError` if a compiler's input has a symlink, which it would follow."""
    for folder in ("paper", "figures"):
        for path in (workspace.root / folder, *(workspace.root / folder).rglob("*")):
            if path.is_symlink():
                name = path.relative_to(workspace.root)
                raise ToolError(f"{name} is a symbolic link; remove it")


@by_protocol
def render_sources(
    workspace: Workspace, footer: str, layout: int | None = None, missing: str = ""
) -> dict[str, str]:
    """Returns the compilers' input files, by name within `paper/`.

    `layout` selects among those of plain-text papers; Markdown has one. The characters
    in `missing` are printed as code points. Raises `ToolError` if a fact, figure or
    bibliography entry is missing.
    """
    parts, generated = parse_paper(workspace)
    paper = parts, generated, facts.load_ledger(workspace), footer, missing
    keys = syntax.placeholders(parts, "cite")
    return {
        "main.typ": render.render(*paper),
        "main.tex": render.render(*paper, latex=True),
        "refs.bib": library.format_bibliography(workspace, keys),
    }


@by_protocol
def prepare_build(
    workspace: Workspace, footer: str
) -> tuple[dict[str, Any], list[Ref]]:
    """Updates a paper's facts, figures and fonts; returns its settings and files."""
    parts = syntax.parse_document(load_manuscript(workspace))
    ledger = facts.refresh_facts(workspace, syntax.placeholders(parts, "fact"))
    refs = [facts.write_ledger(workspace, ledger)]
    for name in included_figures(workspace):
        refs += figures.write_figure(workspace, name)
    text = "".join(render_sources(workspace, footer).values())
    missing, font_refs = fonts.embed_fonts(workspace, text)
    warning = f"no installed font has {missing!r}, so code points are printed"
    build = {"layout": render.LAYOUT, "formulas": formula_version(), "missing": missing}
    return build | {"warnings": [warning] if missing else []}, [*refs, *font_refs]


def compile_typst(workspace: Workspace) -> tuple[bytes, list[pdf.Span]]:
    """Compiles `paper/main.typ`; returns the PDF and the positions of its spans.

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
    main, pdf_bytes = str(workspace.root / "paper/main.typ"), b""
    try:
        pdf_bytes = compiler.compile(main, timestamp=0)
        assert isinstance(pdf_bytes, bytes)
        positions = json.loads(compiler.query("<spans>", field="value", one=True))
    except typst.TypstError as error:
        raise ToolError(f"typst: {error}") from None
    return pdf_bytes, pdf.parse_spans(positions)


def compile_latex(workspace: Workspace) -> tuple[bytes, list[str]]:
    """Compiles `paper/main.tex`; returns the PDF and its fact ids in order.

    pdflatex runs on a copy, without shell escape. A failure raises `ToolError`.
    """
    check_no_symlinks(workspace)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name) / "paper"
        shutil.copytree(workspace.root / "paper", folder)
        shutil.copytree(workspace.root / "figures", Path(name) / "figures")
        env = {"PATH": os.environ.get("PATH", ""), "HOME": name}
        env |= {"openin_any": "r", "openout_any": "p"}
        tex = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error"]
        tex += ["-no-shell-escape", "main.tex"]
        steps = [tex, ["bibtex", "main"], tex, tex]
        if not (folder / "refs.bib").read_text().strip():
            steps = [tex, tex]
        for step in steps:
            process = subprocess.run(
                step, cwd=folder, env=env, capture_output=True, text=True, timeout=120
            )
            if process.returncode and step[0] == "pdflatex":
                lines = [r for r in process.stdout.splitlines() if r.startswith("!")]
                raise ToolError(
                    f"pdflatex: {' '.join(lines[:3]) or process.stdout[-300:]}"
                )
        order = (folder / "main.facts").read_text().split()
        return (folder / "main.pdf").read_bytes(), order


def authorship_footer(options: dict[str, Any]) -> str:
    """Returns the page footer that states who wrote the paper."""
    rule_based = str(options.get("model", "rule")) == "rule"
    if options.get("protocol", 1) < 2:
        return RULE_BASED_FOOTER if rule_based else LLM_FOOTER
    footer = (
        RULE_BASED_FOOTER if rule_based else "Written by a language model's agents."
    )
    if options.get("author") or options.get("led_by") == "verbs":
        footer = f"Led and written by {options.get('author') or 'an external agent'}."
    footer += "" if options.get("reviewed", True) else " It was not reviewed."
    return f"{footer} Numbers in blue are recomputed from the study's records."


@tool("idempotent")
def draft_section(
    context: Context, section: str, plan: int | None = None, place: bool = False
) -> dict[str, Any] | Result:
    """Drafts a section from the facts of a plan, to be set by set_section.

    There are title, abstract, introduction, related, method, results, follow-up,
    discussion, limits and runs. Without a plan: of the question's main one. `place`
    sets it at once.
    """
    plans = preregistration.active_plans(context.workspace, context.events())
    untested = plans and not any(p["comparisons"] for p in plans.values())
    if plan is None and untested and uses_markdown(context.workspace):
        ran = [
            n for n in plans if history.finished_runs(context.workspace, {n: plans[n]})
        ]
        plan = max(ran, default=None)  # its values are all that there is to report
    main = templates.select_main_plan(plans) if plan is None else plan
    draft = templates.render_section(context.workspace, section, main, plans)
    texts = json.dumps(draft["blocks"])
    keys = re.findall(r"\{cite:([^{}]+)\}", texts)
    refs = library.copy_entries(context.workspace, keys)
    if place and draft["blocks"]:
        result = write_section(context, draft["title"], draft["blocks"])
        return Result(result.value, (*refs, *result.refs))
    return {"findings": [], "empty": True} if place else Result(draft, refs)


@tool("idempotent")
def set_section(context: Context, title: str, blocks: list[dict[str, Any]]) -> Result:
    """Adds a section, or replaces the one of that title; Title and Abstract are texts.

    Blocks: {text}, {items}, {table, caption, header, rows}, {figure, caption}. Numbers
    only as {fact:ID}; comparisons as {claim:PLAN/NAME}; citations as {cite:KEY}. No
    blocks: removes it.
    """
    return write_section(context, title, blocks)


def write_section(context: Context, title: str, blocks: list[dict[str, Any]]) -> Result:
    """Implements `set_section`."""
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
            document["sections"].insert(_insertion_index(titles, title), section)
        else:
            sections = document["sections"]
            document["sections"] = [s for s in sections if s["title"] != title]
    manuscript.check_schema(document)
    ref = workspace.write_json(MANUSCRIPT_PATH, document)
    return Result({"findings": lint_manuscript(workspace)[:10]}, (ref,))


SECTION_ORDER = ("Introduction", "Related work", "Method", "Results", "Follow-up")
SECTION_ORDER += ("Discussion", "Limits", "Runs")


def _insertion_index(titles: list[str], title: str) -> int:
    order = SECTION_ORDER
    later = order[order.index(title) + 1 :] if title in order else ()
    return next((i for i, t in enumerate(titles) if t in later), len(titles))


@tool("idempotent")
def compile_paper(context: Context) -> Result:
    """Checks the text and compiles it: paper.pdf, and LaTeX source (PDF where TeX is).

    The result says what was found; nothing is compiled before that is mended. `filled`
    is how far down each page goes, from none to all of it.
    """
    workspace = context.workspace
    problems = lint_manuscript(workspace)
    if problems:
        raise ToolError("\n".join(problems[:20]))
    footer = authorship_footer(context.options)
    build, refs = prepare_build(workspace, footer)
    settings = footer, build["layout"], build.get("missing", "")
    for name, text in render_sources(workspace, *settings).items():
        refs.append(workspace.write_text(f"paper/{name}", text))
    pdf_bytes, spans = compile_typst(workspace)
    chars = pdf.read_chars(pdf_bytes)
    numbers = pdf.trace_numbers(chars, spans)
    untraced = [n for n in numbers if not n.kind]
    if untraced and not uses_markdown(workspace):
        raise ToolError(f"the number {untraced[0].text!r} of the PDF has no source")
    refs.append(workspace.write_bytes("paper/paper.pdf", pdf_bytes))
    build = {
        "footer": footer,
        **build,
        "versions": tool_versions(),
        "pages": max((c.page for c in chars), default=0),
        "numbers": len(numbers),
        "facts": sum(n.kind == "fact" for n in numbers),
    }
    refs.append(workspace.write_json(BUILD_INFO_PATH, build))
    value = build | {"latex": "no TeX here", "filled": pdf.page_fill(pdf_bytes)}
    if shutil.which("pdflatex"):
        value["latex"] = "compiled"
        try:
            body, _ = compile_latex(workspace)
            refs.append(workspace.write_bytes("paper/latex.pdf", body))
        except (ToolError, subprocess.TimeoutExpired) as error:
            value["latex"] = f"failed: {error}"
    return Result(value, tuple(refs))


def formula_version() -> str | None:
    """Returns the version of the package that parses formulas."""
    return installed_versions(["latex2mathml"]).get("latex2mathml")


def tool_versions() -> dict[str, str]:
    """Returns the versions of the packages that write and read the PDF."""
    return installed_versions(("typst", "matplotlib", "pypdfium2"))


TOOLS = (draft_section, set_section, library.cite, compile_paper)
