"""Streaming readers for text, JSON, CSV, Parquet and Arrow files.

A file's first bytes decide its compression. Only one record has to fit in memory, and
one beyond `MAX_RECORD_CHARACTERS` or `MAX_DEPTH` is rejected before it fills it.
"""

import bz2
import contextlib
import csv
import functools
import gzip
import itertools
import json
import lzma
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from jaxlab.errors import UserError
from jaxlab.storage import AnyPath
from jaxlab.system import parsing

_COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zstd")
_OPENERS = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ\x00": lzma.open}
_ZSTD_MAGICS = (b"\x28\xb5\x2f\xfd", b"P*M\x18")  # pzstd writes the second
JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")
RECORD_SUFFIXES = (*JSON_SUFFIXES, ".csv", ".tsv", ".parquet", ".arrow")
"""Suffixes of files that hold one document per record."""
MAX_RECORD_CHARACTERS = 2**26
"""The largest record; a long novel has 3 million characters."""
MAX_DEPTH = 100
"""The deepest nesting of lists and objects in a record; tool schemas reach about 15."""
MAX_EXPANSION = 50
"""The highest compression ratio of a document that is larger than a record may be;
real text reaches about 10."""
_CHUNK = 2**20
_SET_ENCODING = (
    "convert it, or set its encoding with --data.encoding (`jaxlab data`: --encoding),"
    " such as"
)
TOO_DEEP = f"the record is nested deeper than the limit of {MAX_DEPTH} levels"


class FormatError(UserError):
    """A file has something else than records of text, such as settings in JSON."""


class DecodingError(UserError):
    """A file is not in the expected encoding."""


class Record(NamedTuple):
    """A record and its 1-based row number (line number for JSON)."""

    number: int
    values: Mapping[str, Any]
    line: int
    """The line on which it starts; in a binary file, its row."""


def check_depth(value: object) -> None:
    """Raises `UserError` if lists and objects are nested deeper than `MAX_DEPTH`."""
    level: list[Any] = [value]
    for _ in range(MAX_DEPTH + 1):
        level = [x for x in level if isinstance(x, dict | list)]
        if not level:
            return
        level = [y for x in level for y in (x.values() if isinstance(x, dict) else x)]
    raise UserError(TOO_DEEP)


def _too_large(file: AnyPath, position: str) -> UserError:
    return UserError(
        f"{file}, {position}: the record exceeds the limit of"
        f" {MAX_RECORD_CHARACTERS:,} characters; split it into several"
    )


def is_named_compressed(file: AnyPath) -> bool:
    """Returns whether a file has a suffix such as `.gz`."""
    return file.suffix.lower() in _COMPRESSED_SUFFIXES


def format_suffix(file: AnyPath) -> str:
    """Returns the suffix, ignoring compression: `.txt` for `a.txt` and `a.txt.gz`."""
    name = PurePath(file.name)
    return PurePath(name.stem if is_named_compressed(file) else name).suffix.lower()


@contextlib.contextmanager
def wrap_read_errors(file: AnyPath) -> Iterator[None]:
    """Converts I/O and decompression errors into `UserError`."""
    try:
        yield
    except OSError as error:
        if error.filename is None and error.errno is None:  # raised by a decompressor
            raise UserError(f"{file} is corrupt or truncated: {error}") from None
        path = error.filename or file
        raise UserError(f"cannot read {path}: {error.strerror or error}") from None
    except (EOFError, zlib.error, lzma.LZMAError) as error:
        raise UserError(f"{file} is corrupt or truncated: {error}") from None


@contextlib.contextmanager
def _open_decompressed(file: AnyPath) -> Iterator[Any]:
    """Opens a binary stream, which is decompressed if its first bytes ask for it."""
    with file.open("rb") as raw:
        head = raw.read(6)
        raw.seek(0)
        stream = raw
        if head.startswith(_ZSTD_MAGICS):
            import pyarrow

            stream = pyarrow.CompressedInputStream(raw, "zstd")
        for magic, open_stream in _OPENERS.items():
            if head.startswith(magic):
                stream = open_stream(raw)
        # A bucket may have decompressed the file, and Parquet compresses its own pages.
        is_plain = stream is raw and head[:4] not in (b"", b"PAR1")
        if is_plain and isinstance(file, Path) and is_named_compressed(file):
            raise UserError(f"{file} is corrupt or not compressed; fix or rename it")
        with stream:
            yield stream


def is_binary(file: AnyPath) -> bool:
    """Returns whether a file is binary, by git's rule of a zero near its start."""
    with wrap_read_errors(file), _open_decompressed(file) as stream:
        return "\0" in parsing.decode_text(stream.read(8000))


