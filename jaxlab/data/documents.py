"""Reads the documents of one file, and accounts for each of its records."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from jaxlab.data import id_columns, readers
from jaxlab.data.chat import layouts, preferences
from jaxlab.data.chat.messages import Messages
from jaxlab.data.chat.template import Conversation
from jaxlab.data.chat.tool_arguments import drop_padded_arguments
from jaxlab.data.chat.turns import join_pair
from jaxlab.data.report import OMITTED_MEDIA, UNUSED_PAIR, UNUSED_PREFIX, Report
from jaxlab.data.splits import RowHash, hash_messages, hash_text
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath

MAX_MESSAGE_CHARACTERS = 2**22
"""About a million tokens. The tokenizer takes a message whole, in a hundred times its
size of memory."""


class Document(NamedTuple):
    """One named text of a corpus."""

    name: str
    text: str


class CorpusFile(NamedTuple):
    """One file of a corpus."""

    path: AnyPath
    name: str
    """Its path relative to the corpus."""
    split: str | None = None
    """Its split: train, eval, test (unused) or reserved (another corpus's validation
    file, whose rows are not trained on); None: each document's hash decides."""
    optional: bool = False
    """Whether it is skipped, rather than rejected, if it is not of its suffix's format
    or has no usable column."""
    size: int = 0
    """In bytes, as the manifest lists it."""


class ReadOptions(NamedTuple):
    """The options that turn records into documents."""

    text_field: str = "text"
    """The record field that holds the text; may be nested (`message.text`)."""
    encoding: str | None = None
    """A Python codec name; None: detect by byte-order mark, else UTF-8."""
    render: Callable[[Messages, list[str]], list[Conversation]] | None = None
    """The `chat.Renderer` for records without `text_field`; None: only prompt and
    response pairs are accepted."""
    columns: tuple[str, ...] = ()
    """A column mapping, such as `("prompt=Frage", "response=Antwort")`."""
    split_by_line: bool = False
    """Whether the JSON records of one line share their name, as in jaxlab 0.7."""
    joins_string_pairs: bool = False
    """Whether a preference pair of three strings gets no chat template, as in 0.10."""
    keeps_padded_arguments: bool = False
    """Whether a tool's schema removes no nulls from its calls, as in 0.10."""
    max_message_characters: int = MAX_MESSAGE_CHARACTERS


def _describe_mismatch(kind: str, options: ReadOptions, names: Iterable[str]) -> str:
    """Returns the message for a record that has neither text nor a conversation."""
    among = f"among {', '.join(names)}"[:400]
    if options.columns:
        return (
            f"the {kind}s do not match --data.columns {' '.join(options.columns)}"
            f" (`jaxlab data`: --columns): name messages, or prompt and response,"
            f" {among}"
        )
    if preferences.find_pair_columns(dict.fromkeys(names), {}):
        return (
            f"the preference pair has no prompt {among}; name its {kind} with"
            " --data.columns prompt=NAME (`jaxlab data`: --columns)"
        )
    return (
        f'no {kind} "{options.text_field}" {among}; name the text\'s with'
        " --data.text-field, or a conversation's with --data.columns prompt=NAME"
        " response=NAME (`jaxlab data`: --text-field, --columns)"
    )


def read_file(
    file: CorpusFile, options: ReadOptions, report: Report | None = None
) -> Iterator[Document]:
    """Yields a file's non-empty documents; one record's documents share their name.

    Raises:
        UserError: the file is unreadable, or a record is malformed or too large.
    """
    report = Report() if report is None else report
    rows_before = report.rows
    has_records = readers.format_suffix(file.path) in readers.RECORD_SUFFIXES
    # A table in another encoding is still a table, which its owner wants to be read.
    mismatch = readers.FormatError if has_records else readers.DecodingError
    try:
        with readers.wrap_read_errors(file.path):
            if has_records:
                yield from _read_records(file, options, report)
            elif text := readers.read_text(file.path, options.encoding):
                yield Document(file.name, text)
    except mismatch as error:
        # After a first good record, the file is data, and an error means corruption.
        if not file.optional or report.rows > rows_before:
            raise
        report.skipped_files.append(f"left out: {error}")


def has_loss_mask(text: str) -> bool:
    """Returns whether only a part of a document is in the loss."""
    if isinstance(text, id_columns.TokenIds):
        return text.in_loss is not None
    return isinstance(text, Conversation)


def hash_content(text: str) -> RowHash:
    """Returns the hashes of a document's prompt and of its whole record."""
    if isinstance(text, Conversation):
        return RowHash(*text.hashes)
    if not isinstance(text, id_columns.TokenIds):
        row = hash_text(text)
        return RowHash(row, row)
    prompt_length = None if text.in_loss is None else text.in_loss.argmax() or None
    prompt = text.ids[:prompt_length]
    return RowHash(hash_text(prompt.tobytes()), hash_text(text.ids.tobytes()))


