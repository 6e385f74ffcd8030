"""Drives Chromium by the Chrome DevTools Protocol (CDP), over a pipe.

Pages are untrusted, so the browser has no debugging port and no network access. A tab
can load files from one folder only; its dialogs are dismissed, its downloads denied and
its pop-ups closed. A call that times out kills the tab. The browser exits when the pipe
closes, so it never outlives this process.
"""

import contextlib
import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.web import chromium
from jaxlab.rl.envs.web.connection import Command, Connection
from jaxlab.rl.envs.web.network import NAVIGATION
from jaxlab.rl.envs.web.tab import Tab, make_script_command

WIDTH, HEIGHT = 500, 320
"""Layout size in pixels; under 500 wide, jQuery UI centers dialogs off the page."""
VIEWPORT = 160, 210
"""Width and height of the top left region, the only part that is rendered."""
_MAX_BLOCKED_ORIGINS = 100
_TOOLBAR_HEIGHT = 150


class Browser(Connection):
    """A Chromium process, by default `chromium.find_browser()`; thread-safe.

    `timeout` is in seconds, for the browser to start or a tab to open. Raises UserError
    if no browser is installed, and `Crash` if it fails to start.

    With `origins`, as from `chromium.parse_origin`, it is a web application's browser:
    it can reach those, accepts dialogs and keeps pop-ups. `size` is the window's width
    and height; None: MiniWoB++'s. Without `screenshots`, it renders fewer frames. It is
    headless unless `visible`.
    """

    def __init__(
        self,
        executable: str | None = None,
        timeout: float = 30.0,
        origins: Sequence[str] = (),
        size: tuple[int, int] | None = None,
        screenshots: bool = True,
        visible: bool = False,
    ) -> None:
        path = executable or chromium.find_browser(visible)
        self.origins = origins
        self.blocked_origins: list[str] = []
        """The other origins that its pages have requested."""
        self._visible = visible
        self._layout = size or (WIDTH, HEIGHT)
        (width, height) = size or VIEWPORT
        self._window = {"width": width, "height": height}
        self._clip = {"x": 0, "y": 0, "scale": 1, **self._window}
        self._tabs: dict[str, Tab] = {}
        self._profile, self._profile_lock = chromium.make_profile()
        self.pid, read_fd, write_fd = chromium.launch_browser(
            path, self._profile, origins, screenshots, visible
        )
        super().__init__(read_fd, write_fd, timeout)
        # A pop-up is paused until it has the filter and the script of its opener.
        attach = {"autoAttach": True, "waitForDebuggerOnStart": True, "flatten": True}
        pages = {**attach, "filter": [{"type": "page"}]}
        try:
            self.version = self.call(("Browser.getVersion", {}))[0]["product"]
            self.call(
                ("Browser.setDownloadBehavior", {"behavior": "deny"}),
                ("Target.setDiscoverTargets", {"discover": True}),
                *([("Target.setAutoAttach", pages)] if origins else []),
            )
        except Crash as error:
            self.close()
            raise Crash(f"{path} did not start: {error}") from None

    def open(self, folder: str) -> Tab:
        """Opens a tab with its own cookies, storage and renderer process.

        It can only load URLs that start with `folder`, such as file:///srv/pages/.
        Raises `Crash` if the browser is dead, or on a timeout.
        """
        context = self.call(("Target.createBrowserContext", {}))[0]["browserContextId"]
        width, height = self._layout
        shape = {"width": width, "height": height, "browserContextId": context}
        if self._visible:
            shape |= {"newWindow": True, "height": height + _TOOLBAR_HEIGHT}
        create = "Target.createTarget", {"url": "about:blank", **shape}
        target = self.call(create)[0]["targetId"]
        attach = "Target.attachToTarget", {"targetId": target, "flatten": True}
        session = self.call(attach)[0]["sessionId"]
        tab = Tab(self, folder, context, target, session)
        self._tabs[session] = tab
        tab.call(*self._list_setup_commands(), timeout=self.timeout)
        if self.origins:  # downloads are set for each context
            deny = {"behavior": "deny", "browserContextId": context}
            self.call(("Browser.setDownloadBehavior", deny))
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

    def _list_setup_commands(self) -> list[Command]:
        # Lay out the full page behind a window the size of the screenshot. Clipping a
        # larger window makes Chromium lay out the page twice, which doubles the time
        # and closes open dropdowns.
        width, height = self._layout
        page = {"width": width, "height": height, "deviceScaleFactor": 1}
        window = {"viewport": self._clip, "dontSetVisibleSize": True, "mobile": False}
        if self.origins:  # an application's window shows its whole layout
            window = {"mobile": False}
        # The flags block an application's other requests, without a round trip each.
        pattern = {"resourceType": "Document"} if self.origins else {"urlPattern": "*"}
        return [
            ("Page.enable", {}),
            ("Inspector.enable", {}),
            ("Fetch.enable", {"patterns": [pattern]}),
            ("Network.enable", {"maxTotalBufferSize": 0}),
            ("Page.setInterceptFileChooserDialog", {"enabled": True}),
            ("Emulation.setDeviceMetricsOverride", {**page, **window}),
            ("Emulation.setVisibleSize", self._window),
            ("Emulation.setFocusEmulationEnabled", {"enabled": True}),
        ]

    def _handle_event(
        self, method: str, params: Mapping[str, Any], session: str
    ) -> None:
        if method == "Target.targetCreated":
            info = params["targetInfo"]
            if "openerId" in info and not self.origins:
                self._send("Target.closeTarget", {"targetId": info["targetId"]})
        elif method == "Target.attachedToTarget":
            if params["waitingForDebugger"]:
                self._resume_page(params["targetInfo"], params["sessionId"])
        elif method in ("Target.targetCrashed", "Target.targetDestroyed"):
            if tab := self._find_tab(params["targetId"]):
                tab._mark_dead("the page crashed")
                if tab.opener is not None:
                    self._tabs.pop(tab.session, None)
        elif tab := self._tabs.get(session):
            tab._handle_event(method, params)

    def _find_tab(self, target: str | None) -> Tab | None:
        return next((x for x in list(self._tabs.values()) if x.target == target), None)

    def _resume_page(self, info: Mapping[str, Any], session: str) -> None:
        """Lets a new page run; a pop-up becomes a tab with its opener's settings."""
        if parent := self._find_tab(info.get("openerId")):
            popup = Tab(self, parent.folder, parent.context, info["targetId"], session)
            popup.opener = opener = parent.opener or parent
            if parent._opens_page:
                popup.requests.start(NAVIGATION, NAVIGATION)
            self._tabs[session] = popup
            script = make_script_command(opener.script)
            for method, params in (*self._list_setup_commands(), script):
                self._send(method, params, session)
            opener.popups.append(popup)
        self._send("Runtime.runIfWaitingForDebugger", {}, session)

    def _record_origin(self, url: str) -> None:
        """Adds a request's origin to `blocked_origins`, unless it is allowed."""
        origin = chromium.parse_origin(url) if url.startswith("http") else ""
        is_new = origin not in self.origins and origin not in self.blocked_origins
        if origin and is_new and len(self.blocked_origins) < _MAX_BLOCKED_ORIGINS:
            self.blocked_origins.append(origin)

    def _close_tab(self, tab: Tab) -> None:
        """Closes a tab, killing its renderer process even if the page hangs."""
        self._tabs.pop(tab.session, None)
        if tab.opener is not None:
            self._send("Target.closeTarget", {"targetId": tab.target})
            return
        with contextlib.suppress(Crash, ValueError):
            dispose = "Target.disposeBrowserContext", {"browserContextId": tab.context}
            self.call(dispose, timeout=5.0)