def stream_text(
    file: AnyPath, encoding: str | None = None, by_line: bool = False
) -> Iterator[str]:
    """Yields a file's text in chunks, or with `by_line` in lines that end in LF.

    A line is yielded unfinished as soon as it exceeds `MAX_RECORD_CHARACTERS`.

    Raises:
        DecodingError: the file is not in `encoding`; see `parsing.open_text`.
    """
    with _open_decompressed(file) as raw, parsing.open_text(raw, encoding) as text:
        read = partial(text.readline, MAX_RECORD_CHARACTERS + 1)
        if not by_line:
            text.reconfigure(newline="")  # a document keeps its line ends
            read = partial(text.read, _CHUNK)
        try:
            yield from iter(read, "")
        except UnicodeDecodeError as error:
            name = (encoding or error.encoding).upper()
            where = ""
            if text.seekable():  # the bytes in `error` end where the reading stopped
                binary: Any = text.buffer
                offset = binary.tell() - len(error.object) + error.start
                where = f" at byte {offset}"
            raise DecodingError(
                f"{file} is not {name}{where}: {_SET_ENCODING} cp1252 for Western"
                " European Windows"
            ) from None


def read_text(file: AnyPath, encoding: str | None = None) -> str:
    """Returns a file's decoded text, unless it is compressed beyond `MAX_EXPANSION`."""
    chunks = []
    size = 0
    limit = MAX_RECORD_CHARACTERS
    for chunk in stream_text(file, encoding):
        chunks.append(chunk)
        size += len(chunk)
        if size > limit and size > (limit := MAX_EXPANSION * file.stat().st_size):
            raise UserError(
                f"{file} expands to over {MAX_RECORD_CHARACTERS:,} characters and over"
                f" {MAX_EXPANSION} times its size; if that is intended, decompress it"
            )
    text = "".join(chunks)
    # UTF-16 without a byte order mark may pass as UTF-8 in which half are zeros.
    if encoding is None and 3 * text.count("\0") > len(text):
        raise DecodingError(f"{file} is full of zeros: {_SET_ENCODING} utf-16-le")
    return text


def open_records(
    file: AnyPath,
    fields: Collection[str],
    encoding: str | None = None,
    skip: Callable[[int], Any] | None = None,
) -> tuple[list[str] | None, Iterator[Record]]:
    """Opens a file whose suffix is in `RECORD_SUFFIXES`.

    Returns all column names (None for JSON) and the records. Columns outside `fields`
    (case-insensitive) may be skipped, and a CSV's header is the first line that names
    them; `skip` is called with the number of each line of text above it. Raises
    `UserError` if the file is corrupt or does not match its suffix, or a record exceeds
    the limits.
    """
    kind = format_suffix(file)
    if kind in (".parquet", ".arrow"):
        return _read_arrow(file, fields)
    if kind in (".csv", ".tsv"):
        return _read_csv(file, fields, encoding, skip)
    return None, _read_json(file, fields, encoding)


def is_message(value: object) -> bool:
    """Returns whether a value is a chat message, not just data with a "role"."""
    if not isinstance(value, Mapping):
        return False
    names = {fold_name(str(name)) for name in value}
    has_content = bool(names & {"content", "tool_calls", "parts"})
    return ("role" in names and has_content) or names >= {"from", "value"}


def _starts_conversation(text: str, pos: int, fields: Collection[str]) -> bool:
    """Returns whether the JSON array at `text[pos]` is a single conversation.

    Otherwise it is an array of all the file's records. It is a conversation if another
    array follows it, or if its first item is a chat message. A message does not count
    if its text is in one of the requested `fields`, since it is then a record itself.
    """
    decode = json.JSONDecoder().raw_decode
    with contextlib.suppress(ValueError, RecursionError):
        first = decode(text[pos + 1 :].lstrip())[0]
        text_fields = {"text", "content", "value"}.intersection(fields)
        if is_message(first) and text_fields.isdisjoint(first):
            return True
    with contextlib.suppress(ValueError, RecursionError):
        return text[decode(text, pos)[1] :].lstrip().startswith("[")
    return False


