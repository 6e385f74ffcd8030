"""Formats gestures as the pyautogui code that OSWorld runs in its virtual machine."""

from collections.abc import Sequence

from jaxlab.rl.envs.gestures import (
    Ask,
    ButtonDown,
    ButtonUp,
    Click,
    Done,
    Drag,
    Gesture,
    Move,
    Point,
    Press,
    Scroll,
    Type,
    Wait,
)
from jaxlab.rl.envs.keysyms import to_common_name


def to_pyautogui(gesture: Gesture) -> str:
    """Formats a gesture as pyautogui code, or as OSWorld's DONE, FAIL or WAIT.

    Raises ValueError if pyautogui does not support the mouse button.
    """
    match gesture:
        case Done(_, success):
            return "DONE" if success else "FAIL"
        case Ask():
            return "FAIL"
        case Move(at):
            calls = [_format_call("moveTo", *at)]
        case Click(at, button, times, held):
            click = _format_button_call("click", at, button, clicks=times, interval=0.1)
            calls = _with_keys_held(held, [click])
        case ButtonDown(at, button):
            calls = [_format_button_call("mouseDown", at, button)]
        case ButtonUp(at, button):
            calls = [_format_button_call("mouseUp", at, button)]
        case Drag(path, button, held):
            calls = _with_keys_held(held, _drag_calls(path, button))
        case Scroll(at, down, right, held):
            calls = _with_keys_held(held, _scroll_calls(at, down, right))
        case Press(keys, times, seconds):
            pause = [f"time.sleep({seconds!r})"] if seconds else []
            calls = _with_keys_held(keys, pause) * times
        case Type(text):
            calls = [_format_call("typewrite", text)]
        case Wait(seconds):
            calls = [f"time.sleep({seconds!r})"]
        case _:
            return "WAIT"
    return "; ".join(calls)


def _drag_calls(path: Sequence[Point], button: str) -> list[str]:
    calls = []
    if len(path) != 1:  # with a single point, the drag starts where the pointer is
        calls.append(_format_call("moveTo", *path[0]))
        path = path[1:]
    calls.append(_format_button_call("mouseDown", None, button))
    for point in path:
        calls.append(_format_call("moveTo", *point, duration=0.3))
    calls.append(_format_button_call("mouseUp", None, button))
    return calls


def _scroll_calls(at: Point | None, down: int, right: int) -> list[str]:
    calls = []
    if at is not None:
        calls.append(_format_call("moveTo", *at))
    if down:
        calls.append(_format_call("scroll", -down))  # positive is up in pyautogui
    if right:
        calls.append(_format_call("hscroll", right))
    return calls


def _with_keys_held(keys: Sequence[str], calls: list[str]) -> list[str]:
    names = [to_common_name(key) for key in keys]
    presses = [_format_call("keyDown", name) for name in names]
    releases = [_format_call("keyUp", name) for name in reversed(names)]
    return presses + calls + releases


def _format_button_call(
    function: str, at: Point | None, button: str, **kwargs: object
) -> str:
    """Formats a call that uses a mouse button, at the pointer if `at` is None."""
    if button in ("back", "forward"):
        raise ValueError(f"OSWorld has no button {button!r}; use left, middle or right")
    position = at or ()
    return _format_call(function, *position, **kwargs, button=button)


def _format_call(function: str, *args: object, **kwargs: object) -> str:
    """Formats a call of a pyautogui function as Python."""
    arguments = [repr(arg) for arg in args]
    arguments += [f"{name}={value!r}" for name, value in kwargs.items()]
    return f"pyautogui.{function}({', '.join(arguments)})"
