"""Converts external programs' metrics to jaxlab's `metrics.jsonl` format.

The worker imports this module, so it may import only the standard library.

Nested keys are joined, as in `test/accuracy`. In a file, a blank or `null` means that
the metric was not due, if it was blank before or the record has other columns instead.
Otherwise it is an error, since pandas writes NaN that way.
"""

import contextlib
import csv
import json
import math
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import counters, printed_values
from jaxlab.research.experimentation.printed_values import Ambiguous
from jaxlab.system import parsing
from jaxlab.system.parsing import decode_text

OUTPUT = "output"
"""The `metrics` value that means: parse the program's output instead of a file."""
READ_ERRORS = ValueError, OSError, RecursionError, OverflowError, csv.Error
_BUDGET = re.compile(r"(.*[/_ -])?(?<!time/)(step|token|epoch|iter|iteration)s?", re.I)
_NOT_BUDGET = re.compile(r"warm|eval|log|save|per[_ -]|loss|acc|\bm?s/|sec|decay", re.I)
_BLANKS = None, "", "-", "NA", "N/A", "n/a", "#N/A", "None", "null", "NULL"
_DELIMITERS = ",;\t|"

Fields = dict[str, Any]
"""The values of one line or record by name, before their numbers are parsed."""


class UnreadableMetricError(ValueError):
    """The last value of the study's metric is not exactly one number."""


def parse_records(text: str, kind: str, metric: str = "") -> list[dict[str, Any]]:
    """Parses metrics into records of numbers by name, each with a `step`.

    The records of `metric` have the counter that `read_counter` names. Any other `step`
    may only number the records.

    Non-numeric values are dropped, non-finite ones become strings ("NaN", "Infinity"),
    and nested keys are joined as in `test/accuracy`.

    Args:
        text: the contents of a file, or a program's output.
        kind: json (an object or a list of them), jsonl, csv, or `OUTPUT`, where a line
            has a JSON object, a Python dict, or pairs such as `loss=0.3`.
        metric: the name of the value that counts. It may have several words. If it
            occurs nowhere as it is, it may have another case, or spaces for `_`.

    Raises:
        UnreadableMetricError: the last value of `metric` cannot be read whole.
        ValueError: the text has another format.
    """
    rows = _read_fields(text, kind, metric)
    decimal = _find_decimal_mark(rows, kind, metric)
    _check_last_value(rows, kind, metric, decimal)
    parsed = [_parse_fields(row, metric, decimal) for row in rows]
    if axis := counters.find_axis(_add_counters(text, kind, parsed), metric):
        scored = [numbers for numbers in parsed if metric in numbers]
        for numbers, position in zip(scored, axis.positions, strict=True):
            numbers[axis.name] = position
    numbered = enumerate(filter(None, parsed), start=1)
    return [{"step": i} | numbers for i, numbers in numbered]


def _add_counters(text: str, kind: str, parsed: list[Fields]) -> list[Fields]:
    """Adds to each line's numbers the counters that it prints as in "step 500"."""
    if kind != OUTPUT:
        return parsed
    lines = parsing.split_terminal_lines(text)
    return [
        _parse_fields(counters.find_printed_counters(line)) | numbers
        for line, numbers in zip(lines, parsed, strict=True)
    ]


def read_curves(path: Path, kind: str, offset: int) -> dict[str, counters.Curve]:
    """Returns the values that a file logs repeatedly, by name; {} if unreadable."""
    with contextlib.suppress(*READ_ERRORS):
        text = decode_text(path.read_bytes()[offset:])
        parsed = [_parse_fields(row) for row in _read_fields(text, kind, "")]
        return counters.find_curves(_add_counters(text, kind, parsed))
    return {}


def read_counter(path: Path, kind: str, offset: int, metric: str) -> str:
    """Returns the name of the step, iteration or epoch that orders a metric, or ""."""
    with contextlib.suppress(*READ_ERRORS):
        text = decode_text(path.read_bytes()[offset:])
        rows = _read_fields(text, kind, metric)
        decimal = _find_decimal_mark(rows, kind, metric)
        parsed = [_parse_fields(row, metric, decimal) for row in rows]
        if axis := counters.find_axis(_add_counters(text, kind, parsed), metric):
            return axis.name
    return ""


def convert_metrics(
    path: Path, kind: str, offset: int, destination: Path, metric: str = ""
) -> str:
    """Converts a metrics file to JSON Lines; returns an error message, or "".

    The first `offset` bytes belong to an earlier attempt and are skipped.
    """
    try:
        text = decode_text(path.read_bytes()[offset:])
        records = parse_records(text, kind, metric)
    except FileNotFoundError:
        return f"it wrote no {path.name}"
    except UnreadableMetricError as error:
        return str(error)
    except READ_ERRORS as error:
        return f"its {path.name} cannot be read as {kind}: {error}"
    destination.write_text("".join(json.dumps(row) + "\n" for row in records))
    return ""


