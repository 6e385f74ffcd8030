"""A user's own web application as a gymnasium environment."""

import contextlib
import fcntl
import hashlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import urljoin

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.api import Action, Crash, Kind, extract_fields
from jaxlab.rl.envs.elements import Page, list_actions, resolve_text
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.web import labels, miniwob
from jaxlab.rl.envs.web.browser_pool import BrowserPool
from jaxlab.rl.envs.web.cdp import Browser, Tab
from jaxlab.rl.envs.web.chromium import parse_origin
from jaxlab.rl.envs.web.page_env import HIDE_JS, PageEnv, load_page_script

STEP_LIMIT = 30
_NEXT_TASK_JS = "new Promise((resolve) => setTimeout(resolve))"


class WebProblem(NamedTuple):
    """One episode's goal in a `WebAppEnv`."""

    instruction: str
    """The goal in words. Put text that the agent must type in quotation marks."""
    success: Callable[[], Any] | str
    """A function or a JavaScript expression that is true if the application is in the
    requested state; see `require_finish` of `WebAppEnv`."""
    solution: Sequence[Sequence[str]] = ()
    """An optional demonstration, with steps `("click", name)`, `("type", name, text)`
    and `("select", name, option)`. A further entry chooses among elements of equal
    name, by text in their row."""
    path: str = ""
    """The first page, relative to the application's URL."""
    cookies: Mapping[str, str] = {}
    """Cookies to start with, such as a session's."""


