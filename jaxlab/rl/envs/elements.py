"""Actions by element: a page as a list of its controls, and the actions valid on it.

As in BrowserGym (arXiv 2412.05467), a policy names an element instead of pointing at
it. An observation's "text" holds the serialized `Page`, so that pages are sent, stored
and displayed wherever instructions are.
"""

import hashlib
import json
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jaxlab.rl.envs.gestures import ElementAction

BASIC_KINDS = ("click", "type", "select", "scroll_up", "scroll_down", "finish")
"""The kinds of action that every policy has; stored policies depend on their order."""
KINDS = (*BASIC_KINDS, "hover", "double_click")
"""The kinds that the element policy numbers; stored policies depend on their count."""
ALL_KINDS = (*KINDS, "decline", "clear")
"""The values of `ElementAction.kind`; stored episodes depend on their order."""
DECLINE = ElementAction("decline")
"""Ends an episode, and reports that the instruction cannot or should not be followed.
It is valid on every page, but only a policy with `envs.decline` is offered it."""
CELL_SEPARATOR = "\t"
"""Separates the cells of a record in `Element.context`, for a policy that asks."""
BASIC_STATES = ("checked", "selected", "expanded", "focused", "editable", "invalid")
"""The states that every policy observes; stored policies depend on their order."""
STATES = (*BASIC_STATES, "offscreen", "hoverable", "double_clickable")
"""The element policy's features of `Element.state`, which may also be "clearable"."""
_PREFIX = '{"page":'
_QUOTED = re.compile(r"""["“„«「](.+?)["”“»」]|(?<!\w)['‘](.+?)['’](?!\w)""")


class Element(NamedTuple):
    """An enabled control, which is visible unless its state is "offscreen"."""

    id: int
    """Index into `Page.elements`, which is in document order."""
    role: str
    """ARIA role, such as button, link, textbox, checkbox or combobox; or "key" for a
    key of the keyboard, which a click presses."""
    name: str
    """Accessible name; it may be empty, or equal to another element's."""
    state: tuple[str, ...] = ()
    value: str = ""
    """The text of a field, or the selected options of a list."""
    options: tuple[str, ...] = ()
    """The options of a list."""
    context: str = ""
    """The text of its record (a row, an item, a card) or dialog, else the nearest."""
    hint: str = ""
    """The words of its HTML id and classes, after those that describe its icon."""
    box: tuple[float, ...] = (0.0, 0.0, 0.0, 0.0)
    """Left, top, right and bottom, normalized to the screen; beyond [0, 1] off it."""


class PastAction(NamedTuple):
    """An earlier action of the episode, with its element as it was then."""

    kind: str
    element: int = -1
    """The element's id on the current page; -1 if it is gone."""
    role: str = ""
    name: str = ""
    text: str = ""
    """The text that was typed or selected."""


class Page(NamedTuple):
    """The observation of a policy that acts by element."""

    instruction: str
    elements: tuple[Element, ...] = ()
    values: tuple[str, ...] = ()
    """The parts of the instruction that can be typed."""
    text: str = ""
    """The text that belongs to no element; if truncated, the visible part is first."""
    scrolls: tuple[str, ...] = ()
    """Those of "scroll_up" and "scroll_down" that would move the page."""
    history: tuple[PastAction, ...] = ()
    """The episode's actions, oldest first."""
    size: tuple[int, ...] = (210, 160)
    """The screen's height and width in pixels."""


def encode_page(page: Page) -> str:
    """Serializes a page to printable ASCII."""
    return json.dumps({"page": page}, separators=(",", ":"))


def decode_page(text: str) -> Page | None:
    """Returns the page in an observation's text; None if it is only an instruction."""
    if not text.startswith(_PREFIX):
        return None
    try:
        page = Page(*_freeze(json.loads(text)["page"]))
        return page._replace(
            elements=parse_elements(page.elements),
            history=tuple(PastAction(*entry) for entry in page.history),
        )
    except ValueError, TypeError:
        return None


def parse_elements(entries: Sequence[Sequence]) -> tuple[Element, ...]:
    """Converts JSON arrays to elements."""
    return tuple(
        Element(i, role, name, tuple(state), value, tuple(options), row, hint, (*box,))
        for i, role, name, state, value, options, row, hint, box in entries
    )


def _freeze(fields: list) -> list:
    return [tuple(field) if type(field) is list else field for field in fields]


