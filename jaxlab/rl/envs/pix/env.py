"""Pix: a built-in GUI environment that needs no browser and runs thousands of steps/s.

An episode is a deterministic function of task and seed. It ends when a submit widget is
pressed (`Kind.DONE` if there is none). The reward is 1 if that is the right widget, all
subgoals are met and nothing else has changed; otherwise 0.

`start_episode`, `step_episode` and `next_action` are the same without gymnasium.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from random import Random
from typing import Any

import gymnasium
import numpy as np

from jaxlab.errors import suggest_name
from jaxlab.rl.envs.api import (
    ARGUMENTS,
    Action,
    action_space,
    check_reset_options,
    encode_instruction,
    extract_fields,
    observation_space,
    parse_action,
    vocabulary_ids,
)
from jaxlab.rl.envs.pix.expert import plan_next_action
from jaxlab.rl.envs.pix.render import describe_screen, draw_screen, upscale_frame
from jaxlab.rl.envs.pix.tasks import (
    INSTRUCTION_CHARACTERS,
    INSTRUCTION_WORDS,
    TASKS,
    VOCABULARY,
    Goal,
    SetValue,
    ViewContent,
)
from jaxlab.rl.envs.pix.widgets import (
    BUTTON_TYPES,
    SIZE,
    STATIC_TYPES,
    Screen,
    WidgetRef,
    apply_action,
)

_TOKEN_IDS = vocabulary_ids(VOCABULARY)


@dataclass(slots=True, eq=False)
class Episode:
    """The state of one episode; `step_episode` mutates it."""

    task: str
    seed: int
    screen: Screen
    goal: Goal
    """The goal that is scored."""
    instructed_goal: Goal
    """The goal that the instruction states; differs from `goal` if shuffled."""
    fields: tuple[str, ...]
    """The instruction's quoted strings."""
    ids: np.ndarray
    """The instruction's token ids, int32 [INSTRUCTION_WORDS]."""
    limit: int
    """Steps before the episode is truncated."""
    actions: int = 0
    outcome: str = ""
    """One of solved, failed and limit; empty while the episode is running."""


def start_episode(
    task: str, seed: int, *, shuffled: bool = False, limit: int | None = None
) -> Episode:
    """Starts an episode of a task of `TASKS`; raises ValueError if it is unknown.

    `seed` determines the layout and the goal, identically on all machines. `shuffled`
    shows the instruction of another goal sampled for the same layout, so a perfect
    policy succeeds at a rate of 1 / `Task.goals`. `limit` overrides the step limit.
    """
    if task not in TASKS:
        hint = suggest_name(task, TASKS) or "; one of " + ", ".join(TASKS)
        raise ValueError(f"no task {task!r} in jaxlab/Pix-v0{hint}")
    name = f"{task}/{seed}"
    generator = TASKS[task]
    layout_rng = Random(f"{name}/screen")
    scene = generator.build(layout_rng, Random(f"{name}/goal"))
    theme = layout_rng.randrange(4) if generator.level > 2 else 0
    screen = Screen(scene.pages, list(scene.stack), theme)
    instructed_goal = goal = _freeze_other_widgets(screen, scene.goal)
    if shuffled:
        other = generator.build(Random(f"{name}/screen"), Random(f"{name}/shuffled"))
        instructed_goal = _freeze_other_widgets(screen, other.goal)
    return Episode(
        task,
        seed,
        screen,
        goal,
        instructed_goal,
        extract_fields(instructed_goal.text),
        encode_instruction(instructed_goal.text, _TOKEN_IDS, INSTRUCTION_WORDS),
        generator.limit if limit is None else limit,
    )


def _freeze_other_widgets(screen: Screen, goal: Goal) -> Goal:
    """Adds subgoals that require all other widgets to keep their values."""
    named = {step.ref for step in goal.steps if isinstance(step, SetValue)}
    unchanged = [
        SetValue((page_index, index), widget.value)
        for page_index, page in enumerate(screen.pages)
        for index, widget in enumerate(page.widgets)
        if widget.type not in STATIC_TYPES
        and widget.type not in BUTTON_TYPES
        and not widget.unconstrained
        and (page_index, index) not in named
    ]
    return goal._replace(steps=(*goal.steps, *unchanged))


def step_episode(episode: Episode, action: Action) -> float:
    """Applies an action in place; returns 1.0 if it solves the task, else 0.0.

    Raises `gymnasium.error.ResetNeeded` if the episode is over.
    """
    if episode.outcome:
        raise gymnasium.error.ResetNeeded(
            f"episode {episode.task}/{episode.seed} is over ({episode.outcome}); reset"
        )
    episode.actions += 1
    ended_by = apply_action(episode.screen, action, episode.fields, VOCABULARY)
    if ended_by is not None:
        solved = _is_solved(episode.screen, episode.goal, ended_by)
        episode.outcome = "solved" if solved else "failed"
        return float(solved)
    if episode.actions >= episode.limit:
        episode.outcome = "limit"
    return 0.0


def _is_solved(screen: Screen, goal: Goal, ended_by: WidgetRef) -> bool:
    return ended_by == goal.press and all(
        isinstance(step, ViewContent)
        or screen.pages[step.ref[0]].widgets[step.ref[1]].value == step.value
        for step in goal.steps
    )


