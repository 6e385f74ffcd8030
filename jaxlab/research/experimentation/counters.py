"""Finds the step, iteration or epoch at which a program logged each value of a metric.

The worker imports this module, so it may import only the standard library.
"""

import collections
import itertools
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypedDict

_UNITS = "step", "it", "update", "epoch", "token"
"""The units of an x-axis, from the most preferred."""
_NAME = re.compile(
    r"(?:(?:global|train|trainer|training|total|num|n)?[/_ -])*"
    r"(step|it|update|epoch|token)(?:er|eration|r)?s?",
    re.IGNORECASE,
)
_PRINTED = re.compile(
    r"""(?<![\w/.-]) (?<!per\ )                      # "time per step 12" is no count
    ((?:global_)?step|iter|iteration|update|epoch) :? [\s\[\#]+
    (\d+(?:,\d{3})*(?:\.\d+)?) (?![\w%]|\.\d|\ m?s\b)
    """,
    re.IGNORECASE | re.VERBOSE,
)
MAX_CURVES = 64
"""A log can have any number of names, so only the most frequent become curves."""

Record = Mapping[str, object]


class Axis(NamedTuple):
    """A counter, and its value at each record of a metric."""

    name: str
    positions: list[int | float]


class Curve(TypedDict):
    """The values that a run logged under one name."""

    counter: str
    """The unit of `x`; "evaluation" if it only numbers the values."""
    x: list[int | float]
    y: list[object]


def find_curves(records: Sequence[Record]) -> dict[str, Curve]:
    """Returns a curve for each name in several records, except for the counters."""
    counts = collections.Counter(name for record in records for name in record)
    curves = {}
    for name, count in counts.most_common(MAX_CURVES):
        if count > 1 and not _NAME.fullmatch(name):
            numbered = Axis("evaluation", list(range(1, count + 1)))
            axis = find_axis(records, name) or numbered
            values = [record[name] for record in records if name in record]
            curves[name] = Curve(counter=axis.name, x=axis.positions, y=values)
    return curves


def find_printed_counters(line: str) -> dict[str, str]:
    """Returns the counters in a line such as "step 500" or "Epoch [3/10]"."""
    # The first mention leads the line; a later one is as in "best at step 200".
    pairs = reversed(_PRINTED.findall(line))
    return {name.lower(): count.replace(",", "") for name, count in pairs}


def find_axis(records: Sequence[Record], metric: str) -> Axis | None:
    """Returns the counter that orders a metric's values, if the program logged one."""
    scored = [record for record in records if metric in record]
    ranks = {}
    for name in {name for record in records for name in record} - {metric}:
        if match := _NAME.fullmatch(name):
            # A counter on the metric's own line is exact, and an earlier one may lag.
            missing = sum(name not in record for record in scored)
            ranks[name] = missing, _UNITS.index(match[1].lower()), name
    for name in sorted(ranks, key=ranks.__getitem__):
        positions = _list_positions(records, metric, name)
        if len(positions) == len(scored) and _is_increasing(positions):
            return Axis(name, positions)
    return None


def _list_positions(
    records: Sequence[Record], metric: str, name: str
) -> list[int | float]:
    """Returns the value of the counter `name` at each record that has `metric`.

    A record without the counter gets the value that was last logged before it. Records
    from before the counter's first value are skipped.
    """
    positions = []
    latest = None
    for record in records:
        latest = record.get(name, latest)
        if metric in record and isinstance(latest, int | float):
            positions.append(latest)
    return positions


def _is_increasing(positions: Sequence[int | float]) -> bool:
    """Returns False for a setting, or for a step that restarts in each epoch."""
    gaps = [b - a for a, b in itertools.pairwise(positions)]
    if len(gaps) > 1 and gaps[-1] == 0:  # a final score follows the last step
        gaps.pop()
    return bool(positions) and all(gap > 0 for gap in gaps)