def extract_instruction(text: str) -> str:
    """Returns the instruction in an observation's text."""
    page = decode_page(text)
    return text if page is None else page.instruction


def find_quotations(instruction: str) -> list[tuple[int, int]]:
    """Returns the start and end of each quoted text, without its marks."""
    return [(x.start() + 1, x.end() - 1) for x in _QUOTED.finditer(instruction)]


def extract_values(instruction: str, emphasized: Sequence[str] = ()) -> tuple[str, ...]:
    """Returns the texts to type: quotations, else `emphasized`, else every word."""
    quoted = [instruction[start:end] for start, end in find_quotations(instruction)]
    values = quoted or emphasized or [w.strip(".,;:!?()") for w in instruction.split()]
    return tuple(dict.fromkeys(filter(None, values)))


def list_actions(page: Page) -> list[ElementAction]:
    """Returns the valid actions: finish, the scrolls, then those of each element.

    Of the texts to type, only `Page.values` are listed, and `DECLINE` is not; see
    `is_valid`.
    """
    actions = [ElementAction(kind) for kind in ("finish", *page.scrolls)]
    for element in page.elements:
        if element.options:
            kind = "select"
            choices = element.options
        else:
            actions.append(ElementAction("click", element.id))
            kind = "type"
            choices = page.values if "editable" in element.state else ()
        actions += [ElementAction(kind, element.id, i) for i in range(len(choices))]
        if "clearable" in element.state:
            actions.append(ElementAction("clear", element.id))
        if "hoverable" in element.state:
            actions.append(ElementAction("hover", element.id))
        if "double_clickable" in element.state:
            actions.append(ElementAction("double_click", element.id))
    return actions


def is_valid(page: Page, action: ElementAction) -> bool:
    """Returns whether an action is listed, declines, or types a part of the text."""
    if not action.span:
        return action == DECLINE or action in list_actions(page)
    start, end = action.span
    return (
        action.kind == "type"
        and 0 <= start < end <= len(page.instruction)
        and 0 <= action.element < len(page.elements)
        and "editable" in page.elements[action.element].state
    )


def find_span(page: Page, text: str) -> tuple[int, ...]:
    """Returns the start and end of a text in the instruction; empty if it is absent.

    An occurrence as whole words is preferred to one inside a word.
    """
    escaped = re.escape(text)
    for pattern in (rf"(?<!\w){escaped}(?!\w)", escaped):
        if text and (match := re.search(pattern, page.instruction)):
            return match.span()
    return ()


def resolve_text(page: Page, action: ElementAction) -> str:
    """Returns the text that a valid action types or selects; empty for other kinds."""
    if action.kind == "select":
        return page.elements[action.element].options[action.choice]
    if action.span:
        return page.instruction[slice(*action.span)]
    return page.values[action.choice] if action.kind == "type" else ""


def format_element(element: Element) -> str:
    """Returns a line such as `[3] textbox "Name" = "Ada" (focused)`."""
    value = f' = "{element.value}"' if element.value else ""
    state = ", ".join(x for x in element.state if x not in ("editable", "clearable"))
    return _format_name(element) + value + (f" ({state})" if state else "")


def format_action(page: Page, action: ElementAction) -> str:
    """Returns a line such as `type "Ada" in [3] textbox "Name"`."""
    if not is_valid(page, action):
        return f"invalid {action.kind}"
    if action.element < 0:
        return action.kind
    has_text = action.kind in ("type", "select")
    text = f'"{resolve_text(page, action)}" in ' if has_text else ""
    return f"{action.kind} {text}{_format_name(page.elements[action.element])}"


def _format_name(element: Element) -> str:
    return f'[{element.id}] {element.role} "{element.name or element.hint}"'


def hash_problem(text: str, image: np.ndarray) -> str:
    """Returns the content hash of a problem, given its first observation.

    That of a page covers its instruction, text and elements, but not their layout or
    markup. Otherwise it covers the instruction and the pixels.
    """
    if (page := decode_page(text)) is None:
        content = json.dumps(text).encode() + np.asarray(image, np.uint8).tobytes()
    else:
        controls = [
            (e.role, e.name, e.value, e.options, "checked" in e.state)
            for e in page.elements
        ]
        content = json.dumps([page.instruction, page.text, controls]).encode()
    return hashlib.sha256(content).hexdigest()[:32]
