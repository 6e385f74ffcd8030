"""A job's progress across epochs and restarts, and the cost of restarting it."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from jaxlab.health.protocol import STARTUP_S, WorkerState
from jaxlab.health.types import Phase, RankSample

MAX_UNSAVED_S = 900.0
"""Seconds within which a program without declared checkpoints is assumed to save."""

MAX_COUNTERS = 64
_COUNTER = re.compile(
    r"\b(\w{0,32}?(?:step|iter|epoch)(?:ation|s)?)[\s:=#\['\"]{0,12}(\d{1,12})(?!\.?\d)",
    re.IGNORECASE,
)


class PrintedCounters(NamedTuple):
    """The steps, iterations and epochs that a program's output has named."""

    first: Mapping[str, int] = {}
    """Each name's first value. One that never changes is a setting, like max_steps."""
    latest: Mapping[str, int] = {}
    """The last value of each name that has changed."""
    has_moved: bool = False
    """Whether a value has changed in the current generation."""


def update_counters(counters: PrintedCounters, output: str) -> PrintedCounters:
    """Adds the numbers in a piece of the output."""
    first = dict(counters.first)
    latest = dict(counters.latest)
    has_moved = counters.has_moved
    for word, digits in _COUNTER.findall(output):
        name = word.lower()
        number = int(digits)
        if name not in first and len(first) < MAX_COUNTERS:
            first[name] = number
        if number != latest.get(name, first.get(name, number)):
            latest[name] = number
            has_moved = True
    return PrintedCounters(first, latest, has_moved)


class StepCount(NamedTuple):
    """Converts a rank's step numbers, which may restart each epoch, to a total."""

    last: int | None = None
    """The last number that the program reported."""
    offset: int = 0
    """The steps of earlier epochs."""
    previous_offset: int = 0
    """The offset of the previous epoch."""
    epochs: int = 0
    """Number of times that the numbers restarted in this generation."""
    is_restored: bool = False
    """Whether `last` is from the previous generation, so that steps may be repeats."""

    @property
    def total(self) -> int:
        """The last step, counted from the start of the job."""
        return self.offset + (self.last or 0)


def renumber_samples(
    count: StepCount, samples: Sequence[RankSample]
) -> tuple[StepCount, list[RankSample]]:
    """Returns the new count, and a rank's new samples with ascending step numbers."""
    renumbered = []
    for sample in samples:
        count = _advance(count, sample.step)
        renumbered.append(sample._replace(step=count.total))
    return count, renumbered


def _advance(count: StepCount, step: int) -> StepCount:
    if count.is_restored:  # from a checkpoint of this epoch or the previous one
        offsets = count.offset, count.previous_offset
        offset = min(offsets, key=lambda offset: abs(offset + step - count.total))
        return StepCount(step, offset, count.previous_offset)
    if count.last is not None and step < count.last:
        return StepCount(step, count.total + 1 - step, count.offset, count.epochs + 1)
    return count._replace(last=step)


class RestartCost(NamedTuple):
    """The seconds that a restart would take to get back to the current step."""

    startup: float
    unsaved: float
    """Repeating the steps since the last checkpoint."""
    is_declared: bool
    """Whether the program has declared a checkpoint; else `unsaved` is a guess."""


def estimate_restart_cost(
    states: Iterable[WorkerState],
    launched_at: float,
    first_step_at: float | None,
    until: float,
) -> RestartCost:
    """Estimates the cost of restarting a generation that has worked until `until`.

    `states` are the rank states. `first_step_at` is None if it has reported no step.
    """
    started_at = launched_at + STARTUP_S if first_step_at is None else first_step_at
    states = list(states)
    saves = [state["saved"] for state in states if "saved" in state]
    unfinished = [state for state in states if state.get("phase") == Phase.CHECKPOINT]
    if unfinished:  # a restart would lose this checkpoint
        saves = [state.get("save_completed", started_at) for state in unfinished]
    unsaved = max(until - max([started_at, *saves]), 0.0)
    unsaved = unsaved if saves else min(unsaved, MAX_UNSAVED_S)
    return RestartCost(started_at - launched_at, unsaved, bool(saves))
