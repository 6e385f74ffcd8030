"""The layout of the element policy's input, and the tokens of its actions.

The input is a vector of int32, since it takes the place of an instruction's ids. It has
a row for the page, one for each word of the instruction, and one for each action. A row
begins with a few integers, and its features follow as int8. Version 3 has more
features of each action, and at the end a second row for each word. Version 4 has still
more features of each action.

An action has two tokens. The first names its kind, element and option. The second is
the text to type, and -1 for other kinds.
"""

from typing import Any, NamedTuple

import numpy as np

from jaxlab.rl.envs.elements import DECLINE, KINDS
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element.words import MAX_WORDS

FEATURE_SCALE = 127
PAGE_FEATURES = 592
WORD_FEATURES = 96
ACTION_FEATURES = {2: 224, 3: 256, 4: 264}
"""By version."""
REQUEST_FEATURES = 432
WORD_INTEGERS = 3
"""A word's start and end (0: padding), and the span token of the value of its index."""
ACTION_INTEGERS = 2
"""An action's first token (0: padding), and the word that is most like its label."""
MAX_CHARACTERS = 2**14
"""The base of span tokens; smaller tokens are indices into `Page.values`."""
_ELEMENT_IDS = 2**14
DECLINE_TOKEN = 1 + len(KINDS) + KINDS.index("finish")
"""It would mean to finish on element 0, so all other tokens keep their meaning."""
_CLEAR_OPTION = 0
"""For the same reason, `clear` is stored as a click with this option."""


class Rows(NamedTuple):
    """The parts of an input, each int32 [..., rows, width]."""

    page: Any
    words: Any
    actions: Any
    request: Any
    """The words in more detail, for the decision to decline; version 2 has no rows."""


def _list_shapes(max_actions: int, version: int) -> Rows:
    return Rows(
        page=(1, PAGE_FEATURES // 4),
        words=(MAX_WORDS, WORD_INTEGERS + WORD_FEATURES // 4),
        actions=(max_actions, ACTION_INTEGERS + ACTION_FEATURES[version] // 4),
        request=(MAX_WORDS if version > 2 else 0, REQUEST_FEATURES // 4),
    )


def count_entries(max_actions: int, version: int = 2) -> int:
    """Returns the length of an input."""
    return sum(rows * width for rows, width in _list_shapes(max_actions, version))


def split_rows(table: Any, version: int = 2) -> Rows:
    """Splits inputs [..., length]; the parts of a NumPy array are views."""
    _, action_width = _list_shapes(0, version).actions
    max_actions = (table.shape[-1] - count_entries(0, version)) // action_width
    parts = []
    start = 0
    for rows, width in _list_shapes(max_actions, version):
        stop = start + rows * width
        parts.append(table[..., start:stop].reshape(*table.shape[:-1], rows, width))
        start = stop
    return Rows(*parts)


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
    if action == DECLINE:
        return DECLINE_TOKEN
    kind = action.kind
    option = action.choice if kind == "select" else -1
    if kind == "clear":
        kind, option = "click", _CLEAR_OPTION
    arguments = (option + 1) * _ELEMENT_IDS + action.element + 1
    return 1 + arguments * len(KINDS) + KINDS.index(kind)


def encode_action(action: ElementAction) -> np.ndarray:
    """Returns an action's tokens, int32 [2], which do not depend on the page."""
    text = encode_span(*action.span) if action.span else action.choice
    tokens = [encode_target(action), text if action.kind == "type" else -1]
    return np.array(tokens, np.int32)


def decode_action(tokens: np.ndarray) -> ElementAction:
    """Returns the action of int32 [2] tokens."""
    target, text = map(int, tokens)
    if target == DECLINE_TOKEN:
        return DECLINE
    arguments, kind = divmod(max(target - 1, 0), len(KINDS))
    option, element = divmod(arguments, _ELEMENT_IDS)
    if KINDS[kind] == "click" and option - 1 == _CLEAR_OPTION:
        return ElementAction("clear", element - 1)
    if not is_typing(target):
        return ElementAction(KINDS[kind], element - 1, option - 1)
    if text < MAX_CHARACTERS:
        return ElementAction("type", element - 1, text)
    start, end = divmod(text, MAX_CHARACTERS)
    return ElementAction("type", element - 1, span=(start - 1, end))
