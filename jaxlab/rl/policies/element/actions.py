"""The element actions that a policy may choose from, and their tokens."""

import functools

import numpy as np

from jaxlab.rl.envs.elements import BASIC_KINDS, Page, list_actions, resolve_text
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.system import logs

logger = logs.get_logger(__name__)
_ELEMENT_IDS = 2**14


def list_candidates(page: Page, limit: int) -> list[ElementAction]:
    """Returns at most `limit` valid actions; warns once if a page has more.

    Options that the instruction does not mention are dropped first, then the actions
    at the end of the page.
    """
    actions = list_actions(page)
    if len(actions) > limit:
        _warn_of_overflow(limit)
        instruction = page.instruction.casefold()
        actions.sort(key=lambda x: resolve_text(page, x).casefold() not in instruction)
    return actions[:limit]


@functools.cache
def _warn_of_overflow(limit: int) -> None:
    logger.warning(
        f"a page has more valid actions than envs.max_actions {limit}, so the policy "
        "can neither choose nor clone the others; increase it"
    )


def encode_action(action: ElementAction) -> int:
    """Returns an action's token, which is positive and does not depend on the page."""
    arguments = (action.choice + 1) * _ELEMENT_IDS + action.element + 1
    return 1 + arguments * len(BASIC_KINDS) + BASIC_KINDS.index(action.kind)


def decode_action(tokens: np.ndarray) -> ElementAction:
    """Returns the action of int32 [1] tokens."""
    arguments, kind = divmod(max(int(tokens[0]) - 1, 0), len(BASIC_KINDS))
    choice, element = divmod(arguments, _ELEMENT_IDS)
    return ElementAction(BASIC_KINDS[kind], element - 1, choice - 1)
