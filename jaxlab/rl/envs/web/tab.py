"""A browser tab: its calls, its events and its waits for the network."""

import base64
import contextlib
import functools
import json
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.web import chromium, inputs
from jaxlab.rl.envs.web.connection import Command
from jaxlab.rl.envs.web.network import NAVIGATION, RequestLog
from jaxlab.rl.envs.web.storage_state import StorageState

SLOW_REQUEST_S = 5.0
"""A page's own requests are awaited this long, since a long poll never ends."""
_STORAGE = "local_storage,indexeddb,service_workers,cache_storage,file_systems"
_BLANK_PATH = "/.jaxlab-blank"
"""An empty page of any origin, which is served without asking the application."""
_BLANK_HTML = base64.b64encode(b"<link rel=icon href=data:,>").decode()


class Prompt(NamedTuple):
    """An open `prompt()` dialog."""

    message: str
    text: str


class PromptOpen(Exception):
    """The page cannot run, because it waits for the answer to its `prompt()`."""


class Tab:
    """A tab of a `cdp.Browser`, which creates it; not thread-safe."""

    def __init__(
        self, browser: Any, folder: str, context: str, target: str, session: str
    ) -> None:
        self.browser = browser
        self.folder = folder
        self.context = context
        self.target = target
        self.session = session
        self.failure = ""
        """The reason why the tab is dead; empty while it is alive."""
        self.url = ""
        self.task = ""
        """The MiniWoB++ task whose page is loaded, if any."""
        self.episodes = 0
        self.requests = RequestLog()
        self.opener: Tab | None = None
        """For a pop-up, the tab in which the first of its line was opened."""
        self.popups: list[Tab] = []
        """The windows that an application has opened from here, oldest first."""
        self.script = ""
        """JavaScript that runs first in each document, also in pop-ups."""
        self.keeps_prompts = False
        """Whether a `prompt()` stays open until `answer_prompt`."""
        self.prompt: Prompt | None = None
        self._navigating = False
        self._opens_page = False

    def call(self, *commands: Command, timeout: float) -> list[dict[str, Any]]:
        """Like `Browser.call` for this tab; a `Crash` marks the tab as dead.

        Raises `PromptOpen` if a prompt that the tab keeps is open, or opens.
        """
        try:
            return self.browser.call(
                *commands,
                session=self.session,
                timeout=timeout,
                check=self._require_running,
            )
        except Crash as error:
            self.failure = self.failure or str(error)
            raise

    def evaluate(self, expression: str, timeout: float, wait: bool = False) -> Any:
        """Returns the JSON value of a JavaScript expression, which is untrusted.

        With `wait`, a promise is awaited. Raises `Crash` like `call`, and ValueError if
        the expression throws.
        """
        params = {"expression": expression, "returnByValue": True, "awaitPromise": wait}
        reply = self.call(("Runtime.evaluate", params), timeout=timeout)[0]
        if "exceptionDetails" in reply:
            details = reply["exceptionDetails"]
            thrown = details.get("exception", {}).get("description", details["text"])
            raise ValueError(f"the page threw {str(thrown)[:200]}")
        return reply["result"].get("value")

    def evaluate_settled(self, expression: str, timeout: float, first: str = "") -> Any:
        """Returns an expression's awaited value once the page has stopped loading.

        `first` is JavaScript for a promise that is awaited before the expression, in
        the same round trip. It runs only once, even if the expression is evaluated
        again.

        Raises `Crash` like `call`, and also if the page is still loading, or the
        expression still throws, at the timeout.
        """
        deadline = time.monotonic() + timeout
        patience = time.monotonic() + min(SLOW_REQUEST_S, timeout / 2)
        reason = "the page never stops loading"
        while time.monotonic() < deadline:
            if overdue := time.monotonic() > patience:
                self.requests.give_up()
            if self._navigating or self.requests.is_busy:
                self.call(timeout=0.0)  # sends nothing; raises if the page is dead
                time.sleep(0.003)
                continue
            awaited = self.requests.awaited
            script = f"{first}.then(() => {expression})" if first else expression
            first = ""
            try:
                value = self.evaluate(script, timeout, wait=True)
            except ValueError as error:  # as during a navigation
                reason = str(error)
                time.sleep(0.01)
                continue
            if self.requests.awaited == awaited or overdue and not self._navigating:
                return value
        self.failure = reason
        raise Crash(reason)

    def perform(self, script: str, timeout: float) -> None:
        """Sends the events of an action by element; raises like `evaluate`."""
        evaluate = functools.partial(self.evaluate, timeout=timeout, wait=True)
        for events in inputs.generate_events(script, evaluate):
            self.call(*events, timeout=timeout)

    def install_script(self, source: str, timeout: float) -> None:
        """Sets `script`."""
        self.script = source
        self.call(make_script_command(source), timeout=timeout)

    def answer_prompt(self, text: str | None) -> None:
        """Closes the open prompt with an answer; None cancels it."""
        answer = {"accept": text is not None, "promptText": text or ""}
        self.prompt = None
        self.browser._send("Page.handleJavaScriptDialog", answer, self.session)

    def start_session(
        self, url: str, cookies: Mapping[str, str], timeout: float, state: StorageState
    ) -> None:
        """Opens a URL with only these cookies and this state, or raises `Crash`."""
        for popup in self.popups:
            popup.close()
        self.popups.clear()
        self._reset_storage(state, timeout)
        for name, value in cookies.items():
            cookie = {"name": name, "value": value, "url": url, "path": "/"}
            self.call(("Network.setCookie", cookie), timeout=timeout)
        self.requests.begin_step()
        navigation = self.call(("Page.navigate", {"url": url}), timeout=timeout)[0]
        if error := navigation.get("errorText"):
            raise Crash(
                f"{url} did not load ({error}); start the application, and list any "
                "address that it redirects to in origins"
            )

    def load(self, url: str, ready: str, timeout: float) -> None:
        """Navigates to a URL and waits until the expression `ready` is true.

        Raises `Crash` on a timeout or a navigation error; the tab is then dead.
        """
        deadline = time.monotonic() + timeout
        navigation = self.call(("Page.navigate", {"url": url}), timeout=timeout)[0]
        reason = navigation.get("errorText", "it never became ready")
        condition = f"location.href === {json.dumps(url)} && Boolean({ready})"
        while time.monotonic() < deadline and "errorText" not in navigation:
            with contextlib.suppress(ValueError):  # raised during the navigation
                if self.evaluate(condition, deadline - time.monotonic()) is True:
                    return
            time.sleep(0.01)
        self.failure = f"{url} did not load: {reason}"
        raise Crash(self.failure)

    def capture(self, *first: Command, timeout: float) -> bytes:
        """Runs the commands `first`, and returns a PNG of the window as it is."""
        params: dict[str, Any] = {"format": "png", "optimizeForSpeed": True}
        if not self.browser.origins:  # a clip does not follow a scrolling document
            params["clip"] = self.browser._clip
        replies = self.call(*first, ("Page.captureScreenshot", params), timeout=timeout)
        return base64.b64decode(replies[-1]["data"])

    def screenshot(self, *first: Command, timeout: float) -> bytes:
        """Runs the commands `first`, waits for pending loads and returns a PNG.

        Raises `Crash` like `call`, or if the page is still loading at the timeout.
        """
        deadline = time.monotonic() + timeout
        while True:
            started = self.requests.started
            while self.requests.is_loading:
                if time.monotonic() > deadline:
                    self.failure = "the page never stops loading"
                self.call(timeout=0.0)  # sends nothing; raises if the page is dead
                time.sleep(0.001)
            png = self.capture(*first, timeout=deadline - time.monotonic())
            # CSS images are requested when first painted. This round trip ensures that
            # the events of such requests have arrived.
            self.evaluate("0", deadline - time.monotonic())
            if self.requests.started == started:
                return png
            first = ()

    def close(self) -> None:
        """Closes the tab and fails calls pending in other threads; idempotent."""
        if self.session in self.browser._tabs:
            self.browser._close_tab(self)
        self._mark_dead("the tab is closed")

    def _require_running(self) -> None:
        if self.failure:
            raise Crash(self.failure)
        if self.prompt is not None:
            raise PromptOpen

    def _reset_storage(self, state: StorageState, timeout: float) -> None:
        """Leaves the page before it clears the storage, since pages save on leaving."""
        origins = self.browser.origins

        def clear(kinds: str) -> list[Command]:
            params = ({"origin": x, "storageTypes": kinds} for x in origins)
            return [("Storage.clearDataForOrigin", entry) for entry in params]

        # A service worker would answer in place of the blank page.
        self.call(*clear("service_workers"), timeout=timeout)
        for origin in origins[:1]:
            self._visit_blank_page(origin, timeout)
        clear_cookies = "Network.clearBrowserCookies", {}
        self.call(*clear(_STORAGE), clear_cookies, timeout=timeout)
        for origin in dict.fromkeys(origins):
            if origin != origins[0]:
                self._visit_blank_page(origin, timeout)
            items = json.dumps(list(state.local_storage.get(origin, {}).items()))
            seed = f"for (const item of {items}) localStorage.setItem(...item)"
            self.evaluate(f"sessionStorage.clear(); {seed}", timeout)
        for cookie in state.cookies:
            self.call(("Network.setCookie", cookie), timeout=timeout)

    def _visit_blank_page(self, origin: str, timeout: float) -> None:
        self.call(("Page.navigate", {"url": origin + _BLANK_PATH}), timeout=timeout)
        self.evaluate_settled("0", timeout)

    def _mark_dead(self, reason: str) -> None:
        self.failure = self.failure or reason
        self.browser._interrupt(self.session, Crash(self.failure))

    def _handle_event(self, method: str, params: Mapping[str, Any]) -> None:
        if method in ("Inspector.targetCrashed", "Inspector.detached"):
            self._mark_dead("the page crashed")
        elif method == "Page.javascriptDialogOpening":
            self._handle_dialog(params)
        elif method == "Page.javascriptDialogClosed":  # as by a user who is watching
            self.prompt = None
        elif method == "Fetch.requestPaused":
            self._filter_request(params)
        elif method == "Network.requestWillBeSent":
            self.requests.record_request(params)
            self.browser._record_origin(params["request"]["url"])
        elif method == "Network.webSocketCreated":
            self.browser._record_origin(params["url"].replace("ws", "http", 1))
        elif method in ("Network.loadingFinished", "Network.loadingFailed"):
            self.requests.finish(params["requestId"])
        elif method == "Page.frameNavigated" and "parentId" not in params["frame"]:
            self.url = params["frame"]["url"] + params["frame"].get("urlFragment", "")
            self.requests.forget_requests()
        elif method == "Page.windowOpen":
            self._opens_page = params["url"].startswith("http")
        elif self.browser.origins and params.get("frameId") == self.target:
            self._track_navigation(method, params)

    def _track_navigation(self, method: str, params: Mapping[str, Any]) -> None:
        # Page.frameRequestedNavigation precedes the reply to the action behind it.
        requested = params.get("disposition") == "currentTab"
        if requested or method == "Page.frameStartedLoading":
            self.requests.start(NAVIGATION, NAVIGATION)  # expires if it never starts
            self._navigating |= not requested
        elif method == "Page.frameStoppedLoading":
            self._navigating = False
            self.requests.finish(NAVIGATION)
        elif method == "Page.navigatedWithinDocument":
            self.url = params["url"]

    def _handle_dialog(self, params: Mapping[str, Any]) -> None:
        default = params.get("defaultPrompt", "")
        if params["type"] == "prompt" and (self.opener or self).keeps_prompts:
            self.prompt = Prompt(params["message"], default)
            self.browser._interrupt(self.session, PromptOpen())
        else:
            self.answer_prompt(default if self.browser.origins else None)

    def _filter_request(self, params: Mapping[str, Any]) -> None:
        request = {"requestId": params["requestId"]}
        url = params["request"]["url"]
        listed = chromium.parse_origin(url) in self.browser.origins
        if listed and url.endswith(_BLANK_PATH):
            headers = [{"name": "Content-Type", "value": "text/html"}]
            request |= {"responseCode": 200, "responseHeaders": headers}
            request["body"] = _BLANK_HTML
            self.browser._send("Fetch.fulfillRequest", request, self.session)
        elif listed or url.startswith((self.folder, "about:", "data:")):
            self.browser._send("Fetch.continueRequest", request, self.session)
        else:
            self.browser._record_origin(url)
            # An aborted navigation keeps the current page.
            reason = "Aborted" if self.browser.origins else "BlockedByClient"
            request["errorReason"] = reason
            self.browser._send("Fetch.failRequest", request, self.session)
            is_empty = not self.url.startswith("http")
            if self.opener and is_empty and params["frameId"] == self.target:
                self.close()


def make_script_command(source: str) -> Command:
    """Returns the command that runs a script now, and first in each new document."""
    params = {"source": source, "runImmediately": True}
    return "Page.addScriptToEvaluateOnNewDocument", params
