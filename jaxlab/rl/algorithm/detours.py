"""Finds the steps of an episode that only led back to an earlier page.

Equal pages do not prove equal states: a form may be submitted and come back empty. So
a detour counts only if all of its actions have their whole effect on the page itself.
"""

from collections.abc import Sequence

import numpy as np

from jaxlab.rl.envs.elements import Page

_VIEW_KINDS = ("scroll_up", "scroll_down", "hover")
_TOGGLE_ROLES = ("checkbox", "radio", "switch", "tab")


def find_detours(pages: Sequence[Page | None]) -> np.ndarray:
    """Returns bool [step]: True for the steps that the episode did not need.

    `pages` has the page before each step, or None if only pixels were observed. The
    last step is never a detour, since no page follows it.
    """
    is_detour = np.zeros(len(pages), bool)
    visits: dict[object, int] = {}
    previous = None
    for step, page in enumerate(pages):
        if previous is None or page is None or not _is_reversible(previous, page):
            visits.clear()
        previous = page
        if page is None:
            continue
        first_visit = visits.setdefault(_extract_state(page), step)
        if first_visit < step:
            is_detour[first_visit:step] = True
            # A later step must not return to a page that only the detour reached.
            visits = {state: t for state, t in visits.items() if t <= first_visit}
    return is_detour


def _extract_state(page: Page) -> object:
    """Returns what a page shows, without the focus and the history of actions."""
    # Keys come and go with the focus, and shift the ids of the elements after them.
    controls = [x._replace(id=0) for x in page.elements if x.role != "key"]
    elements = tuple(
        element._replace(state=tuple(x for x in element.state if x != "focused"))
        for element in controls
    )
    return page.instruction, page.text, page.scrolls, elements


def _is_reversible(before: Page, after: Page) -> bool:
    """Returns whether the action between two pages had no effect beyond the page.

    Only then does a return to the page `before` undo the action. This holds for
    scrolling and hovering, for typing, clearing or selecting if the element shows the
    new value, and for a click that visibly toggles a control such as a checkbox.
    """
    if not after.history or after.history == before.history:
        return False
    action = after.history[-1]
    if action.kind in _VIEW_KINDS:
        return True
    if action.element < 0:
        return False
    if action.kind in ("type", "clear", "select"):
        return after.elements[action.element].value == action.text
    is_toggle = action.kind == "click" and action.role in _TOGGLE_ROLES
    return is_toggle and _extract_state(before) != _extract_state(after)
