"""The rows of a log, as the formats produce them and `steps` refines them.

Shape suffixes in names: r is the row.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

import numpy as np

from jaxlab.health.offline.reading.columns import Columns
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.records import StepUnit

Meaning = Literal["sample", "mean", "total", "running"]
"""The steps that a duration covers: a value of `--durations`, or "running" for a sample
that was recovered from a running mean."""


class Source(NamedTuple):
    """The facts about a log that are in none of its rows."""

    columns: Columns
    line_count: int
    is_text: bool = False
    meaning: Meaning | None = None
    """The meaning of a duration, if the log shows it."""
    assumed: Meaning = "mean"
    """The meaning to assume if neither the format nor a clock shows it."""
    epoch_seconds: float | None = None
    """The median time of an epoch, if other lines state it."""
    lone_losses: int = 0
    """The number of losses on lines of their own; several may belong to one row."""


def describe_table(columns: Columns, line_count: int) -> Source:
    """Returns the source for a CSV file or JSON Lines."""
    # A rate is a mean, and so is the step time that `jaxlab train` logs with its wait.
    has_means = "rate" in columns or "waited" in columns
    return Source(columns, line_count, meaning="mean" if has_means else None)


@dataclasses.dataclass(frozen=True)
class Rows:
    """A table of read-only float[r] columns.

    A column is None if the log lacks it, or once it has been used up. A value is NaN if
    its row lacks it.
    """

    source: Source
    line: np.ndarray
    """The row's number in its file."""
    step: np.ndarray
    """The step counter, which may restart; the row's position if there is none."""
    total: np.ndarray | None = None
    """The counter's value at the end of an epoch."""
    batch: np.ndarray | None = None
    """The step within its epoch, once `step` is numbered through the epochs."""
    epoch: np.ndarray | None = None
    rank: np.ndarray | None = None
    """The rank that wrote the row."""
    mode: np.ndarray | None = None
    """1 in the rows of an evaluation."""
    seconds: np.ndarray | None = None
    """A duration."""
    clock: np.ndarray | None = None
    either: np.ndarray | None = None
    """A duration or a clock, as the values will show."""
    rate: np.ndarray | None = None
    """Steps, tokens or the like per second."""
    input: np.ndarray | None = None
    """A step's wait for data."""
    input_stall: np.ndarray | None = None
    """The further wait of one of the row's steps."""
    waited: np.ndarray | None = None
    """The wait for data, summed since the row before."""
    loss: np.ndarray | None = None
    """Infinite if it was logged as NaN."""
    nans: np.ndarray | None = None
    """The number of steps since the row before whose loss was NaN."""
    own: Mapping[int, np.ndarray] = dataclasses.field(default_factory=dict)
    """Each rank's own seconds."""

    # These describe the columns, and become the fields of `Trace` of the same names.
    unit: StepUnit = "step"
    epochs: int | None = None
    is_relative: bool = False

    def __post_init__(self) -> None:
        # Successive versions of the rows share the columns that did not change.
        for x_r in (*self._get_columns().values(), *self.own.values()):
            x_r.flags.writeable = False

    def __len__(self) -> int:
        return len(self.line)

    def _get_columns(self) -> dict[str, np.ndarray]:
        return {k: x for k, x in vars(self).items() if isinstance(x, np.ndarray)}

    def map_columns(self, function: Callable[[np.ndarray], np.ndarray]) -> "Rows":
        """Returns the rows with a function applied to each column."""
        columns = {name: function(x_r) for name, x_r in self._get_columns().items()}
        own = {rank: function(x_r) for rank, x_r in self.own.items()}
        return dataclasses.replace(self, own=own, **columns)

    def select(self, mask_r: np.ndarray) -> "Rows":
        """Returns the rows that a mask marks."""
        if mask_r.all():
            return self
        # Often only the first or last rows go, and then a slice saves a copy.
        first = int(mask_r.argmax())
        stretch = slice(first, first + np.count_nonzero(mask_r))
        index = stretch if mask_r[stretch].all() else mask_r
        return self.map_columns(lambda x_r: x_r[index])

    def drop(self, mask_r: np.ndarray, reason: str, ledger: Ledger) -> "Rows":
        """Returns the rows that a mask does not mark; the others count as skipped."""
        ledger.skip(reason, self.line[mask_r])
        return self.select(~mask_r)
