"""Lints a study's manuscript, and renders and checks its sources."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from jaxlab.research.literature import library
from jaxlab.research.statistics import history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import Ref
from jaxlab.research.writeup import caveats, facts, figures, fonts
from jaxlab.research.writeup.manuscript import BUILD_INFO_PATH, load_manuscript
from jaxlab.research.writeup.markdown import appendix, lint, render, supplement, syntax
from jaxlab.system.package import installed_versions


def parse_manuscript(workspace: Workspace) -> list[syntax.Part]:
    """Returns the parts of the stored manuscript."""
    return syntax.parse_document(load_manuscript(workspace))


def lint_manuscript(workspace: Workspace) -> list[str]:
    """Returns the manuscript's lint findings; see `markdown.lint`."""
    return lint_markdown(workspace, parse_manuscript(workspace))


def lint_markdown(
    workspace: Workspace,
    parts: list[syntax.Part],
    new_keys: Sequence[str] = (),
    new_bibtex: str = "",
) -> list[str]:
    """Returns the findings of parsed Markdown, computing the facts that it names."""
    workspace = facts.cache_workspace(workspace)
    ledger = facts.load_ledger(workspace)
    wanted = syntax.placeholders(parts, "fact")
    claims = (c.partition("/") for c in syntax.placeholders(parts, "claim"))
    needed = {*wanted, *(f"p{n}.verdict.{c}.found" for n, _, c in claims)}
    if not ledger or needed - set(ledger):
        ledger = facts.refresh_facts(workspace, wanted)
    shown = syntax.list_floats(parts)["figure"]
    available = figures.select_available(workspace, shown)
    if available != shown:  # the finding names the alternatives
        available = list(dict.fromkeys(available + figures.list_figures(workspace)))
    retracted = caveats.read_retractions(workspace).check_uses(
        [ledger[name] for name in wanted if name in ledger],
        syntax.placeholders(parts, "claim"),
        shown,
    )
    stored = library.citable_entries(workspace)
    entries = {key: entry.bibtex for key, entry in stored.items()}
    entries |= dict.fromkeys(new_keys, new_bibtex)
    cited = {k: entries.get(k, "") for k in syntax.placeholders(parts, "cite")}
    return [*retracted, *lint.lint(parts, ledger, entries, available, cited)]


def list_shown_figures(workspace: Workspace) -> list[str]:
    """Returns the figures that the manuscript shows."""
    return syntax.list_floats(parse_manuscript(workspace))["figure"]


def included_figures(workspace: Workspace) -> list[str]:
    """Returns the figures of the paper and of its supplement."""
    added = syntax.list_floats([_parse_supplement(workspace)])["figure"]
    return list(dict.fromkeys(list_shown_figures(workspace) + added))


def _parse_supplement(workspace: Workspace) -> syntax.Part:
    ledger = facts.load_ledger(workspace)
    shown = list_shown_figures(workspace)
    return syntax.parse(supplement.format_supplement(workspace, ledger, shown))


def render_sources(workspace: Workspace, build: dict[str, Any]) -> dict[str, str]:
    """Returns the compiler's input files; `missing` characters print as code points."""
    footer = build["footer"]
    missing = build.get("missing", "")
    workspace = facts.cache_workspace(workspace)
    ledger = facts.load_ledger(workspace)
    parts = parse_manuscript(workspace)
    generated = syntax.parse(appendix.format_appendix(workspace, ledger))
    heading = [syntax.parse("# Supplement"), syntax.parse("")]
    record = _parse_supplement(workspace)
    keys = syntax.placeholders(parts, "cite")
    return {
        "main.typ": render.render(parts, generated, ledger, footer, missing),
        "supplement.typ": render.render(heading, record, ledger, footer, missing),
        "refs.bib": library.format_bibliography(workspace, keys),
    }


def prepare_build(
    workspace: Workspace, footer: str
) -> tuple[dict[str, Any], list[Ref]]:
    """Updates a paper's facts, figures and fonts; returns its settings and files."""
    parts = parse_manuscript(workspace)
    ledger = facts.refresh_facts(workspace, syntax.placeholders(parts, "fact"))
    refs = [facts.write_ledger(workspace, ledger)]
    cached = facts.CachedWorkspace(workspace)  # after the ledger was written
    for name in included_figures(cached):
        refs += figures.write_figure(cached, name)
    build = {"footer": footer, "formulas": formula_version()}
    text = "".join(render_sources(cached, build).values())
    missing, font_refs = fonts.embed_fonts(workspace, text)
    warning = f"no installed font has {missing!r}, so code points are printed"
    build |= {"missing": missing, "warnings": [warning] if missing else []}
    return build, [*refs, *font_refs]


def formula_version() -> str | None:
    """Returns the version of the package that parses formulas."""
    return installed_versions(["latex2mathml"]).get("latex2mathml")


def check_text(workspace: Workspace) -> Iterator[str]:
    """Yields typed results, and sources that the manuscript and facts do not give."""
    yield from (x for x in lint_manuscript(workspace) if " is said" not in x)
    ledger = facts.load_ledger(workspace)
    plans = history.load_plans(workspace)
    if later := [n for n in plans if f"p{n}.runs" not in ledger]:
        yield f"plan {later[0]} came after the paper; write the paper again"
        return
    build = workspace.read_json(BUILD_INFO_PATH)
    ignored = "" if build["formulas"] == formula_version() else render.FORMULA
    for name, text in render_sources(workspace, build).items():
        stored = workspace.read_text(f"paper/{name}")
        if re.sub(ignored, "", stored) != re.sub(ignored, "", text):
            yield f"paper/{name} is not what the manuscript makes"
