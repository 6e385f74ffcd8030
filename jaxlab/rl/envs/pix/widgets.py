"""Pix's widgets, and the state transitions that actions cause.

A screen shows one page, optionally under modal dialogs. Positions are pixels from the
top left corner. Every clickable widget is at least 7 by 7 pixels, so that it contains
the center of a 4 by 4 grid cell with a margin.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field

from jaxlab.rl.envs.api import KEYS, Action, Kind

SIZE = 64
"""Screen width and height in pixels."""
CELL = 4
"""Grid cell size in pixels; the expert clicks at cell centers."""
ROW = 8
"""Row height of a list or an open menu, in pixels."""
TEXT_LIMIT = 8
"""Capacity of a text field, in characters."""
STOPS = 10
"""Number of slider positions, 0 to 9."""

# Special values of `Widget.effect`; all others are the index of a page or dialog.
END = -1
CLOSE = -2
NOTHING = -3
WidgetRef = tuple[int, int]
"""A widget reference: (page index, widget index)."""
DONE: WidgetRef = (-1, -1)
"""The reference used when `Kind.DONE`, not a widget, ends the episode."""


class WidgetType(enum.Enum):
    """The widget types."""

    LABEL = "label"
    BUTTON = "button"
    ICON = "icon"
    CHECK = "checkbox"
    RADIO = "radio"
    FIELD = "field"
    SLIDER = "slider"
    TAB = "tab"
    MENU = "menu"
    LIST = "list"
    ITEM = "item"
    TARGET = "target"
    PANEL = "panel"

    __hash__ = object.__hash__  # faster than Enum's default, which hashes the name


STATIC_TYPES = (WidgetType.LABEL, WidgetType.TARGET, WidgetType.PANEL)
BUTTON_TYPES = (WidgetType.BUTTON, WidgetType.TAB, WidgetType.ICON)


@dataclass(slots=True, eq=False)
class Widget:
    """A widget's geometry and state."""

    type: WidgetType
    x: int
    y: int
    w: int
    h: int
    text: str = ""
    value: int | str = 0
    """Checkbox or radio button: 0 or 1. Field: its text. Slider: its position. Menu or
    list: the selected row, or -1. Item: its 1-based drop target, or 0."""
    effect: int = NOTHING
    """Result of a press: a page index, END, CLOSE or NOTHING."""
    options: tuple[str, ...] = ()
    """Rows of a menu or list."""
    offset: int = 0
    """First visible row of a list."""
    color: int = 0
    """1-based index into `COLORS`; 0: the theme's color."""
    unconstrained: bool = False
    """Whether the success check ignores this widget's value."""


@dataclass(slots=True, eq=False)
class Page:
    """Widgets that are displayed together."""

    widgets: list[Widget]
    dialog: bool = False
    """Whether this is a modal dialog over the previous page."""
    loading: int = 0
    """Steps until the page has loaded."""


@dataclass(slots=True, eq=False)
class Screen:
    """The complete UI state of an episode; `apply_action` mutates it."""

    pages: list[Page]
    stack: list[int] = field(default_factory=lambda: [0])
    """Indices of the visible pages, the topmost last."""
    theme: int = 0
    focus: Widget | None = None
    popup: Widget | None = None
    """The open menu, if any."""
    seen: set[WidgetRef] = field(default_factory=set)
    """Pages, as (page, -1), and list rows, as (page, row), that have been visible."""

    def __post_init__(self) -> None:
        self.mark_visible()

    def mark_visible(self) -> None:
        """Adds the visible page and list rows to `seen`."""
        page = self.stack[-1]
        if not self.pages[page].loading:
            self.seen.add((page, -1))
            for widget in self.pages[page].widgets:
                if widget.type is WidgetType.LIST:
                    self.seen.update((page, row) for row in visible_rows(widget))


def visible_rows(widget: Widget) -> range:
    """Returns the indices of a list's visible rows."""
    last = widget.offset + (widget.h - 2) // ROW
    return range(widget.offset, min(last, len(widget.options)))


def stop_x(widget: Widget, stop: int) -> int:
    """Returns the x coordinate of a slider position."""
    return widget.x + 3 + round(stop * (widget.w - 7) / (STOPS - 1))


