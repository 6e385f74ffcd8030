"""Pix's task generators, from a single click to multi-page forms.

The layout and the goal come from separate RNG streams. Each layout therefore has many
equally likely goals, and only the instruction identifies the right one. This gives two
exact baselines per task: the success rate with a shuffled instruction (`1 / goals`),
and the best rate without reading it (`blind`, which allows copying quoted strings).
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple

from jaxlab.rl.envs.pix.render import COLORS, text_width
from jaxlab.rl.envs.pix.widgets import (
    CLOSE,
    DONE,
    END,
    SIZE,
    STOPS,
    Page,
    Widget,
    WidgetRef,
    WidgetType,
    item_home,
)

EASY_WORDS = ("CAT", "DOG", "SUN", "FIG", "STAR", "MOON", "APPLE", "TRAIN")
"""The words used by the easier tasks."""
WORDS = (
    *EASY_WORDS,
    *("HAT", "KEY", "MAP", "BOX", "PEN", "CUP", "FISH", "BIRD"),
    *("LAKE", "ROCK", "RAIN", "SNOW", "TREE", "LEAF", "COIN", "DRUM"),
)
SHORT_WORDS = tuple(word for word in WORDS if len(word) <= 4)
LABELS = ("NAME", "TOWN", "FOOD", "PET", "JOB", "CLUB")
SIZES = ("BIG", "MID", "TINY")
TABS = ("ONE", "TWO", "SIX")
RECORDS = ("FORM", "INFO")
COUNTS = tuple(range(STOPS))
_TEMPLATE_WORDS = (
    *("PRESS", "THE", "OPEN", "CHECK", "AND", "TYPE", "IN", "PICK", "SET", "LEVEL"),
    *("TO", "CHOOSE", "SELECT", "DRAG", "SIZE", "NEWS", "NO", "DELETE", "CLOSE"),
    *("AD", "WAIT", "CODE", "CODES", "OF", "WITH", "FOR"),
)
VOCABULARY = (
    *("", "?"),  # PAD and UNKNOWN
    *"ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789",  # to spell out-of-vocabulary words
    '"',
    *(*_TEMPLATE_WORDS, *COLORS, *LABELS, *SIZES, *TABS, *WORDS),
)
"""Tokens by id, for instructions and `Kind.TYPE`."""
INSTRUCTION_WORDS = 16
INSTRUCTION_CHARACTERS = 64


class SetValue(NamedTuple):
    """A subgoal: a widget must have this value."""

    ref: WidgetRef
    value: int | str
    quote: int = -1
    """Index of the value among the instruction's quoted strings, or -1."""


class ViewContent(NamedTuple):
    """A subgoal: a page, or a row of its list, must be viewed."""

    ref: WidgetRef
    """(page, row), or (page, -1) for the page itself."""


class Goal(NamedTuple):
    """An instruction and its success condition."""

    text: str
    press: WidgetRef
    """The widget (or DONE) that submits the episode once all subgoals are met."""
    steps: tuple[SetValue | ViewContent, ...] = ()
    """Subgoals, in the order in which the expert completes them."""


class Scene(NamedTuple):
    """A sampled task instance."""

    pages: list[Page]
    goal: Goal
    stack: tuple[int, ...] = (0,)
    """Indices of the initially visible pages."""


class Task(NamedTuple):
    """A task generator and its baselines."""

    level: int
    """1: one action; 2: one widget, then OK; 3: several; 4: needs memory; 5: both."""
    limit: int
    """Steps before an episode is truncated."""
    goals: int
    """Number of equally likely goals per layout."""
    blind: float
    """Best success rate without the instruction."""
    build: Callable[[Random, Random], Scene]
    """Samples an instance from `rng`, for the layout, and `goal_rng`."""


def _button(x: int, y: int, text: str, effect: int = END) -> Widget:
    return Widget(WidgetType.BUTTON, x, y, text_width(text) + 6, 9, text, effect=effect)


def _submit_button(rng: Random, text: str = "OK", effect: int = END) -> Widget:
    width = text_width(text) + 9
    x = rng.randint(3, 61 - width)
    return Widget(WidgetType.BUTTON, x, 51, width, 11, text, effect=effect)


def _label(x: int, y: int, text: str) -> Widget:
    return Widget(WidgetType.LABEL, x, y, text_width(text), 9, text)


