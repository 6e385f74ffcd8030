"""The element actions that a policy may choose from."""

from jaxlab.rl.envs.elements import DECLINE, Element, Page, list_actions, resolve_text
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.notices import warn_once
from jaxlab.rl.policies.element.lexicon import STOP_WORDS
from jaxlab.rl.policies.element.matching import split_words


def list_candidates(
    page: Page, limit: int, decline: bool = False
) -> list[ElementAction]:
    """Returns at most `limit` valid actions; warns once if a page has more.

    Options that the instruction does not mention are dropped first, then the actions
    at the end of the page. With `decline`, that action is first, and never dropped.
    """
    actions = [DECLINE] * decline + list_actions(page)
    if len(actions) > limit:
        _warn_of_overflow(limit)
        instruction = page.instruction.casefold()
        actions.sort(key=lambda x: resolve_text(page, x).casefold() not in instruction)
    return actions[:limit]


def list_all_targets(page: Page, decline: bool = False) -> list[ElementAction]:
    """Like `list_actions`, but with one action for each field, whatever its text."""
    has_words = bool(page.instruction.strip())
    actions = list_actions(page._replace(values=("",) if has_words else ()))
    return [DECLINE] * decline + actions


def list_targets(page: Page, limit: int, decline: bool = False) -> list[ElementAction]:
    """Returns at most `limit` of `list_all_targets`; warns once if a page has more.

    Options that the instruction does not mention are dropped first, then the elements
    with which it shares no word, beginning with those off the screen.
    """
    actions = list_all_targets(page, decline)
    if len(actions) <= limit:
        return actions
    _warn_of_overflow(limit)
    words = set(split_words(page.instruction)) - STOP_WORDS

    def rank(action: ElementAction) -> int:
        if action.element < 0:
            return 0
        element = page.elements[action.element]
        if action.kind == "select":
            return 4 * words.isdisjoint(split_words(resolve_text(page, action)))
        if not words.isdisjoint(split_words(element.name)):
            return 0
        is_unrelated = words.isdisjoint(split_words(element.context))
        return 1 + is_unrelated + (is_unrelated and "offscreen" in element.state)

    return sorted(actions, key=rank)[:limit]


def _warn_of_overflow(limit: int) -> None:
    warn_once(
        f"a page has more valid actions than envs.max_actions {limit}, so the policy "
        "can neither choose nor clone the others; increase it"
    )


def choose_label(element: Element) -> str:
    """Returns the name; else the text beside a field, or the markup of an icon."""
    is_field = "editable" in element.state or element.options or element.value
    return element.name or (element.context if is_field else "") or element.hint
