"""Tracks the phases of a run, and estimates the time left in the current one."""

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from jaxlab.system.durations import format_seconds

START = "startup"
EXPERT = "expert demonstrations"
CLONING = "behavior cloning"
LEARNING = "reinforcement learning"
EVALUATION = "evaluation"
LOG_INTERVAL_S = 30.0
"""Time between progress lines when the output is not a terminal."""
ETA_WINDOW = 50
"""Recent progress updates from which the rate is estimated."""


class Phase(NamedTuple):
    """A snapshot of one phase's progress."""

    name: str
    done: int
    total: int
    now: bool
    """Whether this is the current phase."""
    left: float | None
    """Estimated seconds left; None if unknown or not the current phase."""


class ProgressTracker:
    """Tracks ordered phases; `totals` has their units of work, and 0 omits one."""

    def __init__(self, totals: Mapping[str, int]) -> None:
        self.totals = {name: total for name, total in totals.items() if total}
        self.current = next(iter(self.totals))
        self._updates: deque[tuple[float, int]] = deque(maxlen=ETA_WINDOW)

    @property
    def done(self) -> int:
        """Units of work completed in the current phase."""
        return self._updates[-1][1] if self._updates else 0

    def update(self, name: str, done: int, at: float) -> None:
        """Records that a phase had completed `done` units at time `at`, in seconds."""
        if name not in self.totals:
            return
        if name != self.current or done < self.done:  # the latter: a process restarted
            self._updates.clear()
        self.current = name
        self._updates.append((at, done))

    def eta(self, at: float) -> float | None:
        """Returns the estimated seconds left in the current phase; None if unknown."""
        if not self._updates:
            return None
        (first_time, first) = self._updates[0]
        (last_time, last) = self._updates[-1]
        if last == first or last_time <= first_time:
            return None
        remaining = self.totals[self.current] - last
        left = remaining * (last_time - first_time) / (last - first) - (at - last_time)
        return left if left > 0 else None  # overdue: the rate has dropped

    def current_phase(self, at: float) -> Phase:
        """Returns a snapshot of the current phase."""
        total = self.totals[self.current]
        return Phase(self.current, self.done, total, True, self.eta(at))

    def phases(self, at: float) -> list[Phase]:
        """Returns a snapshot of every phase."""
        current = list(self.totals).index(self.current)
        phases = [
            Phase(name, total if index < current else 0, total, False, None)
            for index, (name, total) in enumerate(self.totals.items())
        ]
        phases[current] = self.current_phase(at)
        return phases


def format_phase(phase: Phase, unit: str = "") -> str:
    """Formats a phase, such as `behavior cloning: 340 of 2000, 12 min left`."""
    left = "" if phase.left is None else f", {format_seconds(phase.left)} left"
    return f"{phase.name}: {phase.done} of {phase.total}{unit}{left}"
