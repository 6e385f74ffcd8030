"""Workarounds for the differences between model servers and chat templates."""

import dataclasses
import itertools
import json
import re
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelMessage, ModelResponse
    from pydantic_ai.models import Model

COMPATIBLE = "openai-compatible"
"""The provider name of a server of which only the URL is known."""
CALL_IDS = "call_ids"
"""Key in a response's metadata: the provider's IDs of its calls, by the journal's."""
MAX_ARGUMENT_DEPTH = 50

# The errors with which servers reject a feature.
_NO_IMAGES = re.compile(r"image|vision|multi-?modal|mmproj", re.I)
_NO_SCHEMA = re.compile(r"response_format|json_?schema|grammar", re.I)
_NO_TOOLS = re.compile(
    r"(?:not|n't) support (?:\w+ )?(?:tool|function)|tool[- _]choice.*requires"
    r"|tools? (?:is|are) not supported|tool-call-parser|requires --jinja",
    re.I,
)
_NO_STREAM = re.compile(r"(verified to|not support) stream|stream.{,20}supported", re.I)
_SINGLE_CALLS = re.compile(r"(single|one|parallel|multiple)[- _](tool|function)", re.I)


def find_fallback(
    error: str, sent: Sequence["ModelMessage"], active: Container[str]
) -> str | None:
    """Returns the next workaround to try after a server's error, if there is one."""
    bad_roles = "alternat" in error.lower()
    applies = {
        "max_completion_tokens": "max_tokens" in error and "max_completion_" in error,
        "alternate_roles": bad_roles,
        "single_calls": _SINGLE_CALLS.search(error),
        "no_images": _NO_IMAGES.search(error) and has_images(sent),
        # If roles still do not alternate, the template has none for tool results.
        "prompted_tools": _NO_TOOLS.search(error) or bad_roles,
        "no_stream": _NO_STREAM.search(error),
        "no_schema": "prompted_tools" in active and _NO_SCHEMA.search(error),
    }
    return next((k for k, v in applies.items() if v and k not in active), None)


def split_parallel_calls(messages: Sequence["ModelMessage"]) -> list["ModelMessage"]:
    """Gives each tool call a response of its own, which its result follows.

    Requests and responses alternate in `messages`, which begin and end with a request.
    """
    responses = messages[1::2]
    requests = messages[2::2]
    split = [messages[0]]
    for response, request in zip(responses, requests, strict=True):
        split += _split_turn(response, request)
    return split


def _split_turn(response: Any, request: Any) -> list["ModelMessage"]:
    """Splits a response and the next request, which begins with the calls' results."""
    later_calls = response.tool_calls[1:]
    first = [part for part in response.parts if part not in later_calls]
    split = [dataclasses.replace(response, parts=first)]
    for result, call in zip(request.parts, later_calls, strict=False):
        split.append(dataclasses.replace(request, parts=[result]))
        split.append(dataclasses.replace(response, parts=[call]))
    split.append(dataclasses.replace(request, parts=request.parts[len(later_calls) :]))
    return split


def check_argument_depth(response: "ModelResponse") -> None:
    """Raises `ValueError` for arguments so deep that no journal could load them."""
    for call in response.tool_calls:
        text = call.args if isinstance(call.args, str) else json.dumps(call.args)
        brackets = re.findall(r'"(?:\\.|[^"\\])*"?|([\[{])|([\]}])', text)
        depths = itertools.accumulate(len(a) - len(b) for a, b in brackets)
        if max(depths, default=0) > MAX_ARGUMENT_DEPTH:
            raise ValueError(f"the arguments of {call.tool_name} are nested too deeply")


def use_legacy_max_tokens(model: "Model", legacy: bool = True) -> "Model":
    """Makes the model send its output limit as `max_tokens`, or undoes that.

    OpenAI renamed that field, and its newer models reject the old name. Ollama and
    others silently ignore the new name, and those that know it accept both.
    """
    from pydantic_ai.profiles import merge_profile
    from pydantic_ai.profiles.openai import OpenAIModelProfile

    profile = OpenAIModelProfile(openai_chat_supports_max_completion_tokens=not legacy)
    model.profile = merge_profile(model.profile, profile)
    return model


def has_images(messages: Sequence["ModelMessage"]) -> bool:
    """Returns whether any tool result in the messages contains an image."""
    parts = (part for message in messages for part in message.parts)
    return any(isinstance(getattr(part, "content", None), list) for part in parts)


def assign_call_ids(
    messages: Sequence["ModelMessage"], provider: str
) -> list["ModelMessage"]:
    """Gives the tool calls IDs that every server accepts.

    A named `provider` gets its own IDs back. Others become nine alphanumeric
    characters, which Mistral requires; Anthropic rejects the dots in the journal's IDs.
    """
    ids: dict[str, str] = {}
    renamed = []
    for message in messages:
        if getattr(message, "provider_name", None) == provider != COMPATIBLE:
            for id, own_id in (message.metadata or {}).get(CALL_IDS, {}).items():
                if own_id not in ids.values():
                    ids[id] = own_id
        parts = [_with_portable_id(part, ids) for part in message.parts]
        renamed.append(dataclasses.replace(message, parts=parts))
    return renamed


def drop_final_reasoning(message: "ModelMessage") -> "ModelMessage":
    """Drops the reasoning at a response's end, which OpenAI and Anthropic reject."""
    if message.kind == "request":
        return message
    return dataclasses.replace(message, parts=_end_with_output([*message.parts]))


def drop_images(message: "ModelMessage") -> "ModelMessage":
    """Replaces each image by a note."""
    return dataclasses.replace(message, parts=[*map(_without_image, message.parts)])


def alternate_roles(messages: Sequence["ModelMessage"]) -> list["ModelMessage"]:
    """Merges consecutive user messages, for templates that require it.

    Mistral's does not count tool results as a turn, so a filler response separates them
    from a following user message.
    """
    from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart

    alternating: list[ModelMessage] = []
    for message in messages:
        parts = _merge_user_prompts(message.parts)
        num_results = sum(part.part_kind == "tool-return" for part in parts)
        if 0 < num_results < len(parts):
            alternating.append(ModelRequest(parts[:num_results]))
            alternating.append(ModelResponse([TextPart("I have read that.")]))
            parts = parts[num_results:]
        alternating.append(dataclasses.replace(message, parts=parts))
    return alternating


def _end_with_output(parts: list[Any]) -> list[Any]:
    from pydantic_ai.messages import TextPart

    for i, part in reversed(list(enumerate(parts))):
        is_text = part.part_kind == "text" and part.content.strip()
        if is_text or part.part_kind == "tool-call":
            return parts[: i + 1]
    return [TextPart("(No answer.)")]


def _with_portable_id(part: Any, ids: dict[str, str]) -> Any:
    call_id = getattr(part, "tool_call_id", None)
    if call_id is None:
        return part
    portable_id = ids.setdefault(call_id, f"call{len(ids):05}")
    return dataclasses.replace(part, tool_call_id=portable_id)


def _without_image(part: Any) -> Any:
    if not isinstance(getattr(part, "content", None), list):
        return part
    text = f"{part.content[0]} (This model takes no images; `read` gives the text.)"
    return dataclasses.replace(part, content=text)


def _merge_user_prompts(parts: Sequence[Any]) -> list[Any]:
    merged: list[Any] = []
    for part in parts:
        if merged and part.part_kind == merged[-1].part_kind == "user-prompt":
            text = f"{merged[-1].content}\n\n{part.content}"
            merged[-1] = dataclasses.replace(part, content=text)
        else:
            merged.append(part)
    return merged