def slider_stop(widget: Widget, x: int) -> int:
    """Returns the slider position nearest to an x coordinate."""
    stop = round((x - widget.x - 3) * (STOPS - 1) / (widget.w - 7))
    return min(max(stop, 0), STOPS - 1)


def popup_y(menu: Widget) -> int:
    """Returns the top of an open menu's rows: below it if they fit, else above."""
    height = ROW * len(menu.options)
    below = menu.y + menu.h
    return below if below + height <= SIZE else menu.y - height


def apply_action(
    screen: Screen, action: Action, fields: Sequence[str], vocabulary: Sequence[str]
) -> WidgetRef | None:
    """Applies an action to `screen` in place; an inapplicable action is a no-op.

    `TYPE_FIELD` types one of `fields`, and `TYPE` an entry of `vocabulary`. Returns the
    widget (or DONE) that ended the episode; None if the episode continues.
    """
    kind = action.kind
    if kind is Kind.DONE:
        return DONE
    ended_by = None
    page = screen.pages[screen.stack[-1]]
    if page.loading:
        page.loading -= 1
    elif kind is Kind.CLICK or kind is Kind.DOUBLE_CLICK:
        ended_by = _click(screen, *_to_pixel(action.xy), kind is Kind.DOUBLE_CLICK)
    elif kind is Kind.DRAG:
        _drag(screen, page, _to_pixel(action.xy), _to_pixel(action.to))
    elif kind is Kind.TYPE:
        _type_text(screen, vocabulary[action.token])
    elif kind is Kind.TYPE_FIELD:
        _type_text(screen, fields[action.field] if action.field < len(fields) else "")
    elif kind is Kind.KEY:
        ended_by = _press_key(screen, KEYS[action.key])
    elif kind is Kind.SCROLL_UP or kind is Kind.SCROLL_DOWN:
        index = _hit_test(page, *_to_pixel(action.xy))
        if index is not None and page.widgets[index].type is WidgetType.LIST:
            widget = page.widgets[index]
            num_visible = (widget.h - 2) // ROW
            step = 1 - num_visible if kind is Kind.SCROLL_UP else num_visible - 1
            last = max(0, len(widget.options) - num_visible)
            widget.offset = min(max(0, widget.offset + step), last)
    screen.mark_visible()
    return ended_by


def _to_pixel(xy: tuple[float, float]) -> tuple[int, int]:
    return min(int(xy[0] * SIZE), SIZE - 1), min(int(xy[1] * SIZE), SIZE - 1)


def _hit_test(page: Page, x: int, y: int, target: bool = False) -> int | None:
    """Returns the index of the topmost interactive widget (or drop target) at x, y."""
    for index in range(len(page.widgets) - 1, -1, -1):
        w = page.widgets[index]
        if w.x <= x < w.x + w.w and w.y <= y < w.y + w.h:
            if w.type is WidgetType.TARGET if target else w.type not in STATIC_TYPES:
                return index
    return None


def _click(screen: Screen, x: int, y: int, double: bool) -> WidgetRef | None:
    menu = screen.popup
    if menu is not None:  # a click outside the menu only closes it
        row = (y - popup_y(menu)) // ROW
        if 0 <= row < len(menu.options) and menu.x <= x < menu.x + menu.w:
            menu.value = row
        screen.popup = None
        return None
    page_index = screen.stack[-1]
    page = screen.pages[page_index]
    index = _hit_test(page, x, y)
    if index is None:
        screen.focus = None
        return None
    widget = screen.focus = page.widgets[index]
    if widget.type is WidgetType.SLIDER:
        widget.value = slider_stop(widget, x)
    elif widget.type is WidgetType.LIST:
        row = widget.offset + (y - widget.y - 1) // ROW
        if row in visible_rows(widget):
            widget.value = row
    elif widget.type is not WidgetType.ICON or double:
        return _press(screen, (page_index, index))
    return None