def classify_metrics(path: Path, metric: str) -> tuple[str, str]:
    """Returns (status, reason) for a program that exited with 0, from its metric."""
    records = [json.loads(line) for line in path.read_text().splitlines()]
    values = [row[metric] for row in records if metric in row]
    if not values:
        names = sorted({name for row in records for name in row} - {"step"})
        listed = ", ".join(names[:12])
        hint = f"; it has {listed}" if names else ", nor any other metric"
        return "failed", f"it wrote no {metric!r}{hint}"
    if isinstance(values[-1], str):
        return "diverged", f"its last {metric} is {values[-1]}"
    return "done", ""


def read_budget(config: dict[str, Any], outputs: dict[Path, str]) -> dict[str, float]:
    """Returns a run's counts of steps, tokens and epochs, by the program's own names.

    The counts come from the fields in `config`, and from the last values in `outputs`,
    which maps each file that the run wrote to its format.

    A logged index, such as `step`, may stop short of the total. So it is omitted if
    `config` has a field for the same unit, such as `max_iters`.
    """
    fields = _parse_fields(dict(_flatten(config, "")))
    values = dict(fields)
    for path, kind in outputs.items():
        with contextlib.suppress(*READ_ERRORS):
            for row in _read_fields(decode_text(path.read_bytes()), kind):
                values.update(_parse_fields(row))
    units = {_find_unit(name) for name in fields if _is_counter(name)}
    names = [
        name
        for name in filter(_is_counter, values)
        if name in fields or name.lower().endswith("s") or _find_unit(name) not in units
    ]
    return {n: float(values[n]) for n in names if float(values[n]).is_integer()}


def iter_objects(text: str, kind: str, columns: Collection[str] = ()) -> Iterator[Any]:
    """Yields the records of a json, jsonl or csv file.

    A table's header is the first line with one of `columns`, or else its first line.
    """
    lines = [line for line in re.split(r"\r\n?|\n", text) if line.strip(",;\t \x1a")]
    if kind == "json":
        parsed = json.loads(text)
        yield from parsed if isinstance(parsed, list) else [parsed]
    elif kind == "jsonl":
        yield from map(json.loads, lines)
    elif lines:
        yield from _iter_table(lines, {normalize_name(name) for name in columns})


def normalize_name(name: str) -> str:
    """Returns a name in lower case, with underscores between its words."""
    return "_".join(name.lower().split())


def _iter_table(lines: list[str], columns: set[str]) -> Iterator[Fields]:
    has_column = (columns & {*map(normalize_name, _split_header(x)[1])} for x in lines)
    start = next((i for i, found in enumerate(has_column) if found), 0)
    delimiter, header = _split_header(lines[start])
    body = [line for line in lines[start + 1 :] if not line.startswith("# ")]
    for raw in csv.reader(body, delimiter=delimiter, skipinitialspace=True):
        cells = [cell.strip() for cell in raw]
        if cells[: len(header)] == header:  # a program that appends repeats it
            continue
        if any(cells[len(header) :]):
            cause = "its row has more cells than the header"
            yield dict.fromkeys(header, Ambiguous(delimiter.join(cells), cause))
            continue
        row: Fields = {}
        for name, cell in zip(header, cells + [""] * len(header), strict=False):
            is_clash = row.get(name, cell) != cell
            row[name] = (
                Ambiguous(cell, "two columns have its name") if is_clash else cell
            )
        yield row


def _split_header(line: str) -> tuple[str, list[str]]:
    """Returns a header's delimiter and names."""
    line = line.removeprefix("# ")
    delimiter = max(_DELIMITERS, key=line.count)
    if delimiter not in line:
        delimiter = ";"  # a single column may hold decimal commas
    cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    names = [cell.strip() for cell in cells]
    while names and not names[-1]:
        names.pop()
    return delimiter, names


def _read_fields(text: str, kind: str, metric: str = "") -> list[Fields]:
    """Returns each record's fields, with `metric` under exactly that name."""
    if kind == OUTPUT:
        return _read_output(text, metric)
    objects = iter_objects(text, kind, [metric] if metric else [])
    return _rename_metric([dict(_flatten(row, "")) for row in objects], metric)


