"""Finds the conversation in a record, by the usual column names or by a mapping."""

import functools
import itertools
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from jaxlab.data.chat.messages import (
    ROLE_FIELDS,
    Messages,
    format_value,
    is_blank,
    normalize_messages,
    normalize_tools,
    parse_cell,
    parse_flag,
    parse_message,
)
from jaxlab.data.readers import fold_name, get_field, is_message, match_column
from jaxlab.data.report import OMITTED_MEDIA, UNUSED_PREFIX
from jaxlab.errors import ConfigError, UserError, suggest_name

CONVERSATION_COLUMNS = (
    *("messages", "conversations", "conversation"),
    *("chat", "dialog", "dialogue", "turns", "contents"),
)
"""Columns that hold an entire conversation."""
PROMPT_RESPONSE_COLUMNS = (
    ("prompt", "completion"),
    ("prompt", "response"),
    ("instruction", "output"),
    ("instruction", "response"),
    ("question", "answer"),
)
"""Column pairs that take precedence if a record has several prompts or responses."""
COLUMNS = {
    "messages": CONVERSATION_COLUMNS,
    "prompt": (
        *("prompt", "instruction", "question", "query", "problem"),
        *("user", "human", "input", "inputs", "context"),
    ),
    "response": (
        *("completion", "response", "output", "answer", "solution"),
        *("assistant", "target", "outputs", "targets"),
    ),
    "input": ("input", "context"),
    "system": ("system", "system_prompt", "system_message", "systeminstruction"),
    "history": ("history",),
    "reasoning": ("reasoning_content", "reasoning", "thinking"),
    "tools": ("tools", "functions"),
}
"""The usual column names for each part of a conversation."""
_MESSAGE_FIELDS = ("role", "content")
_KEEP_COLUMNS = ("label", "kto_tag", "weight")
"""Columns in which false or 0 marks a response that must not be imitated."""
_MEDIA_COLUMN = re.compile(r"(image|img|video|audio)s?(_?(path|url|file)s?)?")
PREFERENCE_COLUMNS = (
    ("chosen", "rejected"),
    ("chosen_response", "rejected_response"),
    ("preferred_output", "non_preferred_output"),
)
"""The better and the worse response of preference data, as for DPO."""
KNOWN_COLUMNS = (
    *itertools.chain(*COLUMNS.values(), *PREFERENCE_COLUMNS),
    *_KEEP_COLUMNS,
    "chat_template_kwargs",
)
"""All columns that `parse_conversation` may use without a mapping."""
_PAIRS = (
    *PROMPT_RESPONSE_COLUMNS,
    *itertools.product(COLUMNS["prompt"], COLUMNS["response"]),
)
_MESSAGE_LIST = re.compile(
    r"""\s*\[\s*['"]?\{(?=.*['"](role|from)['"]:\s*['"](system|user|human|assistant|gpt)['"])""",
    re.DOTALL,
)
_TEXT_AFTER_LIST = re.compile(r"\}\s*\]\s*[^\s,})]")


def parse_columns(columns: Iterable[str]) -> dict[str, str]:
    """Parses a column mapping such as `("prompt=Frage", "response=Antwort")`."""
    parts = [*COLUMNS, *_MESSAGE_FIELDS, "chosen", "rejected"]
    aliases = {name: part for part, names in COLUMNS.items() for name in names}
    mapping: dict[str, str] = {}
    for entry in columns:
        name, _, column = (x.strip() for x in entry.partition("="))
        part = name if name in parts else aliases.get(name.lower())
        if not column or part is None or part in mapping:
            raise ConfigError(
                f"--data.columns (`jaxlab data`: --columns) has {entry!r}; write"
                f" PART=COLUMN, once for each of these parts: {', '.join(parts)}"
                + ("" if part else suggest_name(name, parts))
            )
        mapping[part] = column
    if ("chosen" in mapping) != ("rejected" in mapping):
        raise ConfigError(
            "--data.columns (`jaxlab data`: --columns) must name both chosen and"
            " rejected, or neither"
        )
    return mapping


class _Layout(NamedTuple):
    """What the names of a record's columns allow; most records of a file share it."""

    names: Mapping[str, str]
    """The columns that are not mapped, by folded name."""
    dialogs: tuple[str, ...]
    """The names to try for a list of turns."""
    pairs: tuple[tuple[str, str], ...]
    """The names to try for a prompt and its response."""


@functools.lru_cache(maxsize=256)
def _find_layout(columns: frozenset[str], mapped_parts: frozenset[str]) -> _Layout:
    # Of names that differ only in case, the one in lower case wins.
    names = {fold_name(name): name for name in sorted(columns)}

    def has(part: str, name: str) -> bool:
        return part in mapped_parts or name in names

    dialogs = (name for name in CONVERSATION_COLUMNS if has("messages", name))
    pairs = (x for x in _PAIRS if has("prompt", x[0]) and has("response", x[1]))
    return _Layout(names, tuple(dialogs), tuple(dict.fromkeys(pairs)))


