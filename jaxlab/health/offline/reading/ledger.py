"""Collects the notes and the skipped lines while a log is read."""

from jaxlab.health.offline.records import LineCounts, LineUnit, Skipped


class Ledger:
    """Receives messages for the user, as a logger does; no step time depends on it."""

    def __init__(self, name: str, unit: LineUnit = "line") -> None:
        self.name = name
        """The source's name in errors."""
        self.unit: LineUnit = unit
        self.total = 0
        """The number of lines or records in the source."""
        self.notes: list[str] = []
        self._skipped: dict[str, Skipped] = {}

    def note(self, text: str) -> None:
        """Records an assumption that the user should check."""
        self.notes.append(text)

    def skip(self, reason: str, first: int, count: int = 1) -> None:
        """Counts lines as skipped; `first` is the number of the first of them."""
        before = self._skipped.get(reason, Skipped(reason, 0, first))
        count += before.count
        self._skipped[reason] = Skipped(reason, count, min(before.first, first))

    def count_lines(self) -> LineCounts:
        """Returns the account of all lines, the most frequent reason first."""
        reasons = sorted(self._skipped.values(), key=lambda entry: -entry.count)
        skipped = sum(entry.count for entry in reasons)
        return LineCounts(self.unit, self.total - skipped, skipped, tuple(reasons))
