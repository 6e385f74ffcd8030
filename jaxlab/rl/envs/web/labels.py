"""Actions by label: lists a page's clickable elements, and clicks the one named.

The labels and their positions come from the DOM, not from the screenshot. A policy that
acts this way decides what to click, but does not have to find it on the screen.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.errors import ConfigError
from jaxlab.rl.envs import api
from jaxlab.rl.envs.api import Action, Kind
from jaxlab.rl.envs.wrappers.screen import ScreenAdapter, hash_words

Element = Sequence[Any]
"""An element's label, and the x and y of a point on it, normalized to [0, 1]."""
MAX_CHARACTERS = 4096
"""Limit on an instruction with its labels."""
LABELS_PREFIX = " Buttons:"
CLICKED_PREFIX = " Clicked:"
_CLICKABLE = (
    "a, button, label, summary, input[type=button], input[type=submit], "
    "[role=button], [role=link], [role=tab], .alink"
)


def find_elements_js(width: int, height: int) -> str:
    """Returns JavaScript for the uncovered `Element`s on a screen of this size."""
    return f"""[...document.querySelectorAll('{_CLICKABLE}')].flatMap((element) => {{
      const box = element.getClientRects()[0];
      if (!box) return [];
      const x = box.left + box.width / 2, y = box.top + box.height / 2;
      if (x >= {width} || y >= {height}) return [];
      if (!element.contains(document.elementFromPoint(x, y))) return [];
      return [[element.innerText || element.value || '', x / {width}, y / {height}]];
    }})"""


def match_label(response: str, labels: Sequence[str]) -> str | None:
    """Returns the label that a policy's response names, or None.

    That is the first label that equals the response, or else the first that begins with
    the response. If there is neither, the same search is repeated, ignoring case and
    the response's final period.
    """
    loose = response.rstrip(".").casefold()
    matches = (
        *(label for label in labels if label == response),
        *(label for label in labels if label.startswith(response)),
        *(label for label in labels if label.casefold() == loose),
        *(label for label in labels if label.casefold().startswith(loose)),
    )
    return matches[0] if loose and matches else None


class ListLabels(gymnasium.Wrapper):
    """Appends the labels of the environment's `elements()` to the instruction.

    It becomes "Select A and click Submit. Buttons: A, B, Submit. Clicked: A." Equal
    labels are numbered in front ("Delete, 2 Delete"), so their first tokens differ.
    """

    def __init__(self, env: gymnasium.Env) -> None:
        super().__init__(env)
        self._source: Any = env.unwrapped
        self._adapted = isinstance(self._source, ScreenAdapter)
        if self._find_owner() is None:
            inner = self._source.env if self._adapted else env
            env.close()
            raise ConfigError(
                f"policy.action_format label needs the elements' labels, but "
                f"{type(inner.unwrapped).__name__} has no elements() method; add one "
                "that returns a list of (label, x, y), or choose another format"
            )
        space = env.observation_space
        assert isinstance(space, spaces.Dict)
        self.observation_space = spaces.Dict({**space.spaces, "text": api.AnyText()})
        self._word_ids = api.vocabulary_ids(getattr(self._source, "vocabulary", ()))
        self._points: dict[str, tuple[float, float]] = {}
        self._clicked: list[str] = []

    def resolve_label(self, response: str) -> Action:
        """Returns a click on the element that a response names, or else a no-op."""
        label = match_label(response, list(self._points))
        if label is None:
            return Action(Kind.WAIT)
        return Action(Kind.CLICK, self._points[label])

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts an episode."""
        observation, info = self.env.reset(seed=seed, options=options)
        self._clicked = []
        self._read_elements()
        return self._add_labels(observation), info

    def step(self, action: Any) -> tuple[dict[str, Any], Any, bool, bool, Any]:
        """Applies an action, and records the label that it clicks."""
        observation, reward, terminated, truncated, info = self.env.step(action)
        if not (terminated or truncated):
            if isinstance(action, Mapping) and action["kind"] == Kind.CLICK:
                xy = action["xy"]
                points = self._points.items()
                self._clicked += [label for label, at in points if np.allclose(at, xy)]
            self._read_elements()
        return self._add_labels(observation), reward, terminated, truncated, info

    def _find_owner(self) -> gymnasium.Env | None:
        """Returns the environment that has `elements`, maybe inside the adapter."""
        envs = [self.env, self._source.env] if self._adapted else [self.env]
        return next((env for env in envs if env.has_wrapper_attr("elements")), None)

    def _read_elements(self) -> None:
        owner = self._find_owner()
        self._points = {}
        assert owner is not None
        y_scale = 1.0
        if owner is not self.env:  # the adapter draws its buttons below the image
            y_scale /= 1 + self._source.controls.height / self._source.height
        for text, x, y in owner.get_wrapper_attr("elements")():
            # Commas separate the labels.
            name = " ".join(str(text or "")[:256].split()).replace(", ", " ")
            label = (name := name or "unnamed")
            number = 1
            while label in self._points:
                number += 1
                label = f"{number} {name}"
            self._points[label] = float(x), float(y) * y_scale

    def _add_labels(self, observation: dict[str, Any]) -> dict[str, Any]:
        labels = ", ".join(self._points) or "none"
        goal = getattr(self._source, "full_text", "") or observation["text"]
        text = f"{goal}{LABELS_PREFIX} {labels}."
        if self._clicked:
            text += f"{CLICKED_PREFIX} {', '.join(self._clicked)}."
        text = text[:MAX_CHARACTERS]
        words = len(observation["instruction"])
        if self._adapted:
            ids = hash_words(text, words)
        else:
            ids = api.encode_instruction(text, self._word_ids, words)
        return observation | {"text": text, "instruction": ids}
