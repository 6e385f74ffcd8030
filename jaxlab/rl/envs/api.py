"""The action space, observation space and tokenizer shared by all GUI environments.

A policy observes an image and an instruction, and returns one action. Coordinates are
normalized to [0, 1]. The quoted strings of an instruction are its *fields*;
`TYPE_FIELD` types one by index, so a policy can copy out-of-vocabulary text.
"""

import enum
import inspect
import math
import re
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, NamedTuple

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.rl.envs.gestures import ElementAction

MAX_FIELDS = 4
"""Number of quoted strings that `TYPE_FIELD` can address."""
KEYS = ("ENTER", "TAB", "ESCAPE", "BACKSPACE", "UP", "DOWN", "LEFT", "RIGHT")
PAD = 0
"""Id of the padding token."""
UNKNOWN = 1
"""Id of out-of-vocabulary words."""
PRINTABLE = "".join(map(chr, range(32, 127)))
SUCCESS_KEYS = ("success", "is_success")
"""The conventional names of an explicit success flag."""
_WORD = re.compile(r'\w+|"|[^\w\s"]')


class Crash(RuntimeError):
    """Raised when an environment dies or hangs mid-episode, regardless of the action.

    The episode is dropped without a reward; `reset` starts a new one.
    """


class Kind(enum.IntEnum):
    """The action type. `ARGUMENTS` lists the `Action` fields that each type uses."""

    CLICK = 0
    DOUBLE_CLICK = 1
    DRAG = 2
    TYPE = 3
    """Types the vocabulary entry `token`."""
    TYPE_FIELD = 4
    """Types the instruction's quoted string with index `field`."""
    KEY = 5
    SCROLL_UP = 6
    SCROLL_DOWN = 7
    WAIT = 8
    DONE = 9
    """Ends the episode and scores its current state."""


ARGUMENTS: dict[Kind, tuple[str, ...]] = {
    Kind.CLICK: ("xy",),
    Kind.DOUBLE_CLICK: ("xy",),
    Kind.DRAG: ("xy", "to"),
    Kind.TYPE: ("token",),
    Kind.TYPE_FIELD: ("field",),
    Kind.KEY: ("key",),
    Kind.SCROLL_UP: ("xy",),
    Kind.SCROLL_DOWN: ("xy",),
    Kind.WAIT: (),
    Kind.DONE: (),
}


class Action(NamedTuple):
    """One GUI action. Fields that its kind does not use are ignored.

    Examples:
        >>> from jaxlab.rl.envs import Action, Kind
        >>> print(Action(Kind.CLICK, xy=(0.5, 0.25)))
        CLICK xy=(0.50, 0.25)
    """

    kind: Kind
    xy: tuple[float, float] = (0.5, 0.5)
    """Position from the top left corner, normalized to [0, 1]."""
    to: tuple[float, float] = (0.5, 0.5)
    """End position of a drag."""
    token: int = 0
    """Index into the vocabulary."""
    field: int = 0
    """Index of a quoted string in the instruction."""
    key: int = 0
    """Index into `KEYS`."""

    def to_dict(self) -> dict[str, Any]:
        """Returns the action as an element of `action_space`."""
        return {
            "kind": np.int64(self.kind),
            "xy": np.array(self.xy, np.float32),
            "to": np.array(self.to, np.float32),
            "token": np.int64(self.token),
            "field": np.int64(self.field),
            "key": np.int64(self.key),
        }

    def __str__(self) -> str:
        parts = [self.kind.name]
        for name in ARGUMENTS[self.kind]:
            value = getattr(self, name)
            if name == "key":
                value = KEYS[value]
            elif name in ("xy", "to"):
                value = f"({value[0]:.2f}, {value[1]:.2f})"
            parts.append(f"{name}={value}")
        return " ".join(parts)


_KINDS = tuple(Kind)


def parse_action(action: Mapping[str, Any], vocabulary: int) -> tuple[Action, bool]:
    """Parses an element of `action_space(vocabulary)`; unused entries are optional.

    Returns the action, and whether an off-screen coordinate was clipped. Raises
    ValueError if an entry that its kind uses is missing, out of range or NaN.
    """
    try:
        kind = _KINDS[_parse_index(action, "kind", len(_KINDS))]
        entries: dict[str, Any] = {}
        clipped = False
        for name in ARGUMENTS[kind]:
            if name == "token":
                entries[name] = _parse_index(action, name, vocabulary)
            elif name == "field":
                entries[name] = _parse_index(action, name, MAX_FIELDS)
            elif name == "key":
                entries[name] = _parse_index(action, name, len(KEYS))
            else:
                entries[name], outside = _parse_point(action, name)
                clipped |= outside
    except KeyError as error:
        raise ValueError(f"action is missing entry {error}: {dict(action)}") from None
    return Action(kind, **entries), clipped


