"""Reads the rows of JSON Lines, of a JSON array and of transformers' trainer state."""

import io
import itertools
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.columns import (
    Columns,
    Role,
    check_header,
    choose_columns,
    explain_missing_times,
    normalize_name,
)
from jaxlab.health.offline.reading.formats.cells import RowParser
from jaxlab.health.offline.reading.formats.lines import (
    SAMPLE_BLOCKS,
    Cells,
    Lines,
    TextFile,
    compute,
)
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows, Source, describe_table

MAX_DEPTH = 64  # the parsers recurse, so deeper nesting could exhaust their stack
SAMPLE_RECORDS = 5000  # from which the columns are chosen
MIN_COUNT = 2  # a value that only a summary has, such as the total time, is no column
_STRING = re.compile(rb'"[^"\\\n]*(?:\\.[^"\\\n]*)*"?')
_NO_OPENING = bytes(set(range(256)) - set(b"[{\n"))
_NO_BRACKET = bytes(set(range(256)) - set(b"[]{}"))
_NO_OBJECT = "without a valid JSON object"

KeyPath = tuple[str, ...]


class Schema(NamedTuple):
    """The values that a file's first records have."""

    paths: dict[str, KeyPath]
    """The keys that lead to each value, by its normalized name."""
    texts: set[KeyPath]
    """The values that are strings."""
    records: int

    def find_paths(self, columns: Columns) -> dict[Role, KeyPath]:
        """Returns the keys that lead to each chosen column."""
        return {role: self.paths[name] for role, name in columns.items()}


def read_document(file: TextFile, ledger: Ledger) -> Rows | None:
    """Reads an array of objects or a `log_history`; None if the file is neither.

    Raises:
        UserError: it is nested too deeply, or has no step times.
    """
    first = next(file.read_blocks(), None)
    start = first.join().lstrip() if first else b""
    is_array = re.match(rb"\[\s*[\[{]", start)
    is_object = re.match(rb'\{[ \t]*\n\s*"|\{.*"log_history"', start)
    if not (is_array or is_object):
        return None
    _check_depth(start, file.path)
    text = b"".join(block.join() for block in file.read_blocks())
    _check_depth(text, file.path)
    document = _load_json(text)
    items = document.get("log_history") if isinstance(document, dict) else document
    if isinstance(document, dict) and not isinstance(items, list):
        items = _transpose(document)
    if not isinstance(items, list):
        return None
    ledger.unit = "record"
    schema = _infer_schema(item for item in items if isinstance(item, dict))
    columns = choose_columns([*schema.paths])
    if not columns:
        names = schema.paths or (document if isinstance(document, dict) else ())
        raise explain_missing_times(ledger.name, [*names])
    check_header([*schema.paths], columns, ledger)
    parser = RowParser(columns, ledger)
    paths = schema.find_paths(columns)
    parser.add(*_collect_cells(items, 1 + np.arange(len(items)), paths, ledger))
    return parser.finish(Source(columns, len(items)))


def _transpose(document: dict) -> list[dict]:
    """Returns the records of an object that holds a list for each column."""
    lists = {key: x for key, x in document.items() if isinstance(x, list)}
    longest = max(map(len, lists.values()), default=0)
    lists = {key: x for key, x in lists.items() if len(x) == longest}
    if len(lists) == 1:
        return next(iter(lists.values()))
    rows = zip(*lists.values(), strict=True)
    return [dict(zip(lists, row, strict=True)) for row in rows]


def sample_schema(file: TextFile, min_count: int = MIN_COUNT) -> Schema:
    """Returns the values that `min_count` of the first lines with JSON objects have."""
    blocks = itertools.islice(file.read_blocks(), SAMPLE_BLOCKS)
    objects = (_select_objects(block, file) for block in blocks)
    lines = itertools.chain.from_iterable(x.text.to_pylist() for x in objects)
    records = map(_load_json, itertools.islice(lines, SAMPLE_RECORDS))
    return _infer_schema((x for x in records if x is not None), min_count)


def read_json_lines(file: TextFile, schema: Schema, ledger: Ledger) -> Rows:
    """Returns the rows of JSON Lines.

    Raises:
        UserError: a line is nested too deeply, or a value cannot be parsed.
    """
    columns = choose_columns([*schema.paths])
    check_header([*schema.paths], columns, ledger)
    paths = schema.find_paths(columns)
    parser = RowParser(columns, ledger)
    for block in file.read_blocks():
        objects = _select_objects(block, file)
        is_object = np.zeros(len(block.numbers), bool)
        is_object[objects.numbers - block.numbers[:1]] = True
        ledger.skip(_NO_OBJECT, block.numbers[~is_object])
        if cells := _parse_regular_lines(objects, paths, schema.texts):
            parser.add(cells, objects.numbers)
        else:
            records = [_load_json(line) for line in objects.text.to_pylist()]
            parser.add(*_collect_cells(records, objects.numbers, paths, ledger))
    return parser.finish(describe_table(columns, file.line_count))


