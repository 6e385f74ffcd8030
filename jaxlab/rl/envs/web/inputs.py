"""Mouse and key events as CDP commands, which a page cannot tell from a user's."""

import sys
from collections.abc import Mapping
from typing import Any

from jaxlab.rl.envs.web.connection import Command

_KEY_EVENT = "Input.dispatchKeyEvent"
_SHORTCUT_MODIFIER = 4 if sys.platform == "darwin" else 2  # Meta, Control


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


def make_key_press(name: str, code: int, text: str) -> list[Command]:
    """Returns the events of a key with a DOM name and a code, which types `text`."""
    key: dict[str, Any] = {"key": name, "windowsVirtualKeyCode": code}
    if len(name) > 1:
        key["code"] = name
    down = {**key, "type": "keyDown" if text else "rawKeyDown"}
    if text:
        down["text"] = text
    return [(_KEY_EVENT, down), (_KEY_EVENT, {**key, "type": "keyUp"})]


def to_commands(prepared: Mapping[str, Any] | None) -> list[Command]:
    """Returns the events for a result of `jaxlabPage.prepare`; see page/act.js."""
    if not prepared:
        return []
    if "point" in prepared:
        return make_clicks(
            tuple(map(float, prepared["point"])), min(prepared["clicks"], 2)
        )
    if "key" in prepared:
        return make_key_press("Enter", 13, "\r")
    select_all = _make_select_all() if prepared["selectAll"] else []
    return select_all + _make_typing(prepared["text"])


def _make_select_all() -> list[Command]:
    shortcut = {"code": "KeyA", "modifiers": _SHORTCUT_MODIFIER}
    (_, down), (_, up) = make_key_press("a", ord("A"), "")
    return [
        (_KEY_EVENT, {**down, **shortcut, "commands": ["selectAll"]}),
        (_KEY_EVENT, {**up, **shortcut}),
    ]


def _make_typing(text: str) -> list[Command]:
    """Inserts a text at once, but for a last key press, which wakes key listeners."""
    last = text[-1:]
    has_key = last.isascii() and last.isalnum()
    events = [("Input.insertText", {"text": text[:-1]})] if text[:-1] else []
    return [*events, *make_key_press(last, ord(last.upper()) if has_key else 0, last)]
