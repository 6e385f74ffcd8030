"""What environments of real programs have alike: spaces, limits, outcomes."""

from collections.abc import Mapping, Sequence
from typing import Any

import gymnasium
import numpy as np

from jaxlab.rl.envs.api import (
    Action,
    Kind,
    action_space,
    encode,
    observation_space,
    parse_action,
    vocabulary_ids,
)
from jaxlab.rl.envs.miniwob_tasks import CHARACTERS, VOCABULARY, WORDS

IDS = vocabulary_ids(VOCABULARY)


def observe(image: np.ndarray, text: str, words: int = WORDS) -> dict[str, Any]:
    """An observation: a picture, uint8 [height, width, 3], and an instruction."""
    return {"image": image, "instruction": encode(text, IDS, words), "text": text}


def typed(
    action: Action, fields: tuple[str, ...], vocabulary: Sequence[str] = VOCABULARY
) -> str:
    """What an action types: a word, or a quoted text of the instruction, if there."""
    if action.kind is Kind.TYPE:
        return vocabulary[action.token] if 1 < action.token < len(vocabulary) else ""
    return fields[action.field] if action.field < len(fields) else ""


class BrowserEnv(gymnasium.Env[dict[str, Any], dict[str, Any]]):
    """One episode after another; a subclass shows the page and acts on it.

    Args:
      task: name of the page.
      max_steps: actions before an episode is truncated; None: the task's limit.
      render_mode: "rgb_array" or None.
      size: height and width of the screen, pixels.
      words: ids of an instruction in an observation; the rest is cut off.
    """

    metadata = {"render_modes": ["rgb_array"], "render_fps": 4}
    vocabulary = VOCABULARY
    """words by id, of instructions and of `Kind.TYPE`"""

    def __init__(
        self,
        task: str,
        max_steps: int | None,
        render_mode: str | None,
        size: tuple[int, int],
        words: int = WORDS,
    ) -> None:
        if render_mode not in (None, "rgb_array"):
            raise ValueError(f"render_mode {render_mode!r}; give rgb_array")
        if words < 1:
            raise ValueError(f"words {words}; give at least 1")
        self.task, self.max_steps, self.render_mode = task, max_steps, render_mode
        (self.height, self.width), self.words = size, words
        self.observation_space = observation_space(
            self.height, self.width, len(VOCABULARY), words, CHARACTERS
        )
        self.action_space = action_space(len(VOCABULARY))
        self.seed, self.text, self.outcome, self.raw_reward = -1, "", "none", 0.0
        self.actions = 0
        self._image = np.zeros((self.height, self.width, 3), np.uint8)

    def render(self) -> Any:
        """The screen: uint8 [height, width, 3]."""
        return self._image.copy() if self.render_mode else None

    def _start(self, seed: int | None) -> None:
        if seed is None:
            seed = int(self.np_random.integers(2**31))
        self.seed, self.outcome, self.raw_reward, self.actions = seed, "", 0.0, 0

    def _parse(self, action: Mapping[str, Any]) -> tuple[Action, bool]:
        """An action, which counts as one, and whether a coordinate was clipped."""
        parsed, clipped = parse_action(action, len(VOCABULARY))
        self._count()
        return parsed, clipped

    def _count(self) -> None:
        """Another action."""
        if self.outcome:
            raise gymnasium.error.ResetNeeded(
                f"episode {self.task}/{self.seed} is over ({self.outcome}); reset"
            )
        self.actions += 1

    def _end(
        self, done: bool, limit: int, clipped: bool
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """What `step` returns."""
        if done:
            self.outcome = "solved" if self.raw_reward >= 1 else "failed"
        elif self.actions >= limit:
            self.outcome = "limit"
        reward = max(self.raw_reward, 0.0) if done else 0.0
        cut = self.outcome == "limit"
        return self._observation(), reward, done, cut, self._info(clipped)

    def _observation(self) -> dict[str, Any]:
        return observe(self._image, self.text, self.words)

    def _info(self, clipped: bool) -> dict[str, Any]:
        return {
            "task": self.task,
            "seed": self.seed,
            "success": self.outcome == "solved",
            "raw_reward": self.raw_reward,
            "clipped": clipped,
            "outcome": self.outcome,
        }
