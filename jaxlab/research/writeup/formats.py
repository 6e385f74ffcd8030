"""Selects the format of a study's paper."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Plans
from jaxlab.research.types import Ref
from jaxlab.research.writeup.markdown import paper as markdown
from jaxlab.research.writeup.plain import paper as plain


@runtime_checkable
class PaperFormat(Protocol):
    """A module that drafts, lints, renders and checks one kind of manuscript."""

    HAS_APPENDIX: bool
    """Whether a generated appendix reports all runs, so that the author need not."""
    HAS_FREE_TEXT: bool
    """Whether an author may type numbers that are not results."""
    render_section: Callable[[Workspace, str, int, Plans], dict[str, Any]]
    lint_manuscript: Callable[[Workspace], list[str]]
    prepare_build: Callable[[Workspace, str], tuple[dict[str, Any], list[Ref]]]
    """Given the footer, returns the settings for `build.json` and the files written."""
    render_sources: Callable[[Workspace, dict[str, Any]], dict[str, str]]
    """Given those settings, returns the compilers' inputs by name within `paper/`."""
    included_figures: Callable[[Workspace], list[str]]
    find_omissions: Callable[[Workspace, int | None], Iterator[str]]
    """Yields what the paper fails to report of a plan, or with None of the study."""
    check_text: Callable[[Workspace], Iterator[str]]
    check_claims: Callable[[Workspace, Sequence[Event]], Iterator[str]]
    check_citations: Callable[[Workspace], Iterator[str]]


def select_format(workspace: Workspace) -> PaperFormat:
    """Returns the paper format that a study was started with."""
    return markdown if workspace.format.has_markdown_paper else plain
