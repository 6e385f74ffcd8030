"""An adapter from OSWorld (arXiv 2404.07972) to the spaces of `api`."""

import importlib
import io
import shutil
import tempfile
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.envs.api import AnyText, Crash
from jaxlab.rl.envs.base import GestureEnv, ImageGesture, make_observation
from jaxlab.rl.envs.bridge.remote import Remote
from jaxlab.rl.envs.desktop.osworld_tasks import load_task
from jaxlab.rl.envs.desktop.pyautogui_code import to_commands
from jaxlab.rl.envs.gestures import Done, Gesture, list_gestures
from jaxlab.rl.envs.vocabulary import sanitize_instruction

STEP_LIMIT = 15
"""Default step limit, as in OSWorld's results table."""


class OSWorldEnv(GestureEnv):
    """Runs OSWorld's own `DesktopEnv`, sending it gestures as pyautogui calls.

    The id `jaxlab/OSWorld-v0` creates it with the benchmark's resolution and waits. The
    virtual machine starts at the first reset. OSWorld's evaluator runs when the agent
    ends the episode or reaches the step limit. The seed has no effect, since each task
    has one initial state.

    Args:
        task: path of the task's JSON file; `reset(options={"task": ...})` changes it.
        size: height and width in pixels to which screenshots are resized.
        max_steps: steps before an episode is truncated; None: 15.
        render_mode: "rgb_array" or None.
        python: the interpreter that has `desktop-env`; None: this one.
        timeout: with `python`, the seconds that a call of OSWorld may take.
        boot_seconds: wait between a task's setup and its first screenshot.
        pause_seconds: wait between an action and the next screenshot.
        settle_seconds: wait between the last action and the evaluator.
        fail_at_limit: an agent that has not finished at the step limit gives up, as
            OSWorld's UI-TARS agent and DART-GUI do. An infeasible task then scores 1,
            and any other 0. False: the state after its last action is scored.
        cache_dir: a cache of OSWorld with files that need not be downloaded again. It
            is only read: each episode works on a copy of its task's files.
        **kwargs: passed to OSWorld's `DesktopEnv`, such as `provider_name="docker"`.

    Raises:
        UserError: if OSWorld is not installed, or the task file is invalid.
    """

    reads_at_limit = True
    """See `api.score_episode`."""

    def __init__(
        self,
        task: str,
        *,
        size: tuple[int, int] = (540, 960),
        max_steps: int | None = None,
        render_mode: str | None = None,
        python: str | None = None,
        timeout: int | float = 900,
        boot_seconds: int | float = 0,
        pause_seconds: int | float = 2,
        settle_seconds: int | float = 0,
        fail_at_limit: bool = False,
        cache_dir: str | Path = "cache",
        **kwargs: Any,
    ) -> None:
        super().__init__(task, max_steps, render_mode, size)
        self.observation_space["text"] = AnyText()  # pyright: ignore
        load_task(task)
        # OSWorld writes a task's inputs and the machine's results to fixed names in its
        # cache, so machines that shared one would read each other's files.
        self._own_cache = Path(tempfile.gettempdir(), f"jaxlab-osworld-{uuid4().hex}")
        self._shared_cache = Path(cache_dir)
        options = {
            "action_space": "pyautogui",
            "require_a11y_tree": False,
            "cache_dir": str(self._own_cache),
            **kwargs,
        }
        if python is None:
            self._create = partial(_import_osworld(), **options)
        else:
            name = "desktop_env.desktop_env:DesktopEnv"
            self._create = partial(Remote, python, name, options, float(timeout))
        self._inner: Any = None
        self._screen_size = size
        self._boot_seconds = boot_seconds
        self._pause_seconds = pause_seconds
        self._settle_seconds = settle_seconds
        self._fail_at_limit = fail_at_limit

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Restarts the task."""
        super().reset(seed=seed)
        self.task = (options or {}).get("task", self.task)
        config = load_task(self.task)
        self._start_episode(seed)
        self.text = config["instruction"]
        self._renew_cache(config["id"])
        if self._inner is None:
            self._inner = self._start_machine()
        observation = self._call("reset", task_config=config)
        if self._boot_seconds:
            time.sleep(self._boot_seconds)
            observation = self._call("_get_obs")  # as OSWorld's own runner does
        self._update_observation(observation)
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any] | Gesture | ImageGesture
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an element of the action space or a gesture; raises like `PixEnv`."""
        height, width = self._screen_size
        gesture, clipped = self._to_gesture(action, width, height)
        self._count_step()
        limit = self.max_steps or STEP_LIMIT
        is_last_step = self.actions >= limit
        finishes = isinstance(list_gestures(gesture)[-1], Done)
        is_truncated = isinstance(action, Mapping) and action.get("at_limit", False)
        is_out_of_steps = is_truncated or (is_last_step and not finishes)
        if self._fail_at_limit and is_out_of_steps:
            gesture = Done(success=False)

        *earlier, last = to_commands(gesture)
        for command in earlier:
            self._call("step", command, self._pause_seconds)
        observation, _, done, _ = self._call("step", last, self._pause_seconds)
        self._update_observation(observation)
        if done or is_last_step:
            time.sleep(self._settle_seconds)
            self.raw_reward = self.judge()
        return self._finish_step(done or self.raw_reward > 0, limit, clipped)

    def judge(self) -> float:
        """Returns OSWorld's score for the current state, in [0, 1]."""
        return float(self._call("evaluate"))

    def close(self) -> None:
        """Stops the virtual machine, and deletes the episode's files."""
        try:
            if self._inner is not None:
                self._inner.close()
        finally:
            shutil.rmtree(self._own_cache, ignore_errors=True)

    def abort(self) -> None:
        """Interrupts a hung call of OSWorld in another Python, from another thread."""
        if isinstance(self._inner, Remote):
            self._inner.close()

    def _renew_cache(self, task_id: str) -> None:
        """Replaces the last episode's files by a copy of the task's cached ones."""
        if self._own_cache.exists():
            shutil.rmtree(self._own_cache)
        self._own_cache.mkdir(mode=0o700)
        downloads = self._shared_cache / task_id
        if downloads.is_dir():
            shutil.copytree(downloads, self._own_cache / task_id)

    def _start_machine(self) -> Any:
        try:
            return self._create()
        except TypeError as error:
            raise UserError(f"{error}; check envs.arguments") from error

    def _call(self, method: str, *args: object, **kwargs: object) -> Any:
        if isinstance(self._inner, Remote):
            return self._inner.call(method, *args, **kwargs)
        return getattr(self._inner, method)(*args, **kwargs)

    def _observation(self) -> dict[str, Any]:
        # The small policies' word ids cover only ASCII; a tokenizer reads the text.
        ascii_text = sanitize_instruction(self.text)
        observation = make_observation(self._image, ascii_text, self.words)
        return observation | {"text": self.text}

    def _update_observation(self, observation: Mapping[str, Any]) -> None:
        from PIL import Image

        if observation["screenshot"] is None:
            raise Crash("OSWorld's virtual machine returned no screenshot")
        with Image.open(io.BytesIO(observation["screenshot"])) as screen:
            self._screen_size = screen.height, screen.width
            size = self.width, self.height
            resized = screen.convert("RGB").resize(size, Image.Resampling.BOX)
            self._image = np.array(resized)


def _import_osworld() -> Callable[..., Any]:
    try:
        return importlib.import_module("desktop_env.desktop_env").DesktopEnv
    except ImportError as error:
        raise UserError(
            f"OSWorld is missing ({error}): pip install desktop-env in a virtual "
            "environment of its own, and set envs.python to that"
        ) from None
