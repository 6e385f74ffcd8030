"""VLM action parsing for UI-TARS: `Action: click(start_box='(512,300)')`.

UI-TARS, UI-TARS-1.5 and DART-GUI share this format. Sources: the prompts of
`Computer-use-agents/dart-gui` (`mm_agents/prompts.py`) and the parser of
`bytedance/UI-TARS` (`codes/ui_tars/action_parser.py`). Supports every action in those
prompts, and those that the two projects' parsers add.

- A position is `(x,y)` or a four-number box, whose center is used. Also accepted:
  `<|box_start|>(x,y)<|box_end|>`, `<point>x y</point>`, `<bbox>x1 y1 x2 y2</bbox>`.
- `scroll` moves five wheel notches, and `wait` takes five seconds.
- `press` taps a key, as in DART-GUI. If the response later releases the key, it is
  held until then, as in UI-TARS. `keydown` always holds it.
- Quotes inside a string may be unescaped, since models often omit the backslash.
- The reasoning ends at the first line that starts with `Action:`, or else at the first
  `Action:` within a line. Several actions may follow, one per line.
"""

import re
import reprlib

from jaxlab.errors import suggest_name
from jaxlab.rl.envs import gestures as g
from jaxlab.rl.envs.keysyms import to_common_name
from jaxlab.rl.policies.action_formats.json_calls import merge_keys
from jaxlab.rl.policies.action_formats.types import (
    CoordinateMap,
    ParseError,
    Response,
    normalize_typed_text,
)

SCROLL_NOTCHES = 5
WAIT_SECONDS = 5.0
SCHEMA = {
    "click": ("start_box",),
    "left_single": ("start_box",),
    "left_double": ("start_box",),
    "right_single": ("start_box",),
    "hover": ("start_box",),
    "drag": ("start_box", "end_box"),
    "select": ("start_box", "end_box"),
    "hotkey": ("key",),
    "press": ("key",),
    "keydown": ("key",),
    "release": ("key",),
    "keyup": ("key",),
    "type": ("content",),
    "scroll": ("direction", "start_box"),
    "wait": (),
    "finished": ("content",),
    "call_user": ("content",),
}
"""The arguments of each action."""
_OPTIONAL = {("scroll", "start_box"), ("finished", "content"), ("call_user", "content")}
_ALIASES = {"point": "start_box", "start_point": "start_box", "end_point": "end_box"}
_ALIASES |= {"hotkey": "key", "press": "key"}
_KEY_GESTURES = {
    "hotkey": g.Press,
    "press": g.Press,
    "keydown": g.KeyDown,
    "release": g.KeyUp,
    "keyup": g.KeyUp,
}
_DIRECTIONS = {"down": (1, 0), "up": (-1, 0), "right": (0, 1), "left": (0, -1)}

_ACTION = re.compile(r"^[ \t]*Action:", re.MULTILINE)
_NAME = re.compile(r"\s*(\w+)\(\s*")
_KEYWORD = re.compile(r"(\w+)\s*=\s*(?=['\"])")
# A string may contain unescaped quotes, as in `type(content='it's here')`. So a quote
# ends it only before a `)` that ends the line, or before the next `, name='`.
_CLOSED = r"(?=\s*\)[ \t]*(?:\n|\Z)|\s*,\s*\w+\s*=\s*['\"])"
_STRINGS = {
    quote: re.compile(
        rf"{quote}((?:\\.|[^\\{quote}]|{quote}(?!{_CLOSED}))*+){quote}\s*,?\s*",
        re.DOTALL,
    )
    for quote in "'\""
}
_ESCAPE = re.compile(r"\\([ntr\\'\"])")
_ESCAPED = {"n": "\n", "t": "\t", "r": "\r"}
_TAGS = re.compile(r"<\|box_(?:start|end)\|>|</?(?:point|bbox)>")
# Integers separated by commas or spaces, optionally in brackets: `(5,3)` or `5 3`.
_NUMBERS = re.compile(r"[(\[]?\s*(\d{1,6}(?:(?:\s*,\s*|\s+)\d{1,6})*)\s*[)\]]?")


def parse_response(text: str, coords: CoordinateMap) -> Response:
    """Parses a response; raises `ParseError` on a missing or invalid action."""
    action = _ACTION.search(text) or re.search("Action:", text)
    if action is None:
        raise ParseError(f"no line begins with 'Action:' in {reprlib.repr(text)}")
    thought = text[: action.start()].strip().removeprefix("Thought:").strip()
    body = text.rstrip()
    position = action.end()
    gestures = []
    # The index in `gestures` of each `press`, which a later release makes a `KeyDown`.
    pressed: dict[g.Chord, int] = {}
    while position < len(body):
        name, arguments, position = _parse_call(body, position)
        gesture = _to_gesture(name, arguments, coords)
        match gesture:
            case g.Press(keys) if name == "press":
                pressed[keys] = len(gestures)
            case g.KeyUp(keys) if keys in pressed:
                gestures[pressed.pop(keys)] = g.KeyDown(keys)
        gestures.append(gesture)
    return Response(tuple(gestures), thought)


def format_response(response: Response, coords: CoordinateMap) -> str:
    """Formats a response; raises ValueError on an unsupported gesture."""
    actions = "\n\n".join(_to_call(gesture, coords) for gesture in response.gestures)
    thought = f"Thought: {response.thought}\n" if response.thought else ""
    return f"{thought}Action: {actions}"


