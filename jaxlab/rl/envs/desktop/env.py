"""An environment of real X11 applications, scored by the files that they write."""

import time
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Any

import numpy as np

from jaxlab.rl.envs.api import Crash, check_reset_options
from jaxlab.rl.envs.base import GestureEnv
from jaxlab.rl.envs.desktop import display
from jaxlab.rl.envs.desktop.display import Display
from jaxlab.rl.envs.desktop.tasks import PROGRAMS, STEP_LIMIT, read_files, sample_scene
from jaxlab.rl.envs.gestures import Gesture, ends_episode

_HEIGHT = 480
_WIDTH = 640
_FINAL_WAIT_S = 0.5
"""Time that a program gets to write its files after an episode's last action."""
_SETTINGS = {
    ".config/gtk-3.0/settings.ini": "[Settings]\ngtk-cursor-blink=0\n"
    "gtk-enable-animations=0\n",
    ".config/xfe/xferc": "[OPTIONS]\nroot_warn=0\npanel_view=1\n",
}
"""Config files that disable blinking, animations and start-up prompts."""


class DesktopEnv(GestureEnv):
    """Editor, terminal, file manager and spreadsheet tasks (`jaxlab/Desktop-v0`).

    `step` takes an element of the action space, or any gesture. The files are checked
    after every step, and the episode ends with reward 1 as soon as they match the
    instruction, so truncation never loses a success. `info` has `task`, `seed`,
    `success`, `clipped` and `outcome` (solved, failed or limit; empty while running).

    Args:
        task: a key of `DESKTOP_TASKS`; `reset(options={"task": ...})` changes it
            permanently.
        max_steps: steps before an episode is truncated; None: 40.
        render_mode: "rgb_array" (the full-resolution screen) or None.
        scale: factor by which observations are downsampled: 1, 2 or 4.

    Raises:
        UserError: if a program is missing; the message explains how to install it.
    """

    def __init__(
        self,
        task: str = "editor-add",
        *,
        max_steps: int | None = None,
        render_mode: str | None = None,
        scale: int = 1,
    ) -> None:
        if scale not in (1, 2, 4):
            raise ValueError(f"scale {scale} must be 1, 2 or 4")
        size = (_HEIGHT // scale, _WIDTH // scale)
        super().__init__(task, max_steps, render_mode, size)
        if max_steps is not None and max_steps < 1:
            raise ValueError(f"max_steps {max_steps} must be at least 1")
        self.scene = sample_scene(task, 0)  # fail early on an unknown task
        display.require_programs(display.PACKAGES | PROGRAMS)
        self.scale = scale
        self._screen = np.zeros((_HEIGHT, _WIDTH, 3), np.uint8)
        self._display: Display | None = None

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts the episode for `seed`, or a random one if it is None.

        The option `shuffled` shows the instruction of `seed + 1` instead.

        Raises:
            Crash: if the program fails to start, even after a retry.
            ValueError: if the task is unknown, or an option is not task or shuffled.
        """
        super().reset(seed=seed)
        options = options or {}
        check_reset_options(options)
        task = options.get("task", self.task)
        sample_scene(task, 0)  # rejects an unknown task before any state changes
        self.task = task
        self._start_episode(seed)
        self.scene = sample_scene(task, self.seed)
        text_seed = self.seed + 1 if options.get("shuffled") else self.seed
        self.text = sample_scene(task, text_seed).text
        try:
            self._launch_task()
        except Crash:  # retry once, on a new display
            self._launch_task()
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any] | Gesture
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an element of the action space, or a gesture.

        Raises like `PixEnv.step`, ValueError for an invalid key, and `Crash` if the
        display dies or hangs; the episode is then lost.
        """
        gesture, clipped = self._to_gesture(action, _WIDTH, _HEIGHT)
        self._count_step()
        if self._display is None:
            raise Crash("the environment has no screen; reset")
        self._display.act(gesture)
        self._capture(self._display)
        limit = self.max_steps or STEP_LIMIT
        ended = ends_episode(gesture)
        is_last = ended or self.actions >= limit
        solved = self.judge(_FINAL_WAIT_S if is_last else 0.0)
        self.raw_reward = float(solved)
        return self._finish_step(solved or ended, limit, clipped)

    def judge(self, patience: float = 0.0) -> bool:
        """Returns whether the task is solved; may also be called after the episode.

        Waits up to `patience` seconds for the program to write its files.
        """
        deadline = time.monotonic() + patience
        while self._display is not None:
            if self.scene.solved(read_files(self._home(self._display))):
                return True
            if time.monotonic() >= deadline:
                break
            time.sleep(0.02)
        return False

    def oracle_action(self, rng: Random | None = None) -> dict[str, Any] | None:
        """Returns the next action of the open-loop expert plan; `rng` is unused."""
        plan = self.scene.plan
        if self.outcome or self.actions >= len(plan):
            return None
        return plan[self.actions].to_dict()

    def render(self) -> Any:
        """Returns the screen as uint8 [480, 640, 3]."""
        return self._screen.copy() if self.render_mode else None

    def abort(self) -> None:
        """Closes the display from another thread; a blocked call raises `Crash`."""
        self.close()

    def close(self) -> None:
        """Closes the display and kills its programs."""
        self._close_display()
        self.outcome = self.outcome or "closed"

    def _close_display(self) -> None:
        display = self._display
        self._display = None
        if display is not None:
            display.close()

    def _home(self, display: Display) -> Path:
        return display.folder / "home"

    def _launch_task(self) -> None:
        """Starts the scene's program on a new display.

        The display is not reused, because its X server would keep the last episode's
        lock keys, held buttons, pointer position and any settings made by a program.
        """
        self._close_display()
        display = self._display = Display(_WIDTH, _HEIGHT)
        home = self._home(display)
        for name, text in (_SETTINGS | dict(self.scene.files)).items():
            (home / name).parent.mkdir(parents=True, exist_ok=True)
            (home / name).write_text(text or "")
        variables = {
            "HOME": str(home),
            "PATH": "/usr/bin:/bin",
            "LANG": "C.UTF-8",
            "PS1": "$ ",
            "NO_AT_BRIDGE": "1",
        }
        display.launch(self.scene.command.split(), variables, cwd=home)
        self._capture(display)

    def _capture(self, display: Display) -> None:
        self._screen = display.settle()
        factor = self.scale
        if factor == 1:
            self._image = self._screen
        else:
            blocks = self._screen.reshape(
                _HEIGHT // factor, factor, _WIDTH // factor, factor, 3
            )
            self._image = blocks.mean((1, 3)).astype(np.uint8)
