"""Counts what became of a corpus's records, and shows an example's loss mask.

Readers describe a record by notes, one line each. `IN_THE_LOSS`, `AS_CONTEXT` and
`dropped response: REASON` together occur once for each response. The others are
`dropped row: REASON`, `dropped: WHAT`, `converted: WHAT`, `unknown role: WHICH`,
`unused column: NAME` and `FOREIGN_TEMPLATE`. A further note `omitted: WHAT` marks the
loss of something that the record teaches. The trainer refuses a corpus with either of
the last two.
"""

import dataclasses
import itertools
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from jaxlab.data.tokenizer import Tokenizer

IN_LOSS = 1
"""The bit of a token's flags that includes it in the loss."""
DOCUMENT_START = 2
"""The bit of a token's flags that marks the first token of a document."""
PAIR_ROW_START = 4
"""The bit that marks the first tokens of a document's chosen and rejected row."""
IN_THE_LOSS = "response in the loss"
AS_CONTEXT = "response as context"
UNUSED_PAIR = "dropped: a preference pair, as the row has a response besides"
UNUSED_PREFIX = "unused column: "
OMITTED_PREFIX = "omitted: "
OMITTED_FIELDS = {
    "content": f"{OMITTED_PREFIX}responses",
    "reasoning_content": f"{OMITTED_PREFIX}reasoning traces",
    "tool_calls": f"{OMITTED_PREFIX}tool calls",
}
"""The note for each field of a response, if it is meant for the loss and not in it."""
OMITTED_MEDIA = f"{OMITTED_PREFIX}images or other media"
FOREIGN_TEMPLATE = "another template: a prompt has the markup of another model's chat"
_MAX_NOTES = 200  # notes quote the data, so there could be as many as records
_EXAMPLE_TOKENS = 2**16
_EXAMPLE_PARTS = 8
_EXAMPLE_WIDTH = 240


@dataclasses.dataclass
class Report:
    """The counts of one or more files."""

    rows: int = 0
    """Records read."""
    notes: Counter[str] = dataclasses.field(default_factory=Counter)
    """The number of times that each note occurred."""
    first: dict[str, str] = dataclasses.field(default_factory=dict)
    """The file and line at which each note first occurred."""
    skipped_files: list[str] = dataclasses.field(default_factory=list)
    """A message for each file that holds no text; it starts "left out: PATH"."""

    def add(self, notes: Iterable[str], where: str, count: int = 1) -> None:
        """Counts the notes on one record."""
        for note in notes:
            is_surplus = note not in self.notes and len(self.notes) >= _MAX_NOTES
            if is_surplus and not note.startswith(OMITTED_PREFIX):
                kind, colon, _ = note.partition(": ")
                note = f"{kind}: others" if colon else note
            self.notes[note] += count
            self.first.setdefault(note, where)

    def merge(self, other: Report) -> None:
        """Adds the counts of a later file."""
        self.rows += other.rows
        for note, count in other.notes.items():
            self.add([note], other.first[note], count)
        self.skipped_files += other.skipped_files

    def count(self, prefix: str) -> int:
        """Returns the total count of the notes that start with `prefix`."""
        return sum(n for note, n in self.notes.items() if note.startswith(prefix))

    def to_json(self) -> dict[str, Any]:
        """Returns the report as a JSON object, for `from_json`."""
        return vars(self) | {"notes": dict(self.notes)}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Report:
        """Inverts `to_json`."""
        first = dict(value["first"])
        skipped = list(value["skipped_files"])
        return cls(value["rows"], Counter(value["notes"]), first, skipped)

    def lines(self) -> Iterator[str]:
        """Yields the totals, then each reason with its count and first location."""
        if self.rows:
            dropped = self.count("dropped row")
            used = self.rows - dropped
            yield f"rows: {self.rows:,} read, {used:,} used, {dropped:,} dropped"
        responses = [*map(self.count, (IN_THE_LOSS, AS_CONTEXT, "dropped response"))]
        if any(responses):
            totals = "responses: {:,} in the loss, {:,} as context, {:,} dropped"
            yield totals.format(*responses)
        columns = []
        for note, count in sorted(self.notes.items()):
            if note.startswith(UNUSED_PREFIX):
                columns.append(f"{note.removeprefix(UNUSED_PREFIX)} ({count:,})")
            elif note not in (IN_THE_LOSS, AS_CONTEXT):
                yield f"{note} ({count:,}, first in {self.first[note]})"
        if columns:
            yield f"unused columns, with their rows: {', '.join(columns)}"
        yield from self.skipped_files[:3]
        if len(self.skipped_files) > 3:
            yield f"and {len(self.skipped_files) - 3} more files"


def find_left_out(messages: Iterable[str], paths: Container[str]) -> set[str]:
    """Returns those of `paths` that messages of `Report.skipped_files` name."""
    left_out = set()
    for message in messages:
        text = message.removeprefix("left out: ")
        # A path may itself contain the characters that end it, so take the longest.
        starts = [text[: end.start()] for end in re.finditer("[ ,:]", text)]
        left_out.update([start for start in starts if start in paths][-1:])
    return left_out


def format_example(
    tokenizer: Tokenizer, ids: np.ndarray, flags: np.ndarray
) -> Iterator[str]:
    """Yields a conversation: a line for each run of its loss mask."""
    mask = np.asarray(flags[:_EXAMPLE_TOKENS]) & IN_LOSS > 0
    decode = getattr(tokenizer, "spelled", tokenizer.decode)
    edges = [0, *np.flatnonzero(mask[1:] != mask[:-1]) + 1, len(mask)]
    runs = list(itertools.pairwise(edges))
    yield f"example with its loss mask ({mask.sum():,} of {len(mask):,} tokens):"
    for start, stop in runs[:_EXAMPLE_PARTS]:
        text = decode(ids[start:stop])
        half = _EXAMPLE_WIDTH // 2
        if len(text) > _EXAMPLE_WIDTH:
            text = f"{text[:half]} \u2026 {text[-half:]}"
        yield f"  {'loss   ' if mask[start] else 'context'} {text!r}"
    if len(runs) > _EXAMPLE_PARTS:
        yield f"  and {len(runs) - _EXAMPLE_PARTS} more parts"
