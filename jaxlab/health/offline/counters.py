"""Follows a log's step counter through evaluations, ranks, epochs and restarts.

The functions change `rows` in place, one column at a time, which saves memory.
Shape suffixes in names: r is the row.
"""

import itertools

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.cells import Rows
from jaxlab.health.offline.ledger import Ledger

MAX_STRETCHES = 200  # launches or restarts whose rows are measured apart


def drop_rows(rows: Rows, mask_r: np.ndarray, reason: str, ledger: Ledger) -> None:
    """Removes rows, and counts their lines as skipped."""
    if mask_r.any():
        ledger.skip(reason, rows["line"][mask_r])
        keep_rows(rows, ~mask_r)


def keep_rows(rows: Rows, which: np.ndarray) -> None:
    """Selects rows by index or mask."""
    for key in rows:
        rows[key] = rows[key][which]


def follow_steps(rows: Rows, is_text: bool, ledger: Ledger) -> None:
    """Leaves one row for each logged step, numbered through the epochs.

    Afterwards the step goes back only at a restart.

    Raises:
        UserError: the step goes back all the time.
    """
    if "mode" in rows:
        drop_rows(rows, rows.pop("mode") > 0, "of evaluations", ledger)
    if "rank" in rows:
        _keep_one_rank(rows, ledger)
    if "step" not in rows:
        _number_rows(rows, ledger)
    drop_rows(rows, np.isnan(rows["step"]), "without a step", ledger)
    _drop_evaluations(rows, ledger)
    _number_through_epochs(rows, ledger)
    if ledger.unit == "epoch":
        _keep_epoch_ends(rows, ledger)
    _merge_repeats(rows, ledger)
    if is_text:
        _drop_other_ranks(rows, ledger)
    _drop_strays(rows, ledger)
    goes_back_r = np.diff(rows["step"]) < 0
    resumes = goes_back_r.sum() - len(find_relaunches(rows["step"]))
    if (
        resumes > 5 + len(goes_back_r) / 10
        or goes_back_r.sum() > 5 + len(goes_back_r) / 3
    ):
        raise UserError(
            f"{ledger.name} goes back to an earlier step all the time, as if several "
            "jobs wrote into it; keep the rows of one"
        )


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


def _keep_one_rank(rows: Rows, ledger: Ledger) -> None:
    """Keeps the rank with most rows, if ranks repeat each other's steps."""
    rank_r = rows.pop("rank")
    ranks, counts = np.unique(rank_r[np.isfinite(rank_r)], return_counts=True)
    if len(ranks) < 2 or counts.max() < 3:
        return
    rank = ranks[counts.argmax()]
    drop_rows(rows, np.isfinite(rank_r) & (rank_r != rank), "of other ranks", ledger)
    ledger.notes.append(f"{len(ranks)} ranks log their steps; rank {rank:.0f} is used")


def _number_rows(rows: Rows, ledger: Ledger) -> None:
    """Adds steps to rows that have none: their epochs, or else their positions."""
    epoch_r = rows.pop("epoch", np.zeros(0))
    known_r = epoch_r[np.isfinite(epoch_r)]
    is_counter = len(known_r) and np.all(known_r % 1 == 0)
    if is_counter and np.count_nonzero(np.diff(known_r)) >= (len(known_r) - 1) / 4:
        rows["step"] = epoch_r
        ledger.unit = "epoch"
        ledger.notes.append("the rows are epochs, so a step in the report is an epoch")
        return
    rows["step"] = np.arange(len(rows["line"]), dtype=float)
    if "seconds" not in rows:
        ledger.unit = "row"
        ledger.notes.append("there is no step number, so each row counts as one step")


def _drop_evaluations(rows: Rows, ledger: Ledger) -> None:
    """Drops rows without a loss that are behind the training, if most rows have one."""
    has_loss_r = ~np.isnan(rows.get("loss", np.zeros(0)))
    if not 0.5 * len(has_loss_r) < has_loss_r.sum() < len(has_loss_r):
        return
    latest_r = np.maximum.accumulate(has_loss_r * np.arange(len(has_loss_r)))
    is_behind_r = rows["step"] < rows["step"][latest_r]
    drop_rows(rows, is_behind_r & ~has_loss_r, "of evaluations", ledger)


