"""Normalizes the messages of the OpenAI, Anthropic, Gemini and ShareGPT formats.

The result is what chat templates expect: a `role`, a string `content`, and for the
assistant optionally `reasoning_content` and `tool_calls` whose arguments are objects.
`weight: 0` marks a response that is only context. Other fields are kept.
"""

import ast
import json
import re
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

from jaxlab.data.readers import TOO_DEEP, check_depth, fold_name, is_message
from jaxlab.errors import UserError

Message = Mapping[str, Any]
"""A chat message: `role` (system, user, assistant, tool) and `content`."""

REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
"""Message fields that hold the assistant's reasoning."""
MAX_MESSAGES = 4096
"""The longest conversation; rendering takes time quadratic in it."""
ROLE_FIELDS = ("role", "from", "speaker")
CONTENT_FIELDS = ("content", "value", "text", "parts")
_WEIGHT_FIELDS = ("weight", "train", "training")
_ROLES = {
    alias: role
    for role, aliases in {
        "user": "human prompter",
        "assistant": "gpt chatgpt bot model ai",
        "tool": "function observation ipython function_response tool_response",
        "function_call": "tool_call",
    }.items()
    for alias in aliases.split()
}
_PAIR_FIELDS = (
    ("user", "assistant"),
    ("human", "assistant"),
    ("human", "gpt"),
    ("input", "output"),
    ("prompt", "response"),
    ("question", "answer"),
)
_TEXT_PARTS = ("text", "input_text", "output_text", "refusal")
_PART_TEXT_FIELDS = ("text", "thinking", "reasoning", "refusal", "content", "value")
_LITERAL_CHARACTERS = 2**20  # Python's parser needs far more memory than JSON's
_LITERAL_TOKEN = re.compile(
    r"""'(?:[^'\\]|\\.)*+'?|"(?:[^"\\]|\\.)*+"?|,\s*+dtype=[^()]*+|array\(|[\w.+-]+|\S""",
    re.DOTALL,
)
_FALSE_TEXTS = ("0", "0.0", "false")
_TRUE_TEXTS = ("1", "1.0", "true")


class Messages(list[dict[str, Any]]):
    """The messages of one record."""

    tools: Any = None
    """JSON schemas of the tools that the assistant may call."""
    values: Mapping[str, Any] = {}
    """Further template variables, such as `enable_thinking`."""
    separator: str | None = None
    """Joins prompt and response without a chat template; None: one is required."""
    is_text: bool = False
    """Whether they are joined so even if there is a template."""


def is_blank(value: object) -> bool:
    """Returns whether a value is null, NaN, white space or an empty container."""
    if isinstance(value, str):
        return not value or value.isspace()
    return value is None or value != value or value in ([], {})


def drop_nulls(value: Any) -> Any:
    """Removes null fields recursively."""
    if isinstance(value, dict):
        return {k: drop_nulls(v) for k, v in value.items() if v is not None}
    return [*map(drop_nulls, value)] if isinstance(value, list) else value


def parse_cell(value: Any) -> Any:
    """Parses a list or object that a table stores as text; returns others as they are.

    The text is JSON, or the Python literal or printed array that pandas writes.
    """
    if not isinstance(value, str) or value.lstrip()[:1] not in ("[", "{"):
        return value
    try:
        parsed = json.loads(value, strict=False)
    except RecursionError:
        raise UserError(TOO_DEEP) from None
    except ValueError:
        try:
            parsed = _parse_literal(value.strip()[:_LITERAL_CHARACTERS])
        except ValueError, SyntaxError, TypeError, MemoryError, RecursionError:
            return value
    check_depth(parsed)
    return parsed


def _parse_literal(text: str) -> Any:
    """Parses a Python literal that may hold printed NumPy arrays.

    The outermost array has no commas, so Python would join its strings. An inner one is
    `array([...], dtype=object)`. One that NumPy shortened with `...` raises TypeError.
    """
    source = []
    after_value = False
    has_array = False
    for token in _LITERAL_TOKEN.findall(text):
        if token.startswith(",") and token != ",":  # the dtype
            continue
        if after_value and token not in ",:]})":
            source.append(",")
            has_array = True
        has_array |= token == "array("
        source.append({"array(": "(", "nan": "None"}.get(token, token))
        after_value = source[-1] not in (*",:[{(", "u", "r")  # or a string's prefix
    with warnings.catch_warnings(action="ignore"):  # of invalid escapes
        value = json.loads(json.dumps(ast.literal_eval("".join(source))))
    if has_array and len(value) > 1 and all(map(_has_json_content, value)):
        raise UserError(
            "every message's content is quoted, and a table cannot tell such text from"
            " the JSON type of `datasets`; write the dataset as Parquet or JSON Lines"
        )
    # Arrays come from Arrow, which pads each object with the fields of all the others.
    return drop_nulls(value) if has_array else value


