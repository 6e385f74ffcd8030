"""VLM action parsing for Anthropic's computer use: `{"action": "left_click", ...}`.

Sources: `anthropics/claude-quickstarts` (`computer-use-demo`, `tools/computer.py`) for
the tools `computer_20241022`, `_20250124` and `_20251124`, and Anthropic's page
"Computer use tool". Accepts the tool's input or a `tool_use` block, including one whose
name is the action, as in `computer_toolset_20260801`. Key names are xdotool's, and
`cursor_position` is treated as `screenshot`. A response without an action ends the
episode, and its text is the final answer.
"""

import reprlib

from jaxlab.rl.envs import gestures as g
from jaxlab.rl.envs.keysyms import to_common_name
from jaxlab.rl.policies.action_formats import json_calls
from jaxlab.rl.policies.action_formats.json_calls import CLICK_NAMES, MAX_REPEATS, Call
from jaxlab.rl.policies.action_formats.types import CoordinateMap, ParseError, Response

_CLICK = "coordinate? text? key?"
SCHEMA = {
    **dict.fromkeys(json_calls.CLICKS, _CLICK),
    "left_click_drag": "coordinate start_coordinate? text?",
    "left_mouse_down": "",
    "left_mouse_up": "",
    "mouse_move": "coordinate",
    "scroll": "scroll_direction scroll_amount coordinate? text?",
    "key": "text repeat?",
    "hold_key": "text duration",
    "type": "text",
    "wait": "duration",
    "screenshot": "",
    "cursor_position": "",
    "zoom": "region",
}
"""The arguments of each action; see `json_calls.validate_call`."""
_DIRECTIONS = {"down": (1, 0), "up": (-1, 0), "right": (0, 1), "left": (0, -1)}


def parse_response(text: str, coords: CoordinateMap) -> Response:
    """Parses a response; raises `ParseError` on an invalid action."""
    return json_calls.parse_calls(text, lambda call: _parse_call(_unwrap(call), coords))


def format_response(response: Response, coords: CoordinateMap) -> str:
    """Formats a response; raises ValueError on an unsupported gesture."""
    return json_calls.format_calls(response, lambda gesture: _to_call(gesture, coords))


def _unwrap(call: Call) -> Call:
    if "input" not in call:
        return call
    entries = json_calls.as_call(call["input"])
    return entries if "action" in entries else {"action": call.get("name"), **entries}


def _parse_call(call: Call, coords: CoordinateMap) -> list[g.Gesture]:
    """Returns a call's gestures: one, except for a `key` with several chords."""
    kind = json_calls.validate_call(call, "action", SCHEMA)
    if kind != "key":
        return [_parse_gesture(kind, call, coords)]
    times = json_calls.parse_int(call.get("repeat", 1), "repeat", 1, MAX_REPEATS)
    names = json_calls.parse_text(call["text"]).split()
    chords = [json_calls.merge_keys([name]) for name in names]
    if not chords or (times > 1 and len(chords) > 1):
        raise ParseError("key takes one chord, or several without repeat")
    return [g.Press(chord, times) for chord in chords]


def _parse_gesture(kind: str, call: Call, coords: CoordinateMap) -> g.Gesture:
    at = json_calls.parse_coordinate(call, coords)
    if kind in json_calls.CLICKS:
        held = _parse_chord(call.get("text", call.get("key")))
        return g.Click(at, *json_calls.CLICKS[kind], held)
    match kind:
        case "left_click_drag" if at:
            start = call.get("start_coordinate")
            origin = () if start is None else (json_calls.parse_point(start, coords),)
            return g.Drag((*origin, at), held=_parse_chord(call.get("text")))
        case "left_mouse_down":
            return g.ButtonDown()
        case "left_mouse_up":
            return g.ButtonUp()
        case "mouse_move" if at:
            return g.Move(at)
        case "scroll":
            direction = call["scroll_direction"]
            amount = call["scroll_amount"]
            if direction not in [*_DIRECTIONS]:
                raise ParseError(f"unknown scroll direction {reprlib.repr(direction)}")
            notches = json_calls.parse_int(amount, "scroll_amount", 0, MAX_REPEATS)
            down, right = (notches * sign for sign in _DIRECTIONS[direction])
            return g.Scroll(at, down, right, _parse_chord(call.get("text")))
        case "hold_key":
            keys = _parse_chord(call["text"])
            if not keys:
                raise ParseError("hold_key has no key")
            return g.Press(keys, seconds=json_calls.parse_seconds(call["duration"]))
        case "type":
            return g.Type(json_calls.parse_text(call["text"]))
        case "wait":
            return g.Wait(json_calls.parse_seconds(call["duration"]))
        case "zoom":
            return g.Look(_parse_region(call["region"], coords))
        case _:
            return g.Look()


