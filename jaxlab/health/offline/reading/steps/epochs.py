"""Turns a counter that starts again in each epoch into a global step number.

With 300 steps an epoch, for example, step 1 of the third epoch becomes step 601. The
counter also starts again when the user launches a new job into the same log. A *pass*
is the rows between two such resets, before we know which of the two it is.

Shape suffixes in names: r is the row.
"""

from dataclasses import replace

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows
from jaxlab.health.offline.reading.steps.counters import find_latest, slice_stretches
from jaxlab.system.durations import format_seconds

MISMATCH = 1.5
"""An epoch's computed and stated times disagree if they differ by this factor. A
counter of samples inflates the computed time by the batch size, which is at least 2."""
BATCH_RANGE = 0.9, 1.3
"""The batch sizes to consider, as multiples of computed time / stated time. That ratio
tends to be too low, because the stated time includes work other than steps."""
MAX_BATCH = 2**20
"""Bounds the search for the batch size."""
BREAK_RATIO = 2
"""A break of this many times the previous pass is too long to be an evaluation."""
MIN_BREAK_S = 60
"""A shorter break may be an evaluation or a checkpoint, however short the pass is."""
MIN_LEARNED = 0.1
"""The loss must fall by this fraction before a rise can indicate a new model."""
MAX_RETAINED = 0.25
"""A pass trains a new model if it starts with less than this fraction of that fall."""


