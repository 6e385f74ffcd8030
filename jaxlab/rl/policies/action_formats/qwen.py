"""VLM action parsing for Qwen-VL, which calls the function `computer_use`.

    <tool_call>
    {"name": "computer_use", "arguments": {"action": "wait", "time": 5}}
    </tool_call>

Source: `QwenLM/Qwen3-VL` (`cookbooks/utils/agent_function_call.py`). Scroll distances
are pixels, positive upwards. Both `answer` and `terminate` end the episode.
"""

import reprlib

from jaxlab.rl.envs import gestures as g
from jaxlab.rl.envs.keysyms import to_common_name
from jaxlab.rl.policies.action_formats import json_calls
from jaxlab.rl.policies.action_formats.json_calls import CLICK_NAMES, parse_notches
from jaxlab.rl.policies.action_formats.types import CoordinateMap, ParseError, Response

SCHEMA = {
    "key": "keys",
    "type": "text",
    "mouse_move": "coordinate",
    **dict.fromkeys(json_calls.CLICKS, "coordinate?"),
    "left_click_drag": "coordinate",
    "scroll": "pixels coordinate?",
    "hscroll": "pixels coordinate?",
    "wait": "time",
    "terminate": "status",
    "answer": "text",
}
"""The arguments of each action; see `json_calls.validate_call`."""
_STATUS = {"success": True, "failure": False}
_BEGIN = "<tool_call>"
_END = "</tool_call>"


def parse_response(text: str, coords: CoordinateMap) -> Response:
    """Parses a response; raises `ParseError` on a missing or invalid call."""
    thought, begin, _ = text.partition(_BEGIN)
    if not begin:
        raise ParseError(f"there is no {_BEGIN} in {reprlib.repr(text)}")
    body = text.rstrip()
    position = len(thought)
    gestures = []
    while position < len(body):
        if not body.startswith(_BEGIN, position):
            raise ParseError(f"{reprlib.repr(body[position:])} follows a call")
        position = _skip_whitespace(body, position + len(_BEGIN))
        value, position = json_calls.decode_json(body, position)
        position = _skip_whitespace(body, position)
        if not body.startswith(_END, position):
            raise ParseError(f"a call does not end with {_END}")
        position = _skip_whitespace(body, position + len(_END))
        gestures.append(_parse_gesture(_unwrap_arguments(value), coords))
    return Response(tuple(gestures), thought.strip())


def format_response(response: Response, coords: CoordinateMap) -> str:
    """Formats a response; raises ValueError on an unsupported gesture."""
    lines = [response.thought] if response.thought else []
    for gesture in response.gestures:
        arguments = {
            k: v for k, v in _to_call(gesture, coords).items() if v is not None
        }
        call = json_calls.dumps({"name": "computer_use", "arguments": arguments})
        lines += [_BEGIN, call, _END]
    return "\n".join(lines)


def _skip_whitespace(text: str, position: int) -> int:
    while position < len(text) and text[position].isspace():
        position += 1
    return position


def _unwrap_arguments(value: object) -> json_calls.Call:
    call = json_calls.as_call(value)
    if call.get("name") != "computer_use" or "arguments" not in call:
        raise ParseError(f"{reprlib.repr(value)} is not a call of computer_use")
    return json_calls.as_call(call["arguments"])


def _parse_gesture(call: json_calls.Call, coords: CoordinateMap) -> g.Gesture:
    kind = json_calls.validate_call(call, "action", SCHEMA)
    at = json_calls.parse_coordinate(call, coords)
    if kind in json_calls.CLICKS:
        return g.Click(at, *json_calls.CLICKS[kind])
    match kind:
        case "key":
            return g.Press(json_calls.parse_keys(call["keys"]))
        case "type":
            return g.Type(json_calls.parse_text(call["text"]))
        case "mouse_move" if at:
            return g.Move(at)
        case "left_click_drag" if at:
            return g.Drag((at,))
        case "scroll":
            return g.Scroll(at, down=-parse_notches(call["pixels"], "pixels"))
        case "hscroll":
            return g.Scroll(at, right=parse_notches(call["pixels"], "pixels"))
        case "wait":
            return g.Wait(json_calls.parse_seconds(call["time"]))
        case "answer":
            return g.Done(json_calls.parse_text(call["text"]))
        case _:
            if call["status"] not in [*_STATUS]:
                raise ParseError(f"unknown status {reprlib.repr(call['status'])}")
            return g.Done(success=_STATUS[call["status"]])


def _to_call(gesture: g.Gesture, coords: CoordinateMap) -> json_calls.Call:
    def position(point: g.Point | None) -> list[int] | None:
        return [*coords.to_model(point)] if point else None

    match gesture:
        case g.Click(at, button, times, ()) if (button, times) in CLICK_NAMES:
            return {"action": CLICK_NAMES[button, times], "coordinate": position(at)}
        case g.Press(keys, 1, 0):
            return {"action": "key", "keys": [to_common_name(key) for key in keys]}
        case g.Type(text):
            return {"action": "type", "text": text}
        case g.Move(at):
            return {"action": "mouse_move", "coordinate": position(at)}
        case g.Drag((at,), "left", ()):
            return {"action": "left_click_drag", "coordinate": position(at)}
        case g.Scroll(at, down, 0, ()):
            pixels = -down * json_calls.PIXELS_PER_NOTCH
            return {"action": "scroll", "pixels": pixels, "coordinate": position(at)}
        case g.Scroll(at, 0, right, ()):
            pixels = right * json_calls.PIXELS_PER_NOTCH
            return {"action": "hscroll", "pixels": pixels, "coordinate": position(at)}
        case g.Wait(seconds):
            return {"action": "wait", "time": json_calls.format_seconds(seconds)}
        case g.Done("", success):
            status = "success" if success else "failure"
            return {"action": "terminate", "status": status}
        case g.Done(answer, True):
            return {"action": "answer", "text": answer}
    raise ValueError(f"Qwen-VL cannot express {gesture}")
