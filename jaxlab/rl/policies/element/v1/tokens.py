"""The single token of an action."""

import numpy as np

from jaxlab.rl.envs.elements import BASIC_KINDS
from jaxlab.rl.envs.gestures import ElementAction

_ELEMENT_IDS = 2**14


def encode_action(action: ElementAction) -> int:
    """Returns an action's token, which is positive and does not depend on the page."""
    arguments = (action.choice + 1) * _ELEMENT_IDS + action.element + 1
    return 1 + arguments * len(BASIC_KINDS) + BASIC_KINDS.index(action.kind)


def decode_action(tokens: np.ndarray) -> ElementAction:
    """Returns the action of int32 [1] tokens."""
    arguments, kind = divmod(max(int(tokens[0]) - 1, 0), len(BASIC_KINDS))
    choice, element = divmod(arguments, _ELEMENT_IDS)
    return ElementAction(BASIC_KINDS[kind], element - 1, choice - 1)