class _Row:
    """A record's columns by folded name, which tracks those that are used."""

    def __init__(self, row: Mapping[str, Any], mapping: Mapping[str, str]):
        self._row = row
        self._mapping = mapping
        self._mapped: dict[str, Any] = {}
        self.used: set[str | None] = set()
        for part, column in mapping.items():
            if part in _MESSAGE_FIELDS:
                continue
            try:
                self._mapped[part] = get_field(row, column)
                self.used.add(match_column(row, column))
                self.used.add(match_column(row, column.partition(".")[0]))
            except KeyError:
                if part in ("messages", "prompt", "response"):
                    raise
        self.layout = _find_layout(
            frozenset(row.keys() - self.used), frozenset(mapping)
        )
        self._names = dict(self.layout.names)

    def peek(self, part: str, name: str) -> Any:
        """Returns the value of `part` if it is mapped, or else of the column."""
        if part in self._mapping:
            return self._mapped.get(part)
        return self._row[self._names[name]] if name in self._names else None

    def take(self, part: str, name: str | None = None) -> Any:
        """Uses up a column: `name`, or the part's first one that is not blank."""
        if name is None and not self._names and part not in self._mapping:
            return None
        for name_ in COLUMNS[part] if name is None else (name,):
            value = self.peek(part, name_)
            if name is not None or not is_blank(value):
                if part in self._mapping:
                    self._mapped.pop(part, None)
                else:
                    self.used.add(self._names.pop(name_, None))
                return value
        return None


def parse_conversation(
    row: Mapping[str, Any],
    columns: Mapping[str, str] | None = None,
    notes: list[str] | None = None,
) -> Messages | None:
    """Returns a record's messages in any supported layout, or None if it has none.

    Args:
        row: the record.
        columns: the result of `parse_columns`, which overrides the usual names.
        notes: receives a line for everything that is dropped (see `data.report`).

    Raises:
        UserError: the conversation is malformed.
    """
    columns = columns or {}
    notes = [] if notes is None else notes
    try:
        source = _Row(row, columns)
    except KeyError:
        return None
    messages = _take_dialog(source, columns, notes)
    if messages is None:
        messages = _take_pair(source, columns, notes)
    if messages is None:
        return None
    if (reasoning := source.take("reasoning")) is not None:
        if messages and not messages[-1].get("reasoning_content"):
            messages[-1]["reasoning_content"] = format_value(reasoning)
        else:
            notes.append("dropped: a reasoning column, as the response has its own")
    _add_context(messages, source, columns, notes)
    for name in _KEEP_COLUMNS:
        if (value := source.peek("", name)) is None:
            continue
        # A numeric label is a class, not TRL's mark of an undesirable completion.
        if name == "label" and str(value).lower() not in ("true", "false"):
            continue
        if (keep := parse_flag(value)) is not None:
            source.take("", name)
            for message in messages:
                if not keep and message["role"] == "assistant":
                    message["weight"] = 0
    note_unused_columns(row, source.used, notes)
    _truncate_at_unreadable(messages, notes)
    return messages


def note_unused_columns(
    row: Mapping[str, Any], used: set[str | None], notes: list[str]
) -> None:
    """Adds a note for each column that has a value and is not in `used`."""
    for name, value in row.items():
        if name not in used and not is_blank(value):
            notes.append(f"{UNUSED_PREFIX}{name}")


def has_unused_media(notes: Iterable[str]) -> bool:
    """Returns whether a record's notes name an unused column of images or the like."""
    return any(
        _MEDIA_COLUMN.fullmatch(fold_name(note.removeprefix(UNUSED_PREFIX)))
        for note in notes
        if note.startswith(UNUSED_PREFIX)
    )


def _take_dialog(
    row: _Row, columns: Mapping[str, str], notes: list[str]
) -> Messages | None:
    """Reads a column that holds a list of turns."""
    if "prompt" in columns and "messages" not in columns:
        return None
    for name in row.layout.dialogs:
        turns = parse_cell(row.peek("messages", name))
        certain = "messages" in columns or name in CONVERSATION_COLUMNS[:3]
        if is_blank(turns) or not (certain or isinstance(turns, list)):
            continue
        if isinstance(turns, Mapping) and not turns.keys() & {*ROLE_FIELDS, "user"}:
            return None  # such as a program's error messages
        if not isinstance(turns, list | Mapping) and _find_pair(row):
            continue  # such as a conversation's id or title
        row.take("messages", name)
        messages = Messages(normalize_messages(turns, notes, columns))
        if messages and messages[-1]["role"] != "assistant":
            if (response := row.take("response")) is not None:
                messages[:] = _append_response(messages, response, columns, notes)
        return messages
    if not set(CONVERSATION_COLUMNS[:3]).intersection(row.layout.dialogs):
        return None
    has_other = _find_pair(row) or (not columns and "text" in row.layout.names)
    return None if has_other else Messages()


