"""Tool calling through the prompt, for servers without native support for tools.

Some chat templates silently drop tools, some servers reject them, and some return a
model's call as plain text. Describing the tools in the system prompt and parsing JSON
from the response works with any text-only server.
"""

import dataclasses
import json
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelMessage, ModelResponse
    from pydantic_ai.tools import ToolDefinition

TOOL_INSTRUCTIONS = (
    "\n\nYou act by calling tools. To call one, answer with JSON alone, such as\n"
    '{"tool": "NAME", "args": {"ARGUMENT": "VALUE"}}\nYour tools, with the schema of '
    "their arguments:\n"
)
CALL_START = re.compile(r"\s*(?:<\|?tool_call|```|\[?\s*\{)")
MAX_CHARS_PER_TOKEN = 8.0
"""More characters per token than any text has, so input must have been dropped."""


def inline_tools(
    messages: Sequence["ModelMessage"], tools: Sequence["ToolDefinition"]
) -> list["ModelMessage"]:
    """Rewrites tool definitions, calls and results in the messages as plain text."""
    from pydantic_ai.messages import ModelRequest, TextPart, UserPromptPart

    def as_text(part: Any) -> Any:
        if part.part_kind == "system-prompt":
            content = part.content + TOOL_INSTRUCTIONS + _format_tools(tools)
            return dataclasses.replace(part, content=content)
        if part.part_kind == "tool-call":
            call = {"tool": part.tool_name, "args": part.args_as_dict()}
            return TextPart(json.dumps(call, ensure_ascii=False))
        if part.part_kind == "tool-return":
            text = part.content if isinstance(part.content, str) else part.content[0]
            return UserPromptPart(f"Result of {part.tool_name}: {text}")
        return part

    rewritten: list[ModelMessage] = []
    for message in messages:
        parts: list[Any] = list(message.parts)
        if message.kind == "response" and message.tool_calls:
            # Calls that were parsed from the text must not appear twice.
            if CALL_START.match(message.text or ""):
                parts = [part for part in parts if part.part_kind != "text"]
        parts = [as_text(part) for part in parts]
        # The first request has the system prompt, which must stay a separate part.
        if isinstance(message, ModelRequest) and rewritten:
            text = "\n\n".join(str(part.content) for part in parts)
            attachments = _list_attachments(message)
            parts = [UserPromptPart([text, *attachments] if attachments else text)]
        rewritten.append(dataclasses.replace(message, parts=parts))
    return rewritten


def _list_attachments(message: "ModelMessage") -> list[Any]:
    """Returns the items, such as images, that follow the text in a message's parts."""
    attachments = []
    for part in message.parts:
        content = getattr(part, "content", None)
        if isinstance(content, list):
            attachments += content[1:]
    return attachments


def _format_tools(tools: Sequence["ToolDefinition"]) -> str:
    lines = []
    for tool in tools:
        schema = json.dumps(tool.parameters_json_schema.get("properties", {}))
        lines.append(f"- {tool.name}: {tool.description} {schema}")
    return "\n".join(lines)


def parse_tool_calls(
    response: "ModelResponse", names: Sequence[str], anywhere: bool = False
) -> "ModelResponse":
    """Adds the calls of tools in `names` from a response's text, if it has no others.

    Unless `anywhere` is set, the text must begin with the call, since a model that was
    not prompted for calls may be quoting.
    """
    from pydantic_ai.messages import TextPart, ToolCallPart

    if any(part.part_kind == "tool-call" for part in response.parts):
        return response
    text = "".join(p.content for p in response.parts if isinstance(p, TextPart))
    if not anywhere and not CALL_START.match(text):
        return response
    calls = [
        ToolCallPart(name, args, f"spoken{i}")
        for i, (name, args) in enumerate(_extract_calls(text))
        if name in names
    ]
    parts = [*response.parts, *calls]
    return dataclasses.replace(response, parts=parts) if calls else response


def _extract_calls(text: str) -> list[tuple[str, Any]]:
    """Returns the name and arguments of each JSON object that looks like a call."""
    calls = []
    position = 0
    while (start := text.find("{", position)) >= 0:
        try:
            call, position = json.JSONDecoder().raw_decode(text, start)
        except ValueError:
            position = start + 1
            continue
        # Models often use the keys that they were trained on instead of the prompt's.
        if isinstance(call.get("function"), dict):
            call = call["function"]
        name = call.get("tool") or call.get("name") or call.get("function")
        args = call.get("args", call.get("arguments", call.get("parameters", {})))
        if isinstance(name, str) and isinstance(args, dict | str):
            calls.append((name, args))
    return calls


def call_schema(tools: Sequence["ToolDefinition"]) -> dict[str, Any]:
    """Returns the JSON schema of a call, for constrained decoding."""

    def call(tool: "ToolDefinition") -> dict[str, Any]:
        args = tool.parameters_json_schema
        args = {"type": "object"} if "$defs" in args else args  # $refs cannot nest
        fields = {"tool": {"const": tool.name}, "args": args}
        return {"type": "object", "properties": fields, "required": ["tool", "args"]}

    return {"anyOf": [call(tool) for tool in tools]}


def dropped_tools(tokens: int, message_chars: int, request_chars: int) -> bool:
    """Returns whether the reported input `tokens` show that the tools were dropped.

    `message_chars` counts the messages alone; `request_chars` adds the tools. They were
    dropped if `tokens` is enough for the messages, but too few for the whole request.
    """
    return message_chars <= tokens * MAX_CHARS_PER_TOKEN < request_chars