def next_action(episode: Episode, rng: Random | None = None) -> Action | None:
    """Returns the expert's action, or None if the episode is over or unsolvable.

    The expert works from any state. It first views all content that the task depends
    on, so its trajectories suit behavior cloning. It clicks at the center of a widget's
    central grid cell, or of a random one if `rng` is given.
    """
    if episode.outcome:
        return None
    return plan_next_action(episode.screen, episode.instructed_goal, _TOKEN_IDS, rng)


def render_episode(episode: Episode) -> np.ndarray:
    """Renders the screen into a new uint8 [64, 64, 3] array."""
    image = np.empty((SIZE, SIZE, 3), np.uint8)
    draw_screen(episode.screen, image)
    return image


class PixEnv(gymnasium.Env[dict[str, Any], dict[str, Any]]):
    """A small synthetic GUI with 19 tasks and a scripted expert (`jaxlab/Pix-v0`).

    `info` has `task`, `seed`, `success`, `clipped` (a coordinate was off screen) and
    `outcome` (solved, failed or limit; empty while the episode is running).

    Args:
        task: the task's name; `reset(options={"task": ...})` changes it permanently.
        max_steps: steps before an episode is truncated; None: the task's limit.
        shuffled: show the instruction of another goal; also an option of `reset`.
        render_mode: "rgb_array" (upscaled, with the instruction and the last pointer
            position), "ansi" (text) or None.

    Examples:
        >>> from jaxlab.rl.envs import PixEnv
        >>> env = PixEnv("click")
        >>> observation, info = env.reset(seed=7)
        >>> env.step(env.oracle_action())[1]
        1.0
    """

    metadata = {"render_modes": ["rgb_array", "ansi"], "render_fps": 4}
    vocabulary = VOCABULARY
    """Tokens by id, for instructions and `Kind.TYPE`."""
    episode: Episode

    def __init__(
        self,
        task: str = "click",
        *,
        max_steps: int | None = None,
        shuffled: bool = False,
        render_mode: str | None = None,
    ) -> None:
        if render_mode not in (None, *self.metadata["render_modes"]):
            raise ValueError(f"render_mode {render_mode!r} must be rgb_array or ansi")
        if max_steps is not None and max_steps < 1:
            raise ValueError(f"max_steps {max_steps} must be at least 1")
        self.task = task
        self.shuffled = shuffled
        self.max_steps = max_steps
        self.render_mode = render_mode
        self.observation_space = observation_space(
            SIZE, SIZE, len(VOCABULARY), INSTRUCTION_WORDS, INSTRUCTION_CHARACTERS
        )
        self.action_space = action_space(len(VOCABULARY))
        self._pointer: tuple[float, float] | None = None
        start_episode(task, 0)  # fail early on an unknown task

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts the episode for `seed`, or a random one if it is None.

        Raises ValueError if the task is unknown, or an option is not task or shuffled.
        """
        super().reset(seed=seed)
        options = options or {}
        check_reset_options(options)
        if seed is None:
            seed = int(self.np_random.integers(2**31))
        self.shuffled = options.get("shuffled", self.shuffled)
        self.episode = start_episode(
            options.get("task", self.task),
            seed,
            shuffled=self.shuffled,
            limit=self.max_steps,
        )
        self.task = self.episode.task
        self._pointer = None
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any]
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an action.

        Raises:
            ValueError: if the action is invalid; the message names the entry.
            gymnasium.error.ResetNeeded: if the episode is over.
        """
        parsed, clipped = parse_action(action, len(VOCABULARY))
        reward = step_episode(self.episode, parsed)
        self._pointer = parsed.xy if "xy" in ARGUMENTS[parsed.kind] else None
        outcome = self.episode.outcome
        terminated = outcome in ("solved", "failed")
        truncated = outcome == "limit"
        return self._observation(), reward, terminated, truncated, self._info(clipped)

    def oracle_action(self, rng: Random | None = None) -> dict[str, Any] | None:
        """Returns the expert's action as a dict; see `next_action`."""
        action = next_action(self.episode, rng)
        return None if action is None else action.to_dict()

    def render(self) -> Any:
        """Returns uint8 [432, 384, 3] or text, depending on `render_mode`."""
        if self.render_mode == "rgb_array":
            text = self.episode.instructed_goal.text
            return upscale_frame(render_episode(self.episode), text, self._pointer)
        if self.render_mode == "ansi":
            text = self.episode.instructed_goal.text
            return f"{text}\n{describe_screen(self.episode.screen)}\n"
        return None

    def _observation(self) -> dict[str, Any]:
        image = render_episode(self.episode)
        ids = self.episode.ids.copy()
        text = self.episode.instructed_goal.text
        return {"image": image, "instruction": ids, "text": text}

    def _info(self, clipped: bool) -> dict[str, Any]:
        episode = self.episode
        return {
            "task": episode.task,
            "seed": episode.seed,
            "success": episode.outcome == "solved",
            "clipped": clipped,
            "outcome": episode.outcome,
        }
