"""Reads the rows that a program evaluated, and recomputes its metric from them.

The worker imports this module, so it may import only the standard library.
"""

import collections
import contextlib
import decimal
import hashlib
import itertools
import json
import math
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.research.experimentation import metric_parsers
from jaxlab.research.experimentation.metric_parsers import Fields, normalize_name
from jaxlab.research.experimentation.printed_values import Ambiguous
from jaxlab.system import parsing

_PREDICTIONS = "target", "prediction"
STATISTICS = {
    "mean": (),
    "weighted_mean": ("weight",),
    "perplexity": ("loss",),
    "rmse": _PREDICTIONS,
    "r2": _PREDICTIONS,
    "auc": _PREDICTIONS,
    "f1": _PREDICTIONS,
    "macro_f1": _PREDICTIONS,
}
"""The columns that each statistic needs; the two means also need the metric's own."""
_MEANS = "mean", "weighted_mean"
_REMEDY = (
    'if it is no mean of rows, set statistic = "rmse" (or '
    f"{', '.join(name for name in STATISTICS if name not in ('mean', 'rmse'))}) "
    "in the TOML file, and write each row's `target` and `prediction`"
)

Columns = dict[str, list[Any]]
"""Numbers by column: `value` or `target` and `prediction`, and perhaps `weight` and
`group`. Groups, and the classes of macro_f1, are numbered from 0."""


class Rows(NamedTuple):
    """A file's rows, in the order of their ids."""

    ids: list[str]
    """Each row's `id`, or else its position."""
    columns: Columns


def parse_rows(text: str, kind: str, metric: str, statistic: str = "mean") -> Rows:
    """Parses a json, jsonl or csv file of rows; raises ValueError if it is invalid."""
    # For each column that the statistic needs, this has its name in the file.
    sources = {"value" if x == "loss" else x: x for x in STATISTICS[statistic]}
    if statistic in _MEANS:
        sources["value"] = normalize_name(metric)
    records = _read_records(text, kind, sources)
    if len(records) < 2:
        raise ValueError("it has fewer than two rows")
    present = {name for record in records for name in record}
    # A plain mean's rows may have a `weight` that is only a feature.
    if statistic != "mean" and "weight" in present:
        sources["weight"] = "weight"

    columns = {}
    for column, name in sources.items():
        if name not in present:
            if statistic == "mean":
                raise ValueError(f"row 1 has no number {metric!r}; {_REMEDY}")
            example = json.dumps(dict.fromkeys(sources.values(), 1))
            raise ValueError(f"there is no column {name!r}; a row is like {example}")
        if statistic == "macro_f1" and column in _PREDICTIONS:
            columns[column] = [*map(_normalize_label, _read_labels(records, name))]
        else:
            columns[column] = _read_numbers(records, name)
    if statistic == "macro_f1":
        classes = _number_labels(columns["target"] + columns["prediction"])
        columns |= {name: [classes[x] for x in columns[name]] for name in _PREDICTIONS}
    if sources.get("value") != "group" and "group" in present:
        labels = _read_labels(records, "group")
        groups = _number_labels(labels)
        columns["group"] = [groups[label] for label in labels]
    _check_ranges(columns, statistic)

    ids = _read_ids(records)
    order = sorted(range(len(ids)), key=ids.__getitem__)
    ordered = {name: [column[i] for i in order] for name, column in columns.items()}
    return Rows(sorted(ids), ordered)


def compute_statistic(statistic: str, columns: Columns) -> float:
    """Returns a statistic of all rows; raises ValueError if it is undefined."""
    size = len(next(iter(columns.values())))
    weights = columns.get("weight", [1.0] * size)
    try:
        if "value" in columns:
            mean = _average(columns["value"], weights)
            return math.exp(mean) if statistic == "perplexity" else mean
        return _FORMULAS[statistic](columns["target"], columns["prediction"], weights)
    except ZeroDivisionError:
        raise ValueError(
            f"their {statistic} is undefined, as all have the same target or no weight"
        ) from None


