"""Formats gestures as the pyautogui code that OSWorld runs in its virtual machine.

On X11, pyautogui types `>` for `<`, and skips every key that its table lacks, such as
all characters beyond ASCII. So `<` is sent as Shift and comma, as OSWorld does, and the
missing keys are bound to spare keycodes. Pasting them, as UI-TARS does, would overwrite
the clipboard and fail in a terminal.
"""

import re
from collections.abc import Sequence

from jaxlab.rl.envs.gestures import (
    Ask,
    ButtonDown,
    ButtonUp,
    Click,
    Done,
    Drag,
    Gesture,
    KeyDown,
    KeyUp,
    Look,
    Move,
    Point,
    Press,
    Scroll,
    Series,
    Type,
    Wait,
    list_gestures,
)
from jaxlab.rl.envs.keysyms import to_common_name

SERIES_PAUSE_S = 1.0
"""The pause between the actions of one response, as in UI-TARS."""
KEY_INTERVAL_S = 0.02
_KEY_NAMES = {
    "less": "shift ,",
    "ISO_Left_Tab": "shift tab",
    "Control_R": "ctrlright",
    "Shift_R": "shiftright",
    "Alt_R": "altright",
    "ISO_Level3_Shift": "altright",
    "Meta_L": "alt",
    "Meta_R": "altright",
    "Super_R": "winright",
    "Hyper_L": "win",
    "Hyper_R": "winright",
    "Menu": "apps",
    "Break": "ctrl pause",
    "KP_Add": "add",
    "KP_Subtract": "subtract",
    "KP_Multiply": "multiply",
    "KP_Divide": "divide",
    "KP_Decimal": "decimal",
} | {f"KP_{digit}": f"num{digit}" for digit in range(10)}
"""pyautogui's keys for the keysyms whose common name it lacks or mistypes."""
_KEYSYM_CODES = {
    "KP_Enter": 0xFF8D,
    "XF86AudioLowerVolume": 0x1008FF11,
    "XF86AudioMute": 0x1008FF12,
    "XF86AudioRaiseVolume": 0x1008FF13,
    "XF86AudioPlay": 0x1008FF14,
    "XF86Back": 0x1008FF26,
    "XF86Forward": 0x1008FF27,
}
"""X11's numbers of the named keysyms for which pyautogui has no key."""
_DEFINE_BIND = """
import itertools, Xlib.display
x11 = Xlib.display.Display()
first = x11.display.info.min_keycode + 1
rows = x11.get_keyboard_mapping(first, x11.display.info.max_keycode + 1 - first)
symbols = {code: row[0] for code, row in enumerate(rows, first)}
spare = itertools.cycle(
    code for code, row in enumerate(rows, first)
    if not any(row) or row[0] in range(160, 256) or row[0] >> 24 == 1
)
def bind(name, symbol):
    code = next((code for code in symbols if symbols[code] == symbol), None)
    if code is None:
        code = next(spare)
        symbols[code] = symbol
        x11.change_keyboard_mapping(code, [(symbol, symbol)])
        x11.sync()
        time.sleep(0.1)
    pyautogui.platformModule.keyboardMapping[name] = code
"""
"""Defines `bind`, which adds a key to pyautogui's table. Spare keycodes are unused or
hold an earlier character. They take turns, since a program may read a key late."""


def to_commands(gesture: Gesture) -> list[str]:
    """Returns the commands for OSWorld's `step` that perform a gesture.

    There are two if a `Series` ends the episode, since DONE and FAIL are not code.
    """
    *earlier, last = list_gestures(gesture)
    if earlier and isinstance(last, Done | Ask):
        return [to_pyautogui(Series(tuple(earlier))), to_pyautogui(last)]
    return [to_pyautogui(gesture)]


def to_pyautogui(gesture: Gesture) -> str:
    """Formats a gesture as pyautogui code, or as OSWorld's DONE, FAIL or WAIT.

    Raises ValueError if pyautogui does not support the mouse button, or the gesture
    needs `to_commands`.
    """
    match gesture:
        case Done(_, success):
            return "DONE" if success else "FAIL"
        case Ask():
            return "FAIL"
    calls = _list_calls(gesture)
    if any(call.startswith("bind(") for call in calls):
        # OSWorld appends the code to a line of imports, where no `def` can follow.
        calls.insert(0, f"exec({_DEFINE_BIND!r})")
    return "; ".join(calls) or "WAIT"


def _list_calls(gesture: Gesture) -> list[str]:
    match gesture:
        case Series(gestures):
            calls = _list_calls(gestures[0])
            for part in gestures[1:]:
                calls += _list_calls(Wait(SERIES_PAUSE_S)) + _list_calls(part)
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
        case KeyDown(keys):
            calls = _key_calls("keyDown", keys)
        case KeyUp(keys):
            calls = _key_calls("keyUp", keys[::-1])
        case Type(text):
            calls = _typing_calls(text)
        case Wait(seconds):
            calls = [f"time.sleep({seconds!r})"]
        case Look():
            calls = []
        case _:
            raise ValueError(f"pyautogui has no code for {gesture}")
    return calls


def _typing_calls(text: str) -> list[str]:
    calls = []
    for plain, other in re.findall(r"([\t\n\r -;=-~]+)|(.)", text):
        if plain:
            # OSWorld rewrites the calls of `typewrite`, but not those of this alias.
            calls.append(_format_call("write", plain, interval=KEY_INTERVAL_S))
        elif other == "<":
            calls.append(_format_call("hotkey", "shift", ","))
        else:
            calls.append(f"bind('character', {_to_keysym_code(ord(other))})")
            calls.append(_format_call("press", "character"))
    return calls


def _to_keysym_code(code_point: int) -> int:
    """Returns X11's number for a character; those of Latin-1 keep their own."""
    return code_point if code_point < 0x100 else 0x1000000 + code_point


def _key_calls(function: str, keys: Sequence[str]) -> list[str]:
    """Returns a call of keyDown or keyUp for each key."""
    calls = []
    for key in keys:
        names = _KEY_NAMES.get(key, to_common_name(key))
        if key in _KEYSYM_CODES:
            calls.append(f"bind({names!r}, {_KEYSYM_CODES[key]})")
        elif re.fullmatch("U[0-9A-F]{4,6}", key):
            calls.append(f"bind({names!r}, {_to_keysym_code(int(key[1:], 16))})")
        calls += [_format_call(function, name) for name in names.split()]
    return calls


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
    return _key_calls("keyDown", keys) + calls + _key_calls("keyUp", keys[::-1])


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
