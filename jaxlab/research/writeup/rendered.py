"""Keeps what depends on the machine out of the requests that a replay hashes.

The bytes of figures and PDFs depend on matplotlib, Typst, TeX and the installed fonts,
and the last digits of the ledger on the CPU. Their hashes go into a `rendered` event,
for `verify`, and the model receives references without them.
"""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import TypedDict

from jaxlab.research.storage.journal import read_journal
from jaxlab.research.tool import Context
from jaxlab.research.types import Ref
from jaxlab.research.writeup import fonts

EVENT = "rendered"
_OPTIONAL_FILES = "paper/latex.pdf", fonts.FOLDER
"""Files that only some machines write."""


class Layout(TypedDict):
    """The properties of a compiled paper that its writer needs."""

    pages: int
    filled: list[float]
    warnings: list[str]
    latex: str


def withhold_hashes(context: Context, refs: Sequence[Ref]) -> tuple[Ref, ...]:
    """Journals the hashes of derived files, and returns references without them."""
    # No model sees a partial report, whose hashes count only until the study resumes.
    if not context.format.withholds_rendering or context.call == "closing":
        return tuple(refs)
    context.record(EVENT, refs=[ref.json() for ref in refs])
    common = [ref for ref in refs if not ref.id.startswith(_OPTIONAL_FILES)]
    return tuple(dataclasses.replace(ref, sha256=None) for ref in common)


def record_layout(context: Context, layout: Layout) -> Layout:
    """Journals and returns a paper's layout; in a replay, the recorded one."""
    if "recorded" in context.options:
        for event in read_journal(Path(context.options["recorded"], "journal.jsonl")):
            if event.kind == EVENT and event.data.get("call") == context.call:
                layout = event.data["layout"]
    context.record(EVENT, call=context.call, layout=layout)
    return layout