def _parse_chord(value: object) -> g.Chord:
    text = "" if value is None else json_calls.parse_text(value, "a key")
    return json_calls.merge_keys([text]) if text else ()


def _parse_region(value: object, coords: CoordinateMap) -> tuple[g.Point, g.Point]:
    if not isinstance(value, list) or len(value) != 4:
        raise ParseError(f"region is {reprlib.repr(value)}; expected four integers")
    start, end = (json_calls.parse_point(xy, coords) for xy in (value[:2], value[2:]))
    if not (start.x < end.x and start.y < end.y):
        raise ParseError(f"region {reprlib.repr(value)} is empty")
    return start, end


def _to_call(gesture: g.Gesture, coords: CoordinateMap) -> Call:
    def xy(point: g.Point | None) -> list[int] | None:
        return [*coords.to_model(point)] if point else None

    match gesture:
        case g.Click(at, button, times, held) if (button, times) in CLICK_NAMES:
            name = CLICK_NAMES[button, times]
            return {"action": name, "coordinate": xy(at), "text": _format_chord(held)}
        case g.Drag((*start, end), "left", held) if len(start) < 2:
            origin = {"start_coordinate": xy(start[0])} if start else {}
            arguments = {**origin, "coordinate": xy(end), "text": _format_chord(held)}
            return {"action": "left_click_drag", **arguments}
        case g.ButtonDown(None, "left"):
            return {"action": "left_mouse_down"}
        case g.ButtonUp(None, "left"):
            return {"action": "left_mouse_up"}
        case g.Move(at):
            return {"action": "mouse_move", "coordinate": xy(at)}
        case g.Scroll(at, down, right, held) if not (down and right):
            if right:
                direction = "left" if right < 0 else "right"
            else:
                direction = "up" if down < 0 else "down"
            scroll = {"scroll_direction": direction, "scroll_amount": abs(down + right)}
            text = _format_chord(held)
            return {"action": "scroll", "coordinate": xy(at), **scroll, "text": text}
        case g.Press(keys, times, 0):
            repeat = times if times > 1 else None
            return {"action": "key", "text": _format_chord(keys), "repeat": repeat}
        case g.Press(keys, 1, seconds):
            text = _format_chord(keys)
            duration = json_calls.format_seconds(seconds)
            return {"action": "hold_key", "text": text, "duration": duration}
        case g.Type(text):
            return {"action": "type", "text": text}
        case g.Wait(seconds):
            return {"action": "wait", "duration": json_calls.format_seconds(seconds)}
        case g.Look(None):
            return {"action": "screenshot"}
        case g.Look((start, end)):
            region = [*coords.to_model(start), *coords.to_model(end)]
            return {"action": "zoom", "region": region}
    raise ValueError(f"Anthropic's computer use cannot express {gesture}")


def _format_chord(keys: g.Chord) -> str | None:
    """Formats a chord for xdotool: short modifier names, and keysyms otherwise."""
    modifiers = "Control_L", "Alt_L", "Shift_L"
    short = [to_common_name(key) if key in modifiers else key for key in keys]
    return "+".join(short).replace("Super_L", "super") or None