def _number_through_epochs(rows: Rows, ledger: Ledger) -> None:
    """Adds the earlier epochs' steps to a counter that starts again in each epoch."""
    step_r = rows["step"]
    epoch_r = rows.pop("epoch", None)
    total_r = rows.pop("total", np.full(len(step_r), np.nan))
    if len(step_r) < 2:
        return
    index_r = None if epoch_r is None else _index_logged_epochs(step_r, epoch_r)
    if index_r is None and epoch_r is None:
        index_r = _index_inferred_epochs(rows, total_r)
    if index_r is None:
        return
    ledger.epochs = int(index_r.max()) + 1
    count_r = step_r + (step_r.min() == 0)
    longest = _measure_epochs(count_r, total_r, index_r, ledger.epochs)
    # Another launch may have other data or another batch size.
    goes_back_r = (np.diff(index_r, prepend=0) < 0) | (np.diff(step_r, prepend=0) < 0)
    is_launch_r = goes_back_r & (index_r == 0) & (step_r <= step_r[0])
    rows["batch"] = step_r
    rows["step"] = step_r.copy()
    first_lengths = []
    is_estimated = False
    for at in slice_stretches(is_launch_r):
        lengths = _measure_epochs(count_r[at], total_r[at], index_r[at], len(longest))
        lengths = np.where(lengths > 0, lengths, longest)
        if "clock" in rows and np.isnan(total_r[at]).all():
            unlogged = _count_unlogged(count_r[at], rows["clock"][at], index_r[at])
            lengths += unlogged
            is_estimated |= unlogged > 0
        rows["step"][at] += (np.cumsum(lengths) - lengths)[index_r[at]]
        first_lengths.append(lengths[0])
    ledger.notes.append(
        f"the steps start again in each of {ledger.epochs:,} epochs, and are numbered "
        f"through them; the first epoch in the log has {first_lengths[0]:,.0f}"
    )
    if is_estimated:
        ledger.notes.append(
            "the log does not give an epoch's length, so the steps after its last row "
            "are estimated from the clock, and may hide a pause"
        )


def _measure_epochs(
    count_r: np.ndarray, total_r: np.ndarray, index_r: np.ndarray, epochs: int
) -> np.ndarray:
    """Returns each epoch's logged total, or else its highest count; 0 without rows."""
    lengths = np.zeros(epochs)
    np.maximum.at(lengths, index_r, count_r)
    totals = np.zeros(epochs)
    np.fmax.at(totals, index_r, total_r)
    return np.where((totals >= lengths - 1) & (totals > 0), totals, lengths)


def _count_unlogged(
    count_r: np.ndarray, clock_r: np.ndarray, index_r: np.ndarray
) -> int:
    """Estimates the steps between an epoch's last row and the next one's first step.

    Without them, their time would be a stall of that step.
    """
    gap_r = np.diff(count_r)
    elapsed_r = np.diff(clock_r)
    turn_r = np.diff(index_r)
    is_within_r = (turn_r == 0) & (gap_r > 0) & (elapsed_r > 0)
    is_across_r = (turn_r == 1) & (count_r[1:] == 1) & (elapsed_r > 0)
    if not is_within_r.any() or not is_across_r.any():
        return 0
    interval = np.median(gap_r[is_within_r])
    if np.median((count_r[:-1][is_across_r] - 1) % interval):
        return 0  # a row off the interval is the epoch's last step
    seconds = np.median(elapsed_r[is_within_r] / gap_r[is_within_r])
    steps = round(np.median(elapsed_r[is_across_r]) / seconds)
    return int(np.clip(steps, 1, interval)) - 1


def _index_logged_epochs(step_r: np.ndarray, epoch_r: np.ndarray) -> np.ndarray | None:
    """Returns each row's epoch from 0, if the step starts again when it rises."""
    is_known_r = np.isfinite(epoch_r)
    if not is_known_r.any():
        return None
    latest_r = np.maximum.accumulate(is_known_r * np.arange(len(epoch_r)))
    epoch_r = np.floor(epoch_r[np.maximum(latest_r, is_known_r.argmax())])
    gaps = np.diff(step_r)[np.diff(epoch_r) > 0]
    # Where a step equals the one before, the epoch may also end within a global count.
    is_constant = np.ptp(step_r) == 0 or not np.any(np.diff(step_r) > 0)
    if not len(gaps) or np.mean((gaps < 0) | (is_constant & (gaps == 0))) < 0.5:
        return None
    return np.searchsorted(np.unique(epoch_r), epoch_r)


