"""Reads the rows of CSV and JSON, as programs and spreadsheets write them."""

import csv
import itertools
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.columns import (
    check_header,
    choose_columns,
    explain_missing_times,
    normalize_name,
)
from jaxlab.health.offline.reading.formats.cells import (
    SAMPLE_RECORDS,
    Record,
    parse_rows,
)
from jaxlab.health.offline.reading.formats.lines import TextFile
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows

_DELIMITERS = ";,\t| "  # a single column gets the first, and may have decimal commas
_HEADER_LINES = 100  # among which the header is looked for
_FIRST_ROWS = 10  # of which one must have a number; the first may be empty or units
_EMPTY_OR_COMMENT = re.compile(r"[-\s:+]*$|\s*(#(?![A-Z/0]+[!?A])|```)")
_DOCUMENT = re.compile(r'\s*(\[\s*[\[{]|\{[ \t]*\n\s*"|\{.*"log_history")')


def read_json(file: TextFile) -> Rows | None:
    """Reads a JSON document or JSON Lines; returns None if the file is neither."""
    ledger = file.ledger
    items = _load_document(file)
    values = map(_load_line, file) if items is None else items
    sample = list(itertools.islice(values, SAMPLE_RECORDS))
    objects = [_flatten(x) for x in sample if isinstance(x, dict)]
    counts = Counter(name for cells in objects for name in cells)
    # One object among other lines is a config, and a value that only one object has is
    # a total. But `jaxlab train` may have timed only its first step.
    is_single = len(sample) == 1 or "time_per_step" in counts
    header = [name for name, count in counts.items() if count > 1 or is_single]
    columns = choose_columns(header)
    if not columns and (items is not None or len(objects) == len(sample)):
        raise explain_missing_times(ledger.name, [*counts])
    if not columns:
        return None
    check_header(header, columns, ledger)
    if items is not None:
        ledger.unit = "record"
        ledger.total = len(items)
    values = map(_load_line, file) if items is None else items
    return parse_rows(_list_objects(values, ledger), columns, ledger)


def _load_document(file: TextFile) -> list[Any] | None:
    """Returns the records of an array, or of transformers' trainer state."""
    if not _DOCUMENT.match("".join(itertools.islice(file, _FIRST_ROWS))):
        return None
    try:
        document = json.loads("".join(file))
    except ValueError:
        return None
    items = document.get("log_history") if isinstance(document, dict) else document
    return items if isinstance(items, list) else [document]


def _load_line(line: str) -> Any:
    try:
        return json.loads(line.rstrip(",\n "))
    except ValueError:
        return None


def _list_objects(values: Iterable[Any], ledger: Ledger) -> Iterator[Record]:
    for number, value in enumerate(values, 1):
        if isinstance(value, dict):
            yield number, _flatten(value)
        else:
            ledger.skip("without a valid JSON object", number)


def _flatten(record: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    cells = {}
    for key, value in record.items():
        if isinstance(value, dict):
            cells |= _flatten(value, f"{prefix}{key}_")
        elif value is not None:
            cells[normalize_name(prefix + key)] = value
    return cells


def read_csv(file: TextFile) -> Rows | None:
    """Reads a table; returns None if none of the first lines is its header."""
    head = list(itertools.islice(file, _HEADER_LINES))
    pairs = itertools.product(range(len(head)), _DELIMITERS)
    # The line with most known columns wins, since "Step time" may be a title.
    index, delimiter = max(pairs, key=lambda x: _count_known(head[x[0] :], x[1]))
    if not _count_known(head[index:], delimiter):
        return None
    header = _split_names(head[index], delimiter)
    columns = choose_columns(header)
    check_header(header, columns, file.ledger)
    file.ledger.skip("in or above the header", 1, index + 1)
    records = _split_rows(file, index + 1, header, delimiter)
    return parse_rows(records, columns, file.ledger)


def _count_known(lines: list[str], delimiter: str) -> int:
    """Counts the first line's known columns; 0 unless a row of numbers follows."""
    header = _split_names(lines[0], delimiter)
    places = [header.index(name) for name in choose_columns(header).values()]
    if not places or (delimiter == " " and re.search(r"[,:=]|\b\d", lines[0])):
        return 0  # words with these are a log's line
    following = [line for line in lines[1:] if line.strip(_DELIMITERS + "\n")]
    rows = [_split_names(line, delimiter) for line in following[:_FIRST_ROWS]]
    cells = (row[i] for row in rows if len(row) >= len(header) for i in places)
    has_number = any(re.fullmatch(r"\d[\d_e]*", cell) for cell in cells)
    return len(places) if has_number or not rows else 0


def _split_names(line: str, delimiter: str) -> list[str]:
    text = line.removeprefix("#").strip(" \n")[: csv.field_size_limit()]
    cells = next(csv.reader([text], delimiter=delimiter, skipinitialspace=True))
    return [normalize_name(cell) for cell in cells]


def _split_rows(
    file: TextFile, start: int, header: list[str], delimiter: str
) -> Iterator[Record]:
    """Yields the rows after line `start`; raises UserError for a malformed one."""
    ledger = file.ledger
    lines = (line.rstrip(" \n") + "\n" for line in itertools.islice(file, start, None))
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True)
    try:
        for row in reader:
            number = start + reader.line_num
            if _EMPTY_OR_COMMENT.match(" ".join(row)):
                ledger.skip("empty or comments", number)
            elif not row[0][:1].isdigit() and list(map(normalize_name, row)) == header:
                ledger.skip("repeating the header", number)
            elif "".join(row[len(header) :]).strip():
                raise csv.Error(f"it has {len(row)} values for {len(header)} columns")
            else:
                yield number, dict(zip(header, row, strict=False))
    except csv.Error as error:
        raise UserError(
            f"{ledger.name}, line {start + reader.line_num} is no valid CSV: {error}; "
            "write decimals with a point, and close each quotation mark"
        ) from None
