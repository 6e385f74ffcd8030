"""An adapter from OSWorld (arXiv 2404.07972) to the spaces of `api`."""

import importlib
import io
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.envs.base import GestureEnv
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
from jaxlab.rl.envs.vocabulary import sanitize_instruction
from jaxlab.system.files import normalize_path

STEP_LIMIT = 15
"""Default step limit, as in OSWorld's results table."""


class OSWorldEnv(GestureEnv):
    """Runs OSWorld's own `DesktopEnv`, sending it gestures as pyautogui calls.

    OSWorld's evaluator runs when the agent ends the episode or reaches the step limit.
    The seed has no effect, since each task has one initial state.

    Args:
        task: path of the task's JSON file; `reset(options={"task": ...})` changes it.
        size: height and width in pixels to which screenshots are resized.
        max_steps: steps before an episode is truncated; None: 15.
        render_mode: "rgb_array" or None.
        **kwargs: passed to OSWorld's `DesktopEnv`, such as `provider_name="docker"`.

    Raises:
        UserError: if OSWorld is not installed, or the task file is invalid.
    """

    def __init__(
        self,
        task: str,
        *,
        size: tuple[int, int] = (540, 960),
        max_steps: int | None = None,
        render_mode: str | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(task, max_steps, render_mode, size)
        _load_task(task)
        options = {"action_space": "pyautogui", "require_a11y_tree": False} | kwargs
        self._inner = _import_osworld()(**options)
        self._screen_size = size

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Restarts the task."""
        super().reset(seed=seed)
        self.task = (options or {}).get("task", self.task)
        config = _load_task(self.task)
        self._start_episode(seed)
        self.text = sanitize_instruction(config["instruction"])
        self._update_observation(self._inner.reset(task_config=config))
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any] | Gesture
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an element of the action space or a gesture; raises like `PixEnv`."""
        height, width = self._screen_size
        gesture, clipped = self._to_gesture(action, width, height)
        observation, _, done, _ = self._inner.step(to_pyautogui(gesture))
        self._update_observation(observation)
        limit = self.max_steps or STEP_LIMIT
        if done or self.actions >= limit:
            self.raw_reward = self.judge()
        return self._finish_step(done or self.raw_reward > 0, limit, clipped)

    def judge(self) -> float:
        """Returns OSWorld's score for the current state, in [0, 1]."""
        return float(self._inner.evaluate())

    def close(self) -> None:
        """Stops the virtual machine."""
        self._inner.close()

    def _update_observation(self, observation: Mapping[str, Any]) -> None:
        from PIL import Image

        with Image.open(io.BytesIO(observation["screenshot"])) as screen:
            self._screen_size = screen.height, screen.width
            size = self.width, self.height
            resized = screen.convert("RGB").resize(size, Image.Resampling.BOX)
            self._image = np.array(resized)


def _load_task(task: str) -> dict[str, Any]:
    try:
        config = json.loads(normalize_path(task).read_text())
    except (OSError, ValueError) as error:
        raise UserError(f"cannot read the OSWorld task {task!r}: {error}") from None
    if not isinstance(config, dict) or "instruction" not in config:
        raise UserError(f"{task} is not an OSWorld task: it has no instruction")
    return config


def _import_osworld() -> Callable[..., Any]:
    try:
        return importlib.import_module("desktop_env.desktop_env").DesktopEnv
    except ImportError as error:
        raise UserError(
            f"OSWorld is missing ({error}): pip install desktop-env"
        ) from None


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