def convert_row_scores(
    path: Path, metric: str, folder: Path, statistic: str = "mean"
) -> dict[str, Any]:
    """Writes row_scores.json, and returns its record for the run's result.

    The record has the file's `sha256`, the `count` of rows, a hash of their `ids` and
    groups, the `statistic` and the number of `groups`, which is 0 if rows name none.
    The statistic replaces the last `metric`, which may be rounded.

    Raises:
        ValueError: the rows cannot be read, or their statistic is another number.
    """
    metrics = folder / "metrics.jsonl"
    records = [json.loads(line) for line in metrics.read_text().splitlines()]
    last = next(row for row in reversed(records) if metric in row)
    try:
        text = parsing.decode_text(path.read_bytes())
        ids, columns = parse_rows(text, path.suffix[1:].lower(), metric, statistic)
        value = compute_statistic(statistic, columns)
        _check_agreement(value, float(last[metric]), metric, statistic, columns)
    except metric_parsers.READ_ERRORS as error:
        reason = getattr(error, "strerror", error)
        needed = (metric,) if statistic in _MEANS else ()
        listed = " and ".join(needed + STATISTICS[statistic])
        raise ValueError(
            f"{path.name} must list each row's {listed}: {reason}"
        ) from None
    last[metric] = value
    metrics.write_text("".join(json.dumps(row) + "\n" for row in records))

    groups = columns.get("group", [])
    is_plain = statistic == "mean" and not groups
    body = json.dumps(columns["value"] if is_plain else columns)
    (folder / "row_scores.json").write_text(body)
    return {
        "sha256": hashlib.sha256(body.encode()).hexdigest(),
        "count": len(ids),
        "ids": hashlib.sha256(ascii(ids + groups).encode()).hexdigest(),
        "statistic": statistic,
        "groups": len(set(groups)),
    }


def _read_records(text: str, kind: str, sources: dict[str, str]) -> list[Fields]:
    """Returns each row's cells by normalized name; a bare number is its `value`."""
    bare = sources.get("value", "value")
    if kind == "csv":
        with contextlib.suppress(ValueError):
            parsing.parse_number(text.strip().partition("\n")[0], ".")
            text = f"{bare}\n{text}"  # numbers without a header
    objects = list(metric_parsers.iter_objects(text, kind, sources.values()))
    if len(objects) == 1 and isinstance(objects[0], dict):  # perhaps a list per column
        lists = {k: v for k, v in objects[0].items() if isinstance(v, list)}
        if len({len(column) for column in lists.values()}) > 1:
            raise ValueError("its lists differ in length")
        cells = zip(*lists.values(), strict=True)
        objects = [dict(zip(lists, row, strict=True)) for row in cells]
    rows = [row if isinstance(row, dict) else {bare: row} for row in objects]
    names = {key: normalize_name(key) for key in set().union(*rows)}
    return [{names[key]: cell for key, cell in row.items()} for row in rows]


def _read_cell(record: Fields, name: str, number: int) -> str:
    cell = record.get(name)
    if isinstance(cell, Ambiguous):
        raise ValueError(f"row {number} has no clear {name}: {cell.cause}")
    return "" if cell is None else str(cell).strip()


def _read_numbers(records: Sequence[Fields], name: str) -> list[float]:
    cells = [_read_cell(record, name, i) for i, record in enumerate(records, 1)]
    # Only a comma leaves any doubt, and most files have none.
    mark = parsing.find_decimal_mark(cells) if any("," in x for x in cells) else ""
    numbers = []
    for i, cell in enumerate(cells, 1):
        cell = {"true": "1", "false": "0"}.get(cell.lower(), cell)
        try:
            numbers.append(float(parsing.parse_number(cell.removesuffix("%"), mark)))
        except ValueError as error:
            raise ValueError(
                f"row {i} has no number {name!r}, but {cell!r:.60}: {error}"
            ) from None
    return numbers


def _read_labels(records: Sequence[Fields], name: str) -> list[str]:
    labels = [_read_cell(record, name, i) for i, record in enumerate(records, 1)]
    if "" in labels:
        raise ValueError(f"row {labels.index('') + 1} has no {name}")
    return [unicodedata.normalize("NFKC", label) for label in labels]


def _normalize_label(label: str) -> str:
    """Returns one spelling for the class that may be written 1, 1.0 or true."""
    label = {"true": "1", "false": "0"}.get(label.lower(), label)
    with contextlib.suppress(ValueError):
        return repr(float(parsing.parse_number(label)))
    return label


def _number_labels(labels: Iterable[str]) -> dict[str, int]:
    return {label: i for i, label in enumerate(sorted(set(labels)))}


def _read_ids(records: Sequence[Fields]) -> list[str]:
    ids = {}
    for i, record in enumerate(records, 1):
        key = _read_cell(record, "id", i) if "id" in record else f"{i:012}"
        if ids.setdefault(key, i) != i:
            raise ValueError(f"row {i} repeats the id {key!r}")
    return list(ids)


