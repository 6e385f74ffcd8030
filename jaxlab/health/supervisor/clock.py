"""A clock for timeouts, which stops while the process that reads it is suspended.

A supervisor that was suspended for a minute has received no reports in that minute. By
an ordinary clock, it would conclude that its ranks hang.
"""

import collections
import time
from collections.abc import Callable

MAX_GAP_S = 2.0
"""Seconds between two readings beyond which the reader was suspended or blocked."""
NUM_GAPS = 100
"""Number of gaps that are kept, to measure the age of earlier events."""


class AwakeClock:
    """A monotonic clock that skips the gaps in a loop that reads it continually."""

    def __init__(self, source: Callable[[], float] = time.monotonic) -> None:
        self._source = source
        self._read_at = source()
        self._gaps = collections.deque[tuple[float, float]](maxlen=NUM_GAPS)
        self.skipped = 0.0
        """The seconds in all gaps so far."""

    def __call__(self) -> float:
        """Returns the time of the source, less the gaps."""
        now = self._source()
        if now - self._read_at > MAX_GAP_S:
            self._gaps.append((self._read_at, now))
            self.skipped += now - self._read_at
        self._read_at = now
        return now - self.skipped

    def count_skipped(self, start: float, end: float) -> float:
        """Returns the seconds in gaps between two times of the source."""
        overlaps = (min(end, last) - max(start, first) for first, last in self._gaps)
        return sum((seconds for seconds in overlaps if seconds > 0), 0.0)

    def measure_age(self, since: float) -> float:
        """Returns the seconds outside gaps since a time of the source."""
        self()
        return self._read_at - since - self.count_skipped(since, self._read_at)