def _has_json_content(turn: Any) -> bool:
    content = turn.get("content") if isinstance(turn, dict) else None
    return isinstance(content, str) and bool(re.fullmatch(r'".*"|\[\{".*\}\]', content))


def parse_message(turn: Any) -> Any:
    """Parses a message that is stored as JSON text; returns others as they are."""
    parsed = parse_cell(turn)
    return parsed if isinstance(turn, str) and is_message(parsed) else turn


def format_value(value: object) -> str:
    """Returns a cell as text: a number, list or object as JSON."""
    if isinstance(value, bytes):
        raise UserError("a value is binary data, not text")
    if isinstance(value, int | float | list | dict):
        return json.dumps(value, ensure_ascii=False, default=str)
    return "" if value is None else str(value)


def parse_flag(value: object) -> bool | None:
    """Returns the truth of 0, 1, true or false in any spelling; None for others."""
    text = str(value).strip().lower()
    return text in _TRUE_TEXTS if text in _TRUE_TEXTS + _FALSE_TEXTS else None


def normalize_messages(
    turns: Any, notes: list[str], renamed: Mapping[str, str] | None = None
) -> list[dict[str, Any]]:
    """Returns the normalized messages of a list of turns.

    A message with a part that is not text, such as an image, gets `unreadable`: the
    type of that part.

    Args:
        turns: messages, [prompt, response] pairs, or strings that alternate between
            user and assistant.
        notes: receives a line for everything that is dropped.
        renamed: the names of a message's `role` and `content` fields, if unusual.

    Raises:
        UserError: a turn is malformed.
    """
    if isinstance(turns, Mapping):
        columns = list(turns.values())
        if all(isinstance(x, list) and len(x) == len(columns[0]) for x in columns):
            # `datasets` stores a sequence of records as a record of sequences.
            rows = zip(*columns, strict=True)
            turns = [dict(zip(turns, row, strict=True)) for row in rows]
        else:
            turns = [turns]
    if not isinstance(turns, list | tuple):
        raise UserError(f"the conversation is not a list of messages: {turns!r:.60}")
    if len(turns) > MAX_MESSAGES:
        raise UserError(
            f"the conversation has {len(turns):,} messages, over the limit of"
            f" {MAX_MESSAGES:,}; split it into several"
        )
    if any(map(_is_padded, turns)):
        turns = drop_nulls(list(turns))
    messages: list[dict[str, Any]] = []
    for number, turn in enumerate(turns, 1):
        if not renamed and _is_normalized(turn):
            messages.append({"role": turn["role"], "content": turn["content"]})
            continue
        try:
            for fields in _expand_turn(parse_message(turn), messages, renamed or {}):
                messages += _normalize_message(fields, notes)
        except UserError as error:
            raise UserError(f"message {number} {error}") from None
    return messages


def _is_normalized(turn: Any) -> bool:
    """Returns whether a turn has only a usual role and text, as most have."""
    return (
        isinstance(turn, dict)
        and len(turn) == 2
        and turn.get("role") in ("user", "assistant", "system")
        and isinstance(turn.get("content"), str)
    )


def _is_padded(turn: Any) -> bool:
    """Returns whether a message shows that Arrow padded its conversation with nulls.

    Arrow gives every message the fields of all other messages, and sets the missing
    ones to null. The sign of this is a null `tool_calls` in a message that is not the
    assistant's. The arguments of the conversation's tool calls are then padded too.
    """
    has_null = isinstance(turn, dict) and turn.get("tool_calls", ()) is None
    return has_null and turn.get("role") != "assistant"


