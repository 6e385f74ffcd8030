"""Finds the step, the time and the loss among a table's columns, and parses them."""

import datetime
import functools
import math
import re
import unicodedata

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.rows import Rows, to_step_times
from jaxlab.health.types import format_list
from jaxlab.system import parsing

_STEP = "(?:step|iter|iteration|batch)"
_UNIT = "(?:s|secs?|seconds|ms)"
_PREFIX = "(?:(?:train|trainer|training|perf|metrics|timing|learning)_)*"
_EITHER = (
    f"(?:(?:train_|elapsed_|total_)?time|elapsed|duration|dt|seconds|ms)(?:_{_UNIT})?"
)
"""Names of a clock, if the values rise, and otherwise of a step's duration."""
_NAMES = {
    "step": ("global_step", "(?:current_)?steps?", "iter(?:ation|_num)?"),
    "seconds": (
        f"{_STEP}_{_UNIT}",
        f"{_STEP}_(?:time|duration)(?:_{_UNIT})?",
        f"(?:time|{_UNIT})_per_{_STEP}(?:_{_UNIT})?",
    ),
    "clock": (
        f"(?:time_?stamp|wall_?(?:time|clock)|date_?time|ts|runtime)(?:_{_UNIT})?",
        _EITHER,
        "created_at|date",
    ),
    "loss": ("(?:lm_)?loss",),
}
"""The normalized column names for each key of `Rows`, the preferred ones first."""
_OWN = re.compile(r"own_seconds_rank_?(\d+)")
_MISSING = {"", "-", "–", "—", "na", "n/a", "#n/a", "nan", "null", "none"}
_RULES: dict[str | int, str] = {
    "step": "whole number",
    "loss": "number",
    "clock": "time in seconds, as H:MM:SS or in ISO 8601",
}


@functools.lru_cache(4096)
def normalize_name(cell: str) -> str:
    """Returns a column's name in lower case, with its words joined by underscores."""
    name = unicodedata.normalize("NFKC", cell).lower()
    if name == "time/step":  # unlike `time_step`, which is a counter in RL
        return "time_per_step"
    return re.sub(r"[\W_]+", "_", name).strip("_")


def choose_columns(header: list[str]) -> dict[str | int, str]:
    """Returns the column for each key of `Rows`; none if there are no step times."""
    chosen: dict[str | int, str] = {
        role: column
        for role, patterns in _NAMES.items()
        for pattern in reversed(patterns)
        for column in reversed(header)
        if re.fullmatch(f"{_PREFIX}(?:{pattern})", column)
    }
    if "seconds" in chosen:
        chosen.pop("clock", None)
    elif not {"step", "clock"} <= chosen.keys():
        return {}
    if chosen.get("seconds") == "time_per_step" and "time_data" in header:
        chosen["input"] = "time_data"  # as `jaxlab train` logs it
    return chosen | {int(m[1]): x for x in header if (m := _OWN.fullmatch(x))}


def parse_table(
    header: list[str], records: dict[int, dict[str, str]], name: str
) -> tuple[StepTimes, tuple[str, ...]]:
    """Returns the step times in a file's records, by line, and notes on the rest.

    Raises:
        UserError: there are no step times, or a value cannot be parsed.
    """
    chosen = choose_columns(header)
    if not chosen:
        raise UserError(
            f"{name} has no step times: no column step_seconds, and no step with a "
            "timestamp; log one of them or, for a text log, pass --pattern"
        )
    for column in chosen.values():
        if header.count(column) > 1:
            raise UserError(f"{name} has the column {column} twice; remove one")
    rows = _parse_columns(chosen, records, name)

    time_role = "clock" if "clock" in chosen else "seconds"
    time_column = chosen[time_role]
    values = rows.pop(time_role)
    # A name such as `time` fits a clock and a duration, so the values decide.
    if re.fullmatch(_PREFIX + _EITHER, time_column) and not _rises(values):
        time_role = "seconds"
    rows[time_role] = values * _find_unit(time_column, values)
    is_clock = time_role == "clock"

    notes = []
    if time_column not in ("step_seconds", "step_ms"):
        meaning = "a clock" if is_clock else "the duration of one step"
        notes.append(f"{time_column} is read as {meaning}")
    unused = [column for column in header if column and column not in chosen.values()]
    if unused:
        notes.append(f"unused columns: {format_list(unused, 8)}")
    is_complete = np.isfinite(rows["step"] + values)
    if not is_clock:
        is_complete &= values > 0
    if not is_complete.all():
        count = (~is_complete).sum()
        first_line = list(records)[is_complete.argmin()]
        notes.append(f"skipped {count} incomplete rows, first line {first_line}")

    times, conversion_notes = to_step_times(rows, name)
    notes.extend(conversion_notes)
    return times, tuple(notes)


