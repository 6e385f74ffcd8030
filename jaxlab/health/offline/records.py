"""The immutable records that pass between reading, analysis and drawing.

`Summary` and its parts have the keys of `jaxlab analyze --json` as their fields, which
docs/reference/analyze.md describes.
"""

import dataclasses
from collections.abc import Mapping
from typing import Literal, NamedTuple

from jaxlab.health.detectors.step_times.times import Finding, StepTimes

StepUnit = Literal["step", "epoch", "row"]
"""The thing that counts as one step."""
LineUnit = Literal["line", "record"]


@dataclasses.dataclass(frozen=True)
class Skipped:
    """The lines that were skipped for one reason."""

    reason: str
    """Completes the phrase "12 lines ..."."""
    count: int
    first: int
    """The number of the first one."""


@dataclasses.dataclass(frozen=True)
class LineCounts:
    """An account of all lines of a file, or all records of a document."""

    unit: LineUnit
    read: int
    skipped: int
    reasons: tuple[Skipped, ...]


class Launch(NamedTuple):
    """A part of a log in which training starts from the first step."""

    start: int = 0
    """The position of its first step."""
    resolution: int = 1
    """The usual number of steps that share one measurement."""


class LossCounts(NamedTuple):
    """The logged losses, including those of steps that have no time."""

    logged: int = 0
    first_nonfinite_step: int | None = None


@dataclasses.dataclass(frozen=True)
class Trace:
    """The result of reading: step times, and how they were obtained."""

    times: StepTimes
    launches: tuple[Launch, ...] = (Launch(),)
    unit: StepUnit = "step"
    epochs: int | None = None
    """The number of epochs, if the steps start again in each."""
    losses: LossCounts = LossCounts()
    lines: LineCounts | None = None
    """None if the source has no lines, like a profile."""
    notes: tuple[str, ...] = ()
    """The assumptions that the user should check."""
    is_relative: bool = False
    """Whether times are multiples of the median step, since no seconds are known."""
    is_profile: bool = False

    def slice_launches(self) -> list[slice]:
        """Returns the positions of each launch's steps."""
        starts = [launch.start for launch in self.launches]
        ends = [*starts[1:], len(self.times.steps)]
        return [slice(start, end) for start, end in zip(starts, ends, strict=True)]


class Located(NamedTuple):
    """A finding, and the positions of its steps, whose numbers may repeat."""

    finding: Finding
    start: int
    end: int


@dataclasses.dataclass(frozen=True)
class StallTotals:
    """The totals of one series of stalls, or of all that do not recur."""

    period: int | None
    count: int
    seconds: float
    first_step: int
    last_step: int
    longest_seconds: float
    longest_step: int


@dataclasses.dataclass(frozen=True)
class Summary:
    """A run's totals, which do not depend on the detectors' thresholds."""

    unit: StepUnit
    steps: int
    ranks: int
    seconds: float
    median_seconds: float
    seconds_above_median: float
    seconds_by_cause: Mapping[str, float]
    lines: LineCounts | None
    epochs: int | None
    restarts: int
    launches: int
    relative: bool
    repeated_steps: int
    repeated_seconds: float
    recurring_stalls: tuple[StallTotals, ...]
    other_stalls: StallTotals | None
    losses: int
    first_nonfinite_loss_step: int | None
    notes: tuple[str, ...]


class Report(NamedTuple):
    """The result of the analysis."""

    summary: Summary
    findings: tuple[Located, ...]
    """The most costly first."""
