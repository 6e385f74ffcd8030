"""Measures the steps by a log's durations, unless its clock contradicts them.

Shape suffixes in names: r is the row.
"""

from dataclasses import replace

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Meaning, Rows
from jaxlab.health.offline.reading.steps import clock
from jaxlab.health.offline.reading.steps.spans import Spans, divide_rows

TOLERANCE = 0.05
"""The fraction by which durations may miss the clock. No finding is smaller."""
MAX_LONG_WAITS = 0.1
"""If the wait for data exceeds the duration in more rows, it is no part of it."""


def measure_durations(
    rows: Rows, requested: Meaning | None, ledger: Ledger
) -> tuple[Rows, Spans | None]:
    """Returns the rows with their wait for data per step, and their spans.

    The spans are None if the clock is to be used instead.
    """
    assert rows.seconds is not None
    name = rows.columns["seconds"]
    meaning = requested or rows.meaning
    count_r = _count_steps(rows.step)
    if rows.own and count_r.max() > 1:
        ledger.note("rows with times by rank are samples, so each is one step")
        count_r = np.ones_like(count_r)
    seconds_r = rows.seconds
    if rows.input is not None and np.mean(rows.input > seconds_r) > MAX_LONG_WAITS:
        ledger.note(f"the wait for data exceeds {name}, so it is added to it")
        seconds_r = seconds_r + np.nan_to_num(rows.input)
    spans = divide_rows(seconds_r, count_r, meaning)
    input_r = rows.input if rows.waited is None else rows.waited / count_r
    if input_r is not None:
        waits = divide_rows(np.nan_to_num(input_r), count_r, meaning)
        rows = replace(rows, input=waits.usual, input_stall=waits.extra)
    if rows.clock is not None:
        if not (requested or _fits_clock(rows, spans)):
            remedy = "pass --durations to use it instead of the clock"
            ledger.note(f"{name} does not account for all the time; {remedy}")
            return rows, None
        clock.note_downtime(rows, ledger)
    if (interval := int(np.median(count_r))) > 1:
        ledger.note(
            f"a row stands for about {interval:,} steps, and {name} is read as a "
            f"{meaning} of them; --durations changes this"
        )
    elif name not in ("step_seconds", "step_ms"):  # these leave no doubt
        ledger.note(f"{name} is read as the duration of one {rows.unit}")
    if uncovered := int((np.diff(rows.step) - count_r[1:]).clip(0).sum()):
        ledger.note(f"{uncovered:,} steps between the rows are not counted")
    return rows, spans


def _count_steps(step_r: np.ndarray) -> np.ndarray:
    """Returns the steps that each row stands for: usually those since the row before.

    The first row, and a row after a restart or after a gap that is twice as long as any
    near it, stands for no more steps than its neighbors.
    """
    gap_r = np.diff(step_r, prepend=np.inf)
    next_gap_r = np.append(gap_r[1:], 1).clip(1)
    gap_r = np.where(gap_r > 0, gap_r, step_r.clip(1, next_gap_r))
    padded = np.pad(gap_r, 2, constant_values=1)
    nearby_r = np.max([padded[:-4], padded[1:-3], padded[3:-1], padded[4:]], axis=0)
    return np.where(gap_r < 2 * nearby_r, gap_r, nearby_r).astype(np.int64)


def _fits_clock(rows: Rows, spans: Spans) -> bool:
    """Returns whether the durations cover all steps, and add up to the clock's time."""
    if spans.stalls_last:  # the steps between the samples may be unlike them
        return False
    elapsed_r = clock.measure_intervals(rows)
    rounding = np.count_nonzero(np.isnan(elapsed_r)) * clock.has_whole_seconds(rows)
    missing = np.nansum(elapsed_r - spans.steps * spans.usual - spans.extra)
    return bool(abs(missing) <= TOLERANCE * np.nansum(elapsed_r) + rounding)
