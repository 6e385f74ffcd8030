"""The record of what reading a log used, skipped and assumed."""

import dataclasses
from typing import NamedTuple

import numpy as np


class Skipped(NamedTuple):
    """The lines that were skipped for one reason."""

    lines: int
    first: int
    """The number of the first one."""


@dataclasses.dataclass
class Ledger:
    """Collects what the user should know about how a file was read."""

    name: str
    total: int | None = None
    """The number of lines; None if the source has none, like a profile."""
    noun: str = "line"
    """The name of what `total` counts: a line, or a record of a document."""
    skipped: dict[str, Skipped] = dataclasses.field(default_factory=dict)
    """By reason, which completes the phrase "12 lines ..."."""
    notes: list[str] = dataclasses.field(default_factory=list)
    unit: str = "step"
    """The name of what counts as one step: a step, an epoch or a row."""
    epochs: int | None = None
    """The number of epochs, if the steps start again in each."""
    resolutions: tuple[int, ...] = (1,)
    """The usual number of steps between two rows, in each launch."""
    launches: tuple[int, ...] = (0,)
    """The position of each launch's first step."""
    is_relative: bool = False
    """Whether times are multiples of the median step, since no seconds are known."""
    losses: int | None = None
    """The number of logged losses, also in rows without a time."""
    first_nonfinite: int | None = None
    """The first step whose loss is NaN or infinite, even if it has no time."""

    def skip(self, reason: str, numbers: np.ndarray) -> None:
        """Counts the lines with these numbers as skipped."""
        if not len(numbers):
            return
        first = int(numbers.min())
        before = self.skipped.get(reason, Skipped(0, first))
        lines = before.lines + len(numbers)
        self.skipped[reason] = Skipped(lines, min(before.first, first))
