"""Converts external programs' metrics to jaxlab's `metrics.jsonl` format.

`worker.py` loads this file by path, so it may import only the standard library.
"""

import contextlib
import csv
import hashlib
import json
import math
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

OUTPUT = "output"
"""The `metrics` value that means: parse the program's output instead of a file."""
_PAIR = re.compile(
    r"(?<![\w./-])([A-Za-z_][\w./-]*)\s*[=:]\s*"
    r"([-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|[-+]?(?:nan|inf(?:inity)?))"
    r"(?![\w.]*\w)",
    re.IGNORECASE,
)
_READ_ERRORS = ValueError, OSError, RecursionError, OverflowError, csv.Error
_BUDGET = re.compile(r"(.*[/_-])?(?<!time/)(step|token|epoch|iter|iteration)s?", re.I)
_NOT_BUDGET = re.compile(r"warm|eval|log|save|per[_-]|loss|acc|\bm?s/|sec|decay", re.I)


def decode_text(body: bytes, errors: str = "replace") -> str:
    """Decodes UTF-8, UTF-16 or UTF-32, with or without a byte order mark."""
    text = body.decode(json.detect_encoding(body), errors)
    return re.sub(r"\r\n?", "\n", text)


def parse_records(text: str, kind: str) -> list[dict[str, Any]]:
    """Parses metrics into records of numbers by name, each with a `step`.

    `kind` is json (an object or a list of them), jsonl, csv, or `OUTPUT`, where a line
    is a JSON object or has pairs such as `loss=0.3` or `loss: 0.3`. Text in another
    format raises ValueError. Non-numeric values are dropped, non-finite ones become
    strings ("NaN", "Infinity"), and nested keys are joined as in `test/accuracy`.
    """
    records = []
    for row in _iter_objects(text, kind):
        numbers = dict(_flatten_numbers(row, ""))
        if numbers:
            records.append({"step": len(records) + 1} | numbers)
    return records


def convert_metrics(
    path: Path, kind: str, offset: int, destination: Path, metric: str = ""
) -> str:
    """Converts a metrics file to JSON Lines; returns an error message, or "".

    The first `offset` bytes belong to an earlier attempt and are skipped.
    """
    try:
        text = decode_text(path.read_bytes()[offset:])
        records = parse_records(text, kind)
    except FileNotFoundError:
        return f"it wrote no {path.name}"
    except _READ_ERRORS as error:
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
    """Returns the last counts of steps, tokens and epochs in fields and outputs."""
    values = dict(_flatten_numbers(config, ""))
    for path, kind in outputs.items():
        with contextlib.suppress(*_READ_ERRORS):
            for row in _iter_objects(decode_text(path.read_bytes()), kind):
                values.update(_flatten_numbers(row, ""))
    names = [n for n in values if _BUDGET.fullmatch(n) and not _NOT_BUDGET.search(n)]
    return {n: float(values[n]) for n in names if float(values[n]).is_integer()}


def parse_row_scores(text: str, kind: str, metric: str) -> dict[str, float]:
    """Returns each row's score by its `id`, or else its position; ValueError if none.

    A row is a number, or a record with the key `metric`.
    """
    scores = {}
    name = metric.lower()
    if kind == "csv" and dict(_flatten_numbers(text.strip().partition("\n")[0], name)):
        text = f"{name}\n{text}"  # numbers without a header
    for i, row in enumerate(_iter_objects(text, kind), 1):
        row = row if isinstance(row, dict) else {name: row}
        if any(key is None and any(extra) for key, extra in row.items()):
            raise ValueError(f"row {i} has more cells than the header")
        cells = {str(k).strip().lower(): str(v).strip() for k, v in row.items()}
        cell = cells.get(name, "")
        key = cells.get("id", f"{i:012}")
        if key in scores:
            raise ValueError(f"row {i} repeats the id {key!r}")
        try:
            scores[key] = float({"true": 1, "false": 0}.get(cell.lower(), cell))
        except ValueError:
            raise ValueError(f"row {i} has no number {metric!r}: {row!r:.60}") from None
    if len(scores) < 2:
        raise ValueError("it has fewer than two rows")
    return dict(sorted(scores.items()))


def convert_row_scores(
    path: Path, metric: str, folder: Path, statistic: str = "mean"
) -> dict[str, Any]:
    """Writes row_scores.json; returns its `sha256`, `count` and hash of `ids`.

    Their mean replaces the last `metric`, which may be rounded. Raises ValueError if it
    is another number, or the rows cannot be read.
    """
    metrics = folder / "metrics.jsonl"
    records = [json.loads(line) for line in metrics.read_text().splitlines()]
    last = next(row for row in reversed(records) if metric in row)
    try:
        scores = parse_row_scores(
            decode_text(path.read_bytes()), path.suffix[1:].lower(), metric
        )
        mean = math.fsum(scores.values()) / len(scores)
        tolerance = 0.01 * math.fsum(map(abs, scores.values())) / len(scores)
        if not abs(mean - last[metric]) <= tolerance < math.inf:
            raise ValueError(
                f"their mean is {mean:.6g}, but {metric} is {last[metric]}"
            )
    except _READ_ERRORS as error:
        reason = getattr(error, "strerror", error)
        raise ValueError(
            f"{path.name} must list each row's {metric}: {reason}"
        ) from None
    last[metric] = mean
    body = json.dumps([*scores.values()])
    metrics.write_text("".join(json.dumps(row) + "\n" for row in records))
    (folder / "row_scores.json").write_text(body)
    sha, ids = (
        hashlib.sha256(x.encode()).hexdigest() for x in (body, ascii([*scores]))
    )
    return {"sha256": sha, "count": len(scores), "ids": ids}


def _iter_objects(text: str, kind: str) -> Iterator[Any]:
    if kind == "json":
        parsed = json.loads(text)
        yield from parsed if isinstance(parsed, list) else [parsed]
    elif kind == "jsonl":
        yield from (json.loads(line) for line in text.splitlines() if line.strip())
    elif kind == "csv":
        lines = [line for line in text.splitlines() if line.strip(",;\t ")]
        delimiter = max(",;\t", key="".join(lines[:1]).count)
        yield from csv.DictReader(lines, delimiter=delimiter, skipinitialspace=True)
    else:
        for line in text.splitlines():
            yield _parse_line(line)


def _parse_line(line: str) -> Any:
    if line.lstrip().startswith("{"):
        try:
            return json.loads(line)
        except ValueError:
            pass
    return dict(_PAIR.findall(line))


def _flatten_numbers(value: object, name: str) -> Iterator[tuple[str, float | str]]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from _flatten_numbers(inner, f"{name}/{key}" if name else str(key))
        return
    if isinstance(value, str):
        try:
            value = float(value) if not value.strip().isdecimal() else int(value)
        except ValueError:
            return
    if name and isinstance(value, int | float) and not isinstance(value, bool):
        yield name, value if math.isfinite(value) else _non_finite_name(value)


def _non_finite_name(value: float) -> str:
    return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