def _index_inferred_epochs(rows: Rows, total_r: np.ndarray) -> np.ndarray | None:
    """Returns each row's epoch from 0, if the step returns from its end to its start.

    Without a total, a single return is more likely a restart.
    """
    step_r = rows["step"]
    gap_r = np.diff(step_r)
    if not (gap_r > 0).any():
        return None
    interval = np.median(gap_r[gap_r > 0])
    has_total = np.isfinite(total_r).all()
    end = total_r[:-1] if has_total else step_r.max()
    returns_r = (gap_r < 0) & (step_r[1:] <= step_r.min() + interval)
    returns_r &= step_r[:-1] >= end - interval
    if "clock" in rows and not has_total:
        returns_r &= ~(np.diff(rows["clock"]) < 0)  # another job's or rank's lines
    if returns_r.sum() < (1 if has_total else 2):
        return None
    if _are_launches(rows, 1 + np.flatnonzero(returns_r)):
        return None
    return np.append(0, np.cumsum(returns_r))


def _are_launches(rows: Rows, starts: np.ndarray) -> bool:
    """Returns whether most passes follow a long break, or learn from scratch."""
    is_launch = np.zeros(len(starts), bool)
    if "clock" in rows:
        clock_r = rows["clock"]
        lasted = clock_r[starts - 1] - clock_r[np.append(0, starts[:-1])]
        is_launch |= clock_r[starts] - clock_r[starts - 1] > np.maximum(2 * lasted, 60)
    known = np.flatnonzero(np.isfinite(rows.get("loss", np.zeros(0))))
    if len(known) > 1:
        losses = rows["loss"][known]
        after = np.searchsorted(known, starts).clip(1, len(known) - 1)
        learned = losses[0] - losses[after - 1]
        is_reset = losses[after] > losses[0] - learned / 4
        is_launch |= is_reset & (learned > 0.1 * abs(losses[0]))
    return bool(is_launch.mean() > 0.5)


def _keep_epoch_ends(rows: Rows, ledger: Ledger) -> None:
    """Keeps the lines with a loss, so that all time stamps are of one event."""
    if "loss" not in rows or "clock" not in rows or "seconds" in rows:
        return
    is_end_r = ~np.isnan(rows["loss"]) & ~np.isnan(rows["clock"])
    if 2 * len(np.unique(rows["step"][is_end_r])) > len(np.unique(rows["step"])):
        drop_rows(rows, np.isnan(rows["loss"]), "without the epoch's loss", ledger)


def _merge_repeats(rows: Rows, ledger: Ledger) -> None:
    """Merges neighboring rows of one step into their first values, or a NaN loss."""
    is_first_r = np.diff(rows["step"], prepend=-1) != 0
    if is_first_r.all():
        return
    ledger.skip("repeating a step", rows["line"][~is_first_r])
    firsts = np.flatnonzero(is_first_r)
    size = len(is_first_r)
    if "loss" in rows:
        has_nan = np.logical_or.reduceat(np.isinf(rows["loss"]), firsts)
        rows["loss"][firsts[has_nan]] = np.inf
    for key, x_r in rows.items():
        index_r = np.where(np.isnan(x_r), size, np.arange(size))
        rows[key] = np.append(x_r, np.nan)[np.minimum.reduceat(index_r, firsts)]


def _drop_other_ranks(rows: Rows, ledger: Ledger) -> None:
    """Keeps each step's first row, if unnamed ranks repeat most of the steps."""
    goes_back_r = np.diff(rows["step"]) < 0
    if not goes_back_r.any():
        return
    _, firsts = np.unique(rows["step"], return_index=True)
    if len(rows["step"]) < 1.3 * len(firsts):
        return
    lags = goes_back_r.sum() - len(find_relaunches(rows["step"]))
    are_ranks = lags > max(5, len(goes_back_r) / 200)
    if "clock" in rows:
        gap_r = np.diff(rows["clock"])
        is_absolute = np.nanmin(rows["clock"], initial=np.inf) > 1e9
        are_ranks |= is_absolute and np.all(gap_r[goes_back_r] < 0)
    if are_ranks:
        is_repeat_r = np.ones(len(rows["step"]), bool)
        is_repeat_r[firsts] = False
        drop_rows(rows, is_repeat_r, "repeating a step", ledger)
        ledger.notes.append("each step is logged several times; its first line is used")


def _drop_strays(rows: Rows, ledger: Ledger) -> None:
    """Drops single rows far from their neighbors, such as lines that ran together."""
    step_r = rows["step"]
    if len(step_r) < 3:
        return
    bridge_r = step_r[2:] - step_r[:-2]
    is_stray_r = (bridge_r > 0) & (np.abs(step_r[1:-1] - step_r[:-2]) > 10 * bridge_r)
    drop_rows(rows, np.pad(is_stray_r, 1), "with a step out of sequence", ledger)
