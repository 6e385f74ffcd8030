"""The layout of the element policy's input, and the tokens of its actions.

The input is a vector of int32, since it takes the place of an instruction's ids. It has
a row for the page, one for each word of the instruction, and one for each action. A row
begins with a few integers, and its features follow as int8.

An action has two tokens. The first names its kind, element and option. The second is
the text to type, and -1 for other kinds.
"""

from typing import Any, NamedTuple

import numpy as np

from jaxlab.rl.envs.elements import KINDS
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element.words import MAX_WORDS

FEATURE_SCALE = 127
PAGE_FEATURES = 592
WORD_FEATURES = 96
ACTION_FEATURES = 224
WORD_INTEGERS = 3
"""A word's start and end (0: padding), and the span token of the value of its index."""
ACTION_INTEGERS = 2
"""An action's first token (0: padding), and the word that is most like its label."""
MAX_CHARACTERS = 2**14
"""The base of span tokens; smaller tokens are indices into `Page.values`."""
_ELEMENT_IDS = 2**14
_WIDTHS = (
    PAGE_FEATURES // 4,
    WORD_INTEGERS + WORD_FEATURES // 4,
    ACTION_INTEGERS + ACTION_FEATURES // 4,
)


class Rows(NamedTuple):
    """The parts of an input, each int32 [..., rows, width]."""

    page: Any
    words: Any
    actions: Any


def count_entries(max_actions: int) -> int:
    """Returns the length of an input."""
    return int(np.dot(_WIDTHS, (1, MAX_WORDS, max_actions)))


def split_rows(table: Any) -> Rows:
    """Splits inputs [..., length]; the parts of a NumPy array are views."""
    first_word = _WIDTHS[0]
    first_action = first_word + MAX_WORDS * _WIDTHS[1]
    parts = (
        table[..., :first_word],
        table[..., first_word:first_action],
        table[..., first_action:],
    )
    shapes = ((*table.shape[:-1], -1, width) for width in _WIDTHS)
    return Rows(*(x.reshape(shape) for x, shape in zip(parts, shapes, strict=True)))


def write_features(rows: np.ndarray, integers: int, features: np.ndarray) -> None:
    """Writes int8 [n, features] into the first n rows, after their integers."""
    count, width = features.shape
    rows[:count, integers:].view(np.int8)[:, :width] = features


def quantize(*parts: Any) -> np.ndarray:
    """Joins features from -1 to 1 along their last axis, and converts them to int8."""
    values = np.clip(np.concatenate(parts, axis=-1), -1, 1)
    return np.round(FEATURE_SCALE * values).astype(np.int8)


def encode_span(start: Any, end: Any) -> Any:
    """Returns the token of a span of the instruction's characters."""
    return (start + 1) * MAX_CHARACTERS + end


def is_typing(token: Any) -> Any:
    """Returns whether an action's first token has the kind "type"."""
    return (token > 0) & ((token - 1) % len(KINDS) == KINDS.index("type"))


def encode_target(action: ElementAction) -> int:
    """Returns an action's first token, which is positive."""
    option = action.choice if action.kind == "select" else -1
    arguments = (option + 1) * _ELEMENT_IDS + action.element + 1
    return 1 + arguments * len(KINDS) + KINDS.index(action.kind)


def encode_action(action: ElementAction) -> np.ndarray:
    """Returns an action's tokens, int32 [2], which do not depend on the page."""
    text = encode_span(*action.span) if action.span else action.choice
    tokens = [encode_target(action), text if action.kind == "type" else -1]
    return np.array(tokens, np.int32)


def decode_action(tokens: np.ndarray) -> ElementAction:
    """Returns the action of int32 [2] tokens."""
    target, text = map(int, tokens)
    arguments, kind = divmod(max(target - 1, 0), len(KINDS))
    option, element = divmod(arguments, _ELEMENT_IDS)
    if not is_typing(target):
        return ElementAction(KINDS[kind], element - 1, option - 1)
    if text < MAX_CHARACTERS:
        return ElementAction("type", element - 1, text)
    start, end = divmod(text, MAX_CHARACTERS)
    return ElementAction("type", element - 1, span=(start - 1, end))
