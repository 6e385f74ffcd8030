"""Mouse and key events as CDP commands, which a page cannot tell from a user's."""

import string
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from jaxlab.rl.envs.web.connection import Command

_KEY_EVENT = "Input.dispatchKeyEvent"
_SHORTCUT_MODIFIER = 4 if sys.platform == "darwin" else 2  # Meta, Control
_PROCEED_JS = "jaxlabPage.proceed()"
_MAX_INPUTS = 2**14
"""More than an instruction has characters; it ends a page's endless series."""
_NAMED_KEYS = {
    "Backspace": 8,
    "Tab": 9,
    "Enter": 13,
    "Escape": 27,
    "ArrowLeft": 37,
    "ArrowUp": 38,
    "ArrowRight": 39,
    "ArrowDown": 40,
    "Delete": 46,
}
_US_LAYOUT = {
    **{x.lower() + x: (f"Key{x}", ord(x)) for x in string.ascii_uppercase},
    **{f"{i}{x}": (f"Digit{i}", ord("0") + i) for i, x in enumerate(")!@#$%^&*(")},
    " ": ("Space", 32),
    ";:": ("Semicolon", 186),
    "=+": ("Equal", 187),
    ",<": ("Comma", 188),
    "-_": ("Minus", 189),
    ".>": ("Period", 190),
    "/?": ("Slash", 191),
    "`~": ("Backquote", 192),
    "[{": ("BracketLeft", 219),
    "\\|": ("Backslash", 220),
    "]}": ("BracketRight", 221),
    "'\"": ("Quote", 222),
}
"""The DOM's `code` and `keyCode` of each key, by the characters that it types."""
_CHARACTER_KEYS = {x: key for characters, key in _US_LAYOUT.items() for x in characters}


def make_mouse_event(kind: str, at: tuple[float, ...], **params: object) -> Command:
    """Returns a mouse event, such as "mouseMoved", at a point in pixels."""
    return "Input.dispatchMouseEvent", {"type": kind, "x": at[0], "y": at[1], **params}


def make_button_event(kind: str, at: tuple[float, ...], count: int) -> Command:
    """Returns the `count`th "mousePressed" or "mouseReleased" of the left button."""
    buttons = int(kind == "mousePressed")
    return make_mouse_event(kind, at, button="left", buttons=buttons, clickCount=count)


def make_clicks(at: tuple[float, ...], clicks: int) -> list[Command]:
    """Returns the events that move the mouse to a point, and click 0, 1 or 2 times."""
    events = [make_mouse_event("mouseMoved", at)]
    for count in range(1, clicks + 1):
        events.append(make_button_event("mousePressed", at, count))
        events.append(make_button_event("mouseReleased", at, count))
    return events


def make_key_presses(keys: Iterable[str]) -> list[Command]:
    """Returns the events of keys, each a character or a DOM name such as "Enter"."""
    events = []
    for key in keys:
        if key in _NAMED_KEYS:
            code, number = key, _NAMED_KEYS[key]
            text = "\r" if key == "Enter" else ""
        else:
            code, number = _CHARACTER_KEYS.get(key, ("", 0))
            text = key
        params = {"key": key, "code": code, "windowsVirtualKeyCode": number}
        down = "keyDown" if text else "rawKeyDown"
        events.append((_KEY_EVENT, {**params, "type": down, "text": text}))
        events.append((_KEY_EVENT, {**params, "type": "keyUp"}))
    return events


def generate_events(
    script: str, evaluate: Callable[[str], Any]
) -> Iterator[list[Command]]:
    """Yields the events of an action by element in batches; see page/act.js.

    Send each batch before taking the next, which depends on the page's reply.

    Args:
        script: the call of `jaxlabPage.prepare`.
        evaluate: returns the awaited value of a JavaScript expression in the page.
    """
    for _ in range(_MAX_INPUTS):
        prepared = evaluate(script)
        if not prepared:
            return
        yield _to_commands(prepared)
        if prepared.get("isLast"):
            return
        script = _PROCEED_JS


def _to_commands(prepared: Mapping[str, Any]) -> list[Command]:
    if "point" in prepared:
        point = tuple(map(float, prepared["point"]))
        return make_clicks(point, min(prepared["clicks"], 2))
    if "keys" in prepared:
        return make_key_presses(prepared["keys"])
    if "text" in prepared:
        return _make_insertion(prepared["text"])
    return _make_select_all()


def _make_insertion(text: str) -> list[Command]:
    """Returns the events that insert a text at once, and then wake key listeners."""
    # The key types nothing. The text's last one could close a bracket or a tag.
    kinds = "rawKeyDown", "char", "keyUp"
    press = [(_KEY_EVENT, {"type": kind, "key": "Unidentified"}) for kind in kinds]
    return [("Input.insertText", {"text": text}), *press]


def _make_select_all() -> list[Command]:
    (_, down), (_, up) = make_key_presses("a")
    shortcut = {"modifiers": _SHORTCUT_MODIFIER}
    command = {"type": "rawKeyDown", "text": "", "commands": ["selectAll"]}
    return [
        (_KEY_EVENT, {**down, **shortcut, **command}),
        (_KEY_EVENT, {**up, **shortcut}),
    ]