class WebAppEnv(PageEnv):
    """A web application in headless Chromium, which can reach nothing else.

    Every episode starts without the cookies and storage of the last. Confirmation
    dialogs are accepted. `info` has `task`, `seed`, `success` and `outcome`.

    Args:
        url: the application's address.
        reset: `reset(task, rng)` restores the application's data and returns a problem
            of the named task. All its randomness must come from `rng`.
        origins: further origins that pages may load, such as "https://example.org".
        size: the window's height and width in pixels.
        close: called when the environment closes, for example to stop a server.
        exclusive: environments of one machine with the same `url` take turns, since a
            reset would ruin another's episode. False if episodes share no data.
        timeout: seconds to wait for a page, or for a turn.
        require_finish: an episode goes on until the agent finishes, and the state at
            that point decides its reward. False: it ends with reward 1 as soon as the
            success check is true. In a run, `envs.require_finish` sets this.

    Raises:
        ConfigError: if `url` or an origin is not an http or https address.

    Examples:
        >>> from jaxlab.rl.envs import WebAppEnv, WebProblem
        >>> def reset(task, rng):
        ...     return WebProblem("Open the cart.", "location.pathname == '/cart'")
        >>> WebAppEnv("http://localhost:8000/shop", reset).origins
        ('http://localhost:8000',)
    """

    def __init__(
        self,
        url: str,
        reset: Callable[[str, Random], WebProblem],
        *,
        origins: Sequence[str] = (),
        size: tuple[int, int] = (720, 1280),
        close: Callable[[], Any] | None = None,
        exclusive: bool = True,
        timeout: float = 25.0,
        require_finish: bool = False,
    ) -> None:
        super().__init__("task", None, "rgb_array", size)
        addresses = (url, origins) if isinstance(origins, str) else (url, *origins)
        self.origins = tuple(map(parse_origin, addresses))
        if "" in self.origins:
            raise ConfigError(
                f"{addresses[self.origins.index('')]!r} is not the address of one "
                "host; write it like http://localhost:8000, without wildcards"
            )
        self.url = url
        self.exclusive = exclusive
        self.timeout = timeout
        self.require_finish = require_finish
        self._reset_app = reset
        self._close_app = close
        self._problem = WebProblem("", "false")
        self._pool = BrowserPool(self._launch)
        self._turn = contextlib.ExitStack()
        self._tab: Tab | None = None
        self._episodes = 0

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts an episode of the option `task`; raises `Crash` if no page loads."""
        super().reset(seed=seed)
        options = options or {}
        self.task = options.get("task", self.task)
        self._start_episode(seed)
        self._turn.close()
        with self._end_on_error():
            if self.exclusive:
                self._turn.enter_context(_take_turn(self.url, self.timeout))
            shuffled = options.get("shuffled")
            other = self._make_problem(self.seed + 2**40) if shuffled else None
            self._problem = self._make_problem(self.seed)
            self._set_instruction((other or self._problem).instruction)
            self._open_first_page()
            self._observe()
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any] | ElementAction
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an action; raises `Crash` if the page dies or hangs."""
        parsed, clipped = self._parse_step(action)
        finished = isinstance(parsed, Action) and parsed.kind is Kind.DONE
        with self._end_on_error():
            if not finished:
                self._execute(parsed)
                self._observe()
            solved = (finished or not self.require_finish) and self.is_solved()
        self.raw_reward = float(solved)
        limit = self.max_steps or STEP_LIMIT
        result = self._finish_step(finished or solved, limit, clipped)
        if self.outcome:
            self._turn.close()
        return result

    def is_solved(self) -> bool:
        """Returns the result of the problem's success check."""
        if callable(success := self._problem.success):
            return bool(success())
        script = f"(async () => Boolean(await ({success})))()"
        return self._require_tab().evaluate(script, self.timeout, wait=True) is True

    @property
    def has_expert(self) -> bool:
        """Whether the problem has a solution, which needs actions by element."""
        return self.by_element and bool(self._problem.solution)

    def oracle_action(self) -> ElementAction | None:
        """Returns the next action of the problem's solution; None if there is none."""
        solution = self._problem.solution
        done = sum(not past.kind.startswith("scroll") for past in self.page.history)
        if done < len(solution):
            return _follow_step(self.page, solution[done])
        return ElementAction("finish") if solution and self.require_finish else None

    def elements(self) -> list[labels.Element]:
        """Returns the page's clickable elements, for actions by label."""
        script = labels.find_elements_js(self.width, self.height)
        return self._require_tab().evaluate(script, self.timeout)

    def abort(self) -> None:
        """Closes the tab from another thread, so that a blocked call raises `Crash`."""
        if (tab := self._tab) is not None:
            tab.close()

    def close(self) -> None:
        """Closes the browser, and calls the `close` argument once."""
        self._pool.shutdown()
        self._turn.close()
        close_app = self._close_app
        self._close_app = None
        self._tab = None
        self.outcome = self.outcome or "closed"
        if close_app is not None:
            close_app()

    def _launch(self) -> Browser:
        size = (self.width, self.height)
        screenshots = self.screenshots != "none"
        return Browser(origins=self.origins, size=size, screenshots=screenshots)

    @contextlib.contextmanager
    def _end_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.outcome = "crash"
            self._turn.close()
            raise

    def _require_tab(self) -> Tab:
        if self._tab is None:
            raise Crash("the environment has no page; reset")
        return self._tab

    def _make_problem(self, seed: int) -> WebProblem:
        problem = self._reset_app(self.task, Random(f"{self.task}/{seed}"))
        if not isinstance(problem, WebProblem) or isinstance(problem.success, bool):
            raise ConfigError(
                f"reset returned {problem!r} for the task {self.task!r}; return "
                "WebProblem(instruction, success), where success is a function"
            )
        return problem

    def _open_first_page(self) -> None:
        tab = self._tab
        worn = self._episodes >= miniwob.MAX_TAB_EPISODES
        if tab is None or tab.failure or tab.browser.failure or worn:
            self._pool.shutdown()
            tab = self._tab = self._pool.open("about:")
            source = load_page_script()
            self._episodes = 0
            if self.screenshots == "none":
                source += f"addEventListener('DOMContentLoaded', () => {HIDE_JS})"
            install = "Page.addScriptToEvaluateOnNewDocument", {"source": source}
            tab.call(install, timeout=self.timeout)
        self._episodes += 1
        url = urljoin(self.url, self._problem.path)
        tab.start_session(url, self._problem.cookies, self.timeout)

    def _execute(self, action: Action | str) -> None:
        tab = self._require_tab()
        with contextlib.suppress(ValueError):  # a navigation interrupts the script
            if isinstance(action, str):
                tab.evaluate(action, self.timeout, wait=True)
            else:
                fields = extract_fields(self.full_text)
                size = (self.width, self.height)
                events = miniwob.to_input_events(action, fields, size)
                tab.call(*events, timeout=self.timeout)

    def _observe(self) -> None:
        tab = self._require_tab()
        # Frameworks render in a task of their own, after the event.
        observe = self._observe_js if self.by_element else 0
        script = f"{_NEXT_TASK_JS}.then(() => {observe})"
        snapshot = tab.evaluate_settled(script, self.timeout)
        if self.by_element:
            self._read_page(snapshot)
        if self.screenshots != "none":
            png = tab.capture(timeout=self.timeout)
            self._image = miniwob.decode_screenshot(png, (self.width, self.height))


def _follow_step(page: Page, step: Sequence[str]) -> ElementAction | None:
    """Returns the action of a solution's step, or a scroll in search of its element."""
    kind, name, *rest = step
    text = "" if kind == "click" or not rest else rest.pop(0)
    for action in list_actions(page):
        if action.kind == kind and resolve_text(page, action) == text:
            element = page.elements[action.element]
            in_row = all(part in element.context for part in rest)
            if in_row and element.name.rstrip(":") == name.rstrip(":"):
                return action
    rising = bool(page.history) and page.history[-1].kind == "scroll_up"
    kind = "scroll_up" if rising or "scroll_down" not in page.scrolls else "scroll_down"
    return ElementAction(kind) if kind in page.scrolls else None


@contextlib.contextmanager
def _take_turn(url: str, timeout: float) -> Iterator[None]:
    """Holds this machine's lock on an application; raises `Crash` on a timeout."""
    name = hashlib.sha256(f"{os.getuid()} {url}".encode()).hexdigest()[:16]
    path = Path(tempfile.gettempdir(), f"jaxlab-app-{name}.lock")
    deadline = time.monotonic() + timeout
    with path.open("a") as file:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if time.monotonic() > deadline:
                raise Crash(
                    f"other environments kept {url} busy for {timeout:g} s; start a "
                    "server for each, or set envs.hosts and envs.slots to 1"
                )
            time.sleep(0.005)
        yield
