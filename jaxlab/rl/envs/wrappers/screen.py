"""Adapts any gymnasium environment that has an image to the spaces of `api`."""

import importlib
import inspect
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.errors import ConfigError
from jaxlab.rl.envs import api
from jaxlab.rl.envs.api import ARGUMENTS, UNKNOWN, Action, Kind
from jaxlab.rl.envs.bridge.env import BridgedEnv
from jaxlab.rl.envs.wrappers import observations
from jaxlab.rl.envs.wrappers.actions import build_controls
from jaxlab.rl.envs.wrappers.tokenize import pad_instruction

INSTRUCTION_KEYS = (
    *("instruction", "goal", "mission", "utterance"),
    *("task_description", "prompt", "text"),
)
SCORE_METHODS = ("judge", "evaluate")
EXPERT_KEYS = ("oracle_action", "expert_action")
"""The conventional names of instructions, scoring methods and experts."""
VOCAB_SIZE = 1024
INSTRUCTION_TOKENS = 32
INSTRUCTION_CHARACTERS = 1000
MAX_SIDE = 160
"""By default, image sides are at most this long."""
SIDE_MULTIPLE = 8
"""By default, image sides are multiples of this."""
Construct = Callable[[str, Mapping[str, Any]], gymnasium.Env]
"""Creates an environment from its name and its constructor's arguments."""