def _parse_columns(
    chosen: dict[str | int, str], records: dict[int, dict[str, str]], name: str
) -> Rows:
    """Parses the chosen columns; without one of steps, the records are numbered."""
    cells_by_role = {}
    decimal_cells = []
    for role, column in chosen.items():
        cells = [(line, record.get(column, "")) for line, record in records.items()]
        cells_by_role[role] = cells
        # Steps are whole numbers, and a time such as 1:02:03.5 has its own format.
        if role != "step":
            decimal_cells += [(line, cell) for line, cell in cells if ":" not in cell]
    decimal = _find_decimal_mark(decimal_cells, name)
    rows: Rows = {"step": np.arange(len(records), dtype=float)}
    for role, column in chosen.items():
        rows[role] = _parse_column(cells_by_role[role], column, role, decimal, name)
    return rows


def _rises(values: np.ndarray) -> bool:
    """Returns whether values behave like a clock, which may restart now and then."""
    gaps = np.diff(values[np.isfinite(values)])
    return bool(np.sum(gaps > 0) > max(5 * np.sum(gaps < 0), min(3, len(gaps) - 1)))


def _find_unit(column: str, values: np.ndarray) -> float:
    """Returns a time column's unit in seconds; that of a date shows in its size."""
    if (largest := np.nanmax(values, initial=0)) > 1e12:
        return 1e3 ** -(math.log10(largest) // 3 - 3)
    if re.search("stamp|date", column) and 4e4 < largest < 6e4:
        gaps = np.diff(values[np.isfinite(values)])
        if len(gaps) and 0 < np.median(gaps) < 0.01:
            return 86400.0  # a spreadsheet's days since 1900
    return 1e-3 if "ms" in column.split("_") else 1.0


def _parse_time(text: str) -> float | None:
    """Parses "1 day, 2:03:04" or an ISO 8601 time stamp into seconds."""
    if match := re.fullmatch(r"(?:(\d+) days?, )?(\d+):(\d\d):(\d\d([.,]\d+)?)", text):
        parts = [float(x.replace(",", ".")) for x in match.groups("0")[:4]]
        return float(np.dot(parts, (86400, 3600, 60, 1)))
    try:
        time = datetime.datetime.fromisoformat(text.replace("/", "-"))
    except ValueError:
        return None
    return time.replace(tzinfo=time.tzinfo or datetime.UTC).timestamp()


def _find_decimal_mark(cells: list[tuple[int, str]], name: str) -> str:
    """Returns the decimal mark, by the first value that leaves no doubt about it."""
    if decimal := parsing.find_decimal_mark(cell for _, cell in cells):
        return decimal
    for line, cell in cells:
        if parsing.is_ambiguous(cell):
            raise UserError(
                f"{name}, line {line}: the comma in {cell} may mark decimals or "
                "thousands; write decimals with a point, and no thousands separators"
            )
    return "."


def _parse_column(
    cells: list[tuple[int, str]], column: str, role: str | int, decimal: str, name: str
) -> np.ndarray:
    """Parses a column's numbers; NaN where a value is missing."""
    values = []
    limit = 1e19 if role == "clock" else 1e15
    for line, cell in cells:
        text = unicodedata.normalize("NFKC", cell)
        if role == "step":  # a whole number, so either mark separates thousands
            decimal = "," if "." in text else "."
        try:
            is_missing = text.lower() in _MISSING
            value = math.nan if is_missing else parsing.parse_number(cell, decimal)
        except ValueError:
            value = _parse_time(text) if role in ("clock", "seconds") else None
        is_whole = role != "step" or not (value or 0) % 1 > 0
        if (
            value is None
            or (role != "loss" and (value < 0 or value > limit))
            or not is_whole
        ):
            rule = _RULES.get(role, "duration")
            raise UserError(
                f"{name}, line {line}: {column} is {cell[:40]!r}, which is no {rule}; "
                "correct the value or remove the line"
            )
        values.append(value)
    return np.array(values, np.float64)
