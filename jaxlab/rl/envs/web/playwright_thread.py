"""Runs BrowserGym from any thread.

BrowserGym keeps one Playwright for the whole process, which works only on the thread
that started it. So each environment has a thread and a Playwright of its own.
"""

import contextlib
import importlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.web.chromium import find_browser

_LENDING = threading.Lock()


class PlaywrightThread:
    """A thread and its Playwright, both started on first use."""

    def __init__(self) -> None:
        self._api = importlib.import_module("playwright.sync_api")
        self._executor = ThreadPoolExecutor(1)
        self._playwright: Any = None

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a function on the thread; Playwright's errors become `Crash`."""
        try:
            return self._executor.submit(function, *arguments).result()
        except self._api.Error as error:
            raise Crash(f"Playwright: {str(error).splitlines()[0][:200]}") from error

    @contextlib.contextmanager
    def lend_to_browsergym(self) -> Iterator[None]:
        """Makes BrowserGym launch its browsers from here; use it inside `call`."""
        if self._playwright is None:
            self._playwright = self._api.sync_playwright().start()
            browser = self._playwright.chromium
            if not Path(browser.executable_path).exists():  # no `playwright install`
                browser.launch = partial(browser.launch, executable_path=find_browser())
        core: Any = importlib.import_module("browsergym.core")
        with _LENDING:
            previous = core._PLAYWRIGHT
            core._PLAYWRIGHT = self._playwright
            try:
                yield
            finally:
                core._PLAYWRIGHT = previous

    def close(self) -> None:
        """Stops Playwright; the thread exits when this object is collected."""
        playwright = self._playwright
        self._playwright = None
        if playwright is not None:
            self.call(playwright.stop)
