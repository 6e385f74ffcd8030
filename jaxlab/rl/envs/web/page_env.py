"""The base class of web environments that also accept actions by element."""

import functools
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from gymnasium import spaces

from jaxlab.rl.envs import elements
from jaxlab.rl.envs.api import Action, AnyText, Crash, Kind
from jaxlab.rl.envs.base import BrowserEnv
from jaxlab.rl.envs.elements import Page, PastAction
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.marks import BLANK_SHAPE, draw_marks

_SCRIPTS = "dom listeners quiet frames names context layout hover scan observe".split()
_SCRIPTS += ["dates", "identity", "keyboard", "act", "emulate", "version1"]
_EXPORTS = "settings, observe, snapshot, reset, find, controlAt, begin, prepare, "
_EXPORTS += "proceed, emulate, settle, observeVersion1"
SETTLE_JS = "jaxlabPage.settle()"
"""Evaluates to a promise that resolves when the page is quiet."""
HIDE_JS = "document.documentElement.style.opacity = 0"
"""Keeps the layout, and saves the time to paint it."""


@functools.cache
def load_page_script() -> str:
    """Returns the JavaScript that defines `jaxlabPage`; it is idempotent."""
    folder = Path(__file__).with_name("page")
    body = "".join((folder / f"{name}.js").read_text() for name in _SCRIPTS)
    return f"void (window.jaxlabPage ??= (() => {{{body} return {{{_EXPORTS}}} }})());"


class Request(NamedTuple):
    """A valid action by element, for the page to prepare; the default does nothing."""

    kind: str = "wait"
    element: int = -1
    choice: int = -1
    text: str = ""
    step: int = -1
    """Its index in `Page.history`."""

    def to_script(self, function: str = "prepare") -> str:
        """Returns JavaScript for a promise; see `inputs.generate_events`."""
        return f"jaxlabPage.{function}({json.dumps(self._asdict())})"


class ElementActions(spaces.Dict):
    """The space of `ElementAction`s, which also keeps the entries of actions on pixels.

    `step` accepts both. A sample is one of the actions listed for the current page.
    """

    page = Page("")

    def contains(self, x: Any) -> bool:
        """Returns whether `x` is an action by element or on pixels."""
        if isinstance(x, ElementAction):
            return x.kind in elements.ALL_KINDS
        return super().contains(x)

    def sample(self, mask: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Returns a valid action by element; with a mask, an action on pixels."""
        if mask is not None or args or kwargs:
            return super().sample(mask, *args, **kwargs)
        actions = elements.list_actions(self.page)
        return actions[self.np_random.integers(len(actions))]


class PageEnv(BrowserEnv):
    """Keeps the `Page` and its history; subclasses run the scripts in a browser."""

    by_element = False
    list_offscreen = False
    """Whether `page` also has the elements that scrolling would bring into view."""
    page_version = 5
    """The way in which elements are found and named; see `Envs.page_version`."""
    separates_cells = False
    """Whether a record's text has `elements.CELL_SEPARATOR` between its cells."""
    screenshots = "plain"
    page = Page("")
    _history: tuple[PastAction, ...] = ()

    def use_elements(self, screenshots: str = "plain") -> None:
        """Makes observations describe the page; call it before the first `reset`.

        `screenshots` is plain, marked (with the elements' boxes and ids) or none.
        """
        if screenshots not in ("plain", "marked", "none"):
            raise ValueError(
                f"screenshots {screenshots!r} must be plain, marked or none"
            )
        self.by_element = True
        self.screenshots = screenshots
        pixel_actions: Any = self.action_space
        self.action_space = ElementActions(pixel_actions.spaces)
        space: Any = self.observation_space
        space["text"] = AnyText()
        if screenshots == "none":
            self._image = np.zeros(BLANK_SHAPE, np.uint8)
            space["image"] = spaces.Box(0, 255, BLANK_SHAPE, np.uint8)

    def _start_episode(self, seed: int | None) -> None:
        super()._start_episode(seed)
        self._history = ()

    def _parse_step(
        self, action: Mapping[str, Any] | ElementAction
    ) -> tuple[Action | Request, bool]:
        """Like `_parse_action`, but an action by element becomes a `Request`."""
        if not isinstance(action, ElementAction):
            return self._parse_action(action)
        if not self.by_element:
            raise ValueError("an action by element needs envs.elements; set it")
        self._count_step()
        if not elements.is_valid(self.page, action):
            return Request(), False
        if action.kind in ("finish", "decline"):
            return Action(Kind.DONE), False
        past = PastAction(action.kind, text=elements.resolve_text(self.page, action))
        if action.element >= 0:
            target = self.page.elements[action.element]
            past = past._replace(role=target.role, name=target.name)
        step = len(self._history)
        self._history += (past,)
        return Request(
            action.kind, action.element, action.choice, past.text, step
        ), False

    @property
    def _observe_js(self) -> str:
        """JavaScript for a promise of a snapshot of the page, as JSON."""
        if self.page_version == 1:
            return "jaxlabPage.observeVersion1()"
        # A list's controls need no scrolling if those off the screen are listed.
        lists_first = self.page_version >= 3 and not self.list_offscreen
        options = {"offscreen": self.list_offscreen, "listsFirst": lists_first}
        options = json.dumps(options | {"version": self.page_version})
        separator = json.dumps(elements.CELL_SEPARATOR if self.separates_cells else " ")
        setting = f"jaxlabPage.settings.cellSeparator = {separator}"
        return f"({setting}, jaxlabPage.observe({options}))"

    def _read_page(self, snapshot: Any, emphasized: Sequence[str] = ()) -> None:
        """Updates `page` from the result of `_observe_js`; see `extract_values`."""
        try:
            fields = json.loads(snapshot)
            targets = dict(enumerate(fields["targets"]))
            # A window that is back in front may still report an earlier action.
            if fields.get("missed") == len(self._history) - 1:
                self._history = self._history[:-1]  # the last action did nothing
            self.page = Page(
                self.full_text,
                elements.parse_elements(fields["elements"]),
                elements.extract_values(self.full_text, emphasized),
                fields["text"],
                tuple(fields["scrolls"]),
                tuple(
                    past._replace(element=targets.get(step, -1))
                    for step, past in enumerate(self._history)
                ),
                tuple(fields["size"]),
            )
        except (ValueError, TypeError, KeyError) as error:
            raise Crash(f"cannot list the page's elements: {error!r}") from None
        if isinstance(self.action_space, ElementActions):
            self.action_space.page = self.page

    def _observation(self) -> dict[str, Any]:
        observation = super()._observation()
        if self.by_element:
            observation["text"] = elements.encode_page(self.page)
        if self.screenshots == "marked":
            observation["image"] = draw_marks(self._image, self.page)
        return observation
