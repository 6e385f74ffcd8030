"""Forms of 2 to 12 pages: a stand-in for long GUI tasks that needs no browser.

Each page has four buttons, of which one is right. Every second page is routine, and
always has the same one. On the others a cue, which is new in each problem, determines
it by a rule of that page. After the last page the agent must finish. A few
demonstrations therefore leave some pairs of page and cue unseen.

This module does not import jax, so that env hosts start quickly.
"""

from typing import Any, NamedTuple

import gymnasium
import numpy as np

from jaxlab.rl.envs import api

DEPTHS = {f"form{depth}": depth for depth in (2, 4, 6, 8, 10, 12)}
"""The number of pages with buttons, by task."""
BUTTONS = 4
FINISH = BUTTONS
"""The action that ends an episode."""
FEATURES = 8
FEATURE_NOISE = 0.2
FEATURE_ZERO = 100
FEATURE_SCALE = 40
"""An observation holds a feature x as the token `FEATURE_ZERO + FEATURE_SCALE * x`."""
VOCABULARY = 256
# Each form also has a page to finish on, and a dead end.
_PAGE_COUNTS = [depth + 2 for depth in DEPTHS.values()]
PAGES = sum(_PAGE_COUNTS)
_FIRST_PAGE = {task: sum(_PAGE_COUNTS[:i]) for i, task in enumerate(DEPTHS)}
_RULES = np.array([np.random.default_rng(p).permutation(BUTTONS) for p in range(PAGES)])
_IMAGE = np.zeros((1, 1, 3), np.uint8)


class Form(NamedTuple):
    """One problem: its pages with buttons, the page to finish on, and the dead end."""

    tokens: np.ndarray
    """int32 [page, 1 + FEATURES]: the page's id and its features."""
    solution: np.ndarray
    """int [page]: the right action on each page but the dead end."""


def make_form(task: str, seed: int) -> Form:
    """Returns a task's problem for a seed."""
    count = DEPTHS[task] + 2
    rng = np.random.default_rng((seed, count))
    pages = _FIRST_PAGE[task] + np.arange(count)
    cues = rng.integers(BUTTONS, size=count)
    cues[1::2] = 0
    features = FEATURE_NOISE * rng.standard_normal((count, FEATURES))
    features[np.arange(count), cues] += 1
    encoded = np.clip(FEATURE_ZERO + FEATURE_SCALE * features, 1, VOCABULARY - 1)
    tokens = np.column_stack([pages, encoded]).astype(np.int32)
    return Form(tokens, np.append(_RULES[pages, cues][:-2], FINISH))


class FormEnv(gymnasium.Env):
    """Rewards an episode with 1 if it finishes after only right buttons, else with 0.

    Args:
        dead_ends: a wrong button leads to a page that no action leaves, so that only
            the step limit ends the episode. Otherwise it leads to the next page.
    """

    def __init__(self, dead_ends: bool = False) -> None:
        self.dead_ends = dead_ends
        self.observation_space = api.observation_space(
            1, 1, VOCABULARY, 1 + FEATURES, 32
        )
        self.action_space = api.action_space(VOCABULARY)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Opens the first page of the problem for `options["task"]` and the seed."""
        task = (options or {}).get("task", "form2")
        self.form = make_form(task, seed or 0)
        self.depth = DEPTHS[task]
        self.text = f"{task} {seed}"
        self.page = 0
        self.right_buttons = 0
        return self._observe(), {}

    def step(self, action: Any) -> tuple[dict[str, Any], float, bool, bool, dict]:
        """Presses the button `action["token"]`, or finishes."""
        if int(action["kind"]) == api.Kind.DONE:  # the step limit has been reached
            return self._observe(), 0.0, True, False, {}
        button = int(action["token"])
        dead_end = self.depth + 1
        if button == FINISH and self.page != dead_end:
            reward = float(self.right_buttons == self.depth)
            return self._observe(), reward, True, False, {}
        if self.page < self.depth:
            is_right = button == self.form.solution[self.page]
            self.right_buttons += is_right
            self.page = dead_end if self.dead_ends and not is_right else self.page + 1
        return self._observe(), 0.0, False, False, {}

    def oracle_action(self, rng: object = None) -> dict[str, Any]:
        """Returns the right action."""
        button = int(self.form.solution[self.page])
        return api.Action(api.Kind.TYPE, token=button).to_dict()

    def _observe(self) -> dict[str, Any]:
        tokens = self.form.tokens[self.page]
        return {"image": _IMAGE, "instruction": tokens, "text": self.text}
