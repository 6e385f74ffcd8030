"""Presents an application's tab, its pop-ups and its prompts as one page at a time."""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.elements import Element
from jaxlab.rl.envs.web import inputs
from jaxlab.rl.envs.web.connection import Command
from jaxlab.rl.envs.web.page_env import HIDE_JS, SETTLE_JS, Request, load_page_script
from jaxlab.rl.envs.web.storage_state import StorageState, format_storage_state
from jaxlab.rl.envs.web.tab import Prompt, PromptOpen, Tab

_CLOSE_BUTTON = Element(0, "button", "Close window", box=(0.97, 0.0, 1.0, 0.03))
_PROMPT_FIELD, _PROMPT_OK, _PROMPT_CANCEL = range(3)
_STORAGE_JS = """location.protocol.startsWith('http')
  ? [location.origin, Object.entries(localStorage)] : ['', []]"""
_MAX_WINDOW_CHANGES = 20
_MAX_NAME = 100
_MAX_CONTEXT = 200


class Windows:
    """A tab and its pop-ups, of which the newest takes the input; not thread-safe.

    Args:
        tab: a new tab of an application's browser.
        timeout: seconds to wait for a page.
        keeps_prompts: a `prompt()` becomes a page; otherwise its default is accepted.
        is_hidden: pages are laid out, but not painted.
    """

    def __init__(
        self, tab: Tab, timeout: float, keeps_prompts: bool, is_hidden: bool
    ) -> None:
        self.tab = tab
        self._timeout = timeout
        self._keeps_prompts = keeps_prompts
        self._observed = tab
        self._shows_prompt = False
        self._close_id = -1
        hide = f"addEventListener('DOMContentLoaded', () => {HIDE_JS})"
        tab.install_script(load_page_script() + (hide if is_hidden else ""), timeout)

    @property
    def is_usable(self) -> bool:
        """Whether the tab and its browser are alive."""
        return not (self.tab.failure or self.tab.browser.failure)

    @property
    def current(self) -> Tab:
        """The window with an open prompt, or else the newest one."""
        windows = self._list_windows()
        return next((tab for tab in windows if tab.prompt), windows[-1])

    @property
    def has_prompt(self) -> bool:
        """Whether a page waits for the answer to its `prompt()`."""
        return self.current.prompt is not None

    def open_page(
        self, url: str, cookies: Mapping[str, str], state: StorageState
    ) -> None:
        """Starts an episode at a URL; see `Tab.start_session`."""
        self.cancel_prompt()
        with contextlib.suppress(PromptOpen):
            # A mouse that stayed would hover over the new page.
            self.tab.call(*inputs.make_clicks((-1.0, -1.0), 0), timeout=self._timeout)
            self.tab.keeps_prompts = self._keeps_prompts
            try:
                self.tab.start_session(url, cookies, self._timeout, state)
            except ValueError as error:
                cause = str(error).splitlines()[0]
                raise ConfigError(
                    f"the browser cannot start the episode ({cause}); check the "
                    "problem's path, cookies and storage_state"
                ) from None

    def perform(self, request: Request) -> None:
        """Performs an action on an element of the last observation."""
        tab = self._observed
        self._begin_step()
        if (tab.prompt is not None) != self._shows_prompt:
            return  # a prompt has since opened or closed, so the ids are of others
        if tab.prompt is not None:
            _act_on_prompt(tab, tab.prompt, request)
        elif request.element == self._close_id >= 0:
            tab.close()
        else:
            with self._allow_interruption(tab):
                tab.perform(request.to_script(), self._timeout)

    def send(self, events: Sequence[Command]) -> None:
        """Sends input events to the window of the last observation."""
        tab = self._observed
        self._begin_step()
        with self._allow_interruption(tab):
            tab.evaluate(Request().to_script(), self._timeout, wait=True)
            tab.call(*events, timeout=self._timeout)

    def observe(self, script: str, can_clear: bool = False) -> str:
        """Waits until the current window is quiet, and returns a script's snapshot.

        Without a script it only waits. With `can_clear`, a prompt's field offers that
        action. Raises `Crash` if the page dies or hangs.
        """
        for _ in range(_MAX_WINDOW_CHANGES):
            tab = self._observed = self.current
            prompt = tab.prompt
            self._shows_prompt = prompt is not None
            if prompt is not None:
                return _describe_prompt(prompt, tab.browser._window, can_clear)
            with self._allow_interruption(tab):
                tab.evaluate_settled(SETTLE_JS, self._timeout)
                snapshot = script and tab.evaluate_settled(script, self._timeout)
                if tab is self.current:
                    return self._add_close_button(snapshot)
        raise Crash("the page keeps opening and closing windows")

    def capture(self) -> bytes:
        """Returns a PNG of the observed window; empty if it cannot be painted now."""
        with self._allow_interruption(self._observed):
            return self._observed.capture(timeout=self._timeout)
        return b""

    def evaluate(self, expression: str) -> Any:
        """Returns an expression's awaited value in the current window."""
        tab = self.current
        try:
            return tab.evaluate(expression, self._timeout, wait=True)
        except Crash:
            if tab is self.tab:
                raise
            return self.evaluate(expression)  # the pop-up has just closed
        except PromptOpen:
            raise ValueError("the page waits at a prompt(); answer it first") from None

    def export_storage_state(self) -> dict[str, Any]:
        """Returns the cookies and the tab's localStorage, in Playwright's format."""
        self.cancel_prompt()
        context = {"browserContextId": self.tab.context}
        [reply] = self.tab.browser.call(("Storage.getCookies", context))
        origin, items = self.tab.evaluate_settled(_STORAGE_JS, self._timeout)
        return format_storage_state(reply["cookies"], origin, items)

    def cancel_prompt(self) -> None:
        """Cancels any open `prompt()` dialog.

        For the rest of the episode, further prompts are answered with their default
        text.
        """
        self.tab.keeps_prompts = False
        for tab in self._list_windows():
            if tab.prompt is not None:
                tab.answer_prompt(None)

    def close(self) -> None:
        """Closes all windows, also from another thread."""
        for tab in self._list_windows():
            tab.close()

    def _list_windows(self) -> list[Tab]:
        return [self.tab, *(popup for popup in self.tab.popups if not popup.failure)]

    def _begin_step(self) -> None:
        for tab in self._list_windows():
            tab.requests.begin_step()

    @contextlib.contextmanager
    def _allow_interruption(self, tab: Tab) -> Iterator[None]:
        """Ends a block early if the page navigates or prompts, or a pop-up closes."""
        try:
            yield
        except ValueError, PromptOpen:
            pass
        except Crash:
            if tab is self.tab or not self.is_usable:
                raise

    def _add_close_button(self, snapshot: str) -> str:
        """Gives a pop-up the button that leads back to its opener."""
        self._close_id = -1
        if self._observed is self.tab or not snapshot:
            return snapshot
        fields = json.loads(snapshot)
        self._close_id = len(fields["elements"])
        fields["elements"].append(_CLOSE_BUTTON._replace(id=self._close_id))
        return json.dumps(fields)