def _read_records(
    file: CorpusFile, options: ReadOptions, report: Report
) -> Iterator[Document]:
    mapping = layouts.parse_columns(options.columns)
    fields = [options.text_field, *mapping.values()]
    fields += [*layouts.KNOWN_COLUMNS, *id_columns.COLUMNS]
    titles: list[int] = []
    names, records = readers.open_records(
        file.path, fields, options.encoding, titles.append
    )
    is_arrow = readers.format_suffix(file.path) in (".parquet", ".arrow")
    unit = "row" if is_arrow else "line"
    number = 0
    for record in records:
        # Names decide a stored run's split, so records of one line are numbered on.
        number = max(record.number, number + 1)
        if options.split_by_line:
            number = record.number
        row = record.values
        position = f"{unit} {record.line}"
        notes = [f"{UNUSED_PREFIX}{name}" for name in names or () if name not in row]
        try:
            texts = _convert_record(row, options, mapping, notes)
        except RecursionError:
            raise UserError(f"{file.path}, {position}: {readers.TOO_DEEP}") from None
        except UserError as error:
            raise UserError(f"{file.path}, {position}: {error}") from None
        if texts is None:
            kind = "column" if names else "field"
            error = _describe_mismatch(kind, options, names or row)
            where = file.path if names else f"{file.path}, {position}"
            raise readers.FormatError(f"{where}: {error}")
        has_conversation = any(isinstance(text, Conversation) for text in texts)
        if has_conversation and layouts.has_unused_media(notes):
            notes.append(OMITTED_MEDIA)
        report.rows += 1
        report.add(notes, f"{file.name}, {position}")
        for text in texts:
            yield Document(f"{file.name}:{number}", text)
    for line in titles:
        report.add(["dropped: a line above the header"], f"{file.name}, line {line}")


def _convert_record(
    row: Mapping[str, Any],
    options: ReadOptions,
    mapping: Mapping[str, str],
    notes: list[str],
) -> list[str] | None:
    """Returns a record's texts, or None if it has no usable column.

    Text takes precedence over a conversation, unless columns are mapped.
    """
    field = options.text_field
    try:
        text = readers.get_field(row, field)
        has_text = not mapping
    except KeyError:
        text = None
        has_text = False
    # A table of texts and conversations has empty cells for the other kind.
    if not has_text or (text in (None, "") and field == "text"):
        if _is_pair(row, mapping, notes):
            joins_strings = options.joins_string_pairs
            pair = preferences.parse_pair(row, mapping, notes, joins_strings)
            render = partial(_render_conversation, options)
            return [*preferences.render_pair(pair, render, notes)] if pair else None
        messages = layouts.parse_conversation(row, mapping, notes)
        if messages is not None:
            if field != "text":
                notes.append(f'converted: a row without "{field}" is a conversation')
            return _render_conversation(options, messages, notes)
    if not mapping and (isinstance(text, list) or not text):
        if (parsed := id_columns.parse_ids(row, field)) is not None:
            layouts.note_unused_columns(row, {*parsed[1]}, notes)
            notes += [] if len(parsed[0]) else ["dropped row: no text"]
            return [parsed[0]] if len(parsed[0]) else []
    if not has_text:
        return None
    if len(row) > 1:
        used = {readers.match_column(row, x) for x in (field, field.partition(".")[0])}
        layouts.note_unused_columns(row, used, notes)
    if text is None or text == "":
        notes.append("dropped row: no text")
        return []
    if not isinstance(text, str):
        raise UserError(f"the text is not a string but {text!r:.40}")
    return [_check_unicode(text)]


def _is_pair(
    row: Mapping[str, Any], mapping: Mapping[str, str], notes: list[str]
) -> bool:
    """Returns whether a record is preference data, and has no response besides."""
    if preferences.find_pair_columns(row, mapping) is None or "response" in mapping:
        return False
    messages = layouts.parse_conversation(row, mapping)
    if "chosen" in mapping or not messages or messages[-1]["role"] != "assistant":
        return True
    notes += [] if mapping else [UNUSED_PAIR]
    return False


def _render_conversation(
    options: ReadOptions, messages: Messages, notes: list[str]
) -> list[str]:
    longest = max((len(message["content"]) for message in messages), default=0)
    if longest > options.max_message_characters:
        raise UserError(
            f"a message has {longest:,} characters, over the limit of "
            f"{options.max_message_characters:,}; shorten or remove the row"
        )
    if not options.keeps_padded_arguments:
        drop_padded_arguments(messages)
    render = options.render or join_pair
    if (texts := render(messages, notes)) is None:
        raise UserError(
            "it is a conversation, but the tokenizer has no chat template: pass a chat"
            " model's tokenizer with --data.tokenizer, or use prompt and completion"
            " columns"
        )
    if not texts:
        notes.append("dropped row: no response to train on")
    for text in texts:
        text.hashes = hash_messages(messages)
    return [*map(_check_unicode, texts)]


def _check_unicode(text: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError as error:  # JSON can encode a lone surrogate: "\ud800"
        near = ascii(text[max(error.start - 20, 0) : error.end])
        raise UserError(
            f"the text is not valid Unicode: {near} ends in half a character"
        ) from None
    return text