def _parse_call(text: str, position: int) -> tuple[str, dict[str, str], int]:
    """Parses the next action; returns its name, arguments and end position."""
    head = _NAME.match(text, position)
    if head is None:
        raise ParseError(f"{reprlib.repr(text[position:].strip())} is not an action")
    name = head[1]
    position = head.end()
    if name not in SCHEMA:
        hint = suggest_name(name, SCHEMA)
        raise ParseError(f"unknown action {reprlib.repr(name)}{hint}")
    arguments: dict[str, str] = {}
    while keyword := _KEYWORD.match(text, position):
        value = _STRINGS[text[keyword.end()]].match(text, keyword.end())
        if value is None:
            raise ParseError(f"the {keyword[1]} of {name} has no closing quote")
        key = _ALIASES.get(keyword[1], keyword[1])
        if key in arguments or key not in SCHEMA[name]:
            raise ParseError(
                f"unknown or repeated argument {reprlib.repr(keyword[1])} in {name}"
            )
        arguments[key] = _ESCAPE.sub(lambda m: _ESCAPED.get(m[1], m[1]), value[1])
        position = value.end()
    if text[position : position + 1] != ")":
        rest = reprlib.repr(text[position:])
        raise ParseError(f"{name} does not end with ')' but {rest}")
    for key in SCHEMA[name]:
        if key not in arguments and (name, key) not in _OPTIONAL:
            raise ParseError(f"{name} is missing the argument {key}")
    return name, arguments, position + 1


def _to_gesture(name: str, args: dict[str, str], coords: CoordinateMap) -> g.Gesture:
    box = args.get("start_box")
    at = None if box is None else _parse_point(box, coords)
    text = normalize_typed_text(args.get("content", ""))
    match name:
        case "hover" if at:
            return g.Move(at)
        case "drag" | "select" if at:
            return g.Drag((at, _parse_point(args["end_box"], coords)))
        case _ if name in _KEY_GESTURES:
            keys = merge_keys(args["key"].split())
            if not keys:
                raise ParseError(f"{name} has no key")
            return _KEY_GESTURES[name](keys)
        case "type":
            return g.Type(text)
        case "scroll":
            direction = args["direction"].strip().lower()
            if direction not in _DIRECTIONS:
                raise ParseError(f"unknown scroll direction {reprlib.repr(direction)}")
            down, right = _DIRECTIONS[direction]
            return g.Scroll(at, down * SCROLL_NOTCHES, right * SCROLL_NOTCHES)
        case "wait":
            return g.Wait(WAIT_SECONDS)
        case "finished":
            return g.Done(text)
        case "call_user":
            return g.Ask(text)
        case _:  # click, left_single, left_double or right_single
            button = "right" if name == "right_single" else "left"
            return g.Click(at, button, 2 if name == "left_double" else 1)


def _parse_point(text: str, coords: CoordinateMap) -> g.Point:
    match = _NUMBERS.fullmatch(_TAGS.sub(" ", text).strip())
    numbers = [int(number) for number in re.findall(r"\d+", match[1])] if match else []
    if len(numbers) not in (2, 4):
        raise ParseError(f"{reprlib.repr(text)} must be '(x,y)' with integers")
    x, y = numbers[:2]
    if len(numbers) == 4:
        x, y = (x + numbers[2]) // 2, (y + numbers[3]) // 2
    return coords.to_screen(x, y)


def _to_call(gesture: g.Gesture, coords: CoordinateMap) -> str:
    def box(point: g.Point) -> str:
        x, y = coords.to_model(point)
        return f"'<|box_start|>({x},{y})<|box_end|>'"

    match gesture:
        case g.Click(g.Point() as at, "left", 1, ()):
            return f"click(start_box={box(at)})"
        case g.Click(g.Point() as at, "left", 2, ()):
            return f"left_double(start_box={box(at)})"
        case g.Click(g.Point() as at, "right", 1, ()):
            return f"right_single(start_box={box(at)})"
        case g.Move(at):
            return f"hover(start_box={box(at)})"
        case g.Drag((start, end), "left", ()):
            return f"drag(start_box={box(start)}, end_box={box(end)})"
        case g.Press(keys, 1, 0) | g.KeyDown(keys) | g.KeyUp(keys):
            name = next(x for x, kind in _KEY_GESTURES.items() if kind is type(gesture))
            return f"{name}(key={_quote(' '.join(map(to_common_name, keys)))})"
        case g.Type(text):
            return f"type(content={_quote(text)})"
        case g.Scroll(at, down, right, ()):
            vector = down / SCROLL_NOTCHES, right / SCROLL_NOTCHES
            for direction, unit in _DIRECTIONS.items():
                if vector == unit:
                    origin = f"start_box={box(at)}, " if at else ""
                    return f"scroll({origin}direction='{direction}')"
        case g.Wait(seconds) if seconds == WAIT_SECONDS:
            return "wait()"
        case g.Done(answer, True):
            return f"finished(content={_quote(answer)})" if answer else "finished()"
        case g.Ask(text):
            return f"call_user(content={_quote(text)})" if text else "call_user()"
    raise ValueError(f"UI-TARS cannot express {gesture}")


def _quote(text: str) -> str:
    escapes = {"\\": r"\\", "'": r"\'", "\n": r"\n", "\t": r"\t"}
    for character, escaped in escapes.items():
        text = text.replace(character, escaped)
    return f"'{text}'"