def _labels(x: int, rows: Sequence[int], texts: Sequence[str]) -> list[Widget]:
    return [_label(x, y, text) for y, text in zip(rows, texts, strict=True)]


def _table(rng: Random, keys: Sequence[str], values: Sequence[str]) -> list[Widget]:
    return [
        _label(rng.randint(3, 20), 13 + 13 * row, f"{key} {value}")
        for row, (key, value) in enumerate(zip(keys, values, strict=True))
    ]


def _field(y: int) -> Widget:
    return Widget(WidgetType.FIELD, 22, y, 38, 9, value="")


def _menu(y: int, options: Sequence[str]) -> Widget:
    return Widget(WidgetType.MENU, 22, y, 38, 10, value=-1, options=tuple(options))


def _scatter_buttons(
    rng: Random, texts: Sequence[str], effects: Sequence[int], top: int = 2
) -> list[Widget]:
    rows = rng.sample(range((SIZE - 1 - top) // 12), len(texts))
    return [
        _button(
            rng.randint(1, 57 - text_width(text)),
            top + 12 * row + rng.randrange(3),
            text,
            effect,
        )
        for row, text, effect in zip(rows, texts, effects, strict=True)
    ]


def _options(
    rng: Random, widget_type: WidgetType, words: Sequence[str]
) -> list[Widget]:
    pitch = 48 // len(words)
    return [
        Widget(
            widget_type,
            rng.randint(2, 50 - text_width(word)),
            1 + pitch * row + rng.randrange(pitch - 9),
            text_width(word) + 11,
            9,
            word,
        )
        for row, word in enumerate(words)
    ]


def _tabs(names: Sequence[str], current: int) -> list[Widget]:
    w = 60 // len(names)
    return [
        Widget(WidgetType.TAB, 2 + w * i, 0, w, 10, name, int(i == current), effect=i)
        for i, name in enumerate(names)
    ]


def _confirm_dialog(rng: Random, text: str) -> Page:
    """Returns a confirmation dialog whose widgets 1 and 2 are YES and NO."""
    left, right = rng.sample((9, 36), 2)
    y = rng.randint(10, 26)
    panel = Widget(WidgetType.PANEL, 4, y, 56, 32, text)
    yes = _button(left, y + 18, "YES")
    no = _button(right, y + 18, "NO", CLOSE)
    return Page([panel, yes, no], dialog=True)


def _join_subset(mask: int, words: Sequence[str]) -> str:
    return " AND ".join(word for i, word in enumerate(words) if mask >> i & 1)


def _click_task(rng: Random, goal_rng: Random) -> Scene:
    words = rng.sample(EASY_WORDS, 3)
    choice = goal_rng.randrange(3)
    page = Page(_scatter_buttons(rng, words, (END,) * 3))
    return Scene([page], Goal(f"PRESS {words[choice]}", (0, choice)))


def _color_task(rng: Random, goal_rng: Random) -> Scene:
    names = rng.sample(tuple(COLORS), 4)
    choice = goal_rng.randrange(4)
    widgets = [
        Widget(
            WidgetType.BUTTON,
            2 + 31 * (i % 2) + rng.randrange(17),
            2 + 31 * (i // 2) + rng.randrange(17),
            13,
            13,
            effect=END,
            color=tuple(COLORS).index(name) + 1,
        )
        for i, name in enumerate(names)
    ]
    return Scene([Page(widgets)], Goal(f"PRESS THE {names[choice]} BOX", (0, choice)))


def _open_task(rng: Random, goal_rng: Random) -> Scene:
    words = rng.sample(EASY_WORDS, 3)
    choice = goal_rng.randrange(3)
    widgets = [
        Widget(
            WidgetType.ICON,
            rng.randint(2, 61 - max(11, text_width(word))),
            1 + 21 * row + rng.randrange(6),
            max(11, text_width(word)),
            15,
            word,
            effect=END,
        )
        for row, word in enumerate(words)
    ]
    return Scene([Page(widgets)], Goal(f"OPEN {words[choice]}", (0, choice)))


def _check_task(rng: Random, goal_rng: Random) -> Scene:
    words = rng.sample(EASY_WORDS, 3)
    mask = goal_rng.randrange(1, 8)
    widgets = [*_options(rng, WidgetType.CHECK, words), _submit_button(rng)]
    subgoals = tuple(SetValue((0, i), 1) for i in range(3) if mask >> i & 1)
    text = f"CHECK {_join_subset(mask, words)}"
    return Scene([Page(widgets)], Goal(text, (0, 3), subgoals))


def _enter_task(rng: Random, goal_rng: Random) -> Scene:
    labels = rng.sample(LABELS, 3)
    choice = goal_rng.randrange(3)
    word = goal_rng.choice(EASY_WORDS)
    rows = [3 + 15 * row + rng.randrange(4) for row in range(3)]
    widgets = [*map(_field, rows), _submit_button(rng), *_labels(3, rows, labels)]
    text = f'TYPE "{word}" IN {labels[choice]}'
    return Scene([Page(widgets)], Goal(text, (0, 3), (SetValue((0, choice), word, 0),)))


def _radio_task(rng: Random, goal_rng: Random) -> Scene:
    words = rng.sample(EASY_WORDS, 4)
    choice = goal_rng.randrange(4)
    widgets = [*_options(rng, WidgetType.RADIO, words), _submit_button(rng)]
    text = f"PICK {words[choice]}"
    return Scene([Page(widgets)], Goal(text, (0, 4), (SetValue((0, choice), 1),)))


def _slider_task(rng: Random, goal_rng: Random) -> Scene:
    start = rng.choice(COUNTS)
    y = rng.randint(12, 30)
    level = goal_rng.choice([count for count in COUNTS if count != start])
    widgets = [
        Widget(WidgetType.SLIDER, 4, y, 56, 15, value=start),
        _submit_button(rng),
        _label(5, y - 10, "LEVEL"),
    ]
    text = f"SET LEVEL TO {level}"
    return Scene([Page(widgets)], Goal(text, (0, 1), (SetValue((0, 0), level),)))


def _choose_task(rng: Random, goal_rng: Random) -> Scene:
    labels = rng.sample(LABELS, 2)
    words = rng.sample(WORDS, 6)
    menu = goal_rng.randrange(2)
    row = goal_rng.randrange(3)
    rows = [rng.randint(2, 10), rng.randint(24, 34)]
    widgets = [_menu(rows[i], words[3 * i : 3 * i + 3]) for i in range(2)]
    widgets += [_submit_button(rng), *_labels(3, rows, labels)]
    text = f"CHOOSE {words[3 * menu + row]} IN {labels[menu]}"
    return Scene([Page(widgets)], Goal(text, (0, 2), (SetValue((0, menu), row),)))


def _tab_task(rng: Random, goal_rng: Random) -> Scene:
    names = rng.sample(TABS, 3)
    words = rng.sample(WORDS, 2)
    page = goal_rng.randrange(3)
    choice = goal_rng.randrange(2)
    pages = [
        Page(_scatter_buttons(rng, words, (END, END), top=13) + _tabs(names, i))
        for i in range(3)
    ]
    return Scene(pages, Goal(f"PRESS {words[choice]} IN {names[page]}", (page, choice)))


def _scroll_task(rng: Random, goal_rng: Random) -> Scene:
    words = tuple(rng.sample(WORDS, 10))
    row = goal_rng.randrange(10)
    y = rng.randint(2, 14)
    list_widget = Widget(WidgetType.LIST, 4, y, 56, 34, value=-1, options=words)
    goal = Goal(f"SELECT {words[row]}", (0, 1), (SetValue((0, 0), row),))
    return Scene([Page([list_widget, _submit_button(rng)])], goal)


def _drag_task(rng: Random, goal_rng: Random) -> Scene:
    words = rng.sample(SHORT_WORDS, 5)
    item = goal_rng.randrange(2)
    target = goal_rng.randrange(3)
    y = rng.randint(22, 33)
    widgets = [
        Widget(WidgetType.TARGET, 1 + 21 * i, y, 20, 30, word)
        for i, word in enumerate(words[2:])
    ]
    for i in range(2):
        widgets.append(Widget(WidgetType.ITEM, *item_home(i), 19, 9, words[i]))
    text = f"DRAG {words[item]} TO {words[2 + target]}"
    subgoals = (SetValue((0, 3 + item), target + 1),)
    return Scene([Page(widgets)], Goal(text, DONE, subgoals))


def _form_task(rng: Random, goal_rng: Random) -> Scene:
    labels = rng.sample(LABELS, 2)
    sizes = rng.sample(SIZES, 3)
    words = goal_rng.sample(EASY_WORDS, 2)
    size = goal_rng.randrange(3)
    news = goal_rng.randrange(2)
    first = goal_rng.randrange(2)  # the field that the instruction names first
    widgets = [
        _field(2),
        _field(13),
        _menu(24, sizes),
        Widget(WidgetType.CHECK, rng.randint(3, 34), 37, 27, 9, "NEWS"),
        _submit_button(rng, "SAVE"),
        *_labels(3, (2, 13, 24), (*labels, "SIZE")),
    ]
    order = (first, 1 - first)
    clauses = [
        " ".join(f'{labels[i]} "{words[i]}"' for i in order),
        f"SIZE {sizes[size]}",
        "CHECK NEWS" if news else "NO NEWS",
    ]
    goal_rng.shuffle(clauses)
    subgoals = (
        *(SetValue((0, i), words[i], order.index(i)) for i in range(2)),
        SetValue((0, 2), size),
        SetValue((0, 3), news),
    )
    return Scene([Page(widgets)], Goal(" ".join(clauses), (0, 4), subgoals))


def _delete_task(rng: Random, goal_rng: Random) -> Scene:
    words = rng.sample(WORDS, 3)
    choice = goal_rng.randrange(3)
    rows = [4 + 20 * row + rng.randrange(8) for row in range(3)]
    x = rng.randint(30, 42)
    widgets = [_button(x, y, "DEL", 1 + i) for i, y in enumerate(rows)]
    widgets += _labels(5, rows, words)
    dialogs = [_confirm_dialog(rng, f"DELETE {word}") for word in words]
    goal = Goal(f"DELETE {words[choice]}", (1 + choice, 1))
    return Scene([Page(widgets), *dialogs], goal)


def _popup_task(rng: Random, goal_rng: Random) -> Scene:
    words = rng.sample(WORDS, 3)
    choice = goal_rng.randrange(3)
    x, y = rng.randint(1, 15), rng.randint(1, 21)
    corner = rng.choice((x + 1, x + 38))
    widgets = [
        Widget(WidgetType.PANEL, x, y, 48, 40),
        Widget(WidgetType.BUTTON, corner, y + 1, 9, 9, "X", effect=CLOSE),
        _label(x + 16, y + 6, "WIN"),
        _button(x + rng.randint(2, 20), y + 24, rng.choice(words)),
    ]
    page = Page(_scatter_buttons(rng, words, (END,) * 3))
    text = f"CLOSE THE AD AND PRESS {words[choice]}"
    return Scene([page, Page(widgets, dialog=True)], Goal(text, (0, choice)), (0, 1))


def _load_task(rng: Random, goal_rng: Random) -> Scene:
    sites = rng.sample(WORDS, 3)
    words = rng.sample(WORDS, 3)
    site = goal_rng.randrange(3)
    choice = goal_rng.randrange(3)
    pages = [Page(_scatter_buttons(rng, sites, (1, 2, 3)))]
    for _ in range(3):
        widgets = _scatter_buttons(rng, words, (END,) * 3)
        pages.append(Page(widgets, loading=rng.randint(2, 4)))
    text = f"OPEN {sites[site]} WAIT AND PRESS {words[choice]}"
    return Scene(pages, Goal(text, (1 + site, choice)))


def _lookup_task(rng: Random, goal_rng: Random) -> Scene:
    names = rng.sample(WORDS[8:], 3)
    codes = rng.sample(EASY_WORDS, 3)
    choice = goal_rng.randrange(3)
    y = rng.randint(14, 34)
    form = [_field(y), _submit_button(rng), _label(3, y, "CODE"), *_tabs(RECORDS, 0)]
    info = _table(rng, names, codes) + _tabs(RECORDS, 1)
    text = f"TYPE THE CODE OF {names[choice]}"
    steps = (ViewContent((1, -1)), SetValue((0, 0), codes[choice]))
    return Scene([Page(form), Page(info)], Goal(text, (0, 1), steps))


def _recall_task(rng: Random, goal_rng: Random) -> Scene:
    names = rng.sample(WORDS[8:], 3)
    codes = rng.sample(EASY_WORDS, 3)
    choice = goal_rng.randrange(3)
    table = Page([_submit_button(rng, "NEXT", 1), *_table(rng, names, codes)])
    pages = [table, Page(_scatter_buttons(rng, codes, (END,) * 3))]
    return Scene(pages, Goal(f"PRESS THE CODE OF {names[choice]}", (1, choice)))


def _order_task(rng: Random, goal_rng: Random) -> Scene:
    sizes = rng.sample(SIZES, 3)
    words = rng.sample(WORDS, 3)
    start = rng.choice(COUNTS)
    y = rng.randint(2, 26)
    size = goal_rng.randrange(3)
    mask = goal_rng.randrange(1, 8)
    name = goal_rng.choice(EASY_WORDS)
    level = goal_rng.choice([count for count in COUNTS if count != start])
    first = [_menu(y, sizes), _submit_button(rng, "NEXT", 1), _label(3, y, "SIZE")]
    second = _options(rng, WidgetType.CHECK, words)
    second += [_button(38, 52, "NEXT", 2), _button(3, 52, "BACK", 0)]
    third = [
        _field(4),
        Widget(WidgetType.SLIDER, 4, rng.randint(18, 32), 56, 15, value=start),
        _button(42, 52, "PAY", 3),
        _button(3, 52, "BACK", 1),
        _label(3, 4, "FOR"),
    ]
    pages = [*map(Page, (first, second, third)), _confirm_dialog(rng, "PAY NOW?")]
    extras = _join_subset(mask, words)
    text = f'SIZE {sizes[size]} WITH {extras} FOR "{name}" LEVEL {level}'
    subgoals = (
        SetValue((0, 0), size),
        *(SetValue((1, i), mask >> i & 1) for i in range(3)),
        SetValue((2, 0), name, 0),
        SetValue((2, 1), level),
    )
    return Scene(pages, Goal(text, (3, 1), subgoals))


def _audit_task(rng: Random, goal_rng: Random) -> Scene:
    names = rng.sample(WORDS, 8)
    codes = rng.sample(range(10, 100), 8)
    first, second = goal_rng.sample(range(8), 2)
    rows = [15 + rng.randrange(3), 31 + rng.randrange(3)]
    form = [*map(_field, rows), _submit_button(rng), *_labels(3, rows, ("1ST", "2ND"))]
    table = tuple(f"{n} {code}" for n, code in zip(names, codes, strict=True))
    list_widget = Widget(
        WidgetType.LIST, 4, 15, 56, 42, value=-1, options=table, unconstrained=True
    )
    steps = (
        ViewContent((1, first)),
        ViewContent((1, second)),
        SetValue((0, 0), str(codes[first])),
        SetValue((0, 1), str(codes[second])),
    )
    text = f"TYPE THE CODES OF {names[first]} AND {names[second]}"
    pages = [Page(form + _tabs(RECORDS, 0)), Page([list_widget, *_tabs(RECORDS, 1)])]
    return Scene(pages, Goal(text, (0, 2), steps))


TASKS: dict[str, Task] = {
    "click": Task(1, 8, 3, 1 / 3, _click_task),
    "color": Task(1, 8, 4, 1 / 4, _color_task),
    "open": Task(1, 8, 3, 1 / 3, _open_task),
    "check": Task(2, 12, 7, 1 / 7, _check_task),
    "enter": Task(2, 12, 24, 1 / 3, _enter_task),
    "radio": Task(2, 12, 4, 1 / 4, _radio_task),
    "slider": Task(2, 12, 9, 1 / 9, _slider_task),
    "choose": Task(2, 12, 6, 1 / 6, _choose_task),
    "tab": Task(2, 12, 6, 1 / 6, _tab_task),
    "scroll": Task(2, 12, 10, 1 / 10, _scroll_task),
    "drag": Task(2, 12, 6, 1 / 6, _drag_task),
    "form": Task(3, 20, 336, 1 / 12, _form_task),
    "delete": Task(3, 20, 3, 1 / 3, _delete_task),
    "popup": Task(3, 20, 3, 1 / 3, _popup_task),
    "load": Task(3, 20, 9, 1 / 9, _load_task),
    "lookup": Task(4, 20, 3, 1 / 3, _lookup_task),
    "recall": Task(4, 20, 3, 1 / 3, _recall_task),
    "order": Task(5, 30, 1512, 1 / 189, _order_task),
    "audit": Task(5, 30, 56, 1 / 56, _audit_task),
}
"""Tasks by name, in order of difficulty."""