def _describe_prompt(prompt: Prompt, window: Mapping[str, int], can_clear: bool) -> str:
    """Returns the snapshot of a page with a prompt's field and its two buttons."""
    message = " ".join(prompt.message.split())[:_MAX_CONTEXT]
    name = message[:_MAX_NAME]
    state = ("focused", "editable")
    if can_clear and prompt.text:
        state += ("clearable",)
    elements = [
        Element(_PROMPT_FIELD, "textbox", name, state, prompt.text[:_MAX_NAME]),
        Element(_PROMPT_OK, "button", "OK"),
        Element(_PROMPT_CANCEL, "button", "Cancel"),
    ]
    boxes = (0.3, 0.1, 0.7, 0.15), (0.5, 0.18, 0.59, 0.23), (0.61, 0.18, 0.7, 0.23)
    placed = zip(elements, boxes, strict=True)
    fields = {
        "elements": [e._replace(context=message, box=box) for e, box in placed],
        "text": message,
        "scrolls": [],
        "targets": [],
        "size": [window["height"], window["width"]],
    }
    return json.dumps(fields)


def _act_on_prompt(tab: Tab, prompt: Prompt, request: Request) -> None:
    if request.kind in ("type", "clear"):
        tab.prompt = prompt._replace(text=request.text)
    elif request.element in (_PROMPT_OK, _PROMPT_CANCEL):
        tab.answer_prompt(prompt.text if request.element == _PROMPT_OK else None)