def _press(screen: Screen, ref: WidgetRef) -> WidgetRef | None:
    """Activates a widget, by a click or by ENTER while it has focus."""
    page = screen.pages[ref[0]]
    widget = page.widgets[ref[1]]
    if widget.type in BUTTON_TYPES:
        if widget.effect == END:
            return ref
        if widget.effect == CLOSE:
            _close_dialog(screen)
        elif widget.effect >= 0:
            if screen.pages[widget.effect].dialog:
                screen.stack.append(widget.effect)
            else:
                screen.stack = [widget.effect]
            screen.focus = None
    elif widget.type is WidgetType.CHECK:
        widget.value = 1 - int(widget.value)
    elif widget.type is WidgetType.RADIO:
        for other in page.widgets:
            if other.type is WidgetType.RADIO:
                other.value = int(other is widget)
    elif widget.type is WidgetType.MENU:
        screen.popup = widget
    return None


def _close_dialog(screen: Screen) -> None:
    if len(screen.stack) > 1:
        screen.stack.pop()
        screen.focus = None


def _drag(
    screen: Screen, page: Page, start: tuple[int, int], end: tuple[int, int]
) -> None:
    if screen.popup is not None:
        screen.popup = None
        return
    index = _hit_test(page, *start)
    if index is None:
        return
    widget = page.widgets[index]
    if widget.type is WidgetType.SLIDER:
        screen.focus = widget
        widget.value = slider_stop(widget, end[0])
    elif widget.type is WidgetType.ITEM:
        screen.focus = widget
        items = [w for w in page.widgets if w.type is WidgetType.ITEM]
        targets = [w for w in page.widgets if w.type is WidgetType.TARGET]
        row = items.index(widget)
        target = _hit_test(page, *end, target=True)
        if target is None:  # not dropped on a target: return to the start
            widget.value = 0
            (widget.x, widget.y) = item_home(row)
        else:
            drop_target = page.widgets[target]
            widget.value = targets.index(drop_target) + 1
            widget.x = drop_target.x + (drop_target.w - widget.w) // 2
            widget.y = drop_target.y + 9 + row * (widget.h + 1)


def item_home(row: int) -> tuple[int, int]:
    """Returns the initial position of a draggable item."""
    return 8 + 28 * row, 3


def _type_text(screen: Screen, text: str) -> None:
    widget = screen.focus
    if widget is not None and widget.type is WidgetType.FIELD:
        widget.value = (str(widget.value) + text)[:TEXT_LIMIT]


def _press_key(screen: Screen, key: str) -> WidgetRef | None:
    page_index = screen.stack[-1]
    widgets = screen.pages[page_index].widgets
    focus = screen.focus
    if screen.popup is not None:
        if key in ("UP", "DOWN"):
            _move_selection(screen.popup, -1 if key == "UP" else 1)
        elif key in ("ENTER", "ESCAPE"):
            screen.popup = None
    elif key == "ESCAPE":
        _close_dialog(screen)
    elif key == "TAB":
        order = [w for w in widgets if w.type not in STATIC_TYPES]
        if order:
            position = order.index(focus) + 1 if focus in order else 0
            screen.focus = order[position % len(order)]
    elif focus is None:
        return None
    elif key == "ENTER":
        return _press(screen, (page_index, widgets.index(focus)))
    elif key == "BACKSPACE" and focus.type is WidgetType.FIELD:
        focus.value = str(focus.value)[:-1]
    elif focus.type is WidgetType.SLIDER and key in ("UP", "DOWN", "LEFT", "RIGHT"):
        step = 1 if key in ("UP", "RIGHT") else -1
        focus.value = min(max(int(focus.value) + step, 0), STOPS - 1)
    elif focus.type in (WidgetType.LIST, WidgetType.MENU) and key in ("UP", "DOWN"):
        _move_selection(focus, -1 if key == "UP" else 1)
    return None


def _move_selection(widget: Widget, step: int) -> None:
    """Moves the selection by `step` rows, scrolling a list to keep it visible."""
    row = min(max(int(widget.value) + step, 0), len(widget.options) - 1)
    widget.value = row
    if widget.type is WidgetType.LIST and row not in (rows := visible_rows(widget)):
        widget.offset = row if row < rows.start else row - len(rows) + 1
