"""The MiniWoB++ task table: HTML pages, step limits and instructions."""

import functools
import importlib.util
from pathlib import Path

from jaxlab.errors import UserError, format_missing_extra, suggest_name

TASKS: dict[str, int] = {
    "choose-list": 16,
    "click-button": 3,
    "click-button-sequence": 4,
    "click-checkboxes": 10,
    "click-checkboxes-large": 18,
    "click-checkboxes-transfer": 10,
    "click-collapsible-2-nodelay": 6,
    "click-collapsible-nodelay": 4,
    "click-color": 3,
    "click-dialog": 3,
    "click-dialog-2": 3,
    "click-link": 3,
    "click-option": 4,
    "click-shades": 12,
    "click-shape": 3,
    "click-tab": 3,
    "click-tab-2": 6,
    "click-tab-2-easy": 4,
    "click-tab-2-hard": 8,
    "click-tab-2-medium": 5,
    "click-test": 3,
    "click-test-2": 3,
    "click-test-transfer": 3,
    "click-widget": 3,
    "count-shape": 3,
    "drag-box": 5,
    "email-inbox-delete": 6,
    "email-inbox-important": 6,
    "enter-date": 6,
    "enter-password": 8,
    "enter-text": 6,
    "enter-text-2": 20,
    "enter-text-dynamic": 6,
    "find-greatest": 5,
    "find-word": 20,
    "focus-text": 3,
    "focus-text-2": 3,
    "form-sequence": 16,
    "form-sequence-2": 8,
    "grid-coordinate": 3,
    "identify-shape": 3,
    "login-user": 8,
    "multi-orderings": 12,
    "navigate-tree": 8,
    "odd-or-even": 7,
    "read-table": 20,
    "read-table-2": 30,
    "scroll-text": 40,
    "search-engine": 9,
    "simple-algebra": 8,
    "simple-arithmetic": 8,
    "social-media": 16,
    "use-autocomplete-nodelay": 24,
    "use-slider": 16,
    "use-spinner": 14,
    "visual-addition": 8,
}
"""Step limits of the tasks that have a scripted expert. click-menu and
click-scroll-list need a hover or a held key, which the action space lacks."""
ELEMENT_TASKS = (
    *("book-flight-nodelay", "choose-date-nodelay", "order-food"),
    *("social-media-all", "social-media-some"),
)
"""Further tasks that have an expert for actions by element."""
DEFAULT_STEP_LIMIT = 20
"""Step limit of all other tasks."""
# Patterns for text that must be typed but that the instruction does not quote.
_QUOTE_PATTERNS = {
    "enter-date": r"Enter (\S+) as",
    "enter-time": r"Enter (.+) as",
    "multi-orderings": r"for (\w+) movies directed by (\w+) from year (\d+)",
    "multi-layouts": r"for (\w+) movies directed by (\w+) from year (\d+)",
}


@functools.cache
def html_root() -> Path:
    """Returns the HTML folder of the `miniwob` package; raises UserError if missing."""
    spec = importlib.util.find_spec("miniwob")
    if spec is None or spec.origin is None:
        raise UserError(format_missing_extra("MiniWoB++", "gui"))
    return Path(spec.origin).parent / "html"


@functools.cache
def task_names() -> frozenset[str]:
    """Returns the names of all tasks, with or without an expert."""
    return frozenset(page.stem for page in (html_root() / "miniwob").glob("*.html"))


def task_page(task: str) -> Path:
    """Returns a task's HTML page in `html_root`; raises ValueError if it is unknown."""
    if task not in task_names():
        hint = suggest_name(task, task_names()) or "; see miniwob_tasks.TASKS"
        raise ValueError(f"no task {task!r} in jaxlab/MiniWoB-v0{hint}")
    return html_root() / "miniwob" / f"{task}.html"


def get_quote_pattern(task: str) -> str:
    """Returns a pattern whose groups are the unquoted text that a task must type."""
    return _QUOTE_PATTERNS.get(task, r"$^")
