"""Follows a log's step counter through ranks and restarts.

Shape suffixes in names: r is the row.
"""

from dataclasses import replace

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows

MIN_RANK_ROWS = 3
"""A column counts as ranks only if some value occurs in this many rows. Otherwise it
holds other numbers, such as line numbers."""
MAX_ROWS_PER_EPOCH = 4
"""An epoch may log its start, training, validation and end. More rows are steps."""
USUAL_RESTARTS = 5
"""A job may go back this often, however short its log is."""
MIN_ROWS_PER_RESUME = 10
"""One job restarts at most once in this many rows, besides `USUAL_RESTARTS`. If the
step goes back more often, the log interleaves several jobs."""
MIN_RANK_REPEATS = 1.3
"""The mean number of rows per step from which several ranks may be writing the log. Two
ranks give up to two rows per step, whereas restarts repeat only a few steps."""
MAX_ROWS_PER_LAG = 200
"""If the step goes back more often than once in this many rows, the cause is taken to
be ranks that flush their buffered lines in turn. Restarts are rarer."""


def keep_one_rank(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps the rank with most rows, if ranks repeat each other's steps."""
    rank_r = rows.rank
    if rank_r is None:
        return rows
    ranks, counts = np.unique(rank_r[np.isfinite(rank_r)], return_counts=True)
    if len(ranks) < 2 or counts.max() < MIN_RANK_ROWS:
        return rows
    rank = ranks[counts.argmax()]
    ledger.note(f"{len(ranks)} ranks log their steps; rank {rank:.0f} is used")
    return rows.drop(np.isfinite(rank_r) & (rank_r != rank), "of other ranks", ledger)


def number_rows(rows: Rows, ledger: Ledger) -> Rows:
    """Numbers the rows by epoch or by position, if the log has no step column."""
    if "step" in rows.columns:
        return rows
    if rows.epoch is not None and _are_rows_epochs(rows.epoch):
        ledger.note("the rows are epochs, so a step in the report is an epoch")
        return replace(rows, step=rows.epoch, epoch=None, unit="epoch")
    rows = replace(rows, step=np.arange(len(rows), dtype=float), epoch=None)
    if rows.seconds is not None:
        return rows
    ledger.note("there is no step number, so each row counts as one step")
    return replace(rows, unit="row")


def _are_rows_epochs(epoch_r: np.ndarray) -> bool:
    known = epoch_r[np.isfinite(epoch_r)]
    if not len(known) or np.any(known % 1):
        return False
    changes = np.count_nonzero(np.diff(known))
    return bool(MAX_ROWS_PER_EPOCH * changes >= len(known) - 1)


def merge_repeats(rows: Rows, ledger: Ledger) -> Rows:
    """Merges neighboring rows that have the same step into one row.

    Each column takes the first value that is known among those rows. But if any of the
    rows logged a non-finite loss, the merged loss is infinite.
    """
    is_first_r = np.diff(rows.step, prepend=-1) != 0
    if is_first_r.all():
        return rows
    rows.drop(~is_first_r, "repeating a step", ledger)  # only counts them
    firsts = np.flatnonzero(is_first_r)

    def take_first_known(x_r: np.ndarray) -> np.ndarray:
        index_r = np.where(np.isnan(x_r), len(x_r), np.arange(len(x_r)))
        return np.append(x_r, np.nan)[np.minimum.reduceat(index_r, firsts)]

    merged = rows.map_columns(take_first_known)
    if rows.loss is None or merged.loss is None:
        return merged
    has_diverged = np.logical_or.reduceat(np.isinf(rows.loss), firsts)
    return replace(merged, loss=np.where(has_diverged, np.inf, merged.loss))


def keep_one_job(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps each step's first line, if ranks without labels print to one text log.

    Raises:
        UserError: the step goes back more often than ranks or restarts explain.
    """
    returns = np.count_nonzero(np.diff(rows.step) < 0)
    resumes = returns - len(find_relaunches(rows.step))
    if rows.is_text and resumes > max(USUAL_RESTARTS, len(rows) / MAX_ROWS_PER_LAG):
        _, firsts = np.unique(rows.step, return_index=True)
        if len(rows) >= MIN_RANK_REPEATS * len(firsts):
            ledger.note("each step is logged several times; its first line is used")
            is_repeat_r = ~np.isin(np.arange(len(rows)), firsts)
            return rows.drop(is_repeat_r, "repeating a step", ledger)
    if returns > USUAL_RESTARTS + len(rows) / MIN_ROWS_PER_RESUME:
        raise UserError(
            f"{ledger.name} goes back to an earlier step all the time, as if several "
            "jobs wrote into it; keep the lines of one, or select them by --pattern"
        )
    return rows


def find_relaunches(step_r: np.ndarray) -> np.ndarray:
    """Returns the rows at which the step returns to its start."""
    gap_r = np.diff(step_r)
    returns = 1 + np.flatnonzero(gap_r < 0)
    if not len(returns) or not (gap_r > 0).any():
        return returns[:0]
    start = max(step_r[0], step_r.min() + np.median(gap_r[gap_r > 0]) - 1, 1)
    # A launch may log less often than the others, and so begin at a later step.
    following = (returns[:, None] + np.arange(2)).clip(max=len(gap_r) - 1)
    return returns[step_r[returns] <= np.maximum(start, gap_r[following].min(1))]