def _check_ranges(columns: Columns, statistic: str) -> None:
    binary = {"auc": ("target",), "f1": _PREDICTIONS}.get(statistic, ())
    for name, column in columns.items():
        for i, x in enumerate(column, 1):
            if name in binary and x not in (0, 1):
                raise ValueError(f"row {i} has {name} {x:g}; {statistic} takes 0 or 1")
            # A value that is not finite shows in the mean.
            if (name != "value" and not math.isfinite(x)) or (
                name == "weight" and x < 0
            ):
                raise ValueError(f"row {i} has {name} {x:g}")


def _check_agreement(
    value: float, reported: float, metric: str, statistic: str, columns: Columns
) -> None:
    """Raises ValueError unless the program's metric is `value`, perhaps rounded."""
    if statistic == "mean":
        tolerance = 0.01 * math.fsum(map(abs, columns["value"])) / len(columns["value"])
    else:
        last_digit = 10.0 ** int(decimal.Decimal(repr(reported)).as_tuple().exponent)
        # 0.5 may have been 0.5000, so few digits do not excuse a large error.
        rounding = min(last_digit / 2, max(0.005, 0.01 * abs(value)))
        # The program may compute in float32, and round what it writes in the rows.
        tolerance = rounding + max(1e-3 * abs(value), 1e-6)
    if abs(value - reported) <= tolerance < math.inf:
        return
    if math.isclose(100 * value, reported, rel_tol=0.01):
        remedy = "write both as fractions, not one in percent"
    elif statistic == "mean":
        remedy = _REMEDY
    else:
        remedy = "compute it from exactly these rows, or correct `statistic`"
    raise ValueError(
        f"their {statistic} is {value:.6g}, but {metric} is {reported:g}; {remedy}"
    )


Numbers = Sequence[int | float]


def _average(values: Iterable[float], weights: Numbers) -> float:
    weighted = (w * x for w, x in zip(weights, values, strict=True))
    return math.fsum(weighted) / math.fsum(weights)


def _mse(targets: Numbers, predictions: Numbers, weights: Numbers) -> float:
    pairs = zip(targets, predictions, strict=True)
    return _average(((t - p) ** 2 for t, p in pairs), weights)


def _r2(targets: Numbers, predictions: Numbers, weights: Numbers) -> float:
    means = [_average(targets, weights)] * len(targets)
    # Roundoff in the mean would give equal targets a variance.
    variance = _mse(targets, means, weights) if len(set(targets)) > 1 else 0.0
    return 1 - _mse(targets, predictions, weights) / variance


def _auc(targets: Numbers, predictions: Numbers, weights: Numbers) -> float:
    """Returns the chance that a positive outscores a negative; a tie counts half."""
    rows = sorted(zip(predictions, targets, weights, strict=True))
    wins = positives = negatives = 0.0
    for _, tied in itertools.groupby(rows, key=lambda row: row[0]):
        by_class = [0.0, 0.0]
        for _, target, weight in tied:
            by_class[int(target)] += weight
        wins += by_class[1] * (negatives + by_class[0] / 2)
        negatives += by_class[0]
        positives += by_class[1]
    return wins / (positives * negatives)


def _f1_by_class(
    targets: Numbers, predictions: Numbers, weights: Numbers
) -> dict[int | float, float]:
    hits = collections.defaultdict(float)
    mentions = collections.defaultdict(float)
    for target, prediction, weight in zip(targets, predictions, weights, strict=True):
        mentions[target] += weight
        mentions[prediction] += weight
        if target == prediction:
            hits[target] += weight
    return {c: 2 * hits[c] / total if total else 0.0 for c, total in mentions.items()}


def _f1(targets: Numbers, predictions: Numbers, weights: Numbers) -> float:
    return _f1_by_class(targets, predictions, weights).get(1, 0.0)


def _macro_f1(targets: Numbers, predictions: Numbers, weights: Numbers) -> float:
    scores = _f1_by_class(targets, predictions, weights)
    return math.fsum(scores.values()) / len(scores)


_FORMULAS: dict[str, Callable[[Numbers, Numbers, Numbers], float]] = {
    "rmse": lambda *columns: math.sqrt(_mse(*columns)),
    "r2": _r2,
    "auc": _auc,
    "f1": _f1,
    "macro_f1": _macro_f1,
}
