"""Follows a log's step counter through evaluations, ranks and restarts.

Shape suffixes in names: r is the row.
"""

import itertools
from dataclasses import replace

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows

MAX_STRETCHES = 200
"""Launches or restarts that are measured separately; this bounds a loop in Python."""
MIN_RANK_ROWS = 3
"""A column counts as ranks only if some value occurs in this many rows. Otherwise it
holds other numbers, such as line numbers."""
MAX_ROWS_PER_EPOCH = 4
"""An epoch may log its start, training, validation and end. More rows are steps."""
USUAL_RESTARTS = 5
"""A job may go back this often, however short its log is."""
MIN_ROWS_PER_RESUME = 10
"""One job resumes at most once in this many rows, besides `USUAL_RESTARTS`. If the step
goes back more often, the log interleaves several jobs."""
MIN_ROWS_PER_LAUNCH = 3
"""A launch may be a short trial, so it needs fewer rows than a resume. Two interleaved
jobs go back every two rows, which must not count."""
MIN_RANK_REPEATS = 1.3
"""The mean number of rows per step from which several ranks may be writing the log. Two
ranks give up to two rows per step, whereas restarts repeat only a few steps."""
MAX_ROWS_PER_LAG = 200
"""If the step goes back more often than once in this many rows, the cause is taken to
be ranks that flush their buffered lines in turn. Restarts are rarer."""
MIN_UNIX_S = 1e9
"""A clock above this is a date, which a restart cannot set back."""
STRAY_RATIO = 10
"""A row is a stray if its step jumps by over this many times the difference between the
steps of its two neighbors. A lost or added digit causes such a jump."""


def drop_marked_evaluations(rows: Rows, ledger: Ledger) -> Rows:
    """Drops the rows whose mode names an evaluation."""
    if rows.mode is None:
        return rows
    return replace(rows, mode=None).drop(rows.mode > 0, "of evaluations", ledger)


