"""Checks the rows against their epochs, which show samples and running means.

Shape suffixes in names: r is the row, e the epoch.
"""

import numpy as np

from jaxlab.health.detectors.step_times.sentences import format_seconds
from jaxlab.health.offline.cells import Rows
from jaxlab.health.offline.ledger import Ledger

MISMATCH = 1.5  # ratio of two times of an epoch, from which they disagree
MIN_EPOCHS = 3  # that must show a running mean
MIN_ROWS = 16  # in each of them
SETTLING = 1.5  # ratio by which its changes shrink from one part to the next


def check_counter(rows: Rows, epoch_seconds: float | None, ledger: Ledger) -> None:
    """Converts a counter of samples into steps, if the epochs' stated time shows it.

    Otherwise it notes what speaks against the counter.
    """
    if not rows.keys() >= {"step", "total", "seconds"}:
        return
    is_known_r = np.isfinite(rows["step"] + rows["total"] + rows["seconds"])
    counts = np.unique(rows["step"][is_known_r]).astype(np.int64)
    if len(counts) < 2:
        return
    unit = int(np.gcd.reduce(counts))
    interval = np.median(np.diff(counts))
    if not epoch_seconds:
        if 1 < unit == counts[0] < interval and "clock" not in rows:
            ledger.notes.append(
                f"the counter may count samples in batches of {unit:,}; if so, the "
                f"steps and their total time are {unit:,} times too large"
            )
        return
    seconds = float(np.median((rows["seconds"] * rows["total"])[is_known_r]))
    ratio = seconds / epoch_seconds
    if 1 / MISMATCH < ratio < MISMATCH:
        return
    note = (
        f"the log states {format_seconds(epoch_seconds)} an epoch, where the counter "
        f"and the step times give {format_seconds(seconds)}"
    )
    sizes = np.arange(max(int(0.9 * ratio), 2), min(1.3 * ratio, interval, 2**20))
    sizes = sizes[unit % sizes == 0]
    if len(sizes):
        size = sizes[np.abs(sizes - ratio).argmin()]
        rows["step"] = rows["step"] // size
        rows["total"] = np.ceil(rows["total"] / size)
        note += f", so the counter is read as samples in batches of {size:,.0f}"
    elif "clock" in rows:
        return  # the clock is the better check
    else:
        note += "; the total below is in doubt"
    ledger.notes.append(note)


def undo_running_mean(rows: Rows, name: str, ledger: Ledger) -> bool:
    """Replaces durations that are means since the epoch began; returns if they were.

    Rounding spoils the differences of such means, so only an epoch's first and last
    are used. The results are durations of the logged steps alone.
    """
    starts_e, sizes_e = _find_epochs(rows["batch"])
    if not _is_running_mean(rows["seconds"], starts_e, sizes_e):
        return False
    ends_e = starts_e + sizes_e - 1
    done_r = rows["batch"] + (rows["batch"].min() == 0)
    later_e = done_r[ends_e] - done_r[starts_e]
    for key in rows.keys() & {"seconds", "input"}:
        if not _is_running_mean(rows[key], starts_e, sizes_e):
            continue
        total_r = rows[key] * done_r
        usual_e = (total_r[ends_e] - total_r[starts_e]) / later_e.clip(1)
        usual_e = np.where(usual_e > 0, usual_e, rows[key][ends_e])
        first_e = total_r[starts_e] - usual_e * (done_r[starts_e] - 1)
        rows[key] = np.repeat(usual_e, sizes_e)
        rows[key][starts_e] = np.maximum(first_e, usual_e)
    ledger.notes.append(
        f"{name} settles in each epoch like a running mean, so only an epoch's first "
        "and last values are used, and stalls within it do not show; --durations "
        "changes this"
    )
    return True


def find_unsettled_losses(rows: Rows, loss_r: np.ndarray, ledger: Ledger) -> np.ndarray:
    """Returns a mask of the rows whose loss is a running mean of only a few steps."""
    starts_e, sizes_e = _find_epochs(rows["batch"])
    if not _is_running_mean(loss_r, starts_e, sizes_e):
        return np.zeros(len(loss_r), bool)
    ledger.notes.append(
        "the loss settles in each epoch like a running mean, so an epoch's first "
        "quarter is not searched for spikes"
    )
    is_early_r = np.arange(len(loss_r)) < np.repeat(starts_e + sizes_e / 4, sizes_e)
    return is_early_r & np.isfinite(loss_r)


def _find_epochs(batch_r: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns each epoch's first row and its number of rows."""
    starts_e = np.flatnonzero(np.diff(batch_r, prepend=np.inf) <= 0)
    return starts_e, np.diff(starts_e, append=len(batch_r))


def _is_running_mean(
    x_r: np.ndarray, starts_e: np.ndarray, sizes_e: np.ndarray
) -> bool:
    """Returns whether the changes from row to row keep shrinking within most epochs."""
    changes = []
    is_long_e = sizes_e >= MIN_ROWS
    for start, size in zip(starts_e[is_long_e][:100], sizes_e[is_long_e], strict=False):
        epoch = x_r[start : start + size]
        if np.isfinite(epoch).all():
            # The first row is left out, since the first step is slow in any log.
            parts = np.split(np.abs(np.diff(epoch[1:])), [size // 8, size // 3])
            changes.append([part.mean() for part in parts])
    if len(changes) < MIN_EPOCHS:
        return False
    early, middle, late = np.median(changes, axis=0)
    return bool(early > SETTLING * middle and middle > SETTLING * late)