def _parse_index(action: Mapping[str, Any], name: str, size: int) -> int:
    value = action[name]
    try:
        index = int(value)
        if index != value or not 0 <= index < size:
            raise ValueError
    except TypeError, ValueError, OverflowError:
        raise ValueError(
            f"action has {name} {value!r}; expected an integer from 0 to {size - 1}"
        ) from None
    return index


def _parse_point(
    action: Mapping[str, Any], name: str
) -> tuple[tuple[float, float], bool]:
    value = action[name]
    try:
        x, y = (float(v) for v in value)
        if x != x or y != y:
            raise ValueError
    except TypeError, ValueError:
        raise ValueError(
            f"action has {name} {value!r}; expected two numbers from 0 to 1"
        ) from None
    if 0 <= x <= 1 and 0 <= y <= 1:
        return (x, y), False
    return (min(max(x, 0.0), 1.0), min(max(y, 0.0), 1.0)), True


def action_space(vocabulary: int) -> spaces.Space:
    """Returns the action space for a vocabulary of the given size.

    Examples:
        >>> from jaxlab.rl.envs import Action, Kind, action_space
        >>> action_space(100).contains(Action(Kind.TYPE, token=7).to_dict())
        True
    """
    return spaces.Dict(
        {
            "kind": spaces.Discrete(len(Kind)),
            "xy": spaces.Box(0.0, 1.0, (2,), np.float32),
            "to": spaces.Box(0.0, 1.0, (2,), np.float32),
            "token": spaces.Discrete(vocabulary),
            "field": spaces.Discrete(MAX_FIELDS),
            "key": spaces.Discrete(len(KEYS)),
        }
    )


def observation_space(
    height: int, width: int, vocabulary: int, words: int, characters: int
) -> spaces.Space:
    """Returns the observation space: an image, and the instruction as ids and as text.

    Args:
        height: image height in pixels.
        width: image width in pixels.
        vocabulary: vocabulary size.
        words: maximum instruction length in tokens.
        characters: maximum instruction length in characters.

    Examples:
        >>> from jaxlab.rl.envs import observation_space
        >>> observation_space(64, 48, 100, words=8, characters=40)["image"].shape
        (64, 48, 3)
    """
    return spaces.Dict(
        {
            "image": spaces.Box(0, 255, (height, width, 3), np.uint8),
            "instruction": spaces.Box(0, vocabulary - 1, (words,), np.int32),
            "text": spaces.Text(characters, min_length=0, charset=PRINTABLE),
        }
    )


class AnyText(spaces.Text):
    """The space of all strings."""

    def __init__(self) -> None:
        super().__init__(4096, min_length=0, charset=PRINTABLE)  # bounds its samples

    def contains(self, x: Any) -> bool:
        """Returns whether `x` is a string."""
        return isinstance(x, str)


class ClickScreen(spaces.Box):
    """The image space of an environment that has no use for typing, keys or waiting."""


def kind_logit_bias(space: Any) -> np.ndarray:
    """Returns a bias, float32 [kinds], that keeps a policy off actions without effect.

    `space` is the observation space. The bias is finite, so that such actions in stored
    trajectories can still be scored.
    """
    unused = Kind.TYPE, Kind.TYPE_FIELD, Kind.KEY, Kind.WAIT
    clicks_only = isinstance(space["image"], ClickScreen)
    return np.array([-30 * (clicks_only and k in unused) for k in Kind], np.float32)


