"""Collects the notes and the skipped lines while a log is read."""

import numpy as np

from jaxlab.health.offline.records import LineCounts, LineUnit, Skipped


class Ledger:
    """Receives messages for the user, as a logger does; no step time depends on it."""

    def __init__(self, name: str, unit: LineUnit = "line") -> None:
        self.name = name
        """The source's name in errors."""
        self.unit: LineUnit = unit
        self._notes: list[str] = []
        self._skipped: dict[str, Skipped] = {}

    @property
    def notes(self) -> tuple[str, ...]:
        """The notes so far."""
        return tuple(self._notes)

    def note(self, text: str) -> None:
        """Records an assumption that the user should check."""
        self._notes.append(text)

    def skip(self, reason: str, numbers: np.ndarray) -> None:
        """Counts the lines with these numbers as skipped."""
        if not len(numbers):
            return
        first = int(numbers.min())
        before = self._skipped.get(reason, Skipped(reason, 0, first))
        count = before.count + len(numbers)
        self._skipped[reason] = Skipped(reason, count, min(before.first, first))

    def count_lines(self, total: int) -> LineCounts:
        """Returns the account of `total` lines, the most frequent reason first."""
        reasons = sorted(self._skipped.values(), key=lambda entry: -entry.count)
        skipped = sum(entry.count for entry in reasons)
        return LineCounts(self.unit, total - skipped, skipped, tuple(reasons))