def _read_output(text: str, metric: str) -> list[Fields]:
    lines = [*map(printed_values.split_object, parsing.split_terminal_lines(text))]
    rows = [
        printed_values.find_pairs(rest) | dict(_flatten(printed, ""))
        for printed, rest in lines
    ]
    rows = _rename_metric(rows, metric)
    if not metric or any(metric in row for row in rows):
        return rows
    # Prose has such pairs too, so they count only if the metric occurs in no other way.
    spaced = [printed_values.find_pairs(rest, is_spaced=True) for _, rest in lines]
    for row, pairs in zip(rows, _rename_metric(spaced, metric), strict=True):
        if metric in pairs:
            row[metric] = pairs[metric]
    return rows


def _rename_metric(rows: list[Fields], metric: str) -> list[Fields]:
    """Gives the name `metric` to its other spellings, unless a row has it as it is."""
    if not metric or any(metric in row for row in rows):
        return rows
    wanted = normalize_name(metric)
    for row in rows:
        names = [name for name in row if normalize_name(name) == wanted]
        values = [row.pop(name) for name in names]
        if len(names) > 1:
            row[metric] = Ambiguous(", ".join(names), "several names fit `metric`")
        elif names:
            row[metric] = values[0]
    return rows


def _flatten(value: object, name: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from _flatten(inner, f"{name}/{key}" if name else str(key))
    elif name:
        yield name, value


def _find_decimal_mark(rows: Sequence[Fields], kind: str, metric: str) -> str:
    """Returns the decimal mark, "." or ",", that the values of `metric` use.

    Returns "" if no value shows it. A decimal comma is accepted only if `kind` is csv.
    """
    texts = (row[metric] for row in rows if isinstance(row.get(metric), str))
    decimal = parsing.find_decimal_mark(texts)
    # Only spreadsheets separate thousands by points.
    return decimal if kind == "csv" or decimal == "." else ""


def _check_last_value(
    rows: Sequence[Fields], kind: str, metric: str, decimal: str
) -> None:
    """Raises `UnreadableMetricError` if the metric's last value is no number."""
    rows = [row for row in rows if metric in row]
    if kind != OUTPUT:
        rows = _drop_other_records(rows, metric)
    if not rows:
        return
    last = rows[-1][metric]
    try:
        _parse_value(last, decimal)
    except ValueError as error:
        text = last.text if isinstance(last, Ambiguous) else last
        raise UnreadableMetricError(
            f"its last {metric} is {text!r:.80}: {error}; write one plain number, "
            "such as 1234.5"
        ) from None


def _drop_other_records(rows: list[Fields], metric: str) -> list[Fields]:
    """Drops the rows whose blank `metric` only means that it was not measured there.

    A blank is ambiguous, since pandas also writes NaN as a blank. If a blank precedes
    the last value, the table is sparse, and all rows with a blank are dropped.
    Otherwise the metric was in every row until the blanks began. A row with a blank is
    then kept, as a possible NaN, unless it fills a column that the metric's last row
    does not.
    """
    filled = [i for i, row in enumerate(rows) if row[metric] not in _BLANKS]
    if not filled:
        return rows
    last = filled[-1]
    if len(filled) <= last:
        return [rows[i] for i in filled]
    usual = _filled_names(rows[last])
    later = [row for row in rows[last + 1 :] if _filled_names(row) <= usual]
    return rows[: last + 1] + later


def _filled_names(row: Fields) -> set[str]:
    return {name for name, value in row.items() if value not in _BLANKS}


def _parse_value(value: object, decimal: str) -> int | float:
    if isinstance(value, Ambiguous):
        raise ValueError(value.cause)
    if isinstance(value, list) and len(value) == 1:
        return _parse_value(value[0], decimal)
    if isinstance(value, str):
        return parsing.parse_number(value.removesuffix("%"), decimal)
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError("it is not one number")
    return value


def _parse_fields(row: Fields, metric: str = "", decimal: str = "") -> dict[str, Any]:
    """Returns the fields that are numbers; `decimal` is the mark of `metric`."""
    numbers = {}
    for name, value in row.items():
        mark = decimal if name == metric else ""
        if name != metric and isinstance(value, str) and _is_counter(name):
            value = value.partition("/")[0]  # epoch 3/10 is epoch 3
            mark = "."  # a count has no decimals, so its comma separates thousands
        with contextlib.suppress(ValueError):
            number = _parse_value(value, mark)
            numbers[name] = number if math.isfinite(number) else json.dumps(number)
    return numbers


def _find_unit(counter: str) -> str:
    return re.findall("step|token|epoch", counter.lower().replace("iter", "step"))[-1]


def _is_counter(name: str) -> bool:
    return bool(_BUDGET.fullmatch(name)) and not _NOT_BUDGET.search(name)