def _expand_turn(
    turn: Any, earlier: list[dict], renamed: Mapping[str, str]
) -> Iterator[dict[str, Any]]:
    """Yields the messages of one turn, with folded field names and no null fields."""
    if isinstance(turn, str):
        is_reply = bool(earlier) and earlier[-1]["role"] == "user"
        yield {"role": "assistant" if is_reply else "user", "content": turn}
        return
    if isinstance(turn, list | tuple) and len(turn) == 2:
        if any(isinstance(x, Mapping) for x in turn):
            raise UserError("is a list of messages; write one conversation a record")
        turn = dict(zip(_PAIR_FIELDS[0], turn, strict=True))
    if not isinstance(turn, Mapping):
        raise UserError(f"is not an object with a role and content: {turn!r:.60}")
    fields = {fold_name(str(k)): v for k, v in turn.items() if v is not None}
    for name in ("role", "content"):
        if (source := fold_name(renamed.get(name, name))) in fields:
            fields[name] = fields.pop(source)
    if any(name in fields for name in ROLE_FIELDS):
        yield fields
    elif fields.get("type") == "function_call":  # OpenAI's Responses API
        yield {"role": "assistant", "tool_calls": [fields]}
    elif fields.get("type") == "function_call_output":
        result = {
            "content": fields.get("output"),
            "tool_call_id": fields.get("call_id"),
        }
        yield {"role": "tool"} | drop_nulls(result)
    elif pair := next((p for p in _PAIR_FIELDS if p[0] in fields), None):
        reply = next((b for a, b in _PAIR_FIELDS if a == pair[0] and b in fields), "")
        if not is_blank(system := fields.pop("system", None)):
            yield {"role": "system", "content": system}
        yield {"role": "user", "content": fields.pop(pair[0])}
        yield {"content": fields.pop(reply, "")} | fields | {"role": "assistant"}
    else:
        raise UserError(
            f"has no 'role' among {', '.join(fields) or 'its fields'}; name it with"
            " --data.columns role=FIELD content=FIELD (`jaxlab data`: --columns)"
        )


def _pop_first(fields: dict[str, Any], names: tuple[str, ...]) -> Any:
    for name in names:
        if name in fields:
            return fields.pop(name)
    return None


def _normalize_message(fields: dict[str, Any], notes: list[str]) -> list[dict]:
    """Normalizes one message; the tool results inside it become messages too."""
    role = str(_pop_first(fields, ROLE_FIELDS)).strip().lower()
    role = _ROLES.get(role, role)
    content = _pop_first(fields, CONTENT_FIELDS)
    calls = _as_list(fields.pop("tool_calls", None))
    calls += _as_list(fields.pop("function_call", None))
    if role == "function_call":
        calls = calls + _as_list(content)
        role = "assistant"
        content = ""
    if role == "assistant" and is_blank(content):
        content = fields.pop("refusal", content)
    if content is None and role not in ("assistant", "tool", "system"):
        raise UserError(
            "has no 'content'; if the field has another name, pass --data.columns"
            " content=FIELD (`jaxlab data`: --columns)"
        )
    if content is None and role == "system":
        return []
    message = {"role": role, "content": ""}
    weight = _pop_weight(fields)
    if weight is False and role == "assistant":
        fields["weight"] = 0
    elif weight and role != "assistant":
        notes.append(f"dropped: the {role}'s weight, as only responses are in the loss")
    if not is_blank(reasoning := _pop_first(fields, REASONING_FIELDS)):
        fields["reasoning_content"] = format_value(reasoning)
    results = _read_content(content, message, fields, calls)
    if calls:
        fields["tool_calls"] = [_normalize_call(parse_cell(x)) for x in calls]
    if results and not message["content"] and "unreadable" not in fields:
        return results
    return [*results, message | {k: v for k, v in fields.items() if not is_blank(v)}]


def _pop_weight(fields: dict[str, Any]) -> bool | None:
    """Removes and returns the mark of whether a message is in the loss."""
    if not is_blank(fields.get("train_detail")):
        raise UserError(
            "has train_detail, but the loss covers entire messages: use weight 0 or 1"
        )
    weight = _pop_first(fields, _WEIGHT_FIELDS)
    if not is_blank(weight) and parse_flag(weight) is None:
        raise UserError(f"has the weight {weight!r:.20}; it must be 0 or 1")
    return parse_flag(weight)


