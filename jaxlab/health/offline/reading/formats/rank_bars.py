"""Follows one rank in a log in which several ranks draw the same progress bar.

The bars do not name their ranks. Each one counts the time since its rank has reached
the loop, so their clocks differ by constants. At any step, the highest time is that of
the rank that came first, and only its rows are kept.

Shape suffixes in names: r is the row.
"""

from dataclasses import replace

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows

MIN_CONFLICTS = 6
"""Rows that contradict the one before, from which there are several bars. A single bar
has one such row for each restart at most."""
MAX_GAP = 0.1
"""The fraction of the rows that may pass without one of the rank that is followed."""
MIN_GAP_ROWS = 200
"""So many rows may pass in any case, since each rank may have written its buffer."""


def keep_one_bar(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps the rows of one rank's bar, if there are several.

    Raises:
        UserError: the bars do not advance together.
    """
    if rows.either is None or not _has_several_bars(rows):
        return rows
    rows = rows.drop(np.isnan(rows.step + rows.either), "without a time", ledger)
    assert rows.either is not None
    run_r = _number_runs(rows.step, rows.either)
    # With these offsets, the steps and the times rise through all runs.
    step_r = rows.step + run_r * (rows.step.max() + 1)
    time_r = rows.either + run_r * (rows.either.max() + 1)
    order = np.lexsort((-time_r, step_r))
    is_leading_r = np.zeros(len(rows), bool)
    is_first = np.diff(step_r[order], prepend=-np.inf) > 0
    is_highest = time_r[order] >= np.maximum.accumulate(time_r[order])
    is_leading_r[order] = is_first & is_highest
    is_leading_r &= ~_is_in_brief_run(rows.step, run_r)
    # Ranks whose times are equal may have written their buffers in another order.
    is_leading_r &= step_r >= np.maximum.accumulate(np.where(is_leading_r, step_r, 0))

    gap = max(_measure_gap(is_leading_r), _measure_gap(is_leading_r[order]))
    if gap > max(MIN_GAP_ROWS, MAX_GAP * len(rows)):
        raise UserError(
            f"{ledger.name} has several progress bars that cannot be separated; give "
            "each rank a file of its own, as with srun --output=%j-%t.out, and pass one"
        )
    ledger.note("several ranks draw the progress bar; the one that began first is used")
    return replace(rows, rank=None).drop(~is_leading_r, "of other ranks", ledger)


def _measure_gap(mask_r: np.ndarray) -> int:
    """Returns the longest distance between marked rows, or to either end."""
    return int(np.diff(np.flatnonzero(mask_r), prepend=0, append=len(mask_r)).max())


def _has_several_bars(rows: Rows) -> bool:
    """Returns whether the step and the time often move in opposite directions."""
    assert rows.either is not None
    steps = np.diff(rows.step)
    seconds = np.diff(rows.either)
    conflicts = ((steps >= 0) & (seconds < 0)) | ((steps < 0) & (seconds > 0))
    if rows.total is not None:  # a log may have only the last drawing of each epoch
        conflicts &= ~(rows.step >= rows.total)[1:]
    if rows.epoch is not None:
        conflicts &= ~(np.abs(np.diff(rows.epoch)) >= 1)
    return int(np.count_nonzero(conflicts & (rows.either[1:] > 0))) >= MIN_CONFLICTS


def _number_runs(step_r: np.ndarray, seconds_r: np.ndarray) -> np.ndarray:
    """Numbers the runs of the bar, which begins anew at an epoch or a restart."""
    jump_r = np.diff(step_r, prepend=step_r[0])
    before_r = np.append(0.0, seconds_r[:-1])
    is_reset_r = (seconds_r == 0) & ((before_r > 0) | (step_r == 0))
    begins_r = is_reset_r & (jump_r < 0)
    # A rank may finish its bar after another one has begun the next.
    returns_r = (before_r == 0) & (seconds_r > 0) & (jump_r > step_r.max() / 2)
    return np.cumsum(begins_r.astype(int) - returns_r) + returns_r.sum()


def _is_in_brief_run(step_r: np.ndarray, run_r: np.ndarray) -> np.ndarray:
    """Marks the runs that are only the first buffer of one rank."""
    lags = -np.diff(step_r)[np.diff(run_r) == 0]
    runs, index_r = np.unique(run_r, return_inverse=True)
    lowest = np.full(len(runs), np.inf)
    highest = np.full(len(runs), -np.inf)
    np.minimum.at(lowest, index_r, step_r)
    np.maximum.at(highest, index_r, step_r)
    return (highest - lowest <= lags.max(initial=0))[index_r]