def _select_objects(block: Lines, file: TextFile) -> Lines:
    """Returns the lines that start like a JSON object, if none is nested too deeply."""
    objects = block.select(block.match(r'^\s*\{\s*"'))
    brackets = np.frombuffer(objects.join().translate(None, _NO_OPENING), np.uint8)
    openings = np.diff(np.flatnonzero(brackets == ord("\n")), prepend=-1) - 1
    suspects = objects.select(openings > MAX_DEPTH)
    for number, line in zip(suspects.numbers, suspects.text.to_pylist(), strict=True):
        _check_depth(line.encode(), f"{file.path}, line {number}")
    return objects


def _check_depth(text: bytes, location: object) -> None:
    brackets = np.frombuffer(
        _STRING.sub(b"", text).translate(None, _NO_BRACKET), np.uint8
    )
    opens = (brackets == ord("[")) | (brackets == ord("{"))
    depths = np.cumsum(2 * opens.view(np.int8) - 1, dtype=np.int32)
    if depths.max(initial=0) > MAX_DEPTH:
        raise UserError(
            f"{location} nests JSON deeper than the limit of {MAX_DEPTH} levels; "
            "write flat records"
        )


def _load_json(text: str | bytes) -> Any:
    try:
        return json.loads(text.rstrip(",\n ") if isinstance(text, str) else text)
    except ValueError:
        return None


def _flatten(record: dict, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    for key, value in record.items():
        if isinstance(value, dict):
            yield from _flatten(value, (*path, key))
        elif value is not None:
            yield (*path, key), value


def _infer_schema(records: Iterable[dict], min_count: int = MIN_COUNT) -> Schema:
    counts: Counter[KeyPath] = Counter()
    texts = set()
    total = 0
    for record in records:
        total += 1
        for path, value in _flatten(record):
            counts[path] += 1
            if isinstance(value, str):
                texts.add(path)
    common = [path for path, count in counts.items() if count >= min(total, min_count)]
    # Sorted so that `step` replaces W&B's row counter `_step`.
    paths = {normalize_name("_".join(path)): path for path in sorted(common)}
    return Schema(paths, texts, total)


def _parse_regular_lines(
    lines: Lines, paths: dict[Role, KeyPath], texts: set[KeyPath]
) -> dict[Role, Cells] | None:
    """Parses valid objects whose values keep their types; otherwise returns None."""
    import pyarrow as pa
    import pyarrow.json

    def make_fields(prefix: KeyPath) -> list[tuple[str, Any]]:
        depth = len(prefix)
        below = {x[: depth + 1] for x in paths.values() if x[:depth] == prefix}
        return [(path[-1], make_type(path)) for path in below]

    def make_type(path: KeyPath) -> Any:
        if path not in paths.values():
            return pa.struct(make_fields(path))
        return pa.string() if path in texts else pa.float64()

    text = lines.join()
    try:
        table = pyarrow.json.read_json(
            io.BytesIO(text),
            pyarrow.json.ReadOptions(use_threads=False, block_size=len(text) + 1),
            pyarrow.json.ParseOptions(
                explicit_schema=pa.schema(make_fields(())),
                unexpected_field_behavior="ignore",
            ),
        )
        cells: dict[Role, Cells] = {}
        for role, path in paths.items():
            cells[role] = table[path[0]].combine_chunks()
            if path[1:]:
                cells[role] = compute("struct_field", cells[role], list(path[1:]))
    except (ValueError, TypeError):
        return None
    return cells if table.num_rows == len(lines.numbers) else None


def _collect_cells(
    records: list, numbers: np.ndarray, paths: dict[Role, KeyPath], ledger: Ledger
) -> tuple[dict[Role, Cells], np.ndarray]:
    """Returns the chosen values of the records that are objects, and their numbers."""
    import pyarrow as pa

    is_object = np.array([isinstance(record, dict) for record in records], bool)
    ledger.skip(_NO_OBJECT, numbers[~is_object])
    objects = list(itertools.compress(records, is_object))
    cells = {}
    for role, path in paths.items():
        values = objects
        for key in path:
            values = [x.get(key) if isinstance(x, dict) else None for x in values]
        # A number's point is a decimal point, whatever the strings around it use.
        if all(x is None or type(x) in (int, float) for x in values):
            values = [x if x is None else float(str(x)) for x in values]
            cells[role] = pa.array(values, "float64")
        else:
            values = [x if x is None else _format_value(x) for x in values]
            cells[role] = pa.array(values, "string")
    return cells, numbers[is_object]


def _format_value(value: Any) -> bytes:
    return str(value).encode(errors="replace")
