"""Recognizes durations and losses that are means since the start of their epoch.

Such a mean changes by about 1/k in its k-th row, so it settles as the epoch proceeds.

Shape suffixes in names: r is the row, e the epoch.
"""

from dataclasses import replace

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows

MIN_EPOCHS = 3
"""The epochs that are needed to recognize a running mean. Three is the smallest number
whose median ignores one unusual epoch, such as the first."""
MAX_EPOCHS = 100
"""Epochs that are examined; this bounds a loop in Python."""
MIN_ROWS = 16
"""Only epochs with this many rows are examined, so that their first eighth has two
changes from row to row."""
SETTLING = 1.5
"""The ratio by which the changes shrink after an eighth, and again after a third of the
epoch. A running mean gives 2 to 3, and independent values give 1."""


def undo_running_mean(rows: Rows, ledger: Ledger) -> Rows:
    """Replaces running means of durations by those of the logged steps alone."""
    is_checked = rows.source.meaning or rows.clock is not None
    if is_checked or rows.batch is None or rows.seconds is None:
        return rows
    if not _is_running_mean(rows.seconds, rows.batch):
        return rows
    ledger.note(
        f"{rows.source.columns['seconds']} settles in each epoch like a running mean, "
        "so only an epoch's first and last values are used, and stalls within it do "
        "not show; --durations changes this"
    )
    seconds_r = _recover_samples(rows.seconds, rows.batch)
    input_r = rows.input
    if input_r is not None and _is_running_mean(input_r, rows.batch):
        input_r = _recover_samples(input_r, rows.batch)
    source = rows.source._replace(meaning="running")
    return replace(rows, source=source, seconds=seconds_r, input=input_r)


def _recover_samples(mean_r: np.ndarray, batch_r: np.ndarray) -> np.ndarray:
    """Recovers step durations from a running mean that restarts in each epoch.

    An epoch's first row gets the first step's duration, and its other rows get the mean
    of the later steps. The logged means are rounded, so differences between neighboring
    rows are unreliable, and only the epoch's first and last rows are used.
    """
    starts_e, sizes_e = _find_epochs(batch_r)
    ends_e = starts_e + sizes_e - 1
    done_r = batch_r + (batch_r.min() == 0)
    later_e = done_r[ends_e] - done_r[starts_e]
    total_r = mean_r * done_r
    usual_e = (total_r[ends_e] - total_r[starts_e]) / later_e.clip(1)
    usual_e = np.where(usual_e > 0, usual_e, mean_r[ends_e])
    first_e = total_r[starts_e] - usual_e * (done_r[starts_e] - 1)
    sample_r = np.repeat(usual_e, sizes_e)
    sample_r[starts_e] = np.maximum(first_e, usual_e)
    return sample_r


def find_unsettled_losses(
    loss_r: np.ndarray, batch_r: np.ndarray, ledger: Ledger
) -> np.ndarray:
    """Returns a mask of the rows whose loss is a running mean of only a few steps."""
    if not _is_running_mean(loss_r, batch_r):
        return np.zeros(len(loss_r), bool)
    ledger.note(
        "the loss settles in each epoch like a running mean, so an epoch's first "
        "quarter is not searched for spikes"
    )
    starts_e, sizes_e = _find_epochs(batch_r)
    is_early_r = np.arange(len(loss_r)) < np.repeat(starts_e + sizes_e / 4, sizes_e)
    return is_early_r & np.isfinite(loss_r)


def _is_running_mean(x_r: np.ndarray, batch_r: np.ndarray) -> bool:
    """Returns whether the changes from row to row keep shrinking within most epochs."""
    starts_e, sizes_e = _find_epochs(batch_r)
    examined = np.flatnonzero(sizes_e >= MIN_ROWS)[:MAX_EPOCHS]
    changes = []
    for start, size in zip(starts_e[examined], sizes_e[examined], strict=True):
        epoch = x_r[start : start + size]
        if np.isfinite(epoch).all():
            # The first row is left out, since the first step is slow in any log.
            parts = np.split(np.abs(np.diff(epoch[1:])), [size // 8, size // 3])
            changes.append([part.mean() for part in parts])
    if len(changes) < MIN_EPOCHS:
        return False
    early, middle, late = np.median(changes, axis=0)
    return bool(early > SETTLING * middle and middle > SETTLING * late)


def _find_epochs(batch_r: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns each epoch's first row and its number of rows."""
    starts_e = np.flatnonzero(np.diff(batch_r, prepend=np.inf) <= 0)
    return starts_e, np.diff(starts_e, append=len(batch_r))