def _read_json(
    file: AnyPath, fields: Collection[str], encoding: str | None
) -> Iterator[Record]:
    """Yields concatenated JSON records, or those of one array, in any layout."""
    chunks = stream_text(file, encoding)
    decode = json.JSONDecoder().raw_decode
    text = ""
    pos = 0
    line = 1
    in_array = None
    while True:
        start = pos
        pos = _JSON_SEPARATORS.match(text, pos).end()  # pyright: ignore[reportOptionalMemberAccess]
        line += _count_newlines(text, start, pos)
        if in_array is None and text[pos : pos + 1] == "[":
            in_array = not _starts_conversation(text, pos, fields)
            pos += in_array
            continue
        if in_array and text[pos : pos + 1] == "]":
            in_array = False
            pos = pos + 1
            continue
        try:
            value, end = decode(text, pos)
        except json.JSONDecodeError as error:
            at_end = error.pos > len(text) - 16 or error.msg.startswith("Unterminated")
            size = len(text) - pos
            if at_end and size > MAX_RECORD_CHARACTERS:
                raise _too_large(file, f"line {line}") from None
            more = min(size, MAX_RECORD_CHARACTERS - size)
            if at_end and (chunk := _read_more(chunks, more)):
                text = text[pos:] + chunk
                pos = 0
                continue
            if pos == len(text):
                return
            near = text[max(pos, error.pos - 20) : error.pos + 20]
            raise FormatError(
                f"{file}, line {line}: not JSON: {error.msg.removesuffix(' at')},"
                f" near {near!r}"
            ) from None
        except RecursionError:
            raise UserError(f"{file}, line {line}: {TOO_DEEP}") from None
        except ValueError:  # Python limits the digits of an integer
            raise UserError(f"{file}, line {line}: a number is too long") from None
        in_array = bool(in_array)
        yield _make_record(value, end - pos, file, line)
        line += _count_newlines(text, pos, end)
        pos = end


def _make_record(value: object, size: int, file: AnyPath, line: int) -> Record:
    """Returns a parsed object or list of messages, if it is within the limits."""
    if isinstance(value, list) and all(isinstance(x, dict) for x in value):
        value = {"messages": value}
    if not isinstance(value, dict):
        raise FormatError(f"{file}, line {line}: not a JSON object")
    if size > MAX_RECORD_CHARACTERS:
        raise _too_large(file, f"line {line}")
    try:
        check_depth(value)
    except UserError as error:
        raise UserError(f"{file}, line {line}: {error}") from None
    return Record(line, value, line)


_JSON_SEPARATORS = re.compile(r"[\s,\x1e\ufeff\x00]*")
"""Separators between JSON values: whitespace, commas, RS, BOM and NUL."""


def _count_newlines(text: str, start: int, stop: int) -> int:
    return text.count("\n", start, stop) or text.count("\r", start, stop)


def _read_more(chunks: Iterator[str], size: int) -> str:
    """Reads over `size` characters; doubling the buffer keeps parsing linear."""
    extra = []
    while size >= 0 and (chunk := next(chunks, "")):
        extra.append(chunk)
        size -= len(chunk)
    return "".join(extra)


def _read_csv(
    file: AnyPath,
    fields: Collection[str],
    encoding: str | None,
    skip: Callable[[int], Any] | None,
) -> tuple[list[str], Iterator[Record]]:
    """Reads CSV or TSV, detecting the delimiter and skipping lines above the header."""
    csv.field_size_limit(2**31 - 1)
    lines = stream_text(file, encoding, by_line=True)
    first = []
    for line in itertools.islice(lines, 10):
        first.append(line)
        if len(line) > MAX_RECORD_CHARACTERS:
            raise _too_large(file, f"line {len(first)}")
    delimiters = "\t,;|" if format_suffix(file) == ".tsv" else ",;\t|"
    skipped, delimiter, header = _find_header(first, fields, delimiters)
    for number, line in enumerate(first[: max(skipped - 1, 0)], 1):
        if skip and line.strip(f"{delimiters} \n") and not line.startswith("sep="):
            skip(number)
    names = _make_unique([name.strip() for name in header])
    spaced = any(name.startswith(" ") for name in header[1:])

    def records() -> Iterator[Record]:
        rest = itertools.chain(first[skipped:], lines)
        rows = _parse_rows(file, rest, skipped + 1, delimiter, spaced)
        for number, (line, row) in enumerate(rows, 1):
            if any(cell.strip() for cell in row[len(names) :]):
                raise UserError(
                    f"{file}, line {line}: {len(row)} cells, but the header has"
                    f" {len(names)}; put double quotes around a cell that contains"
                    f" {delimiter!r}"
                )
            if any(cell.strip() for cell in row):
                padded = itertools.chain(row, itertools.repeat(""))
                yield Record(number, dict(zip(names, padded, strict=False)), line)

    return names, records()


