"""Converts a log's time columns into a duration, a clock or both, in seconds.

Shape suffixes in names: r is the row.
"""

import math
import re
from dataclasses import replace

import numpy as np

from jaxlab.health.offline.reading.columns import Role, is_in_ms, is_throughput
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows, Source

DAY_S = 86400.0
MIN_UNIX_MS = 1e12
"""Unix time in milliseconds has been larger since 2001; in seconds it never is."""
SPREADSHEET_DAYS = 40_000, 60_000
"""The years 2009 to 2064, in a spreadsheet's days since 1900."""
MAX_SPREADSHEET_GAP = 0.01
"""Time stamps in the range `SPREADSHEET_DAYS` are read as days if their median gap is
below this. As days the gap is 14 minutes; as seconds it would be an unlikely 10 ms."""
MIN_RATE = 1e-15
"""A lower rate stands for zero, which trainers log before their first measurement."""
RISES_PER_FALL = 5
"""A clock's values must rise over this many times as often as they fall. A clock falls
only at a restart, whereas a duration falls as often as it rises."""
CHANCE_RISES = 3
"""A few durations may rise this often in a row by chance."""
MAX_RISING_MEAN_S = 60
"""Rising values that are all above this many seconds are a clock that began before the
log did. Few steps take so long, so the values are hardly a mean step time."""
MIN_CLOCK_GROWTH = 1.9
"""Rising values are a clock if the largest exceeds the smallest by this factor. A clock
from zero about doubles by its second row, whereas a mean step time only creeps up."""


def convert_to_seconds(rows: Rows) -> Rows:
    """Applies each time column's unit."""

    def convert(role: Role, x_r: np.ndarray | None) -> np.ndarray | None:
        if x_r is None:
            return None
        unit = _find_unit(rows.source.columns[role], x_r)
        return x_r if unit == 1 else x_r * unit

    return replace(
        rows,
        seconds=convert("seconds", rows.seconds),
        clock=convert("clock", rows.clock),
        either=convert("either", rows.either),
        input=convert("input", rows.input),
    )


def _find_unit(column: str, x_r: np.ndarray) -> float:
    """Returns a time column's unit in seconds; that of a date shows in its size."""
    largest = np.nanmax(x_r, initial=0)
    if largest > MIN_UNIX_MS:
        thousands = math.log10(largest) // 3 - 3  # 1 for ms, 2 for us and 3 for ns
        return 1e3**-thousands
    first_day, last_day = SPREADSHEET_DAYS
    if re.fullmatch(r"\w*(stamp|date)\w*", column) and first_day < largest < last_day:
        gaps = np.diff(x_r[np.isfinite(x_r)])
        if len(gaps) and 0 < np.median(gaps) < MAX_SPREADSHEET_GAP:
            return DAY_S
    return 1e-3 if is_in_ms(column) else 1.0


def invert_rate(rows: Rows, ledger: Ledger) -> Rows:
    """Turns a rate into durations, which are only relative if it is a throughput."""
    if rows.rate is None:
        return rows
    name = rows.source.columns["rate"]
    seconds_r = 1 / np.where(rows.rate > MIN_RATE, rows.rate, np.nan)
    if is_throughput(name) and np.isfinite(seconds_r).any():
        seconds_r /= np.nanmedian(seconds_r)
        rows = replace(rows, input=None, is_relative=True)
        ledger.note(
            f"{name} gives no seconds, so times are multiples of the "
            "median step, and all steps are taken to be of one size"
        )
    source = _name_column(rows.source, "seconds", f"the inverse of {name}")
    return replace(rows, source=source, rate=None, seconds=seconds_r)


def check_clock(rows: Rows, ledger: Ledger) -> Rows:
    """Corrects the clock column at midnight, and drops the column if it is useless.

    If the time stamps are times of day, a day is added whenever they wrap around. If
    the clock does not rise with the step and the log has another time column, the clock
    is dropped with a note.
    """
    if rows.clock is None:
        return rows
    name = rows.source.columns["clock"]
    clock_r = rows.clock
    if "stamp" in name and np.nanmax(clock_r, initial=0) < DAY_S:
        at = np.flatnonzero(np.isfinite(clock_r))
        is_midnight = np.diff(clock_r[at]) < -DAY_S / 2
        clock_r = clock_r.copy()
        clock_r[at[1:]] += DAY_S * np.cumsum(is_midnight)
    has_other_time = rows.seconds is not None or rows.either is not None
    if has_other_time and not _rises(clock_r, rows.step):
        ledger.note(f"{name} is no usable clock")
        return replace(rows, clock=None)
    return replace(rows, clock=clock_r)


def resolve_either(rows: Rows, ledger: Ledger) -> Rows:
    """Decides by its values if a column such as `time` is a clock or a duration."""
    if rows.either is None:
        return rows
    name = rows.source.columns["either"]
    is_clock = _is_clock(rows.either, rows.step)
    if is_clock and rows.clock is None:
        source = _name_column(rows.source, "clock", name)
        return replace(rows, source=source, either=None, clock=rows.either)
    if not is_clock and rows.seconds is None:
        source = _name_column(rows.source, "seconds", name)
        return replace(rows, source=source, either=None, seconds=rows.either)
    remedy = "; pass --pattern to read it instead" if rows.source.is_text else ""
    ledger.note(f"{name} is unused{remedy}")
    return replace(rows, either=None)


def _name_column(source: Source, role: Role, name: str) -> Source:
    return source._replace(columns={**source.columns, role: name})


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


def _is_clock(x_r: np.ndarray, step_r: np.ndarray) -> bool:
    """Returns whether values rise, and by more than a slowly rising mean would."""
    if not _rises(x_r, step_r):
        return False
    lowest = np.nanmin(x_r)
    highest = np.nanmax(x_r)
    return bool(lowest > MAX_RISING_MEAN_S or highest > MIN_CLOCK_GROWTH * lowest)