def _read_content(
    content: Any, message: dict[str, Any], fields: dict[str, Any], calls: list[Any]
) -> list[dict]:
    """Moves content into `message`, `fields` and `calls`; returns its tool results."""
    parts = [content] if isinstance(content, Mapping) else content
    if not _are_parts(parts, strict=message["role"] == "tool" or parts is not content):
        message["content"] = format_value(content)
        return []
    results = []
    for part in parts:
        part = {"text": part} if isinstance(part, str) else part
        kind = _get_part_type(part)
        texts = (part.get(name) for name in _PART_TEXT_FIELDS)
        text = format_value(next(filter(None, texts), ""))
        has_text = part.keys() & _PART_TEXT_FIELDS or part.keys() == {"type"}
        if kind in _TEXT_PARTS and has_text:
            message["content"] += text
        elif kind in ("thinking", "reasoning") and has_text:
            fields["reasoning_content"] = fields.get("reasoning_content", "") + text
        elif kind in ("thinking", "reasoning", "redacted_thinking"):
            # Its text is encrypted or summarized. It is reported like any field that
            # the template ignores.
            fields["redacted_thinking"] = True
        elif kind in ("tool_use", "functionCall"):
            calls.append(part.get(kind) or part)
        elif kind in ("tool_result", "functionResponse"):
            result: Any = part.get(kind) or part
            if not isinstance(result, Mapping):
                raise UserError(f"has a {kind} that is not an object: {result!r:.60}")
            output = result.get("content", result.get("response"))
            tool = {"role": "tool", "content": output, "name": result.get("name")}
            tool["tool_call_id"] = result.get("tool_use_id")
            tool["is_error"] = result.get("is_error") or None
            present = {k: v for k, v in tool.items() if v is not None}
            results += _normalize_message(present, [])
        else:
            fields["unreadable"] = kind
    return results


def _get_part_type(part: Mapping[str, Any]) -> str:
    """Returns a content part's type; Gemini's parts have it as their only field."""
    if part.get("thought"):
        return "thinking"
    known = ("text", "functionCall", "functionResponse", "inlineData", "fileData")
    implied = next((name for name in known if part.get(name) is not None), "")
    return str(part.get("type") or implied)


def _are_parts(content: Any, strict: bool) -> bool:
    """Returns whether a message's content is a list of parts, such as text and images.

    Any other content is data, which the caller writes as JSON. The caller sets `strict`
    where data is likely, as in a tool's result. Every item must then have a `type` that
    names text or an image. Without `strict`, strings and parts of any type count.
    """
    if not isinstance(content, list):
        return False
    kinds = [_get_part_type(x) if isinstance(x, Mapping) else None for x in content]
    if strict:
        return all(
            kind in (*_TEXT_PARTS, "image", "image_url") and "type" in part
            for kind, part in zip(kinds, content, strict=True)
        )
    return all(k or isinstance(x, str) for k, x in zip(kinds, content, strict=True))


def _as_list(value: Any) -> list[Any]:
    value = parse_cell(value)
    if is_blank(value):
        return []
    return list(value) if isinstance(value, list) else [value]


def _normalize_call(call: Any) -> dict[str, Any]:
    """Returns a tool call in OpenAI's layout, with its arguments as an object."""
    function = (call.get("function") or call) if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping) or not isinstance(function.get("name"), str):
        raise UserError(f"has a tool call that is not JSON with a name: {call!r:.60}")
    names = ("arguments", "input", "args", "parameters")
    arguments = next((function[x] for x in names if not is_blank(function.get(x))), {})
    if isinstance(arguments, str) and arguments.startswith('"'):  # encoded twice
        arguments = parse_cell(f"[{arguments}]")[0]
    if not isinstance(parsed := parse_cell(arguments), Mapping):
        raise UserError(
            f"calls {function['name']} with arguments that are not a JSON object:"
            f" {arguments!r:.60}"
        )
    identifier = call.get("call_id") or call.get("id")
    return ({"id": identifier} if identifier else {}) | {
        "type": "function",
        "function": {"name": function["name"], "arguments": parsed},
    }


def normalize_tools(tools: Any) -> list[dict[str, Any]] | None:
    """Returns tool schemas in OpenAI's layout, or None if `tools` are not schemas."""
    schemas = [drop_nulls(parse_cell(tool)) for tool in _as_list(tools)]
    if not schemas or not all(isinstance(tool, dict) for tool in schemas):
        return None
    for index, tool in enumerate(schemas):
        if "name" in tool and "function" not in tool:
            renamed = {"input_schema": "parameters"}  # Anthropic's name
            function = {renamed.get(k, k): v for k, v in tool.items() if k != "type"}
            schemas[index] = {"type": "function", "function": function}
    return schemas