def _find_header(
    lines: list[str], fields: Collection[str], delimiters: str
) -> tuple[int, str, list[str]]:
    """Returns the line number, delimiter and cells of a table's header.

    It is the first line that names two of `fields`, else one, else the first line.
    """
    known = {fold_name(field) for field in fields}

    def rank(candidate: tuple[int, str, list[str]]) -> tuple[int, int, int]:
        number, _, cells = candidate
        return min(len(known & {*map(fold_name, cells)}), 2), -number, len(cells)

    candidates = [
        (number, delimiter, cells)
        for number, line in enumerate(lines, 1)
        for delimiter in delimiters
        for cells in csv.reader([line[:_CHUNK]], delimiter=delimiter)
        if any(cells)
    ]
    return max(candidates, key=rank, default=(0, ",", []))


def _make_unique(names: list[str]) -> list[str]:
    """Renames empty and repeated column names, so that no cell hides another."""
    unique: dict[str, None] = {}
    for number, name in enumerate(names, 1):
        taken = not name or name in unique
        unique[f"{name} (column {number})".lstrip() if taken else name] = None
    return list(unique)


def _parse_rows(
    file: AnyPath, lines: Iterator[str], number: int, delimiter: str, spaced: bool
) -> Iterator[tuple[int, list[str]]]:
    """Yields each row's first line number, counting from `number`, and its cells."""
    source: list[str] = []  # the lines of the current row
    dialect: dict[str, Any] = {"delimiter": delimiter, "skipinitialspace": spaced}

    def feed() -> Iterator[str]:
        size = 0
        for line in lines:
            size = len(line) + (size if source else 0)
            if size > MAX_RECORD_CHARACTERS:
                raise _too_large(file, f"line {number}")
            source.append(line)
            yield line

    try:
        for row in csv.reader(feed(), **dialect):
            if not _is_well_quoted(source, dialect):
                if len(source) > 1:  # the quote has swallowed the following rows
                    raise csv.Error('a quote is not closed; write "" for one in a cell')
                cells = source[0].rstrip("\n").split(delimiter)
                if len(cells) == len(row):  # the quotes are part of the text
                    row = cells
            yield number, row
            number += len(source)
            source.clear()
    except csv.Error as error:
        raise UserError(f"{file}, line {number}: {error}") from None


def _is_well_quoted(lines: list[str], dialect: dict[str, Any]) -> bool:
    """Returns whether each quoted cell of a row ends at its closing quote."""
    if '"' not in lines[0]:
        return True
    padding = re.compile(f'" +(?={re.escape(dialect["delimiter"])}|$)')
    try:
        next(csv.reader((padding.sub('"', x) for x in lines), strict=True, **dialect))
    except csv.Error:
        return False
    return True


def _read_arrow(
    file: AnyPath, fields: Collection[str]
) -> tuple[list[str], Iterator[Record]]:
    """Reads Parquet, or Arrow in the file format or the stream format of `datasets`."""
    import pyarrow

    parquet = format_suffix(file) == ".parquet"
    open_table = _open_parquet if parquet else _open_ipc
    roots = {fold_name(x) for field in fields for x in (field, field.split(".")[0])}

    def read() -> Iterator[Any]:
        """Yields the column names, then the records."""
        number = 0
        try:
            mapped = isinstance(file, Path) and not parquet
            with (
                pyarrow.memory_map(str(file)) if mapped else _open_decompressed(file)
            ) as raw:
                names, read_batches = open_table(raw)
                yield names
                needed = [name for name in names if fold_name(name) in roots]
                for batch in read_batches(needed):
                    decoders = _make_decoders(batch.schema)
                    for start in range(0, batch.num_rows, 1024):
                        rows = batch.slice(start, 1024)
                        _check_sizes(rows, file, number)
                        for row in rows.to_pylist():
                            number += 1
                            yield _decode_row(row, decoders, file, number)
        except OverflowError:
            raise _too_large(file, f"row {number + 1} or later") from None
        except (pyarrow.ArrowException, UnicodeDecodeError) as error:
            kind = "Parquet" if parquet else "Arrow"
            raise UserError(f"{file} is not a valid {kind} file: {error}") from None

    records = read()
    return next(records), records


_Decoder = Callable[[Any], Any]


def _make_decoders(fields: Iterable[Any]) -> dict[str, _Decoder]:
    """Returns a decoder for each Arrow field whose values need one."""
    return {x.name: decode for x in fields if (decode := _make_decoder(x.type))}


