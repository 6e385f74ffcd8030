"""Reads a table of step times, as programs and spreadsheets write it."""

import csv
import io
import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.columns import (
    Role,
    check_header,
    choose_columns,
    normalize_name,
)
from jaxlab.health.offline.reading.formats.cells import RowParser
from jaxlab.health.offline.reading.formats.lines import Cells, Lines, TextFile, compute
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows, describe_table

_DELIMITERS = ",;\t| "
_HEADER_LINES = 100  # among which the header is looked for
_HEADER_WIDTH = 2**20  # characters; a longer line is no header
_FIRST_ROWS = 10  # of which one must have a number; the first may be empty or units
_MAX_JOINED = 8  # blocks, so that a stray quotation mark does not join them all
_EMPTY_OR_COMMENT = r"""^[\s,;|"']*$|^\s*"?(#|```)|^[\s|:+]*---[-\s|:+]*$"""
_SPREADSHEET_ERROR = r'^\s*"?#[A-Z/0]+[!?A]"?[\s,;|]'  # such as #N/A or #DIV/0!


class Header(NamedTuple):
    """The line that names a table's columns."""

    number: int
    text: str
    delimiter: str
    names: list[str]


def find_header(file: TextFile) -> Header | None:
    """Returns the header, if one of the first lines names columns with step times.

    The last line with most known columns wins, since "Step time" may be a title.
    """
    best = None
    most = (1, 0)
    lines = _read_first_lines(file)
    for number, line in enumerate(lines, 1):
        if best and line[:1].isdigit():
            break
        for delimiter in _DELIMITERS:
            names = _split_names(line, delimiter)
            is_prose = delimiter == " " and not all(
                ("_" in name and not re.search(r"_\d+$", name.split("rank")[0]))
                or name in ("step", "epoch", "iter", "loss", "lr", "time", "timestamp")
                for name in names
                if name
            )
            score = len(choose_columns(names)), number
            is_new = best is None or names != best.names
            if is_prose or score <= most or not is_new:
                continue
            if number == 1 or _has_rows(lines[number:], names, delimiter):
                # A single column may hold decimal commas.
                best = Header(number, line, delimiter if len(names) > 1 else ";", names)
                most = score
    return best


def _has_rows(lines: list[str], names: list[str], delimiter: str) -> bool:
    """Returns whether a table follows, so that a line is no chance match in a log."""
    places = [names.index(name) for name in choose_columns(names).values()]
    following = [line for line in lines if not re.search(_EMPTY_OR_COMMENT, line)]
    rows = [_split_names(line, delimiter) for line in following[:_FIRST_ROWS]]
    cells = (row[i] for row in rows if len(row) > max(places) for i in places)
    return not rows or any(re.fullmatch(r"\d[\d_e]*", cell) for cell in cells)


def list_columns(file: TextFile) -> list[str]:
    """Returns the names in the first line, if the file looks like a table."""
    lines = _read_first_lines(file)[:2]
    for delimiter in _DELIMITERS[:3]:
        counts = {line.count(delimiter) for line in lines}
        if len(counts) == 1 and 0 not in counts and not re.search("[:=]", lines[0]):
            return _split_names(lines[0], delimiter)
    return []


def _read_first_lines(file: TextFile) -> list[str]:
    blocks = (block.text[:_HEADER_LINES].to_pylist() for block in file.read_blocks())
    lines = itertools.islice(itertools.chain.from_iterable(blocks), _HEADER_LINES)
    return [line.rstrip("\n") if len(line) < _HEADER_WIDTH else "" for line in lines]


def _split_names(line: str, delimiter: str) -> list[str]:
    text = line.removeprefix("#").strip() if line[:1] == "#" else line
    reader = csv.reader([text], delimiter=delimiter, skipinitialspace=True)
    try:
        cells = next(reader, [])
    except csv.Error:
        return []
    names = [normalize_name(cell) for cell in cells]
    if names.count("step") > 1 and "_step" in cells:
        names[cells.index("_step")] = "wandb_step"  # which counts rows
    return names