def copy_observation(observation: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a copy with the dtypes that are stored, since buffers may be reused."""
    return {
        **observation,
        "image": np.array(observation["image"], np.uint8),
        "instruction": np.array(observation["instruction"], np.int32),
        "text": str(observation.get("text", "")),
    }


def check_reset_options(options: Mapping[str, Any]) -> None:
    """Raises ValueError for an option that jaxlab's own environments lack."""
    if unknown := set(options) - {"task", "shuffled"}:
        raise ValueError(f"no option {sorted(unknown)[0]!r}; use task or shuffled")


def supports_done(env: gymnasium.Env) -> bool:
    """Returns whether the environment's action space includes `Kind.DONE`."""
    space = env.action_space
    kinds = space.spaces.get("kind") if isinstance(space, spaces.Dict) else None
    return kinds is not None and kinds.contains(np.int64(Kind.DONE))


def score_episode(
    env: gymnasium.Env, episode_return: float, info: Mapping[str, Any], ended: bool
) -> tuple[float, Mapping[str, Any]]:
    """Returns an episode's reward in [0, 1] and its final `info`.

    If the environment has not `ended` the episode, it is first sent `Kind.DONE`. If the
    environment sets `reads_at_limit`, that action has the extra entry `at_limit`, by
    which the environment can tell it from a DONE that the policy chose.

    The reward is the clipped return. A success flag in `info` overrules a return that
    contradicts it: a reward of 0 with a flagged success, or of 1 with a flagged
    failure.
    """
    if not ended and supports_done(env):
        action = Action(Kind.DONE).to_dict()
        if getattr(env.unwrapped, "reads_at_limit", False):
            action["at_limit"] = True
        _, last_reward, _, _, info = env.step(action)
        episode_return += float(last_reward)
    reward = clip_return(episode_return)
    flag = find_number(SUCCESS_KEYS, info)
    if flag is not None and reward == float(flag < 1):
        return clip_return(flag), info
    return reward, info


def is_flagged_success(reward: float, info: Mapping[str, Any]) -> bool:
    """Returns whether `info` reports a success, although the reward is below 1."""
    return reward < 1 and (find_number(SUCCESS_KEYS, info) or 0) >= 1


def find_number(names: Sequence[str], *sources: object) -> float | None:
    """Returns the first key or attribute with one of the names that is one number."""
    for source in sources:
        for name in names:
            is_mapping = isinstance(source, Mapping)
            value = source.get(name) if is_mapping else getattr(source, name, None)
            if getattr(value, "shape", None) in ((), (1,)):  # of any array library
                value = value.item()  # pyright: ignore
            if isinstance(value, (int, float)):
                return float(value)
    return None


def clip_return(episode_return: float) -> float:
    """Clips an episode's return to [0, 1]; raises ValueError if it is NaN."""
    if math.isnan(episode_return):
        raise ValueError("the episode's return is NaN; check the environment's rewards")
    return min(max(episode_return, 0.0), 1.0)


def has_expert(env: gymnasium.Env) -> bool:
    """Returns whether the environment has an expert for its current episode."""
    unwrapped = env.unwrapped
    has_method = callable(getattr(unwrapped, "oracle_action", None))
    return has_method and getattr(unwrapped, "has_expert", True)


def expert_action(
    env: gymnasium.Env, rng: Random | None = None
) -> dict[str, Any] | ElementAction | None:
    """Returns the expert's next action, or None if it has none.

    If the environment's `oracle_action` takes an argument, it receives `rng` to
    randomize click positions.
    """
    method = env.unwrapped.oracle_action  # pyright: ignore
    return method(rng) if rng and inspect.signature(method).parameters else method()


def split_words(text: str) -> list[str]:
    """Splits text into words and single punctuation marks."""
    return _WORD.findall(text)


def encode_instruction(
    text: str, word_ids: Mapping[str, int], length: int
) -> np.ndarray:
    """Tokenizes an instruction at word level, with a fallback to characters.

    An out-of-vocabulary word is spelled out if all its characters have ids. Two such
    words in a row are separated by a space token, if the vocabulary has one. So the
    vocabulary need not hold MiniWoB++'s thousands of names and random strings.

    Args:
        text: the instruction.
        word_ids: the id of each word in the vocabulary.
        length: number of ids to return; a longer instruction is truncated.

    Returns:
        int32 [length], with 1 (`UNKNOWN`) for unknown words and 0 (`PAD`) at the end.

    Examples:
        >>> from jaxlab.rl.envs import encode_instruction
        >>> encode_instruction("click the box", {"click": 2, "box": 3}, 4).tolist()
        [2, 1, 3, 0]
    """
    ids = encode_words(text, word_ids)[:length]
    return np.array(ids + [PAD] * (length - len(ids)), np.int32)


def encode_words(text: str, word_ids: Mapping[str, int]) -> list[int]:
    """Returns the ids of `encode_instruction`, neither truncated nor padded."""
    ids: list[int] = []
    spelled = False
    for word in split_words(text):
        if word in word_ids:
            ids.append(word_ids[word])
            spelled = False
        elif all(letter in word_ids for letter in word):
            ids += [word_ids[" "]] if spelled and " " in word_ids else []
            ids += [word_ids[letter] for letter in word]
            spelled = True
        else:
            ids.append(UNKNOWN)
            spelled = False
    return ids


def extract_fields(text: str) -> tuple[str, ...]:
    """Returns the instruction's quoted strings, which `TYPE_FIELD` can type."""
    return tuple(text.split('"')[1::2])


def vocabulary_ids(vocabulary: Sequence[str]) -> dict[str, int]:
    """Maps each word to its id, skipping the first two entries (PAD and UNKNOWN)."""
    return {word: index for index, word in enumerate(vocabulary) if index > UNKNOWN}