class ScreenAdapter(gymnasium.Env[dict[str, Any], dict[str, Any]]):
    """Presents a gymnasium environment as a GUI: its image, with action buttons below.

    The only reward is at the end: the environment's success flag, else its score, else
    its return. Typing and waiting are no-ops. So is `Kind.DONE` before the task is
    solved, unless the environment has a scoring method to submit the episode to. Runs
    apply this adapter automatically. If the instruction, score or expert has an
    unconventional name, register a subclass that overrides `instruction`, `score` or
    `expert`.

    Args:
        env: has an image in its observations, or the render mode rgb_array.
        size: screen height and width, buttons included; empty: derived from the image.
        returns: the returns or scores that are mapped to 0 and to 1.
        remake: creates the environment for another task; None: pass it to `reset`.
        tokens: maximum instruction length, in words and punctuation marks.

    Raises:
        ConfigError: if there is no image, or the action space is unsupported.

    Examples:
        >>> import gymnasium
        >>> from jaxlab.rl.envs import ScreenAdapter
        >>> class Maze(gymnasium.Env):
        ...     observation_space = gymnasium.spaces.Box(0, 255, (32, 32, 3), "uint8")
        ...     action_space = gymnasium.spaces.Discrete(4)
        >>> ScreenAdapter(Maze()).observation_space["image"].shape  # one row of buttons
        (48, 32, 3)
    """

    metadata = {"render_modes": ["rgb_array"], "render_fps": 4}
    vocabulary: Sequence[str] = ()
    """Empty, since typing is not supported."""
    reads_at_limit = True
    """See `api.score_episode`."""

    def __init__(
        self,
        env: gymnasium.Env,
        size: tuple[int, ...] = (),
        returns: tuple[float, float] = (0.0, 1.0),
        remake: Callable[[str], gymnasium.Env] | None = None,
        tokens: int = INSTRUCTION_TOKENS,
    ) -> None:
        self.env = env
        self.returns = returns
        self.remake = remake
        self.tokens = tokens
        self.task = str(getattr(env.unwrapped, "task", ""))
        self.controls = build_controls(env.action_space)
        self.image_layout = observations.find_image(env.observation_space)
        height, width = size or self._default_size()
        self.height = height - self.controls.height
        self.width = width
        if self.height < 1:
            raise ConfigError(
                f"a screen of {width} x {height} has no room above the "
                f"{self.controls.height} pixels of its buttons"
            )
        space: Any = api.observation_space(
            height, width, VOCAB_SIZE, tokens, INSTRUCTION_CHARACTERS
        )
        space["image"] = api.ClickScreen(0, 255, (height, width, 3), np.uint8)
        self.observation_space = space
        self.action_space = api.action_space(VOCAB_SIZE)
        self.text = ""
        self.inner_return = 0.0
        self.selected_button = 0
        self.inner_done = False
        """Whether the wrapped environment has ended the episode."""
        self.inner_observation: Any = None
        self.info: Mapping[str, Any] = {}
        self._shuffled = False
        self._episode_info: dict[str, Any] = {}
        """The latest value of every key that `info` has had in this episode."""
        self._instructions: dict[tuple[int, str], str] = {}
        """The latest text of every possible instruction, by source and name."""

    # ------------------------------------------------------ hooks for subclasses

    def instruction(self, observation: Any, info: Mapping[str, Any]) -> str:
        """Returns the current instruction; if empty, the previous or the task's name.

        It is called after every step, with the latest value of every key of `info`.
        """
        unwrapped = self.env.unwrapped
        return str(_lookup(INSTRUCTION_KEYS, str, info, observation, unwrapped) or "")

    def score(self, observation: Any, info: Mapping[str, Any]) -> float:
        """Returns the final score of the episode, in [0, 1]."""
        if (flag := api.find_number(api.SUCCESS_KEYS, info, observation)) is not None:
            return api.clip_return(flag)
        score = _lookup(("score",), (bool, np.bool_), info, observation)
        if score is None:
            score = api.find_number(("score",), info, observation)
        if score is None and (method := _find_method(self.env, SCORE_METHODS)):
            score = method()
        if isinstance(score, (bool, np.bool_)):
            return float(score)
        low, high = self.returns
        if score is None:  # quitting early must not avoid negative rewards
            score = self.inner_return if self.inner_done or low >= 0 else low
        return min(max((float(score) - low) / (high - low), 0.0), 1.0)

    def expert(self, observation: Any, info: Mapping[str, Any]) -> Any:
        """Returns the expert's action in the wrapped action space, or None."""
        if (method := _find_method(self.env, EXPERT_KEYS)) is not None:
            return method()
        return _lookup(EXPERT_KEYS, object, info, observation)

    # ---------------------------------------------------------- gymnasium interface

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts an episode; the option `shuffled` shows another's instruction."""
        super().reset(seed=seed)
        options = dict(options or {})
        self._shuffled = options.pop("shuffled", False)
        task = str(options.get("task", self.task))
        if self.remake is not None and task != self.task:
            self.env.close()
            self.env = self.remake(task)
        self.task = task
        self.text = ""
        self.inner_return = 0.0
        self.selected_button = 0
        self.inner_done = False
        if self._shuffled:
            other_episode = self.env.reset(seed=(seed or 0) + 2**24, options=options)
            self.text = self.instruction(*other_episode)
        observation, self.info = self.env.reset(seed=seed, options=options)
        self.inner_observation = observation
        self.text = self.text or self.instruction(observation, self.info) or task
        self._episode_info = dict(self.info)
        self._instructions = {}
        self._find_new_instruction()
        return self._observe(), dict(self.info)

    def step(
        self, action: Mapping[str, Any]
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Maps a click to an action of the wrapped environment, and steps it."""
        parsed, _ = api.parse_action(action, VOCAB_SIZE)
        terminated = truncated = False
        if parsed.kind is Kind.DONE:
            terminated = action.get("at_limit") or not self.ignores_done
            terminated = (
                terminated or self.score(self.inner_observation, self.info) >= 1
            )
        inner_action = self._to_inner_action(parsed)
        if inner_action is not None:
            result = self.env.step(inner_action)
            self.inner_observation, reward, terminated, truncated, self.info = result
            self.inner_return += float(reward)
            self.inner_done = bool(terminated or truncated)
            if not self._shuffled:
                self.text = self._find_new_instruction() or self.text
        score = 0.0
        outcome = ""
        if terminated or truncated:
            score = self.score(self.inner_observation, self.info)
            if score >= 1:
                outcome = "solved"
            elif truncated:
                outcome = "limit"
            else:
                outcome = "failed"
        info = {**self.info, "success": score >= 1, "outcome": outcome}
        return self._observe(), score, bool(terminated), bool(truncated), info

    @property
    def ignores_done(self) -> bool:
        """Whether `Kind.DONE` is a no-op until the task is solved."""
        return _find_method(self.env, SCORE_METHODS) is None

    @property
    def has_expert(self) -> bool:
        """Whether an expert is known to be available in the current state."""
        overridden = type(self).expert is not ScreenAdapter.expert
        return overridden or self.expert(self.inner_observation, self.info) is not None

    def oracle_action(self, rng: Random | None = None) -> dict[str, Any] | None:
        """Returns the expert's action as a click on this screen."""
        inner_action = self.expert(self.inner_observation, self.info)
        if inner_action is None:
            return None
        button, (x, y) = self.controls.from_action(inner_action)
        is_selected = self.controls.pointer_dims and button == self.selected_button
        if self.controls.height and not is_selected:
            x, y = self.controls.button_center(button)
            y = 1 + y / self.height
        fraction = self.height / (self.height + self.controls.height)
        return Action(Kind.CLICK, (x, y * fraction)).to_dict()

    def render(self) -> Any:
        """Returns the screen as uint8 [height, width, 3]."""
        return self._observe()["image"]

    def close(self) -> None:
        """Closes the wrapped environment."""
        self.env.close()

    def abort(self) -> None:
        """Interrupts a hung step, if the wrapped environment supports that."""
        if (method := _find_method(self.env, ("abort",))) is not None:
            method()

    def _find_new_instruction(self) -> str:
        """Returns the instruction if the last step gave a new one; else maybe "".

        A name that ranks below the episode's instruction, such as a `text` next to a
        `goal`, does not replace it.
        """
        if type(self).instruction is not ScreenAdapter.instruction:
            self._episode_info |= self.info
            return self.instruction(self.inner_observation, self._episode_info)
        sources = self.info, self.inner_observation, self.env.unwrapped
        current = {
            n for (_, n), text in self._instructions.items() if text == self.text
        }
        last = max(map(INSTRUCTION_KEYS.index, current), default=len(INSTRUCTION_KEYS))
        changed = []
        for index, source in enumerate(sources):
            for rank, name in enumerate(INSTRUCTION_KEYS):
                text = _lookup((name,), str, source)
                if text and text != self._instructions.get((index, name)):
                    self._instructions[index, name] = text
                    changed += [str(text)] if rank <= last else []
        return changed[0] if changed else ""

    def _to_inner_action(self, action: Action) -> Any:
        """Returns the wrapped environment's action, or None for a no-op."""
        if "xy" not in ARGUMENTS[action.kind]:
            return None
        x, y = action.xy
        y *= 1 + self.controls.height / self.height
        if self.controls.height and (y >= 1 or not self.controls.pointer_dims):
            self.selected_button = self.controls.button_at(x, (y - 1) * self.height)
            if self.controls.pointer_dims:
                return None  # selects the button for the next click on the image
        return self.controls.to_action(self.selected_button, (x, min(y, 1.0)))

    def _observe(self) -> dict[str, Any]:
        if (layout := self.image_layout) is None:
            pixels = observations.to_rgb(np.asarray(self.env.render()))
        else:
            pixels = observations.extract_image(layout, self.inner_observation)
        image = observations.resize_image(pixels, self.height, self.width)
        if self.controls.height:
            selected = self.selected_button if self.controls.pointer_dims else None
            image = np.concatenate([image, self.controls.draw(self.width, selected)])
        ids = hash_words(self.text, self.tokens)
        return {"image": image, "instruction": ids, "text": self.text}

    def _default_size(self) -> tuple[int, int]:
        if self.image_layout is not None:
            sides = self.image_layout.height, self.image_layout.width
        elif self.env.render_mode == "rgb_array":
            self.env.reset(seed=0)
            sides = np.asarray(self.env.render()).shape[:2]
        else:
            raise ConfigError(
                "the environment has no image: none is in its observation space "
                f"{self.env.observation_space}, and it has no render_mode rgb_array"
            )
        scale = min(MAX_SIDE / max(sides), 1.0)
        height, width = (
            max(round(s * scale / SIDE_MULTIPLE), 4) * SIDE_MULTIPLE for s in sides
        )
        return height + self.controls.height, width


def hash_words(text: str, length: int = INSTRUCTION_TOKENS) -> np.ndarray:
    """Hashes words to token ids, int32 [length], without a vocabulary."""
    first = UNKNOWN + 1
    ids = [
        first + zlib.crc32(word.lower().encode()) % (VOCAB_SIZE - first)
        for word in api.split_words(text)
    ]
    return pad_instruction(ids, length)


def has_spaces(env: gymnasium.Env) -> bool:
    """Returns whether an environment declares observation and action spaces."""
    return hasattr(env, "observation_space") and hasattr(env, "action_space")


def require_spaces(env: gymnasium.Env, name: str) -> None:
    """Raises ConfigError unless the environment declares both spaces."""
    if not has_spaces(env):
        raise ConfigError(
            f"envs.id {name} lacks an observation_space or an action_space; define "
            "both on its class, as gymnasium requires"
        )


def is_native(env: gymnasium.Env) -> bool:
    """Returns whether an environment already has the spaces of `api`."""
    observed = env.observation_space
    actions = env.action_space
    return (
        isinstance(observed, spaces.Dict)
        and isinstance(actions, spaces.Dict)
        and {"image", "instruction", "text"} <= {*observed.spaces}
        and {"kind", "xy"} <= {*actions.spaces}
    )


def make_adapted_env(
    name: str,
    arguments: Mapping[str, Any],
    task: str,
    size: tuple[int, ...] = (),
    returns: tuple[float, float] = (0.0, 1.0),
    tokens: int = INSTRUCTION_TOKENS,
    construct: Construct | None = None,
) -> gymnasium.Env:
    """Creates the environment `name`, a gymnasium id or `module:factory`, for `api`.

    Its constructor gets `arguments`, and `task` only if it requires one. `size`,
    `returns` and `tokens` are as in `ScreenAdapter`. Without `construct`, it lives in
    this process. Raises ConfigError if it cannot be adapted, or the constructor rejects
    the arguments.
    """
    construct = construct or _construct
    kwargs = dict(arguments)
    try:
        env = construct(name, kwargs)
    except TypeError as error:
        if "missing" not in str(error) or "'task'" not in str(error):
            if "argument" not in str(error):
                raise
            raise ConfigError(f"{error}; check envs.arguments") from error
        kwargs["task"] = task
        env = construct(name, kwargs)
    try:
        if not has_spaces(env):  # usable for rollouts, but not for training
            return env
        if is_native(env):
            if size or returns != (0.0, 1.0):
                raise ConfigError(
                    "the environment already has jaxlab's spaces and rewards; omit "
                    "envs.size and envs.returns"
                )
            return env
        modes = env.metadata.get("render_modes") or ()
        has_image = observations.find_image(env.observation_space) is not None
        if not has_image and "rgb_array" in modes and env.render_mode is None:
            kwargs["render_mode"] = "rgb_array"
            env.close()
            env = construct(name, kwargs)
        remake = partial(_remake, construct, name, kwargs) if _takes_task(env) else None
        return ScreenAdapter(env, size, returns, remake, tokens)
    except BaseException:
        env.close()
        raise


def _construct(name: str, arguments: Mapping[str, Any]) -> gymnasium.Env:
    module, _, attribute = name.partition(":")
    if attribute.isidentifier():
        factory: Any = getattr(importlib.import_module(module), attribute, None)
        if callable(factory):
            env: Any = factory(**arguments)
            return env
    return gymnasium.make(name, disable_env_checker=True, **arguments)


def _takes_task(env: gymnasium.Env) -> bool:
    if isinstance(env, BridgedEnv):
        return env.takes_task
    return "task" in inspect.signature(type(env.unwrapped)).parameters


def _remake(
    construct: Construct, name: str, arguments: Mapping[str, Any], task: str
) -> gymnasium.Env:
    try:
        return construct(name, {**arguments, "task": task})
    except TypeError as error:  # a factory's signature may differ from its class's
        if "argument" not in str(error):
            raise
        return construct(name, arguments)


def _lookup(names: Sequence[str], kind: type | tuple, *sources: object) -> Any:
    """Returns the first key or attribute with one of the names and types, or None."""
    for source in sources:
        for name in names:
            if isinstance(source, Mapping):
                value = source.get(name)
            else:
                value = getattr(source, name, None)
            if value is not None and isinstance(value, kind):
                return value
    return None


def _find_method(env: gymnasium.Env, names: Sequence[str]) -> Callable[[], Any] | None:
    """Returns the first of the named methods that takes no arguments."""
    for name in names:
        method = getattr(env.unwrapped, name, None)
        if callable(method):
            try:
                inspect.signature(method).bind()
            except TypeError, ValueError:
                continue
            return method
    return None
