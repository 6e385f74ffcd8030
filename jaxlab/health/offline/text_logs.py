"""Parses the step times in JSON Lines, and in the lines that trainers print."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.columns import choose_columns, normalize_name, parse_table
from jaxlab.system.parsing import NUMERAL, split_terminal_lines

PATTERNS = {
    "MaxText": r"completed step: (?P<step>\d+), seconds: (?P<step_seconds>[\d.]+)",
    "Megatron": r"iteration +(?P<step>\d+)/.{0,300}?elapsed time per iteration "
    r"\((?:ms\): *(?P<step_ms>[\d.]+)|s\): *(?P<step_seconds>[\d.]+))",
    "torchtitan": r"(?<!validate )\bstep: *(?P<step>\d+) +loss:",
}
_ANYWHERE = {
    "timestamp": re.compile(r"((?:\d{4}-\d\d-\d\d[T ])?\d\d:\d\d:\d\d(?:[.,]\d+)?)"),
    "loss": re.compile(rf"\b(?:lm_)?loss[:=] *({NUMERAL}(?<!\.)|inf)", re.I),
}
"""Values that are taken from a matching line, unless the pattern has its own."""

Records = dict[int, dict[str, str]]
"""The values of each line, by line number and normalized name."""


def parse_log(
    text: str, name: str, pattern: str | None = None
) -> tuple[StepTimes, tuple[str, ...]] | None:
    """Returns the step times and notes; None if the text has no known format.

    The groups of `pattern` are named like the columns of a table.
    """
    lines = split_terminal_lines(text)
    for candidate in PATTERNS.values() if pattern is None else [pattern]:
        if records := _match_lines(lines, candidate):
            records, notes = _drop_other_ranks(records)
            break
    else:
        if pattern is not None:
            raise UserError(f"no line of {name} matches --pattern {pattern!r}")
        records, notes = _read_json(text, lines)
    if not records:
        return None
    counts = Counter(key for record in records.values() for key in record)
    # A value that only a summary has, such as the total time, is no column.
    header = [key for key, count in counts.items() if count >= min(len(records), 2)]
    times, more = parse_table(header, records, name)
    return times, notes + more


def _match_lines(lines: list[str], pattern: str) -> Records:
    try:
        regex = re.compile(pattern)
    except re.error as error:
        raise ConfigError(f"--pattern is no regular expression: {error}") from None
    if "step" not in regex.groupindex:
        raise ConfigError(r"--pattern needs a group for the step: (?P<step>\d+)")
    records = {}
    extras = dict(_ANYWHERE)
    if choose_columns([*regex.groupindex]):
        del extras["timestamp"]
    for number, line in enumerate(lines, 1):
        if match := regex.search(line):
            values = {k: m[1] for k, x in extras.items() if (m := x.search(line))}
            records[number] = values | {k: x for k, x in match.groupdict().items() if x}
    return records


def _drop_other_ranks(records: Records) -> tuple[Records, tuple[str, ...]]:
    """Keeps each step's first line, if most steps have several, in any order."""
    firsts = {x.get("step"): number for number, x in reversed(records.items())}
    if len(records) < 1.9 * len(firsts):
        return records, ()
    note = "each step is logged several times; its first line is used"
    return {number: records[number] for number in sorted(firsts.values())}, (note,)


def _read_json(text: str, lines: list[str]) -> tuple[Records, tuple[str, ...]]:
    """Reads JSON Lines, an array of objects, or transformers' trainer_state.json."""
    document = _load_json(text)
    items = document.get("log_history") if isinstance(document, dict) else document
    if isinstance(items, list):
        values = dict(enumerate(items, 1))
    else:
        values = {i: _load_json(x) for i, x in enumerate(lines, 1) if x.strip()}
    records = {i: dict(_flatten(x)) for i, x in values.items() if isinstance(x, dict)}
    if not (others := [i for i in values if i not in records]):
        return records, ()
    note = f"skipped {len(others)} lines without a JSON object, first line {others[0]}"
    # A single object among other lines is a config above a table.
    return records if len(records) > 1 or len(others) == 1 else {}, (note,)


def _load_json(text: str) -> Any:
    try:
        return json.loads(text.rstrip(", "))
    except (ValueError, RecursionError):
        return None


def _flatten(record: dict, prefix: str = "") -> Iterator[tuple[str, str]]:
    for key in sorted(record):  # so that `step` replaces W&B's row counter `_step`
        if isinstance(value := record[key], dict):
            yield from _flatten(value, f"{prefix}{key}_")
        else:
            yield normalize_name(prefix + key), str(value)