def _make_decoder(kind: Any) -> _Decoder | None:
    """Returns a function that gives a value of an Arrow type the form it has in JSON.

    Arrow returns its JSON type as text and a map as pairs, and it pads a struct with
    null for the fields of all the others. Other types need no decoder.
    """
    from pyarrow import types

    if getattr(kind, "extension_name", None) == "arrow.json":
        return _parse_json
    if types.is_struct(kind):
        inner = _make_decoders(kind)
        return lambda x: {
            k: _decode(inner.get(k), v) for k, v in x.items() if v is not None
        }
    if types.is_map(kind):
        item = _make_decoder(kind.item_type)
        return lambda pairs: {str(k): _decode(item, v) for k, v in pairs}
    if hasattr(kind, "value_field") and (item := _make_decoder(kind.value_type)):
        return lambda values: [_decode(item, x) for x in values]
    return None


def _parse_json(text: str) -> Any:
    check_depth(value := json.loads(text))
    return value


def _decode(decoder: _Decoder | None, value: Any) -> Any:
    return value if decoder is None or value is None else decoder(value)


def _decode_row(
    row: dict[str, Any], decoders: Mapping[str, _Decoder], file: AnyPath, number: int
) -> Record:
    for name, decoder in decoders.items():
        try:
            row[name] = _decode(decoder, row[name])
        except UserError, RecursionError:
            raise UserError(f"{file}, row {number}: {TOO_DEEP}") from None
        except ValueError as error:
            raise UserError(
                f'{file}, row {number}: "{name}" is not JSON: {error}'
            ) from None
    return Record(number, row, number)


def _open_parquet(raw: Any) -> tuple[list[str], Callable[[list[str]], Iterator[Any]]]:
    """Returns the column names, and a function that reads columns in batches."""
    import pyarrow.parquet

    table = pyarrow.parquet.ParquetFile(raw)

    def read_batches(columns: list[str]) -> Iterator[Any]:
        for index in range(table.num_row_groups):
            group = table.metadata.row_group(index)
            for chunk in map(group.column, range(group.num_columns)):
                # A page is decompressed whole, so its size is checked beforehand.
                expanded = MAX_EXPANSION * chunk.total_compressed_size
                limit = max(expanded, 4 * MAX_RECORD_CHARACTERS)
                is_read = chunk.path_in_schema.split(".")[0] in columns
                if is_read and chunk.total_uncompressed_size > limit:
                    raise OverflowError
            yield from table.iter_batches(1024, [index], columns)

    return table.schema_arrow.names, read_batches


def _open_ipc(raw: Any) -> tuple[list[str], Callable[[list[str]], Iterator[Any]]]:
    """Returns the column names, and a function that reads columns in batches."""
    import pyarrow

    is_file = raw.read(6) == b"ARROW1"
    raw.seek(0)
    table: Any = (pyarrow.ipc.open_file if is_file else pyarrow.ipc.open_stream)(raw)
    batches = (
        map(table.get_batch, range(table.num_record_batches)) if is_file else table
    )
    return table.schema.names, lambda names: (x.select(names) for x in batches)


def _check_sizes(rows: Any, file: AnyPath, before: int) -> None:
    """Raises `UserError` for the first row of an Arrow batch that is too large."""
    if rows.nbytes > MAX_RECORD_CHARACTERS:
        for index in range(rows.num_rows):
            row = rows.slice(index, 1)
            # `nbytes` is an upper bound: it includes a column's entire dictionary.
            if row.nbytes <= MAX_RECORD_CHARACTERS:
                continue
            if len(str(row.to_pylist())) > MAX_RECORD_CHARACTERS:
                raise _too_large(file, f"row {before + index + 1}")


@functools.lru_cache(maxsize=1024)  # for each column of each row
def fold_name(name: str) -> str:
    """Returns a column's name in lower case, with `_` for spaces and hyphens."""
    return name.strip().lower().replace(" ", "_").replace("-", "_")


def match_column(names: Iterable[str], field: str) -> str | None:
    """Returns the exact match for `field`, else the only case-insensitive one."""
    names = list(names)
    if field in names:
        return field
    matches = [name for name in names if fold_name(name) == fold_name(field)]
    return matches[0] if len(matches) == 1 else None


def get_field(row: Mapping[str, Any], field: str) -> Any:
    """Returns a possibly nested field (`message.text`), or raises `KeyError`."""
    if field in row:
        return row[field]
    if (name := match_column(row, field)) is not None:
        return row[name]
    root, _, rest = field.partition(".")
    inner = row[match_column(row, root) or root] if rest else None
    if not isinstance(inner, Mapping):
        raise KeyError(field)
    return get_field(inner, rest)