def read_csv(file: TextFile, header: Header, ledger: Ledger) -> Rows:
    """Returns the rows below a header.

    Raises:
        UserError: a row has too many values, or a value cannot be parsed.
    """
    columns = choose_columns(header.names)
    check_header(header.names, columns, ledger)
    places: dict[Role, int] = {
        role: header.names.index(name) for role, name in columns.items()
    }
    parser = RowParser(columns, ledger)
    for block in _keep_quotes_together(file.read_blocks()):
        ledger.skip(
            "in or above the header", block.numbers[block.numbers <= header.number]
        )
        block = block.select(block.numbers > header.number)
        is_empty = block.match(_EMPTY_OR_COMMENT)
        if is_empty.any():
            is_empty &= ~block.match(_SPREADSHEET_ERROR)
        ledger.skip("empty or comments", block.numbers[is_empty])
        repeats = compute("equal", block.text, header.text + "\n")
        is_header = repeats.to_numpy(zero_copy_only=False) & ~is_empty
        ledger.skip("repeating the header", block.numbers[is_header])
        block = block.select(~is_empty & ~is_header)
        if not len(block.numbers):
            continue
        wanted = sorted(set(places.values()))
        table = _split_regular_rows(block, header, wanted)
        numbers = block.numbers
        if table is None:
            table, numbers = _split_any_rows(block, header, wanted, ledger)
        cells: dict[Role, Cells] = {
            role: _trim_cells(table[place]) for role, place in places.items()
        }
        parser.add(cells, numbers)
    return parser.finish(describe_table(columns, file.line_count))


def _keep_quotes_together(blocks: Iterator[Lines]) -> Iterator[Lines]:
    """Joins a block that ends within a quoted cell to the following ones."""
    import pyarrow as pa

    for block in blocks:
        for _ in range(_MAX_JOINED):
            if block.join().count(b'"') % 2 == 0 or not (more := next(blocks, None)):
                break
            text = pa.concat_arrays([block.text, more.text])
            block = Lines(text, np.append(block.numbers, more.numbers))
        yield block


def _split_regular_rows(
    block: Lines, header: Header, wanted: list[int]
) -> dict[int, Cells] | None:
    """Splits lines that each have a cell for every column; otherwise returns None."""
    import pyarrow.csv

    names = [str(place) for place in range(len(header.names))]
    types = {str(place): "string" for place in wanted}
    text = block.join()
    try:
        table = pyarrow.csv.read_csv(
            io.BytesIO(text),
            pyarrow.csv.ReadOptions(
                use_threads=False, block_size=len(text) + 1, column_names=names
            ),
            pyarrow.csv.ParseOptions(delimiter=header.delimiter),
            pyarrow.csv.ConvertOptions(column_types=types, include_columns=[*types]),
        )
    except ValueError:
        return None
    if table.num_rows != len(block.numbers):
        return None
    return {place: table[str(place)].combine_chunks() for place in wanted}


def _split_any_rows(
    block: Lines, header: Header, wanted: list[int], ledger: Ledger
) -> tuple[dict[int, Cells], np.ndarray]:
    """Splits rows that may be short or span lines; also returns their last lines."""
    import pyarrow as pa

    lines = block.text.to_pylist()
    reader = csv.reader(lines, delimiter=header.delimiter, skipinitialspace=True)
    width = len(header.names)
    rows = []
    ends = []
    try:
        for row in reader:
            if len(row) > width and "".join(row[width:]).strip():
                number = block.numbers[reader.line_num - 1]
                raise UserError(
                    f"{ledger.name}, line {number} has {len(row)} values for {width} "
                    "columns; write decimals with a point, or quote them"
                )
            rows.append(row if len(row) >= width else row + [""] * (width - len(row)))
            ends.append(reader.line_num - 1)
    except csv.Error as error:
        raise UserError(f"{ledger.name} is no valid CSV file: {error}") from None
    table = {i: pa.array([row[i] for row in rows], "string") for i in wanted}
    return table, block.numbers[ends]


def _trim_cells(cells: Cells) -> Cells:
    """Removes spaces and quotation marks around cells; empty ones become null."""
    cells = compute("ascii_trim", cells, ' \t"')
    return compute("if_else", compute("equal", cells, ""), None, cells)
