"""Measures the steps by the time stamps of a log's rows.

Shape suffixes in names: r is the row.
"""

import math

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows
from jaxlab.health.offline.reading.steps.spans import Spans, divide_rows
from jaxlab.system.durations import format_seconds

MIN_TICKS = 20
"""Whole seconds between two rows, at which rounding changes a step time by 5 %."""
MIN_INTERVALS = 4
"""Rows are joined only so far that about this many intervals between time stamps
remain, so that there is something to compare."""
ROUNDING_S = 3
"""With time stamps in whole seconds, a gap is a stall if it exceeds twice a short gap
by this much. Rounding may add one second to the gap, and take one from the short gap,
which counts twice."""
BURST_GAP_S = 0.01
"""A logger that flushes its buffer stamps the rows closer together than this."""
BURST_RATIO = 20
"""A gap within a burst must also be this many times shorter than the mean gap.
Otherwise a log of uniformly fast steps would look like one burst."""


def measure_intervals(rows: Rows) -> np.ndarray:
    """Returns the clock's seconds since the row before; NaN after a restart."""
    assert rows.clock is not None
    elapsed_r = np.diff(rows.clock, prepend=np.nan)
    goes_back_r = np.diff(rows.step, prepend=np.inf) <= 0
    return np.where(goes_back_r | (elapsed_r < 0), np.nan, elapsed_r)


def has_whole_seconds(rows: Rows) -> bool:
    """Returns whether the time stamps have no fractions."""
    assert rows.clock is not None
    return not np.any(np.floor(rows.clock) < rows.clock)


def note_downtime(rows: Rows, ledger: Ledger) -> None:
    """Notes the time that passed during restarts."""
    assert rows.clock is not None
    gaps = np.diff(rows.clock)[np.diff(rows.step) < 0]
    if downtime := float(gaps[gaps > 0].sum()):
        ledger.note(
            f"{format_seconds(downtime)} passed where the step goes back; that time "
            "is in no step"
        )


def keep_usable_stamps(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps the rows whose time stamps are far enough apart to give a step time."""
    assert rows.clock is not None
    ledger.note(f"{rows.columns['clock']} is read as a clock")
    gap_r = np.diff(rows.clock[np.isfinite(rows.clock)]).clip(0)
    rows = rows.drop(np.isnan(rows.clock), "without a time", ledger)
    note_downtime(rows, ledger)
    if not gap_r.any():
        return rows
    if has_whole_seconds(rows):
        return _join_rounded_rows(rows, gap_r, ledger)
    in_burst_r = gap_r < min(BURST_GAP_S, gap_r.mean() / BURST_RATIO)
    if in_burst_r.mean() < 0.5 or np.count_nonzero(~in_burst_r) < MIN_INTERVALS:
        return rows
    ledger.note("rows were written in bursts, so each burst is joined")
    return rows.select(np.append(~in_burst_r, True))


def _join_rounded_rows(rows: Rows, gap_r: np.ndarray, ledger: Ledger) -> Rows:
    # The median may be zero, and stalls would inflate the plain mean.
    usual = np.minimum(gap_r, np.median(gap_r) + 1).mean()
    stride = min(math.ceil(MIN_TICKS / usual), len(gap_r) // MIN_INTERVALS)
    if stride <= 1:
        return rows
    ledger.note(f"times are whole seconds, so {stride} rows are joined")
    is_start_r = np.isnan(measure_intervals(rows))
    # A stall keeps a row of its own.
    short_gap = np.quantile(gap_r, 0.25)
    is_start_r[1:] |= gap_r > 2 * short_gap + ROUNDING_S
    rows = rows.select(_select_every(stride, is_start_r))
    return rows.select(measure_intervals(rows) != 0)


def _select_every(stride: int, is_start_r: np.ndarray) -> np.ndarray:
    """Returns a mask of every `stride`-th row of each stretch, and of its last one."""
    starts = np.flatnonzero(is_start_r)
    lengths = np.diff(starts, append=len(is_start_r))
    done_r = np.arange(len(is_start_r)) - np.repeat(starts, lengths)
    left_r = np.repeat(lengths, lengths) - 1 - done_r
    return is_start_r | (left_r == 0) | ((done_r % stride == 0) & (left_r >= stride))


def measure_clock(rows: Rows, ledger: Ledger) -> tuple[Rows, Spans | None]:
    """Returns the rows that end an interval of the clock, and their spans if any."""
    elapsed_r = measure_intervals(rows)
    is_known_r = elapsed_r > 0
    if breaks := np.count_nonzero(~is_known_r[1:]):
        ledger.note(
            f"no time is known for {breaks:,} rows where the step or the clock goes "
            "back or stands still"
        )
    count_r = np.diff(rows.step, prepend=0).clip(1).astype(np.int64)[is_known_r]
    mean_r = elapsed_r[is_known_r] / count_r
    rows = rows.select(is_known_r)
    if not len(rows):
        return rows, None
    if (interval := int(np.median(count_r))) > 1:
        ledger.note(f"a row is the mean of about {interval:,} steps")
    tick = 1.0 if has_whole_seconds(rows) else 0.0
    return rows, divide_rows(mean_r, count_r, "mean", tick)
