"""The browser and the tab cache shared by all environments of a process."""

import atexit
import threading
from collections.abc import Callable
from functools import partial

from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.web.cdp import Browser, Tab

MAX_CLOSED_TABS = 25
"""A browser is recycled after this many of its tabs have been closed."""
MAX_IDLE_TABS = 48
"""Maximum number of cached tabs; each takes about 20 MB."""
MAX_BROWSER_BYTES = 3 * 2**30
"""A browser is recycled when it uses more than this many bytes."""


class BrowserPool:
    """A reference-counted browser, which runs while any of its tabs is in use."""

    def __init__(self, launch: Callable[[], Browser] = Browser) -> None:
        self._launch = launch
        self._lock = threading.Lock()
        self._ref_counts: dict[Browser, int] = {}
        self._closed_tabs = 0
        self._current: Browser | None = None
        self._idle: list[Tab] = []
        """Cached tabs of the current browser; they do not count as references."""

    def open(self, folder: str) -> Tab:
        """Opens a tab, first replacing a dead or old browser; raises like `Browser`."""
        with self._lock:
            if (
                self._current is None
                or self._current.failure
                or self._should_recycle(self._current)
            ):
                old = self._current
                self._current = None
                while self._idle:
                    self._idle.pop().close()
                if old is not None and not self._ref_counts[old]:
                    self._close_browser(old)
                self._current = self._launch()
                self._closed_tabs = 0
                self._ref_counts[self._current] = 0
            browser = self._current
            self._ref_counts[browser] += 1
        try:
            return browser.open(folder)
        except Crash:
            with self._lock:
                browser.close()
                self._release(browser)
            raise

    def exchange(self, tab: Tab, task: str) -> Tab:
        """Trades `tab` for a tab in which to run the web page of `task`.

        Loading a page takes ten times as long as resetting it. So if a cached tab has
        `task` loaded, that tab is returned, and otherwise a new tab is. `tab` goes
        into the cache. `tab` itself is returned if it is dead or of an old browser,
        or if no cached tab has `task` and the cache is full.
        """
        with self._lock:
            if tab.failure or tab.browser is not self._current:
                return tab
            for cached in self._idle:
                if cached.task == task:
                    self._idle.remove(cached)
                    self._idle.append(tab)
                    return cached
            if len(self._idle) >= MAX_IDLE_TABS:
                return tab

        new_tab = self.open(tab.folder)
        with self._lock:
            if tab.browser is self._current:
                self._ref_counts[tab.browser] -= 1
                self._idle.append(tab)
                return new_tab
        self.close(tab)
        return new_tab

    def close(self, tab: Tab) -> None:
        """Closes a tab, and its browser if this was the last one."""
        tab.close()
        with self._lock:
            self._closed_tabs += tab.browser is self._current
            self._release(tab.browser)

    def memory(self) -> int:
        """Returns the total memory use of all browsers in bytes."""
        with self._lock:
            return sum(browser.memory() for browser in self._ref_counts)

    def shutdown(self) -> None:
        """Closes all browsers, even if their tabs are in use."""
        with self._lock:
            for browser in list(self._ref_counts):
                self._close_browser(browser)

    def _should_recycle(self, browser: Browser) -> bool:
        return (
            self._closed_tabs >= MAX_CLOSED_TABS or browser.memory() > MAX_BROWSER_BYTES
        )

    def _release(self, browser: Browser) -> None:
        if browser in self._ref_counts:
            self._ref_counts[browser] -= 1
            if not self._ref_counts[browser]:
                self._close_browser(browser)

    def _close_browser(self, browser: Browser) -> None:
        self._ref_counts.pop(browser, None)
        if self._current is browser:
            self._current = None
            self._idle = []
        browser.close()


BROWSER_POOL = BrowserPool()
ELEMENT_POOLS = {
    screenshots: BrowserPool(partial(Browser, screenshots=screenshots))
    for screenshots in (False, True)
}
"""The pools of tabs prepared for actions by element, by whether they are painted."""
for _pool in (BROWSER_POOL, *ELEMENT_POOLS.values()):
    atexit.register(_pool.shutdown)
