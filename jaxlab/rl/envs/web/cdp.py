"""A Chrome DevTools Protocol (CDP) client that drives headless Chromium over a pipe.

Pages are untrusted, so the browser has no debugging port and no network access. A tab
can load files from one folder only; its dialogs are dismissed, its downloads denied and
its pop-ups closed. A call that times out kills the tab. The browser exits when the pipe
closes, so it never outlives this process.

Protocol reference: https://chromedevtools.github.io/devtools-protocol/
"""

import base64
import contextlib
import json
import os
import queue
import select
import shutil
import signal
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.web import chromium

WIDTH, HEIGHT = 500, 320
"""Layout size in pixels; under 500 wide, jQuery UI centers dialogs off the page."""
VIEWPORT = 160, 210
"""Width and height of the top left region, the only part that is rendered."""
MAX_MESSAGE_BYTES = 2**26
Command = tuple[str, Mapping[str, Any]]
"""A CDP method and its parameters."""
SLOW_REQUEST_S = 5.0
"""A page's own requests are awaited this long, since a long poll never ends."""
_STORAGE = "cookies,local_storage,indexeddb,service_workers,cache_storage,file_systems"


class Browser:
    """A Chromium process, by default `chromium.find_browser()`; thread-safe.

    `timeout` is in seconds, for the browser to start or a tab to open. Raises UserError
    if no browser is installed, and `Crash` if it fails to start.

    With `origins`, as from `chromium.parse_origin`, it is a web application's browser:
    it can reach those, and accepts dialogs. `size` is the window's width and height;
    None: MiniWoB++'s. Without `screenshots`, it renders fewer frames.
    """

    def __init__(
        self,
        executable: str | None = None,
        timeout: float = 30.0,
        origins: Sequence[str] = (),
        size: tuple[int, int] | None = None,
        screenshots: bool = True,
    ) -> None:
        path = executable or chromium.find_browser()
        self.timeout = timeout
        self.origins = origins
        self._layout = size or (WIDTH, HEIGHT)
        (width, height) = size or VIEWPORT
        self._window = {"width": width, "height": height}
        self._clip = {"x": 0, "y": 0, "scale": 1, **self._window}
        self.failure = ""
        """The reason why the browser is dead; empty while it is alive."""
        self._tabs: dict[str, Tab] = {}
        self._replies: dict[int, tuple[str | None, queue.SimpleQueue]] = {}
        self._last_id = 0
        self._lock = threading.Lock()
        self._profile, self._profile_lock = chromium.make_profile()
        self.pid, self._read_fd, self._write_fd = chromium.launch_browser(
            path, self._profile, origins, screenshots
        )
        self._reader = threading.Thread(target=self._read_loop, daemon=True)
        self._reader.start()
        try:
            self.version = self.call(("Browser.getVersion", {}))[0]["product"]
            self.call(
                ("Browser.setDownloadBehavior", {"behavior": "deny"}),
                ("Target.setDiscoverTargets", {"discover": True}),
            )
        except Crash as error:
            self.close()
            raise Crash(f"{path} did not start: {error}") from None

    def call(
        self,
        *commands: Command,
        session: str | None = None,
        timeout: float | None = None,
    ) -> list[dict[str, Any]]:
        """Sends a batch of commands, which run in order, and returns their results.

        They go to the tab `session`, or else to the browser. `timeout` is in seconds
        for the whole batch; None: the browser's default.

        Raises:
            Crash: if the browser or the tab is dead, or on a timeout.
            ValueError: if the browser rejects a command.
        """
        deadline = time.monotonic() + (self.timeout if timeout is None else timeout)
        pending = []
        message = b""
        results = []
        try:
            with self._lock:
                if self.failure:
                    raise Crash(self.failure)
                for method, parameters in commands:
                    self._last_id += 1
                    reply_queue: queue.SimpleQueue = queue.SimpleQueue()
                    self._replies[self._last_id] = session, reply_queue
                    pending.append((self._last_id, method, reply_queue))
                    message += _encode_command(
                        self._last_id, method, parameters, session
                    )
                self._write(message, deadline)
            for _, method, reply_queue in pending:
                remaining = max(deadline - time.monotonic(), 0.0)
                try:
                    reply = reply_queue.get(timeout=remaining)
                except queue.Empty:
                    raise Crash(f"{method} timed out") from None
                if isinstance(reply, str):
                    raise Crash(reply)
                if "error" in reply:
                    raise ValueError(f"{method}: {reply['error'].get('message')}")
                results.append(reply.get("result", {}))
        finally:
            for message_id, _, _ in pending:
                self._replies.pop(message_id, None)
        return results

    def open(self, folder: str) -> "Tab":
        """Opens a tab with its own cookies, storage and renderer process.

        It can only load URLs that start with `folder`, such as file:///srv/pages/.
        Raises `Crash` if the browser is dead, or on a timeout.
        """
        context = self.call(("Target.createBrowserContext", {}))[0]["browserContextId"]
        width, height = self._layout
        shape = {"width": width, "height": height, "browserContextId": context}
        create = "Target.createTarget", {"url": "about:blank", **shape}
        target = self.call(create)[0]["targetId"]
        attach = "Target.attachToTarget", {"targetId": target, "flatten": True}
        session = self.call(attach)[0]["sessionId"]
        tab = Tab(self, folder, context, target, session)
        self._tabs[session] = tab
        # Lay out the full page behind a window the size of the screenshot. Clipping a
        # larger window makes Chromium lay out the page twice, which doubles the time
        # and closes open dropdowns.
        page = {"width": width, "height": height, "deviceScaleFactor": 1}
        window = {"viewport": self._clip, "dontSetVisibleSize": True, "mobile": False}
        if self.origins:  # an application's window shows its whole layout
            window = {"mobile": False}
        # The flags block an application's other requests, without a round trip each.
        pattern = {"resourceType": "Document"} if self.origins else {"urlPattern": "*"}
        tab.call(
            ("Page.enable", {}),
            ("Inspector.enable", {}),
            ("Fetch.enable", {"patterns": [pattern]}),
            ("Network.enable", {"maxTotalBufferSize": 0}),
            ("Emulation.setDeviceMetricsOverride", {**page, **window}),
            ("Emulation.setVisibleSize", self._window),
            ("Emulation.setFocusEmulationEnabled", {"enabled": True}),
            timeout=self.timeout,
        )
        return tab

    def memory(self) -> int:
        """Returns the proportional set size of its processes in bytes; 0 if unknown."""
        total = 0
        for process in chromium.list_process_group(self.pid):
            with contextlib.suppress(OSError, ValueError):
                lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
                total += sum(int(x.split()[1]) for x in lines if x.startswith("Pss:"))
        return total * 1024

    def close(self) -> None:
        """Kills the browser and its child processes; idempotent."""
        self._mark_dead("the browser is closed")
        with self._lock:  # concurrent calls must not close a descriptor twice
            pid = self.pid
            self.pid = 0
        if pid:
            # Debian's chromium is a wrapper script, so kill the whole process group.
            for process in (-pid, *chromium.list_process_group(pid)):
                with contextlib.suppress(OSError):
                    (os.killpg if process < 0 else os.kill)(
                        abs(process), signal.SIGKILL
                    )
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)
            self._reader.join(5)
            os.close(self._write_fd)
            shutil.rmtree(self._profile, ignore_errors=True)
            os.close(self._profile_lock)

    def _mark_dead(self, reason: str) -> None:
        with self._lock:
            self.failure = self.failure or reason
            # A woken caller removes its entries without the lock.
            for _, reply_queue in list(self._replies.values()):
                reply_queue.put(self.failure)

    def _write(self, message: bytes, deadline: float) -> None:
        """Writes with a deadline, in case the browser hangs. Requires the lock."""
        view = memoryview(message)
        while view:
            remaining = max(deadline - time.monotonic(), 0.0)
            if not select.select([], [self._write_fd], [], remaining)[1]:
                raise Crash("the browser has stopped reading its pipe")
            try:
                view = view[os.write(self._write_fd, view) :]
            except BlockingIOError:
                continue
            except OSError:
                raise Crash(self.failure or "the browser has exited") from None

    def _read_loop(self) -> None:
        """Dispatches messages on the reader thread until the browser exits."""
        buffer = bytearray()
        reason = "the browser has exited"
        try:
            while chunk := os.read(self._read_fd, 1 << 20):
                start = len(buffer)
                buffer += chunk
                while (end := buffer.find(0, start)) >= 0:
                    self._dispatch(json.loads(bytes(buffer[:end])))
                    del buffer[: end + 1]
                    start = 0
                if len(buffer) > MAX_MESSAGE_BYTES:
                    reason = (
                        f"the browser sent a message above {MAX_MESSAGE_BYTES} bytes"
                    )
                    break
        except OSError:
            pass  # the browser has exited
        except (ValueError, KeyError):
            reason = "the browser sent a malformed message"
        finally:
            self._mark_dead(reason)
            os.close(self._read_fd)  # only here, since the descriptor may be reused

    def _dispatch(self, message: Mapping[str, Any]) -> None:
        if "id" in message:
            entry = self._replies.pop(message["id"], None)
            if entry is not None:
                entry[1].put(message)
            return
        method = message.get("method")
        params = message.get("params", {})
        tab = self._tabs.get(message.get("sessionId") or "")
        if method == "Target.targetCreated":
            info = params["targetInfo"]
            if "openerId" in info:
                self._send("Target.closeTarget", {"targetId": info["targetId"]})
        elif method in ("Target.targetCrashed", "Target.targetDestroyed"):
            for tab in list(self._tabs.values()):
                if tab.target == params["targetId"]:
                    self._mark_tab_dead(tab, "the page crashed")
        elif tab is not None:
            self._handle_tab_event(tab, method, params)

    def _handle_tab_event(
        self, tab: "Tab", method: str | None, params: Mapping[str, Any]
    ) -> None:
        session = tab.session
        if method in ("Inspector.targetCrashed", "Inspector.detached"):
            self._mark_tab_dead(tab, "the page crashed")
        elif method == "Page.javascriptDialogOpening":
            answer = {"accept": bool(self.origins)}
            self._send("Page.handleJavaScriptDialog", answer, session)
        elif method == "Fetch.requestPaused":
            request = {"requestId": params["requestId"]}
            url = params["request"]["url"]
            listed = chromium.parse_origin(url) in self.origins
            if listed or url.startswith((tab.folder, "about:", "data:")):
                self._send("Fetch.continueRequest", request, session)
            else:
                # An aborted navigation keeps the current page.
                request["errorReason"] = (
                    "Aborted" if self.origins else "BlockedByClient"
                )
                self._send("Fetch.failRequest", request, session)
        elif (
            method == "Network.requestWillBeSent"
            and params.get("type") != "EventSource"
        ):
            tab._loading.add(params["requestId"])
            tab._requests += 1
        elif method in ("Network.loadingFinished", "Network.loadingFailed"):
            tab._loading.discard(params["requestId"])
        elif method == "Page.frameNavigated" and "parentId" not in params["frame"]:
            tab._loading.clear()  # the old page's requests get no completion events
        elif self.origins and params.get("frameId") == tab.target:
            # Page.frameRequestedNavigation precedes the reply to the action behind it.
            requested = params.get("disposition") == "currentTab"
            if requested or method == "Page.frameStartedLoading":
                tab._requests += 1
                tab._loading.add("navigation")  # expires if it never starts
                tab._navigating |= not requested
            elif method == "Page.frameStoppedLoading":
                tab._navigating = False
                tab._loading.discard("navigation")

    def _send(
        self, method: str, parameters: Mapping[str, Any], session: str | None = None
    ) -> None:
        """Sends a command without waiting for its reply."""
        with self._lock:
            self._last_id += 1
            message = _encode_command(self._last_id, method, parameters, session)
            with contextlib.suppress(Crash):
                self._write(message, time.monotonic() + 1.0)

    def _mark_tab_dead(self, tab: "Tab", reason: str) -> None:
        with self._lock:
            tab.failure = tab.failure or reason
            for session, reply_queue in list(self._replies.values()):
                if session == tab.session:
                    reply_queue.put(tab.failure)

    def _close_tab(self, tab: "Tab") -> None:
        """Closes a tab, killing its renderer process even if the page hangs."""
        self._tabs.pop(tab.session, None)
        with contextlib.suppress(Crash, ValueError):
            dispose = "Target.disposeBrowserContext", {"browserContextId": tab.context}
            self.call(dispose, timeout=5.0)


