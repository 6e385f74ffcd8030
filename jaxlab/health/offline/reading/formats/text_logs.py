"""Reads the rows in the lines that trainers print, by a table of patterns."""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.offline.reading.columns import (
    Columns,
    check_header,
    choose_columns,
    explain_missing_times,
    normalize_name,
)
from jaxlab.health.offline.reading.formats.cells import Record, parse_rows
from jaxlab.health.offline.reading.formats.lines import TextFile
from jaxlab.health.offline.reading.rows import Meaning, Rows

LOSS = r"(?P<loss>-?(?:\d+\.?\d*(?:[eE][-+]?\d+)?|(?i:nan|inf)))"
_MS = r"(?P<step_ms>[\d.]+)"
_MEGATRON_STEP = r"iteration +(?P<step>\d+)/ *\d+ \|.*? elapsed time per iteration "
_MEGATRON_LOSS = (
    rf" \|(?:.*? lm loss:? {LOSS})?(?:.*? nan iterations: +(?P<nan_iterations>\d+))?"
)
TRAINERS: dict[str, tuple[str, Meaning]] = {
    "nanoGPT": (rf"iter (?P<step>\d+): loss {LOSS}, time {_MS}ms", "sample"),
    "build-nanogpt": (
        rf"step +(?P<step>\d+)\b[^|]*\| loss: {LOSS} .*?\bdt: {_MS}ms",
        "sample",
    ),
    "Megatron": (rf"{_MEGATRON_STEP}\(ms\): {_MS}{_MEGATRON_LOSS}", "mean"),
    "Megatron-DeepSpeed": (
        rf"{_MEGATRON_STEP}\(s\): (?P<step_seconds>[\d.]+){_MEGATRON_LOSS}",
        "mean",
    ),
    "MaxText": (
        r"completed step: (?P<step>\d+), seconds: (?P<step_seconds>[\d.]+)"
        rf"(?:.*? loss: {LOSS})?",
        "mean",
    ),
    "torchtitan": (
        rf"step: (?<!validate step: ) ?(?P<step>\d+)  loss: +{LOSS}",
        "mean",
    ),
}
"""Each trainer's line, as `--pattern` would give it, and the meaning of its time."""
LABEL = re.compile(r"(?:\[(?:[a-z]+|\d+,)| *)(?P<rank>\d+)(?:\]:|\]<std\w+>:|: )")
"""The rank that torchrun, `mpirun --tag-output` or `srun -l` puts before a line."""
_STAMP = re.compile(r"\d\d(?:\d\d[-/]\d\d[-/]\d\d[T ]\d\d)?:\d\d:\d\d(?:[.,]\d+)?")


def read_trainer(file: TextFile) -> Rows | None:
    """Reads the lines of the first trainer that the log has; None if it has none."""
    regexes = {name: re.compile(pattern) for name, (pattern, _) in TRAINERS.items()}
    for line in file:
        for name, regex in regexes.items():
            match = regex.search(line)
            if match and (columns := choose_columns(list(_extract_cells(match)))):
                file.ledger.note(f"the lines are read as those of {name}")
                return _read_matches(file, regex, columns, TRAINERS[name][1])
    return None


def read_with_pattern(file: TextFile, pattern: str) -> Rows:
    """Reads the lines that match an expression whose groups are named like columns.

    Raises:
        UserError: the pattern is invalid, matches no line, or gives no step times.
    """
    try:
        regex = re.compile(pattern)
    except re.error as error:
        raise ConfigError(f"--pattern is no regular expression: {error}") from None
    groups = [normalize_name(name) for name in regex.groupindex]
    first = next(filter(None, map(regex.search, file)), None)
    if first is None:
        raise UserError(f"no line of {file.path} matches --pattern '{pattern}'")
    # The lines' time stamps serve only if the pattern has no time of its own.
    columns = choose_columns([*groups, "rank"])
    columns = columns or choose_columns(list(_extract_cells(first)))
    if not columns:
        raise explain_missing_times(str(file.path), groups)
    check_header(groups, columns, file.ledger)
    return _read_matches(file, regex, columns, "sample")


def _read_matches(
    file: TextFile, regex: re.Pattern[str], columns: Columns, meaning: Meaning
) -> Rows:
    def list_records() -> Iterator[Record]:
        for number, line in enumerate(file, 1):
            if match := regex.search(line):
                yield number, _extract_cells(match)
            else:
                file.ledger.skip("without a training step", number)

    rows = parse_rows(list_records(), columns, file.ledger)
    return replace(rows, meaning=meaning, is_text=True)


def _extract_cells(match: re.Match[str]) -> dict[str, Any]:
    """Returns a match's groups, and its line's rank and time stamp."""
    cells = {normalize_name(name): x for name, x in match.groupdict().items()}
    label = LABEL.match(match.string)
    cells.setdefault("rank", label and label["rank"])
    if stamp := _STAMP.search(match.string):
        cells.setdefault("timestamp", stamp[0])
    return cells