def _find_pair(row: _Row) -> tuple[str, str] | None:
    """Returns the names of the prompt and response columns, preferring filled ones."""

    def count_blanks(pair: tuple[str, str]) -> int:
        prompt = row.peek("prompt", pair[0])
        response = row.peek("response", pair[1])
        return is_blank(prompt) + 2 * is_blank(response)

    return min(row.layout.pairs, key=count_blanks, default=None)


def _take_pair(
    row: _Row, columns: Mapping[str, str], notes: list[str]
) -> Messages | None:
    """Reads a prompt column and a response column."""
    if (pair := _find_pair(row)) is None:
        return None
    prompt = row.take("prompt", pair[0])
    response = row.take("response", pair[1])
    if (turns := as_turns(prompt)) is not None:
        context = normalize_messages(turns, notes, columns)
        return Messages(_append_response(context, response, columns, notes))
    texts = [None if is_blank(prompt) else prompt]
    texts += [row.take("input") for _ in COLUMNS["input"]]
    texts = [text for text in texts if text is not None]
    if len(texts) != 1:
        texts = ["\n\n".join(map(format_value, texts))]
    context = normalize_messages([{"role": "user", "content": texts[0]}], notes)
    messages = Messages(_append_response(context, response, columns, notes))
    # TRL and OpenAI join a prompt and its completion as they are.
    messages.separator = (
        "" if pair == ("prompt", "completion") and not columns else "\n"
    )
    return messages


def as_turns(value: Any) -> Any:
    """Returns a prompt's or response's messages, or None if it is plain content."""
    if isinstance(value, str) and not any(x in value.lower() for x in ROLE_FIELDS):
        return None
    value = parse_cell(value)
    if isinstance(value, str):
        if _MESSAGE_LIST.match(value) and not _TEXT_AFTER_LIST.search(value):
            raise UserError(
                f"a list of messages is truncated or malformed: {value!r:.60}; write"
                " the dataset as Parquet or JSON Lines"
            )
        return None
    if isinstance(value, Mapping):
        return value if is_message(value) else None
    is_list = isinstance(value, list) and value
    return value if is_list and is_message(parse_message(value[0])) else None


def _append_response(
    prompt: list[dict], response: Any, columns: Mapping[str, str], notes: list[str]
) -> list[dict]:
    """Joins a prompt and its response, and excludes the prompt from the loss."""
    turns = as_turns(response)
    if turns is None:
        turns = [
            {"role": "assistant", "content": "" if is_blank(response) else response}
        ]
    completion = normalize_messages(turns, notes, columns)
    if completion[: len(prompt)] == prompt:  # preference data repeats the prompt
        completion = completion[len(prompt) :]
    context = [m | {"weight": 0} if m["role"] == "assistant" else m for m in prompt]
    return context + completion


def _add_context(
    messages: Messages, row: _Row, columns: Mapping[str, str], notes: list[str]
) -> None:
    """Adds the history, system, tools and template variables of their columns."""
    if (history := row.take("history")) is not None:
        start = int(bool(messages) and messages[0]["role"] == "system")
        messages[start:start] = normalize_messages(parse_cell(history), notes, columns)
    if (system := row.take("system")) is not None:
        content = system.get("parts", system) if isinstance(system, Mapping) else system
        [first] = normalize_messages([{"role": "system", "content": content}], notes)
        if not messages or messages[0]["role"] != "system":
            messages.insert(0, first)
        elif messages[0]["content"] != first["content"]:
            notes.append("dropped: the system column, as the messages have their own")
    if (tools := row.take("tools")) is not None:
        messages.tools = normalize_tools(tools)
        if messages.tools is None and not is_blank(parse_cell(tools)):
            notes.append("dropped: a tools column that is not a list of JSON schemas")
    values = parse_cell(row.take("", "chat_template_kwargs"))
    if not is_blank(values):
        reserved = {"self", "messages", "tools", "ask", "add_generation_prompt"}
        if not isinstance(values, Mapping) or reserved & set(values):
            raise UserError(f"chat_template_kwargs is invalid: {values!r:.60}")
        messages.values = values


def _truncate_at_unreadable(messages: Messages, notes: list[str]) -> None:
    """Removes the first message with an image or the like, and those that follow."""
    for index, message in enumerate(messages):
        if kind := message.get("unreadable"):
            reason = f'a content part of type "{kind}", which is not text'
            notes.append(f"dropped: the messages from {reason}")
            replies = sum(m["role"] == "assistant" for m in messages[index:])
            notes += [f"dropped response: it has or follows {reason}"] * replies
            notes += [OMITTED_MEDIA] if replies else []
            del messages[index:]
            return
