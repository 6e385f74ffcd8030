"""Turns the steps of a problem's solution into actions by element."""

import re
from collections.abc import Sequence

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.elements import Element, Page, find_span, is_valid
from jaxlab.rl.envs.gestures import ElementAction

_KINDS = ("click", "double_click", "hover", "type", "select")
_TEXT_KINDS = ("type", "select")


def check_solution(solution: Sequence[Sequence[str]]) -> None:
    """Raises ConfigError if a step is malformed."""
    for step in solution:
        is_words = not isinstance(step, str) and all(isinstance(x, str) for x in step)
        kind = step[0] if is_words and step else ""
        if kind not in _KINDS or len(step) < 2 + (kind in _TEXT_KINDS):
            raise ConfigError(
                f"the solution's step {step!r} must be (kind, name) for click, "
                "double_click and hover, or (kind, name, text) for type and select"
            )


def follow_step(page: Page, step: Sequence[str]) -> ElementAction | None:
    """Returns the action of a solution's step, or a scroll in search of its element."""
    kind, name, *row = step
    text = row.pop(0) if kind in _TEXT_KINDS else ""
    for element in _rank_elements(page, name, row):
        action = _make_action(page, element, kind, text)
        if is_valid(page, action):
            return action
    rising = bool(page.history) and page.history[-1].kind == "scroll_up"
    kind = "scroll_up" if rising or "scroll_down" not in page.scrolls else "scroll_down"
    return ElementAction(kind) if kind in page.scrolls else None


def _rank_elements(page: Page, name: str, row: Sequence[str]) -> list[Element]:
    """Returns the elements that a step may mean, the likeliest first."""

    def has_name(element: Element) -> bool:
        return _trim_label(element.name) == _trim_label(name)

    def has_hint(element: Element) -> bool:
        words = set(re.findall(r"[^\W\d_]+", name.lower()))
        is_unnamed = not any(character.isalnum() for character in element.name)
        return is_unnamed and bool(words) and words <= set(element.hint.lower().split())

    def count_partial_words(element: Element) -> int:
        patterns = (rf"(?<!\w){re.escape(part)}(?!\w)" for part in row)
        return sum(not re.search(pattern, element.context) for pattern in patterns)

    matches = [
        element
        for element in page.elements
        if has_name(element) or has_hint(element)
        if all(part in element.context for part in row)
    ]
    return sorted(matches, key=lambda e: (count_partial_words(e), not has_name(e)))


def _trim_label(name: str) -> str:
    """Returns a name without a colon, or the star of a required field."""
    return name.strip(":* ") or name


def _make_action(page: Page, element: Element, kind: str, text: str) -> ElementAction:
    choices = element.options if kind == "select" else page.values
    if kind in _TEXT_KINDS and text in choices:
        return ElementAction(kind, element.id, choices.index(text))
    span = find_span(page, text) if kind == "type" else ()
    return ElementAction(kind, element.id, span=span)