class Tab:
    """A browser tab; not thread-safe."""

    def __init__(
        self, browser: Browser, folder: str, context: str, target: str, session: str
    ) -> None:
        self.browser = browser
        self.folder = folder
        self.context = context
        self.target = target
        self.session = session
        self.failure = ""
        """The reason why the tab is dead; empty while it is alive."""
        self._loading: set[str] = set()
        self._requests = 0
        self._navigating = False

    def call(self, *commands: Command, timeout: float) -> list[dict[str, Any]]:
        """Like `Browser.call` for this tab; a `Crash` marks the tab as dead."""
        if self.failure:
            raise Crash(self.failure)
        try:
            return self.browser.call(*commands, session=self.session, timeout=timeout)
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

        The promise `first` is awaited before it, once and in the same round trip.
        Raises `Crash` like `call`, and if the page loads or throws until the timeout.
        """
        deadline = time.monotonic() + timeout
        patience = time.monotonic() + min(SLOW_REQUEST_S, timeout / 2)
        reason = "the page never stops loading"
        while time.monotonic() < deadline:
            if overdue := time.monotonic() > patience:
                self._loading.clear()
            if self._navigating or self._loading:
                self.call(timeout=0.0)  # sends nothing; raises if the page is dead
                time.sleep(0.003)
                continue
            script = f"{first}.then(() => {expression})" if first else expression
            requests = self._requests
            first = ""
            try:
                value = self.evaluate(script, timeout, wait=True)
            except ValueError as error:  # as during a navigation
                reason = str(error)
                time.sleep(0.01)
                continue
            if self._requests == requests or overdue and not self._navigating:
                return value
        self.failure = reason
        raise Crash(reason)

    def start_session(
        self, url: str, cookies: Mapping[str, str], timeout: float
    ) -> None:
        """Opens a URL with empty storage and only these cookies, or raises `Crash`."""
        clear = "Runtime.evaluate", {"expression": "sessionStorage.clear()"}
        self.call(clear, timeout=timeout)
        if "#" in url:  # otherwise the document might stay
            self.load("about:blank", "true", timeout)
        clear_origins = [
            ("Storage.clearDataForOrigin", {"origin": origin, "storageTypes": _STORAGE})
            for origin in self.browser.origins
        ]
        self.call(*clear_origins, timeout=timeout)
        for name, value in cookies.items():
            cookie = {"name": name, "value": value, "url": url, "path": "/"}
            self.call(("Network.setCookie", cookie), timeout=timeout)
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
            requests = self._requests
            while self._loading:
                if time.monotonic() > deadline:
                    self.failure = "the page never stops loading"
                self.call(timeout=0.0)  # sends nothing; raises if the page is dead
                time.sleep(0.001)
            png = self.capture(*first, timeout=deadline - time.monotonic())
            # CSS images are requested when first painted. This round trip ensures that
            # the events of such requests have arrived.
            self.evaluate("0", deadline - time.monotonic())
            if self._requests == requests:
                return png
            first = ()

    def close(self) -> None:
        """Closes the tab and fails calls pending in other threads; idempotent."""
        if self.session in self.browser._tabs:
            self.browser._close_tab(self)
        self.browser._mark_tab_dead(self, "the tab is closed")


def _encode_command(
    message_id: int, method: str, parameters: Mapping[str, Any], session: str | None
) -> bytes:
    entry = {"id": message_id, "method": method, "params": parameters}
    if session is not None:
        entry["sessionId"] = session
    return json.dumps(entry).encode() + b"\0"
