"""VLM action parsing shared by the JSON formats: extraction and argument validation.

Null values count as absent. Numbers are bounded, so that a huge wait or scroll cannot
stall an environment. All parsers raise `ParseError` on invalid input.
"""

import json
import re
import reprlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from jaxlab.errors import suggest_name
from jaxlab.rl.envs.gestures import Button, Chord, Done, Gesture, Point
from jaxlab.rl.envs.keysyms import parse_chord
from jaxlab.rl.policies.action_formats.types import (
    CoordinateMap,
    ParseError,
    Response,
    normalize_typed_text,
)

Call = Mapping[str, Any]
MAX_SECONDS = 300
MAX_REPEATS = 100  # of a key press or a wheel notch
PIXELS_PER_NOTCH = 100  # for formats that measure scrolling in pixels
CLICKS: dict[str, tuple[Button, int]] = {
    "left_click": ("left", 1),
    "right_click": ("right", 1),
    "middle_click": ("middle", 1),
    "double_click": ("left", 2),
    "triple_click": ("left", 3),
}
"""The button and click count of each Anthropic and Qwen click action."""
CLICK_NAMES = {click: name for name, click in CLICKS.items()}
_JSON_START = re.compile(r"^[ \t]*(?=\{|\[\s*\{)", re.MULTILINE)


def parse_calls(text: str, convert: Callable[[Call], Iterable[Gesture]]) -> Response:
    """Parses reasoning, then JSON calls; without a call, the text is a final answer."""
    thought, calls = split_response(text)
    if not calls:
        return Response((Done(normalize_typed_text(thought)),) if thought else ())
    return Response(tuple(item for call in calls for item in convert(call)), thought)


def format_calls(response: Response, to_call: Callable[[Gesture], Call]) -> str:
    """Formats a response: its reasoning, then one JSON call per line."""
    lines = [response.thought] if response.thought else []
    for gesture in response.gestures:
        match gesture:
            case Done(text, True):
                lines.append(text)
            case _:
                lines.append(dumps(to_call(gesture)))
    return "\n".join(lines)


def split_response(text: str) -> tuple[str, list[Call]]:
    """Splits a response into its reasoning and the JSON objects that follow it.

    The JSON must start a line and end the text; lists and Markdown fences are allowed.
    """
    start = _JSON_START.search(text)
    if start is None:
        if '{"' in text:
            raise ParseError("an action starts mid-line; put it on a line of its own")
        return text.strip(), []
    thought = text[: start.start()].rstrip()
    body = text[start.end() :].rstrip()
    for fence in ("```json", "```"):
        if thought.endswith(fence):
            thought = thought.removesuffix(fence)
            body = body.removesuffix("```").rstrip()
    calls = []
    position = 0
    while position < len(body):
        value, position = decode_json(body, position)
        calls += value if isinstance(value, list) else [value]
        while position < len(body) and (
            body[position].isspace() or body[position] == ","
        ):
            position += 1
    return thought.strip(), [as_call(call) for call in calls]


def decode_json(text: str, position: int) -> tuple[Any, int]:
    """Returns the JSON value that starts at `position`, and its end."""
    try:
        return _DECODER.raw_decode(text, position)
    except (ValueError, RecursionError) as error:
        reason = getattr(error, "msg", None) or str(error)
        rest = reprlib.repr(text[position:])
        raise ParseError(f"{rest} is not valid JSON: {reason}") from None


def as_call(value: object) -> Call:
    """Validates a JSON object and drops its null values."""
    if not isinstance(value, dict):
        raise ParseError(f"an action must be a JSON object, not {reprlib.repr(value)}")
    return {name: entry for name, entry in value.items() if entry is not None}


def validate_call(call: Call, name_key: str, schema: Mapping[str, str]) -> str:
    """Checks a call's arguments and returns its action name, `call[name_key]`.

    `schema` has each action's space-separated arguments; a `?` marks optional ones.
    """
    action = call.get(name_key)
    if not isinstance(action, str) or action not in schema:
        hint = suggest_name(str(action), schema)
        raise ParseError(f"unknown action {reprlib.repr(action)}{hint}")
    arguments = schema[action].split()
    for argument in arguments:
        if not argument.endswith("?") and argument not in call:
            raise ParseError(f"{action} is missing the argument {argument}")
    for argument in call.keys() - {name_key}:
        if argument not in arguments and f"{argument}?" not in arguments:
            raise ParseError(f"{action} has no argument {reprlib.repr(argument)}")
    return action


def parse_int(value: object, label: str, low: int, high: int) -> int:
    """Validates an integer in [low, high]; `label` names it in the error."""
    if type(value) is not int or not low <= value <= high:
        raise ParseError(
            f"{label} {reprlib.repr(value)} is not an int from {low} to {high}"
        )
    return value


def parse_seconds(value: Any) -> float:
    """Validates a duration in seconds."""
    if type(value) not in (int, float) or not 0 <= value <= MAX_SECONDS:
        raise ParseError(
            f"time {reprlib.repr(value)} must be 0 to {MAX_SECONDS} seconds"
        )
    return float(value)


def format_seconds(seconds: float) -> float | int:
    """Returns whole seconds as an int, as models write them: 5, not 5.0."""
    return seconds if seconds % 1 else int(seconds)


def parse_text(value: object, label: str = "the text") -> str:
    """Validates a string that can be typed."""
    if not isinstance(value, str):
        raise ParseError(f"{label} is {reprlib.repr(value)}; expected a string")
    return normalize_typed_text(value)


def parse_point(value: object, coords: CoordinateMap) -> Point:
    """Converts a pair of integers in model coordinates to a screen pixel."""
    if not isinstance(value, list) or [type(entry) for entry in value] != [int, int]:
        raise ParseError(f"position is {reprlib.repr(value)}; expected two integers")
    return coords.to_screen(*value)


def parse_coordinate(call: Call, coords: CoordinateMap) -> Point | None:
    """Returns the screen pixel of a call's optional `coordinate` argument."""
    return parse_point(call["coordinate"], coords) if "coordinate" in call else None


def parse_keys(value: object) -> Chord:
    """Converts a list of key names to a chord."""
    if not isinstance(value, list) or not value:
        raise ParseError(f"keys are {reprlib.repr(value)}; expected a list of names")
    return merge_keys(parse_text(name, "a key") for name in value)


def merge_keys(names: Iterable[str]) -> Chord:
    """Merges key names, which may themselves be joined by `+`, into one chord."""
    try:
        return tuple(key for name in names for key in parse_chord(name))
    except ValueError as error:
        raise ParseError(str(error)) from None


def parse_notches(value: object, label: str) -> int:
    """Converts a scroll distance in pixels to notches; at least one unless it is 0."""
    limit = MAX_REPEATS * PIXELS_PER_NOTCH
    pixels = parse_int(value, label, -limit, limit)
    count = max(1, round(abs(pixels) / PIXELS_PER_NOTCH)) if pixels else 0
    return count if pixels > 0 else -count


def dumps(call: Call) -> str:
    """Serializes a call as one line of JSON, omitting None and empty lists."""
    entries = {name: value for name, value in call.items() if value not in (None, [])}
    return json.dumps(entries, ensure_ascii=False)


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries = dict(pairs)
    if len(entries) < len(pairs):
        raise ValueError("an object has a duplicate key")
    return entries


_DECODER = json.JSONDecoder(object_pairs_hook=_reject_duplicates)
