"""Parses the cells of a log's chosen columns into numbers, for every text format."""

import array
import datetime
import itertools
import math
import re
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.columns import EVALUATION, Columns, Role
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows
from jaxlab.system import parsing

SAMPLE_RECORDS = 5000  # from which the decimal mark and JSON's columns are chosen
_MISSING = {"", "-", "–", "—", "na", "n/a", "#n/a", "null", "none"}
_MAX_VALUE = 2**62  # steps become int64; Unix time in nanoseconds is below this
_TIMES = ("seconds", "clock", "either", "input")
_UNITS = {"us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
_QUANTITY = r"(\d+(?:\.\d+)?) ?(ms|[uµμ]s|s|m|h)(?:ec|in|r|our|econd|inute)?s? ?"
_SPAN = re.compile(r"(?:(\d+) days?,? )?(?:(\d+):)?(\d+):(\d\d(?:[.,]\d+)?)")

Record = tuple[int, Mapping[str, Any]]
"""A row's line number, and its cells by the normalized names of their columns."""


def parse_rows(records: Iterator[Record], columns: Columns, ledger: Ledger) -> Rows:
    """Returns the records' values; raises UserError if one cannot be parsed."""
    sample = list(itertools.islice(records, SAMPLE_RECORDS))
    names = [name for role, name in columns.items() if role != "step"]
    texts = (cells.get(name) for _, cells in sample for name in names)
    numerals = (x for x in texts if isinstance(x, str) and ":" not in x)
    decimal = parsing.find_decimal_mark(numerals)
    # These only refine the result, so a value in an unknown form is no error.
    optional = {"epoch", "rank"}
    if "seconds" in columns:
        optional |= {"clock", "either"}
    values = {role: array.array("d") for role in ("line", *columns)}
    for number, cells in itertools.chain(sample, records):
        values["line"].append(number)
        for role, name in columns.items():
            try:
                value = _parse_cell(cells.get(name), role, name, decimal)
            except (ValueError, OverflowError) as error:
                if role not in optional:
                    raise UserError(
                        f"{ledger.name}, {ledger.unit} {number}: {name} is "
                        f"{cells[name]!r:.40}, but {error}; correct or remove it"
                    ) from None
                value = math.nan
            values[role].append(value)
    named: dict[str, Any] = {"step": np.arange(len(values["line"]), dtype=float)}
    named |= {k: np.array(x) for k, x in values.items() if isinstance(k, str)}
    own = {k: np.array(x) for k, x in values.items() if isinstance(k, int)}
    return Rows(columns, own=own, **named)


def _parse_cell(cell: Any, role: Role, name: str, decimal: str) -> float:
    """Returns a cell's value, or NaN if it is empty; raises ValueError."""
    text = str(cell).strip()
    if text.lower() in _MISSING:
        return math.nan
    if role == "mode":
        return float(bool(EVALUATION.fullmatch(text)))
    if not isinstance(cell, str) or (role == "step" and "." not in text):
        decimal = "."  # in a whole number, a comma separates thousands
    is_plain = decimal != "," and text.replace(".", "", 1).isdecimal()  # the fast case
    if not is_plain and role in _TIMES:
        if (seconds := _parse_time(text, name)) is not None:
            return seconds
    value = float(text if is_plain else parsing.parse_number(text, decimal))
    if role == "loss":
        return value if math.isfinite(value) else math.inf
    if value < 0 or value > _MAX_VALUE:
        raise ValueError("that is no duration or count")
    if role == "step" and value % 1 > 0:
        raise ValueError("that is no whole number")
    return value * _find_unit(value, name) if role in _TIMES else value


def _find_unit(value: float, name: str) -> float:
    """Returns a number's unit in seconds; that of a date shows in its size."""
    if value > 1e12:  # Unix time in ms, us or ns
        return 1e3 ** (3 - math.log10(value) // 3)
    return 1e-3 if "ms" in name.split("_") else 1.0


def _parse_time(text: str, name: str) -> float | None:
    """Parses "1 day, 2:03:04", "2m 3.5s" or ISO 8601 into seconds; None if neither."""
    span = _SPAN.fullmatch(text)
    if span and (span[2] or re.search("elapsed|duration", name)):  # else a time of day
        days, hours, minutes, seconds = span.groups("0")
        whole_minutes = (int(days) * 24 + int(hours)) * 60 + int(minutes)
        return 60 * whole_minutes + float(seconds.replace(",", "."))
    if ":" in text:
        try:
            time = datetime.datetime.fromisoformat(text.replace("/", "-"))
        except ValueError:
            raise ValueError("a time must be H:MM:SS or in ISO 8601") from None
        return time.replace(tzinfo=time.tzinfo or datetime.UTC).timestamp()
    if re.fullmatch(f"(?:{_QUANTITY}){{1,3}}", text):
        return sum(float(x) * _UNITS[unit] for x, unit in re.findall(_QUANTITY, text))
    return None
