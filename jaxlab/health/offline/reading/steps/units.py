"""Converts a log's time columns into a duration, a clock or both.

Shape suffixes in names: r is the row.
"""

from dataclasses import replace

import numpy as np

from jaxlab.health.offline.reading.columns import THROUGHPUT
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows

DAY_S = 86400.0
MIN_RATE = 1e-15
"""A lower rate stands for zero, which trainers log before their first measurement."""
RISES_PER_FALL = 5
"""A clock's values must rise over this many times as often as they fall. A clock falls
only at a restart, whereas a duration falls as often as it rises."""
CHANCE_RISES = 3
"""A few durations may rise this often in a row by chance."""
MIN_CLOCK_GROWTH = 1.9
"""A clock from zero about doubles by its second row, whereas a duration creeps up."""
MAX_DURATION_S = 60
"""Rising values that are all above this are a clock that began before the log did."""


def invert_rate(rows: Rows, ledger: Ledger) -> Rows:
    """Turns a rate into durations, which are only relative if it is a throughput."""
    if rows.rate is None:
        return rows
    name = rows.columns["rate"]
    seconds_r = 1 / np.where(rows.rate > MIN_RATE, rows.rate, np.nan)
    if THROUGHPUT.fullmatch(name) and np.isfinite(seconds_r).any():
        seconds_r /= np.nanmedian(seconds_r)
        rows = replace(rows, input=None, is_relative=True)
        ledger.note(
            f"{name} gives no seconds, so times are multiples of the "
            "median step, and all steps are taken to be of one size"
        )
    columns = {**rows.columns, "seconds": f"the inverse of {name}"}
    return replace(rows, columns=columns, seconds=seconds_r, meaning="mean")


def check_clock(rows: Rows, ledger: Ledger) -> Rows:
    """Corrects the clock column at midnight, and drops the column if it is useless.

    If the time stamps are times of day, a day is added whenever they wrap around. If
    the clock does not rise with the step and the log has another time column, the clock
    is dropped with a note.
    """
    if rows.clock is None:
        return rows
    name = rows.columns["clock"]
    clock_r = rows.clock
    is_known_r = np.isfinite(clock_r)
    if ("stamp" in name or "date" in name) and _are_days(clock_r[is_known_r]):
        clock_r = clock_r * DAY_S
    elif "stamp" in name and np.nanmax(clock_r, initial=0) < DAY_S:
        clock_r = clock_r.copy()
        clock_r[is_known_r] = np.unwrap(clock_r[is_known_r], period=DAY_S)
    has_other_time = rows.seconds is not None or rows.either is not None
    if has_other_time and not _rises(clock_r, rows.step):
        ledger.note(f"{name} is no usable clock")
        return replace(rows, clock=None)
    return replace(rows, clock=clock_r)


def _are_days(x: np.ndarray) -> bool:
    """Returns whether stamps are a spreadsheet's dates, in the years 2009 to 2064."""
    # As seconds, such gaps would be an unlikely 10 ms.
    return bool(len(x) > 1 and 4e4 < x[0] < 6e4 and 0 < np.median(np.diff(x)) < 0.01)


def resolve_either(rows: Rows, ledger: Ledger) -> Rows:
    """Decides by its values if a column such as `time` is a clock or a duration."""
    if rows.either is None:
        return rows
    name = rows.columns["either"]
    lowest = np.nanmin(rows.either, initial=np.inf)
    has_grown = np.nanmax(rows.either, initial=0) > MIN_CLOCK_GROWTH * lowest
    is_clock = _rises(rows.either, rows.step) and (has_grown or lowest > MAX_DURATION_S)
    role = "clock" if is_clock else "seconds"
    if getattr(rows, role) is not None:
        ledger.note(f"{name} is unused")
        return rows
    return replace(rows, columns={**rows.columns, role: name}, **{role: rows.either})


def _rises(x_r: np.ndarray, step_r: np.ndarray) -> bool:
    """Returns whether values rise with the step, as a clock does."""
    is_known_r = np.isfinite(x_r)
    gaps = np.diff(x_r[is_known_r])
    advances = np.diff(step_r[is_known_r]) > 0
    if advances.any():
        gaps = gaps[advances]
    rises = np.count_nonzero(gaps > 0)
    falls = np.count_nonzero(gaps < 0)
    by_chance = min(CHANCE_RISES, len(gaps) - 1)
    return bool(rises > max(RISES_PER_FALL * falls, by_chance))
