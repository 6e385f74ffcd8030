"""Takes the losses out of a log's rows, and gives each one to its step.

Shape suffixes in names: r is the row, t the step.
"""

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows
from jaxlab.health.offline.reading.steps.spans import Spans
from jaxlab.health.offline.records import LossCounts

MIN_GAPS = 3
"""Gaps between finite losses that show an interval; fewer may be real overflows."""


def read_losses(rows: Rows, ledger: Ledger) -> Rows:
    """Returns the rows that have a loss."""
    loss_r = np.full(len(rows), np.nan) if rows.loss is None else rows.loss
    if rows.nans is not None:  # Megatron may leave out the loss of such steps
        loss_r = np.where(rows.nans > 0, np.inf, loss_r)
    loss_r = _remove_placeholders(loss_r, ledger)
    losses = Rows(rows.columns, rows.line, rows.step, loss=loss_r)
    return losses.select(~np.isnan(loss_r))


def count_losses(losses: np.ndarray | None, steps: np.ndarray) -> LossCounts:
    """Counts the known losses, and finds the step of the first infinite one."""
    if losses is None:
        return LossCounts()
    is_infinite = np.isinf(losses)
    first = int(steps[is_infinite.argmax()]) if is_infinite.any() else None
    return LossCounts(int(np.count_nonzero(~np.isnan(losses))), first)


def _remove_placeholders(loss_r: np.ndarray, ledger: Ledger) -> np.ndarray:
    """Returns the losses without the NaNs that only fill the rows between them."""
    finite = np.flatnonzero(np.isfinite(loss_r))
    gaps = np.diff(finite)
    if len(gaps) < MIN_GAPS or not np.isinf(loss_r[finite[:-1] + 1]).all():
        return loss_r
    ledger.note("NaN between the logged losses is read as no value")
    # From the row where the next loss was due, a NaN is a real one.
    is_early_r = np.arange(len(loss_r)) < finite[-1] + gaps.max()
    return np.where(is_early_r & np.isinf(loss_r), np.nan, loss_r)


def place_losses(losses: Rows, rows: Rows, spans: Spans) -> np.ndarray | None:
    """Returns the loss of each step, float[t]; NaN where it is unknown.

    `losses` may come from rows that have since been joined with others, or dropped for
    lack of a time. Such a loss goes to its step within the next remaining row.

    Args:
        losses: the known losses.
        rows: the rows that remain.
        spans: the steps that each of these rows stands for.
    """
    if losses.loss is None or not len(losses):
        return None
    end_r = np.cumsum(spans.steps)
    row = np.searchsorted(rows.line, losses.line).clip(max=len(rows) - 1)
    behind = (rows.step[row] - losses.step).astype(np.int64)
    fits = (behind >= 0) & (behind < spans.steps[row])
    at = end_r[row] - 1 - behind
    loss_t = np.full(end_r[-1], np.nan)
    loss_t[at[fits]] = losses.loss[fits]
    return loss_t
