"""Base classes of browser and desktop environments: spaces, limits and outcomes."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import gymnasium
import numpy as np

from jaxlab.rl.envs.api import (
    Action,
    Kind,
    action_space,
    encode_instruction,
    extract_fields,
    observation_space,
    parse_action,
    vocabulary_ids,
)
from jaxlab.rl.envs.gestures import (
    Click,
    Done,
    Drag,
    Gesture,
    Point,
    Press,
    Scroll,
    Type,
    Wait,
    map_points,
)
from jaxlab.rl.envs.vocabulary import (
    MAX_CHARACTERS,
    MAX_TOKENS,
    VOCABULARY,
    quote_groups,
    sanitize_instruction,
)

TOKEN_IDS = vocabulary_ids(VOCABULARY)


def make_observation(
    image: np.ndarray, text: str, words: int = MAX_TOKENS
) -> dict[str, Any]:
    """Builds an observation from a uint8 [height, width, 3] image and its text."""
    ids = encode_instruction(text, TOKEN_IDS, words)
    return {"image": image, "instruction": ids, "text": text}


def text_to_type(
    action: Action, fields: tuple[str, ...], vocabulary: Sequence[str] = VOCABULARY
) -> str:
    """Returns the text that an action types; empty if its index is out of range."""
    if action.kind is Kind.TYPE:
        return vocabulary[action.token] if 1 < action.token < len(vocabulary) else ""
    return fields[action.field] if action.field < len(fields) else ""


class BrowserEnv(gymnasium.Env[dict[str, Any], dict[str, Any]]):
    """Episode bookkeeping; subclasses take the screenshots and execute the actions.

    `size` is the screen's height and width in pixels. The other arguments are as in
    `MiniWoBEnv`.
    """

    metadata = {"render_modes": ["rgb_array"], "render_fps": 4}
    vocabulary = VOCABULARY
    """Tokens by id, for instructions and `Kind.TYPE`."""
    full_text = ""
    """A web page's instruction in any script; `text` is its beginning, in ASCII."""

    def __init__(
        self,
        task: str,
        max_steps: int | None,
        render_mode: str | None,
        size: tuple[int, int],
        words: int = MAX_TOKENS,
    ) -> None:
        if render_mode not in (None, "rgb_array"):
            raise ValueError(f"render_mode {render_mode!r} must be rgb_array or None")
        if words < 1:
            raise ValueError(f"words {words} must be at least 1")
        self.task = task
        self.max_steps = max_steps
        self.render_mode = render_mode
        (self.height, self.width) = size
        self.words = words
        self.observation_space = observation_space(
            self.height, self.width, len(VOCABULARY), words, MAX_CHARACTERS
        )
        self.action_space = action_space(len(VOCABULARY))
        self.seed = -1
        self.text = ""
        self.outcome = "none"
        self.raw_reward = 0.0
        self.actions = 0
        self._image = np.zeros((self.height, self.width, 3), np.uint8)

    def render(self) -> Any:
        """Returns the screenshot as uint8 [height, width, 3]."""
        return self._image.copy() if self.render_mode else None

    def _start_episode(self, seed: int | None) -> None:
        if seed is None:
            seed = int(self.np_random.integers(2**31))
        self.seed = seed
        self.outcome = ""
        self.raw_reward = 0.0
        self.actions = 0

    def _set_instruction(self, utterance: object, quote_pattern: str = r"$^") -> None:
        self.text = sanitize_instruction(utterance, quote_pattern)
        words = utterance[: 2**13].split() if isinstance(utterance, str) else ()
        self.full_text = quote_groups(" ".join(words), quote_pattern)

    def _parse_action(self, action: Mapping[str, Any]) -> tuple[Action, bool]:
        """Counts a step; returns the action and whether a coordinate was clipped."""
        parsed, clipped = parse_action(action, len(VOCABULARY))
        self._count_step()
        return parsed, clipped

    def _count_step(self) -> None:
        if self.outcome:
            raise gymnasium.error.ResetNeeded(
                f"episode {self.task}/{self.seed} is over ({self.outcome}); reset"
            )
        self.actions += 1

    def _finish_step(
        self, done: bool, limit: int, clipped: bool
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        if done:
            self.outcome = "solved" if self.raw_reward >= 1 else "failed"
        elif self.actions >= limit:
            self.outcome = "limit"
        reward = max(self.raw_reward, 0.0) if done else 0.0
        truncated = self.outcome == "limit"
        return self._observation(), reward, done, truncated, self._info(clipped)

    def _observation(self) -> dict[str, Any]:
        return make_observation(self._image, self.text, self.words)

    def _info(self, clipped: bool) -> dict[str, Any]:
        return {
            "task": self.task,
            "seed": self.seed,
            "success": self.outcome == "solved",
            "raw_reward": self.raw_reward,
            "clipped": clipped,
            "outcome": self.outcome,
        }


KEYSYMS = ("Return", "Tab", "Escape", "BackSpace", "Up", "Down", "Left", "Right")
"""The keysyms of `api.KEYS`, in the same order."""


class ImageGesture(NamedTuple):
    """A gesture in the coordinates of the observed image instead of the screen's."""

    gesture: Gesture


class GestureEnv(BrowserEnv):
    """An environment whose `step` accepts gestures as well as actions.

    Derive an environment for your own application from it, so that a VLM's keys and
    text reach it. Define `reset` and `step`, set `text` to the instruction, and convert
    each action with `to_gesture`. The desktop guide has an example.

    Args:
        task: the name of the first task.
        max_steps: kept as an attribute; a run replaces None by `envs.max_steps`.
        render_mode: "rgb_array" or None.
        size: the observed image's height and width in pixels.
        words: the instruction's length in tokens.
    """

    def _to_gesture(
        self,
        action: Mapping[str, Any] | Gesture | ImageGesture,
        width: int,
        height: int,
    ) -> tuple[Gesture, bool]:
        """Returns a screen gesture and whether it was clipped; see `to_gesture`."""

        def scale(at: Point) -> Point:
            x = (at.x + 0.5) * (width / self.width)
            y = (at.y + 0.5) * (height / self.height)
            return Point(int(x), int(y))

        if isinstance(action, ImageGesture):
            return map_points(action.gesture, scale), False
        if isinstance(action, Gesture):
            return action, False
        words = self.vocabulary
        parsed, clipped = parse_action(action, len(words))
        return action_to_gesture(parsed, self.text, width, height, words), clipped


def action_to_gesture(
    action: Action,
    text: str,
    width: int,
    height: int,
    vocabulary: Sequence[str] = VOCABULARY,
) -> Gesture:
    """Converts an action to a gesture on a screen of `width` by `height` pixels.

    `TYPE_FIELD` types a quoted string of the instruction `text`, and `TYPE` an entry of
    `vocabulary`.
    """

    def to_pixel(xy: tuple[float, float]) -> Point:
        x, y = int(xy[0] * width), int(xy[1] * height)
        return Point(min(x, width - 1), min(y, height - 1))

    at = to_pixel(action.xy)
    match action.kind:
        case Kind.CLICK:
            return Click(at)
        case Kind.DOUBLE_CLICK:
            return Click(at, times=2)
        case Kind.DRAG:
            return Drag((at, to_pixel(action.to)))
        case Kind.TYPE | Kind.TYPE_FIELD:
            return Type(text_to_type(action, extract_fields(text), vocabulary))
        case Kind.KEY:
            return Press((KEYSYMS[action.key],))
        case Kind.SCROLL_UP | Kind.SCROLL_DOWN:
            return Scroll(at, down=3 if action.kind is Kind.SCROLL_DOWN else -3)
        case Kind.DONE:
            return Done()
    return Wait(0.2)