def keep_one_rank(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps the rank with most rows, if ranks repeat each other's steps."""
    rank_r = rows.rank
    if rank_r is None:
        return rows
    rows = replace(rows, rank=None)
    ranks, counts = np.unique(rank_r[np.isfinite(rank_r)], return_counts=True)
    if len(ranks) < 2 or counts.max() < MIN_RANK_ROWS:
        return rows
    rank = ranks[counts.argmax()]
    ledger.note(f"{len(ranks)} ranks log their steps; rank {rank:.0f} is used")
    return rows.drop(np.isfinite(rank_r) & (rank_r != rank), "of other ranks", ledger)


def number_rows(rows: Rows, ledger: Ledger) -> Rows:
    """Numbers the rows by epoch or by position, if the log has no step column."""
    if "step" in rows.source.columns:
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


def drop_unmarked_evaluations(rows: Rows, ledger: Ledger) -> Rows:
    """Drops the rows of evaluations that the log does not label as such.

    A row counts as an evaluation's if it has no loss, and its step is below that of the
    latest row with a loss. The rule applies only if most rows have a loss.
    """
    if rows.loss is None:
        return rows
    has_loss_r = ~np.isnan(rows.loss)
    if not len(rows) / 2 < has_loss_r.sum() < len(rows):
        return rows
    is_behind_r = rows.step < rows.step[find_latest(has_loss_r)]
    return rows.drop(is_behind_r & ~has_loss_r, "of evaluations", ledger)


def merge_repeats(rows: Rows, ledger: Ledger) -> Rows:
    """Merges neighboring rows that have the same step into one row.

    Each column takes the first value that is known among those rows. But if any of the
    rows logged a non-finite loss, the merged loss is infinite.
    """
    is_first_r = np.diff(rows.step, prepend=-1) != 0
    if is_first_r.all():
        return rows
    ledger.skip("repeating a step", rows.line[~is_first_r])
    firsts = np.flatnonzero(is_first_r)

    def take_first_known(x_r: np.ndarray) -> np.ndarray:
        merged = x_r[firsts]
        spares = np.flatnonzero(~is_first_r & ~np.isnan(x_r))
        owners = np.searchsorted(firsts, spares) - 1
        fills = np.isnan(merged[owners]) & (np.diff(owners, prepend=-1) > 0)
        merged[owners[fills]] = x_r[spares[fills]]
        return merged

    loss_r = None
    if rows.loss is not None:
        loss_r = take_first_known(rows.loss)
        loss_r[np.logical_or.reduceat(np.isinf(rows.loss), firsts)] = np.inf
    others = replace(rows, loss=None).map_columns(take_first_known)
    return replace(others, loss=loss_r)


def drop_unnamed_ranks(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps only each step's first line, if several ranks print to one text log.

    The lines do not name their ranks, so the ranks are inferred. There must be at least
    `MIN_RANK_REPEATS` rows per step. Also, either the step goes back more often than
    restarts explain, or the date goes back whenever the step does.
    """
    if not rows.source.is_text:
        return rows
    goes_back_r = np.diff(rows.step) < 0
    if not goes_back_r.any():
        return rows
    _, firsts = np.unique(rows.step, return_index=True)
    if len(rows) < MIN_RANK_REPEATS * len(firsts):
        return rows
    lags = goes_back_r.sum() - len(find_relaunches(rows.step))
    are_ranks = lags > max(USUAL_RESTARTS, len(goes_back_r) / MAX_ROWS_PER_LAG)
    if rows.clock is not None and np.nanmin(rows.clock, initial=np.inf) > MIN_UNIX_S:
        are_ranks |= np.all(np.diff(rows.clock)[goes_back_r] < 0)
    if not are_ranks:
        return rows
    ledger.note("each step is logged several times; its first line is used")
    is_repeat_r = np.ones(len(rows), bool)
    is_repeat_r[firsts] = False
    return rows.drop(is_repeat_r, "repeating a step", ledger)


def drop_strays(rows: Rows, ledger: Ledger) -> Rows:
    """Drops single rows far from their neighbors, such as lines that ran together."""
    return rows.drop(_find_strays(rows.step), "with a step out of sequence", ledger)


def _find_strays(step_r: np.ndarray) -> np.ndarray:
    bridge_r = step_r[2:] - step_r[:-2]
    jump_r = np.abs(step_r[1:-1] - step_r[:-2])
    is_stray_r = np.zeros(len(step_r), bool)
    is_stray_r[1:-1] = (bridge_r > 0) & (jump_r > STRAY_RATIO * bridge_r)
    return is_stray_r


def check_one_job(rows: Rows, ledger: Ledger) -> None:
    """Checks that the step goes back no more often than restarts explain.

    Raises:
        UserError: it goes back all the time.
    """
    goes_back_r = np.diff(rows.step) < 0
    returns = goes_back_r.sum()
    resumes = returns - len(find_relaunches(rows.step))
    max_resumes = USUAL_RESTARTS + len(goes_back_r) / MIN_ROWS_PER_RESUME
    max_returns = USUAL_RESTARTS + len(goes_back_r) / MIN_ROWS_PER_LAUNCH
    if resumes > max_resumes or returns > max_returns:
        remedy = "keep the rows of one"
        if rows.source.is_text:
            remedy += ", or pass a --pattern that matches only those"
        raise UserError(
            f"{ledger.name} goes back to an earlier step all the time, as if several "
            f"jobs wrote into it; {remedy}"
        )


def find_latest(mask_r: np.ndarray) -> np.ndarray:
    """Returns the latest marked row up to each row; 0 before the first."""
    return np.maximum.accumulate(mask_r * np.arange(len(mask_r)))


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


def slice_stretches(starts_r: np.ndarray) -> list[slice]:
    """Splits the rows before each one that a mask marks, unless those are too many."""
    starts = 1 + np.flatnonzero(starts_r[1:])
    bounds = [0, *starts] if len(starts) <= MAX_STRETCHES else [0]
    return [slice(*pair) for pair in itertools.pairwise([*bounds, len(starts_r)])]
