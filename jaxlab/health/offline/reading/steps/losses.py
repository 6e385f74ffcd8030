"""Takes the losses out of a log's rows, and gives each one to its step.

Shape suffixes in names: r is the row, t the step.
"""

from typing import NamedTuple

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows
from jaxlab.health.offline.reading.steps.running_means import find_unsettled_losses
from jaxlab.health.offline.reading.steps.spans import Spans
from jaxlab.health.offline.records import LossCounts

MIN_GAPS = 3
"""Gaps between finite losses that show an interval; fewer may be real overflows."""
MAX_MISSING = 3
"""Losses that may be missing at the end without a note, as when a job is killed."""


class Losses(NamedTuple):
    """The known losses, with the lines and steps of their rows."""

    value: np.ndarray
    line: np.ndarray
    step: np.ndarray


def read_losses(rows: Rows, ledger: Ledger) -> tuple[Losses | None, LossCounts]:
    """Returns the losses to search for spikes, if any, and the counts of all."""
    loss_r = rows.loss
    if rows.nans is not None:  # Megatron may leave out the loss of such steps
        loss_r = np.where(rows.nans > 0, np.inf, np.nan if loss_r is None else loss_r)
    if loss_r is None or np.isnan(loss_r).all():
        return None, LossCounts(rows.source.lone_losses)
    loss_r = _remove_placeholders(loss_r, ledger)
    is_known_r = ~np.isnan(loss_r)
    placed = int(is_known_r.sum())
    logged = rows.source.lone_losses or placed
    if logged > placed:
        ledger.note(
            f"{logged - placed:,} losses have no step of their own, as in "
            "buffered output, so they are only checked for NaN, and the steps of the "
            "others may be too late"
        )
    last = len(rows) - 1 - int(is_known_r[::-1].argmax())
    longest_gap = np.diff(np.flatnonzero(np.isfinite(loss_r))).max(initial=1)
    if len(rows) - last > MAX_MISSING * (longest_gap + 1):
        ledger.note(f"the rows after step {rows.step[last]:,.0f} have no loss")
    if rows.batch is not None:
        is_known_r &= ~find_unsettled_losses(loss_r, rows.batch, ledger)
    known = slice(None) if is_known_r.all() else is_known_r  # a slice is no copy
    losses = Losses(loss_r[known], rows.line[known], rows.step[known])
    return losses, count_losses(loss_r, rows.step)._replace(logged=logged)


def count_losses(losses: np.ndarray | None, steps: np.ndarray) -> LossCounts:
    """Counts the known losses, and finds the step of the first infinite one."""
    if losses is None:
        return LossCounts()
    is_infinite = np.isinf(losses)
    first = int(steps[is_infinite.argmax()]) if is_infinite.any() else None
    return LossCounts(int(np.count_nonzero(~np.isnan(losses))), first)


def _remove_placeholders(loss_r: np.ndarray, ledger: Ledger) -> np.ndarray:
    """Returns the losses without the NaNs that only fill the rows between them."""
    is_placeholder_r = np.isinf(loss_r)
    if not is_placeholder_r.any():
        return loss_r
    finite = np.flatnonzero(np.isfinite(loss_r))
    gaps = np.diff(finite)
    if len(gaps) < MIN_GAPS or np.median(gaps) <= 1:
        return loss_r
    # From the row where the next loss was due, a NaN is a real one.
    is_placeholder_r[finite[-1] + gaps.max() :] = False
    if not is_placeholder_r[: finite[-1]].any() or is_placeholder_r.sum() < len(gaps):
        return loss_r
    ledger.note("NaN between the logged losses is read as no value")
    return np.where(is_placeholder_r, np.nan, loss_r)


def place_losses(
    losses: Losses, rows: Rows, spans: Spans, is_merged: bool
) -> np.ndarray:
    """Returns the loss of each step, float[t]; NaN where it is unknown.

    `losses` may come from rows that have since been joined with others, or dropped for
    lack of a time. Such a loss goes to its step within the next remaining row.

    Args:
        losses: the known losses.
        rows: the rows that remain.
        spans: the steps that each of these rows stands for.
        is_merged: whether all steps of a row have become one step, which then takes the
            row's last loss.
    """
    end_r = np.cumsum(spans.steps)
    if end_r[-1] == len(rows) and np.array_equal(rows.line, losses.line):
        return losses.value
    row = np.searchsorted(rows.line, losses.line).clip(max=len(rows) - 1)
    behind = (rows.step[row] - losses.step).astype(np.int64)
    fits = behind >= 0
    at = end_r[row] - 1
    if not is_merged:
        fits &= behind < spans.steps[row]
        at -= behind
    loss_t = np.full(end_r[-1], np.nan)
    loss_t[at[fits]] = losses.value[fits]
    return loss_t
