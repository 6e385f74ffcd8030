"""Turns the steps of a problem's solution into actions by element."""

import re
from collections.abc import Callable, Sequence

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.elements import CELL_SEPARATOR, Element, Page, find_span, is_valid
from jaxlab.rl.envs.gestures import ElementAction

_KINDS = ("click", "double_click", "hover", "clear", "press", "type", "select")
_TEXT_KINDS = ("type", "select")


def check_solution(solution: Sequence[Sequence[str]]) -> None:
    """Raises ConfigError if a step is malformed."""
    for step in solution:
        is_words = not isinstance(step, str) and all(isinstance(x, str) for x in step)
        kind = step[0] if is_words and step else ""
        if kind not in _KINDS or len(step) < 2 + (kind in _TEXT_KINDS):
            raise ConfigError(
                f"the solution's step {step!r} must be (kind, name) for click, "
                "double_click, hover, clear and press, or (kind, name, text) for type "
                "and select"
            )


def follow_step(page: Page, step: Sequence[str]) -> ElementAction | None:
    """Returns the action of a solution's step, or a scroll in search of its element."""
    rising = bool(page.history) and page.history[-1].kind == "scroll_up"
    kind = "scroll_up" if rising or "scroll_down" not in page.scrolls else "scroll_down"
    scroll = ElementAction(kind) if kind in page.scrolls else None
    action = (
        _find_action(page, step, _has_name)
        or _find_action(page, step, _has_hint)
        or _find_action(page, step, _has_name_and_value)
    )
    is_all_listed = any("offscreen" in element.state for element in page.elements)
    if action is None and (scroll is None or is_all_listed):
        action = _find_action(page, step, _has_icon_and_name)
    return action or scroll


def _find_action(
    page: Page, step: Sequence[str], matches: Callable[[Element, str], bool]
) -> ElementAction | None:
    kind, name, *row = step
    text = row.pop(0) if kind in _TEXT_KINDS else ""
    texts = [x.context.replace(CELL_SEPARATOR, " ") for x in page.elements]
    elements = [
        element
        for element in page.elements
        if matches(element, name) and all(part in texts[element.id] for part in row)
    ]

    if kind == "press":  # a key is listed as an element, which a click presses
        kind = "click"
        elements = [element for element in elements if element.role == "key"]

    def rank(element: Element) -> tuple[bool, bool, bool]:
        """Returns a sort key that puts first the elements whose row matches exactly.

        A step for the row "Bo" thus picks that row, even if "Bob" and "Bo Li" exist
        too.
        """
        cells = element.context.split(CELL_SEPARATOR)
        has_words = all(_has_words(texts[element.id], part) for part in row)
        has_cells = all(part in cells for part in row)
        return not has_words, not has_cells, element.role == "key"

    elements.sort(key=rank)
    actions = (_make_action(page, element, kind, text) for element in elements)
    return next((action for action in actions if is_valid(page, action)), None)


def _has_name(element: Element, name: str) -> bool:
    return _trim_label(element.name) == _trim_label(name)


def _has_name_and_value(element: Element, name: str) -> bool:
    """Returns whether the element's value follows the name, as in "Status Pending"."""
    label = element.name.removesuffix(f" {element.value}")
    return _trim_label(label) == _trim_label(name)


def _has_hint(element: Element, name: str) -> bool:
    words = set(re.findall(r"[^\W\d_]+", name.lower()))
    is_unnamed = not any(character.isalnum() for character in element.name)
    return is_unnamed and bool(words) and words <= set(element.hint.lower().split())


def _has_icon_and_name(element: Element, name: str) -> bool:
    """Returns whether the name has an icon's label or symbol added, as "plus New"."""
    icon = r"(?:[a-z-]+|\W+)"
    pattern = rf"(?:{icon} |\W+)?{re.escape(name)}(?: {icon}|\W+)?"
    return bool(name) and re.fullmatch(pattern, element.name) is not None


def _has_words(text: str, words: str) -> bool:
    return re.search(rf"(?<!\w){re.escape(words)}(?!\w)", text) is not None


def _trim_label(name: str) -> str:
    """Returns a name without a colon, or the star of a required field."""
    return name.strip(":* ") or name


def _make_action(page: Page, element: Element, kind: str, text: str) -> ElementAction:
    choices = element.options if kind == "select" else page.values
    if kind in _TEXT_KINDS and text in choices:
        return ElementAction(kind, element.id, choices.index(text))
    span = find_span(page, text) if kind == "type" else ()
    return ElementAction(kind, element.id, span=span)
