"""Discloses, in the appendix, a program and scorer that the study's agents wrote."""

from collections.abc import Iterator

from jaxlab.research.experimentation.written_program import FROZEN_FILES
from jaxlab.research.patching import patches
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.writeup.markdown.syntax import escape, fence


def describe_program(workspace: Workspace) -> Iterator[str]:
    """Yields Markdown blocks with the program's author, and its frozen code."""
    if not workspace.files(patches.WRITTEN):
        return
    events = read_journal(workspace.root / "journal.jsonl")
    versions = [event for event in events if event.kind == "program"]
    if not versions:
        return
    agent = versions[-1].agent
    options = fold_events(events[: versions[-1].i]).options
    model = " or ".join(options["agent_models"][agent])  # a resume may have changed it
    text = (
        f"The study's agent “{agent}” ({model}) wrote the program, its task and its "
        "scorer, so the measurement is not independent of the authors. The task and "
        "the scorer were frozen before any two arms were compared."
    )
    if len(versions) > 1:
        text += f" This is version {len(versions)}; early pilots may have used others."
    yield "### The task and its scorer"
    yield escape(text)
    for name in FROZEN_FILES:
        source = workspace.read_text(f"{patches.WRITTEN}/{name}")
        yield fence(f"# {name}\n{source}", "python")
