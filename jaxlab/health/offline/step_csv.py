"""Parses a table of step times, as programs and spreadsheets write it."""

import csv
import gzip
import io
import re
import zlib

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.columns import choose_columns, normalize_name, parse_table
from jaxlab.system import parsing

_DELIMITERS = ",;\t| "


def parse_csv(content: bytes, name: str) -> tuple[StepTimes, tuple[str, ...]]:
    """Returns the step times in a CSV file's content, and notes on what was left out.

    Lines above the header and comments are skipped.

    Raises:
        UserError: there are no step times, or a value cannot be parsed.
    """
    return parse_table(*_read_rows(decode_text(content, name), name), name)


def decode_text(content: bytes, name: str) -> str:
    """Decodes a text file, which may be compressed with gzip."""
    if content.startswith(b"\x1f\x8b"):
        try:
            content = gzip.decompress(content)
        except (OSError, EOFError, zlib.error):
            raise UserError(f"{name} is a corrupt or truncated gzip file") from None
    if content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise UserError(f"{name} is a workbook or an archive; save the table as CSV")
    return parsing.decode_text(content)


def _find_header(lines: list[str]) -> tuple[int, str, list[str]]:
    """Returns the header's index, its delimiter and its normalized names, if any.

    The last line with most known columns wins, since "Step time" may be a title.
    """
    best = (len(lines), ",", [])
    most = (1, -1)
    for index, line in enumerate(lines[:100]):
        if best[2] and line[:1].isdigit():
            break
        for delimiter in _DELIMITERS:
            text = line.strip().removeprefix("#").strip() if line[:1] == "#" else line
            reader = csv.reader([text], delimiter=delimiter, skipinitialspace=True)
            header = [normalize_name(cell) for cell in next(reader, [])]
            is_prose = delimiter == " " and not all(
                "_" in column or column in ("step", "loss", "time", "timestamp")
                for column in header
                if column
            )
            score = len(choose_columns(header)), index
            if not is_prose and score > most and header != best[2]:
                # A single column may hold decimal commas.
                best = index, delimiter if len(header) > 1 else ";", header
                most = score
    return best


def _read_rows(text: str, name: str) -> tuple[list[str], dict[int, dict[str, str]]]:
    """Returns the header, and each row's cells by its line number."""
    lines = list(io.StringIO(text.replace("\0", "").rstrip("\x1a"), None))
    rows = {}
    try:
        index, delimiter, header = _find_header(lines)
        body = lines[index + 1 :]
        reader = csv.reader(body, delimiter=delimiter, skipinitialspace=True)
        for row in reader:
            line = index + 1 + reader.line_num
            cells = [cell.strip() for cell in row]
            # "#N/A" and "#DIV/0!" are a spreadsheet's values, not comments.
            is_comment = cells and re.match("#(?![A-Z/0]+[!?A]$)|```", cells[0])
            if not any(cells) or is_comment or _repeats_header(cells, header):
                continue
            if any(cells[len(header) :]):
                raise UserError(
                    f"{name}, line {line} has {len(cells)} values for {len(header)} "
                    "columns; write decimals with a point, or quote them"
                )
            rows[line] = dict(zip(header, cells, strict=False))
    except csv.Error as error:
        raise UserError(f"{name} is no valid CSV file: {error}") from None
    return header, rows


def _repeats_header(cells: list[str], header: list[str]) -> bool:
    return not cells[-1][:1].isdigit() and [*map(normalize_name, cells)] == header