def convert_samples(rows: Rows, ledger: Ledger) -> Rows:
    """Converts a counter of samples into steps, if the epochs' stated time shows it.

    For example, `[640/6400]` at 0.1 s a step implies 640 s an epoch. If the log states
    10 s, the counter counts samples in batches of 64. A counter that is only suspect
    stays unchanged, and `ledger` gets a note.
    """
    if rows.total is None or rows.seconds is None:
        return rows
    is_known_r = np.isfinite(rows.step + rows.total + rows.seconds)
    counts = np.unique(rows.step[is_known_r]).astype(np.int64)
    if len(counts) < 2:
        return rows
    divisor = int(np.gcd.reduce(counts))
    interval = np.median(np.diff(counts))
    stated = rows.source.epoch_seconds
    if not stated:
        # Counts such as 64, 704, 1344 start at one batch, and are multiples of it.
        starts_at_one_batch = divisor > 1 and counts[0] == divisor
        if starts_at_one_batch and divisor < interval and rows.clock is None:
            ledger.note(
                f"the counter may count samples in batches of {divisor:,}; if so, the "
                f"steps and their total time are {divisor:,} times too large"
            )
        return rows
    seconds = float(np.median((rows.seconds * rows.total)[is_known_r]))
    ratio = seconds / stated
    if 1 / MISMATCH < ratio < MISMATCH:
        return rows
    conflict = (
        f"the log states {format_seconds(stated)} an epoch, where the counter "
        f"and the step times give {format_seconds(seconds)}"
    )
    low, high = BATCH_RANGE
    sizes = np.arange(max(int(low * ratio), 2), min(high * ratio, interval, MAX_BATCH))
    sizes = sizes[divisor % sizes == 0]
    if not len(sizes):
        if rows.clock is None:  # a clock is the better check, and is used later
            ledger.note(f"{conflict}; the total below is in doubt")
        return rows
    size = sizes[np.abs(sizes - ratio).argmin()]
    ledger.note(
        f"{conflict}, so the counter is read as samples in batches of {size:,.0f}"
    )
    return replace(rows, step=rows.step // size, total=np.ceil(rows.total / size))


def number_through_epochs(rows: Rows, ledger: Ledger) -> Rows:
    """Adds the earlier epochs' steps to a counter that starts again in each epoch."""
    total_r = np.full(len(rows), np.nan) if rows.total is None else rows.total
    if len(rows) < 2:
        index_r = None
    elif rows.epoch is None:
        index_r = _index_inferred_epochs(rows, total_r)
    else:
        index_r = _index_logged_epochs(rows.step, rows.epoch)
    rows = replace(rows, epoch=None, total=None)
    if index_r is None:
        return rows

    epochs = int(index_r.max()) + 1
    batch_r = rows.step
    count_r = batch_r + (batch_r.min() == 0)  # counts from 1
    longest = _measure_epochs(count_r, total_r, index_r, epochs)
    # Another launch may have other data or another batch size.
    goes_back_r = (np.diff(index_r, prepend=0) < 0) | (np.diff(batch_r, prepend=0) < 0)
    is_launch_r = goes_back_r & (index_r == 0) & (batch_r <= batch_r[0])
    step_r = batch_r.copy()
    first_lengths = []
    is_estimated = False
    for at in slice_stretches(is_launch_r):
        lengths = _measure_epochs(count_r[at], total_r[at], index_r[at], epochs)
        lengths = np.where(lengths > 0, lengths, longest)
        if rows.clock is not None and np.isnan(total_r[at]).all():
            unlogged = _count_unlogged(count_r[at], rows.clock[at], index_r[at])
            lengths += unlogged
            is_estimated |= unlogged > 0
        steps_before_epoch = np.cumsum(lengths) - lengths
        step_r[at] += steps_before_epoch[index_r[at]]
        first_lengths.append(lengths[0])
    ledger.note(
        f"the steps start again in each of {epochs:,} epochs, and are numbered "
        f"through them; the first epoch in the log has {first_lengths[0]:,.0f}"
    )
    if is_estimated:
        ledger.note(
            "the log does not give an epoch's length, so the steps after its last row "
            "are estimated from the clock, and may hide a pause"
        )
    return replace(rows, step=step_r, batch=batch_r, epochs=epochs)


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
    """Estimates how many steps at the end of an epoch come after its last row.

    For example, an epoch of 25 steps that logs steps 1, 11 and 21 has four such steps.
    Their number is inferred from the clock. If they were not counted, their time would
    look like a stall in the first step of the next epoch.

    Args:
        count_r: each row's step within its epoch.
        clock_r: each row's time stamp.
        index_r: each row's epoch.
    """
    gap_r = np.diff(count_r)
    elapsed_r = np.diff(clock_r)
    epoch_change_r = np.diff(index_r)
    is_within_r = (epoch_change_r == 0) & (gap_r > 0) & (elapsed_r > 0)
    is_across_r = (epoch_change_r == 1) & (count_r[1:] == 1) & (elapsed_r > 0)
    if not is_within_r.any() or not is_across_r.any():
        return 0
    interval = np.median(gap_r[is_within_r])
    if np.median((count_r[:-1][is_across_r] - 1) % interval):
        return 0  # a row off the interval is the epoch's last step
    seconds = np.median(elapsed_r[is_within_r] / gap_r[is_within_r])
    steps = round(np.median(elapsed_r[is_across_r]) / seconds)
    return int(np.clip(steps, 1, interval)) - 1


def _index_logged_epochs(step_r: np.ndarray, epoch_r: np.ndarray) -> np.ndarray | None:
    """Returns each row's epoch from 0, or None if the step is already global."""
    is_known_r = np.isfinite(epoch_r)
    if not is_known_r.any():
        return None
    # A row without an epoch takes the previous logged one, or else the first.
    latest_r = find_latest(is_known_r)
    epoch_r = np.floor(epoch_r[np.maximum(latest_r, is_known_r.argmax())])
    gaps = np.diff(step_r)[np.diff(epoch_r) > 0]
    # Where a step equals the one before, the epoch may also end within a global count.
    is_constant = not np.any(np.diff(step_r) > 0)
    is_reset = (gaps < 0) | (is_constant & (gaps == 0))
    if not len(gaps) or is_reset.mean() < 0.5:
        return None
    return np.searchsorted(np.unique(epoch_r), epoch_r)


def _index_inferred_epochs(rows: Rows, total_r: np.ndarray) -> np.ndarray | None:
    """Infers each row's epoch from the counter's resets; None if they are no epochs.

    A reset goes from the counter's highest value to its lowest. If the log does not
    give an epoch's length, it takes two resets, since one is more likely a restart.
    """
    step_r = rows.step
    gap_r = np.diff(step_r)
    if not (gap_r > 0).any():
        return None
    interval = np.median(gap_r[gap_r > 0])
    has_total = np.isfinite(total_r).all()
    end = total_r[:-1] if has_total else step_r.max()
    is_reset_r = (gap_r < 0) & (step_r[1:] <= step_r.min() + interval)
    is_reset_r &= step_r[:-1] >= end - interval
    if rows.clock is not None and not has_total:
        is_reset_r &= ~(np.diff(rows.clock) < 0)  # another job's or rank's lines
    min_resets = 1 if has_total else 2
    if is_reset_r.sum() < min_resets:
        return None
    if _are_launches(rows, 1 + np.flatnonzero(is_reset_r)):
        return None
    return np.append(0, np.cumsum(is_reset_r))


def _are_launches(rows: Rows, starts: np.ndarray) -> bool:
    """Returns whether most passes follow a long break, or learn from scratch."""
    is_launch = np.zeros(len(starts), bool)
    if rows.clock is not None:
        passes = rows.clock[starts - 1] - rows.clock[np.append(0, starts[:-1])]
        breaks = rows.clock[starts] - rows.clock[starts - 1]
        is_launch |= breaks > np.maximum(BREAK_RATIO * passes, MIN_BREAK_S)
    if rows.loss is not None and np.isfinite(rows.loss).sum() > 1:
        known = np.flatnonzero(np.isfinite(rows.loss))
        losses = rows.loss[known]
        after = np.searchsorted(known, starts).clip(1, len(known) - 1)
        learned = losses[0] - losses[after - 1]
        is_reset = losses[after] > losses[0] - MAX_RETAINED * learned
        is_launch |= is_reset & (learned > MIN_LEARNED * abs(losses[0]))
    return bool(is_launch.mean() > 0.5)


def keep_epoch_ends(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps each epoch's line with a loss, so that all time stamps are of one event."""
    if rows.unit != "epoch" or rows.seconds is not None:
        return rows
    if rows.loss is None or rows.clock is None:
        return rows
    is_end_r = ~np.isnan(rows.loss) & ~np.isnan(rows.clock)
    most_have_one = 2 * len(np.unique(rows.step[is_end_r])) > len(np.unique(rows.step))
    if not most_have_one:
        return rows
    return rows.drop(np.isnan(rows.loss), "without the epoch's loss", ledger)
