"""Parses the cells of a table's chosen columns into numbers, a block at a time.

pyarrow converts the usual spellings. Only the other cells are parsed in Python.
"""

import datetime
import math
import re
import unicodedata
from collections.abc import Mapping

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.columns import EVALUATION, Columns, Role, is_in_ms
from jaxlab.health.offline.reading.formats.lines import Cells, compute, match_cells
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows, Source
from jaxlab.system import parsing

_MISSING = {"", "-", "–", "—", "na", "n/a", "#n/a", "null", "none"}
_TIMES = ("seconds", "clock", "either")
_RULES: dict[Role, str] = {
    "step": "whole number",
    "loss": "number",
    "rate": "number",
    "clock": "time in seconds, as H:MM:SS or in ISO 8601",
}
_UNITS = {"us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
_QUANTITY = r"(\d+(?:\.\d+)?) ?(ms|[uµμ]s|s|m|h)(?:ec|in|r|our|econd|inute)?s? ?"
_MAY_OMIT_HOURS = re.compile("elapsed|duration")  # elsewhere 4:25 may be a time of day
_DECIMAL_SAMPLE = 2000  # cells of a block and column that may show the decimal mark
_MAX_VALUE = 1e15  # float64 counts exactly up to about here
_MAX_CLOCK = 1e19  # Unix time in nanoseconds is below this
_MAX_FAILURES = 20  # first cells of an optional column, after which it is given up


class RowParser:
    """Collects the rows of a file from blocks of cells."""

    def __init__(self, columns: Columns, ledger: Ledger, decimal: str = "") -> None:
        self._columns = columns
        self._ledger = ledger
        self._decimal = decimal
        # Unlike a list of arrays, these grow in place and leave no holes in the heap.
        self._values = {role: bytearray() for role in ("line", *columns)}
        # These only refine the result, so a value in an unknown form is no error.
        self._optional = {"total", "epoch", "rank"}
        if "seconds" in columns:
            self._optional |= {"clock", "either"}
        elif "either" in columns:
            self._optional |= {"clock"}

    def add(self, cells: Mapping[Role, Cells], numbers: np.ndarray) -> None:
        """Parses the cells, by role, of the lines `numbers`.

        Raises:
            UserError: a value cannot be parsed.
        """
        if not self._decimal:
            self._decimal = self._find_decimal_mark(cells, numbers)
        self._values["line"] += numbers.astype(float).tobytes()
        for role in self._columns:
            values = self._parse_column(cells[role], role, numbers)
            self._values[role] += values.tobytes()

    def finish(self, source: Source) -> Rows:
        """Returns all rows."""
        import pyarrow as pa

        pa.default_memory_pool().release_unused()  # NumPy cannot reuse that memory
        named = {}
        own = {}
        for role, values in self._values.items():
            group = own if isinstance(role, int) else named
            group[role] = np.frombuffer(values)
        if "step" not in named:
            named["step"] = np.arange(len(named["line"]), dtype=float)
        return Rows(source, own=own, **named)

    def _find_decimal_mark(
        self, cells: Mapping[Role, Cells], numbers: np.ndarray
    ) -> str:
        """Returns the mark of the first value that leaves no doubt about it, or ""."""
        ambiguous = []
        for role in self._columns:
            # Steps are whole numbers, and a time such as 1:02:03.5 has its own format.
            if role in ("step", "mode") or cells[role].type != "string":
                continue
            has_mark = match_cells(cells[role], "^[^:]*[.,][^:]*$")
            at = np.flatnonzero(has_mark)[:_DECIMAL_SAMPLE]
            texts = cells[role].take(at).to_pylist()
            if decimal := parsing.find_decimal_mark(texts):
                return decimal
            pairs = zip(numbers[at], texts, strict=True)
            ambiguous += [pair for pair in pairs if parsing.is_ambiguous(pair[1])]
        if ambiguous:
            number, cell = min(ambiguous)
            raise UserError(
                f"{self._locate(number)}: the comma in {cell} may mark decimals or "
                "thousands; write decimals with a point, and no thousands separators"
            )
        return ""

    def _locate(self, number: np.integer) -> str:
        return f"{self._ledger.name}, {self._ledger.unit} {number}"

    def _parse_column(
        self, cells: Cells, role: Role, numbers: np.ndarray
    ) -> np.ndarray:
        if role == "mode":
            return 1.0 * match_cells(cells.cast("string"), f"(?i)^{EVALUATION}$")
        values, is_invalid = self._convert_cells(cells, role)
        if role != "loss":
            limit = _MAX_CLOCK if role in ("clock", "either") else _MAX_VALUE
            is_invalid |= (values < 0) | (values > limit)
        if role == "step":
            is_invalid |= np.floor(values) < values
        if not is_invalid.any():
            return values
        if role in self._optional:
            return np.where(is_invalid, np.nan, values)
        at = int(is_invalid.argmax())
        cell = str(cells[at].as_py())[:40]
        raise UserError(
            f"{self._locate(numbers[at])}: {self._columns[role]} is {cell!r}, which is "
            f"no {_RULES.get(role, 'duration')}; correct the value or remove the line"
        )

    def _convert_cells(self, cells: Cells, role: Role) -> tuple[np.ndarray, np.ndarray]:
        """Returns the cells' values, and a mask of those that have none."""
        is_invalid = np.zeros(len(cells), bool)
        values = _cast_numbers(cells, role, self._decimal)
        if values is None and role in _TIMES:
            values = _cast_times(cells, self._columns[role])
        if values is not None:
            return values, is_invalid
        mark = "," if self._decimal == "," else r"\."
        plain = rf"^-?[0-9]+({mark}[0-9]+)?([eE][-+]?[0-9]+)?$"
        is_plain = match_cells(cells, "^[0-9]+$" if role == "step" else plain)
        values = np.full(len(cells), np.nan)
        with_point = compute("replace_substring", cells.filter(is_plain), ",", ".")
        values[is_plain] = _to_numpy(with_point.cast("float64"))
        others = cells.filter(~is_plain).fill_null("").dictionary_encode()
        parsed = []
        for cell in others.dictionary.to_pylist():
            parsed.append(_parse_cell(cell, role, self._columns[role], self._decimal))
            all_failed = len(parsed) == _MAX_FAILURES == parsed.count(None)
            if all_failed and role in self._optional:
                return values, ~is_plain  # trying the rest would only take time
        index = _to_numpy(others.indices)
        values[~is_plain] = np.array(parsed, float)[index]
        is_invalid[~is_plain] = np.array([x is None for x in parsed], bool)[index]
        return values, is_invalid


def _to_numpy(cells: Cells) -> np.ndarray:
    """Copies numbers out of pyarrow's memory, with NaN for null."""
    return np.array(cells.to_numpy(zero_copy_only=False))


def _cast_numbers(cells: Cells, role: Role, decimal: str) -> np.ndarray | None:
    """Converts cells that are all plain numbers or null; otherwise returns None."""
    if cells.type == "string":
        may_group = role == "step" or decimal == ","
        has_point = may_group and b"." in bytes(cells.buffers()[2] or b"")
        if has_point and match_cells(cells, r"\.\d\d\d$").any():
            return None
    try:
        cells[:8].cast("float64", safe=False)  # a failure is slow on many cells
        numbers = cells.cast("float64", safe=False)
    except ValueError:
        return None
    if role != "loss":
        return _to_numpy(numbers)
    is_finite = compute("is_finite", numbers)
    return _to_numpy(compute("if_else", is_finite, numbers, math.inf))


def _cast_times(cells: Cells, column: str) -> np.ndarray | None:
    """Converts cells that are all ISO 8601, or all H:MM:SS; otherwise returns None."""
    import pyarrow as pa

    cells = compute("replace_substring", cells, ",", ".")
    hours = r"(\d+:)?" if _MAY_OMIT_HOURS.search(column) else r"\d+:"
    span = rf"^{hours}\d+:\d\d(\.\d+)?$"
    if match_cells(cells.drop_null()[:1], span).all():
        is_span = match_cells(cells, span)
        if np.count_nonzero(is_span) < len(cells) - cells.null_count:
            return None
        parts = compute("split_pattern", cells.filter(is_span), ":")
        part_values = _to_numpy(parts.flatten().cast("float64"))
        ends = _to_numpy(parts.offsets)
        places = np.repeat(ends[1:], np.diff(ends)) - 1 - np.arange(ends[-1])
        values = np.full(len(cells), np.nan)
        values[is_span] = np.add.reduceat(part_values * 60.0**places, ends[:-1])
        return values
    cells = compute("replace_substring", cells, "/", "-")
    for zone in (None, "UTC"):
        try:
            cells[:8].cast(pa.timestamp("us", zone))  # a failure is slow on many cells
            stamps = cells.cast(pa.timestamp("us", zone))
        except ValueError:
            continue
        return _to_numpy(stamps.cast("int64")) / 1e6
    return None


def _parse_cell(cell: str, role: Role, column: str, decimal: str) -> float | None:
    """Parses a cell in any known spelling; NaN if it is empty, None if invalid."""
    text = unicodedata.normalize("NFKC", cell).strip()
    if text.lower() in _MISSING:
        return math.nan
    if role == "step":  # a whole number, so either mark separates thousands
        decimal = "," if "." in text else "."
    try:
        value = float(parsing.parse_number(cell, decimal or "."))
    except (ValueError, OverflowError):
        if text.count(":") == 1 and _MAY_OMIT_HOURS.search(column):
            text = f"0:{text}"
        if role not in (*_TIMES, "input") or (seconds := _parse_time(text)) is None:
            return None
        return seconds * (1e3 if is_in_ms(column) else 1)
    return math.inf if role == "loss" and not math.isfinite(value) else value


def _parse_time(text: str) -> float | None:
    """Parses "1 day, 2:03:04", "2m 3.5s" or an ISO 8601 time stamp into seconds."""
    span = r"(?:(\d+) days?,? )?(\d+):(\d\d?):(\d\d([.,]\d+)?)"
    if match := re.fullmatch(span, text):
        parts = [float(x.replace(",", ".")) for x in match.groups("0")[:4]]
        return float(np.dot(parts, (86400, 3600, 60, 1)))
    if re.fullmatch(f"(?:{_QUANTITY}){{1,3}}", text):
        return sum(float(x) * _UNITS[unit] for x, unit in re.findall(_QUANTITY, text))
    try:
        time = datetime.datetime.fromisoformat(text.replace("/", "-"))
    except ValueError:
        return None
    return time.replace(tzinfo=time.tzinfo or datetime.UTC).timestamp()
