"""An adapter from OSWorld (arXiv 2404.07972) to the spaces of `api`."""

import importlib
import io
import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.envs.base import GestureEnv
from jaxlab.rl.envs.desktop.pyautogui_code import to_pyautogui
from jaxlab.rl.envs.gestures import Gesture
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
