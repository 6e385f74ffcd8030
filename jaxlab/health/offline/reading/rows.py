"""The rows of a log, as the formats produce them and `steps` refines them.

Shape suffixes in names: r is the row.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Literal

import numpy as np

from jaxlab.health.offline.reading.columns import Columns
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.records import StepUnit

Meaning = Literal["sample", "mean", "total"]
"""The steps that a duration covers, as in `--durations`."""


@dataclasses.dataclass(frozen=True)
class Rows:
    """A table of float[r] columns, with times in seconds.

    A column is None if the log lacks it. A value is NaN if its row lacks it.
    """

    columns: Columns
    line: np.ndarray
    """The row's number in its file."""
    step: np.ndarray
    """The step counter, which may restart; the row's position if there is none."""
    total: np.ndarray | None = None
    """The counter's value at the end of an epoch."""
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

    meaning: Meaning = "mean"
    is_text: bool = False
    """Whether the rows are lines that a trainer printed, perhaps on each rank."""

    # These describe the columns, and become the fields of `Trace` of the same names.
    unit: StepUnit = "step"
    epochs: int | None = None
    is_relative: bool = False

    def __len__(self) -> int:
        return len(self.line)

    def map_columns(self, function: Callable[[np.ndarray], np.ndarray]) -> Rows:
        """Returns the rows with a function applied to each column."""
        arrays = {k: x for k, x in vars(self).items() if isinstance(x, np.ndarray)}
        columns = {name: function(x_r) for name, x_r in arrays.items()}
        own = {rank: function(x_r) for rank, x_r in self.own.items()}
        return dataclasses.replace(self, own=own, **columns)

    def select(self, mask_r: np.ndarray) -> Rows:
        """Returns the rows that a mask marks."""
        return self if mask_r.all() else self.map_columns(lambda x_r: x_r[mask_r])

    def drop(self, mask_r: np.ndarray, reason: str, ledger: Ledger) -> Rows:
        """Returns the rows that a mask does not mark; the others count as skipped."""
        if mask_r.any():
            ledger.skip(reason, int(self.line[mask_r.argmax()]), int(mask_r.sum()))
        return self.select(~mask_r)
