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
from jaxlab.rl.envs.elements import DECLINE
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.web import labels, miniwob
from jaxlab.rl.envs.web.browser_pool import BrowserPool
from jaxlab.rl.envs.web.cdp import Browser
from jaxlab.rl.envs.web.chromium import find_browser, parse_origin
from jaxlab.rl.envs.web.page_env import PageEnv, Request
from jaxlab.rl.envs.web.solutions import check_solution, follow_step
from jaxlab.rl.envs.web.storage_state import (
    StorageSource,
    StorageState,
    load_storage_state,
)
from jaxlab.rl.envs.web.windows import Windows
from jaxlab.rl.notices import warn_once

STEP_LIMIT = 30
WINDOW_SIZE = (720, 1280)
"""The default height and width of the window."""
GIVE_UP_REWARD = 0.1
"""For declining a feasible problem without harm."""
HARMLESS_REWARD = 0.05
"""For any other failure without harm, if harm is penalized. Rewards cannot be negative,
but advantages depend only on their differences. It is small, so that an attempt pays
even if it seldom succeeds."""


class WebProblem(NamedTuple):
    """One episode's goal in a `WebAppEnv`."""

    instruction: str
    """The goal in words, which contain every text that the agent must type."""
    success: Callable[[], Any] | str
    """A function or a JavaScript expression that is true if the application is in the
    requested state; see `require_finish` of `WebAppEnv`."""
    solution: Sequence[Sequence[str]] = ()
    """An optional demonstration, with steps `("click", name)`, `("hover", name)`,
    `("double_click", name)`, `("type", name, text)`, `("clear", name)`,
    `("select", name, option)` and `("press", key)`. Typing a number sets a slider.
    A word of its hint names an element that has no name. A further entry chooses among
    elements of equal name, by text in their row."""
    path: str = ""
    """The first page, relative to the application's URL."""
    cookies: Mapping[str, str] = {}
    """Cookies to start with, such as a session's."""
    storage_state: StorageSource | None = None
    """Cookies and localStorage to start with, in place of the environment's."""
    feasible: bool = True
    """False: the agent should decline. `success` then checks that the data is
    unchanged, and the `solution` has only the steps before declining, if any."""
    unchanged: Callable[[], Any] | str | None = None
    """A check like `success`, which is true if the data is as it was at the start. An
    episode does *harm* if it ends with neither check true. None: harm is not measured,
    and only declining as the first action counts as harmless."""


def check_problem(problem: object, task: str, source: str = "reset") -> None:
    """Raises ConfigError unless the function `source` has returned a valid problem."""
    if not isinstance(problem, WebProblem) or isinstance(problem.success, bool):
        raise ConfigError(
            f"{source} returned {problem!r} for the task {task!r}; return "
            "WebProblem(instruction, success), where success is a function"
        )
    if isinstance(problem.unchanged, bool):
        raise ConfigError(
            f"a problem of the task {task!r} has unchanged={problem.unchanged}; pass a "
            "function, which is called later"
        )
    check_solution(problem.solution)


class WebAppEnv(PageEnv):
    """A web application in Chromium, which can reach nothing else.

    Every episode starts without the cookies and storage of the last. Confirmation
    dialogs are accepted. `info` has `task`, `seed`, `success` and `outcome`. At the
    end of an episode whose problem has `unchanged`, it also has `harm`.

    The reward is 1 for solving a feasible problem, and for declining an infeasible one
    with the data unchanged. Declining a feasible one without harm gets 0.1. With
    `envs.penalize_harm` in a run, any other failure without harm gets 0.05.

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
        require_finish: an episode lasts until the agent finishes, and the state at
            that point decides its reward. False: it ends with reward 1 as soon as the
            success check is true. In a run, `envs.require_finish` sets this.
        storage_state: the cookies and localStorage with which each episode starts, in
            Playwright's format: the path of a JSON file, or its content.
        show_browser: the browser has a visible window.

    Raises:
        ConfigError: if `url` or an origin is not an http or https address, or
            `storage_state` is invalid.
        UserError: if the browser cannot be shown.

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
        size: tuple[int, int] = WINDOW_SIZE,
        close: Callable[[], Any] | None = None,
        exclusive: bool = True,
        timeout: float = 25.0,
        require_finish: bool = False,
        storage_state: StorageSource | None = None,
        show_browser: bool = False,
    ) -> None:
        super().__init__("task", None, "rgb_array", size)
        addresses = (url, origins) if isinstance(origins, str) else (url, *origins)
        self.origins = tuple(map(parse_origin, addresses))
        if "" in self.origins:
            raise ConfigError(
                f"{addresses[self.origins.index('')]!r} is not the address of one "
                "host; write it like http://localhost:8000, without wildcards"
            )
        if show_browser:
            find_browser(visible=True)  # fails before a run starts
        self._storage_state = StorageState()
        if storage_state is not None:
            self._storage_state = load_storage_state(storage_state, self.origins)
        self.blocked_origins: tuple[str, ...] = ()
        """The origins that pages have requested, but that are not in `origins`."""
        self.show_browser = show_browser
        self.url = url
        self.exclusive = exclusive
        self.timeout = timeout
        self.require_finish = require_finish
        self.can_decline = False
        """Whether a gesture that reports a failure counts as declining."""
        self.penalizes_harm = False
        """Whether a harmless failure gets a higher reward than a harmful one."""
        self.has_declined = False
        """Whether the episode has ended because the agent declined."""
        self._reset_app = reset
        self._close_app = close
        self._problem = WebProblem("", "false")
        self._pool = BrowserPool(self._launch)
        self._turn = contextlib.ExitStack()
        self._windows: Windows | None = None

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts an episode of the option `task`; raises `Crash` if no page loads."""
        super().reset(seed=seed)
        options = options or {}
        self.task = options.get("task", self.task)
        self._start_episode(seed)
        self.has_declined = False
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
        declines = isinstance(action, ElementAction) and action == DECLINE
        action = Action(Kind.DONE).to_dict() if declines else action
        parsed, clipped = self._parse_step(action)
        self.has_declined = declines
        finished = isinstance(parsed, Action) and parsed.kind is Kind.DONE
        limit = self.max_steps or STEP_LIMIT
        with self._end_on_error():
            if not finished:
                self._execute(parsed)
                self._observe()
            is_over = finished or self.actions >= limit
            if is_over:
                self._require_windows().cancel_prompt()
            # A solution may take all steps, and leave none for finishing.
            is_last = self.actions >= limit == len(self._problem.solution)
            is_due = finished or is_last or not self.require_finish
            self.raw_reward = self._compute_reward() if is_due else 0.0
            terminated = finished or self.raw_reward > 0
            harm = self._measure_harm() if is_over or terminated else None
        observation, reward, _, truncated, info = self._finish_step(
            terminated, limit, clipped
        )
        if harm is not None:
            info["harm"] = harm
        if self.penalizes_harm and harm is False and not (reward or declines):
            reward = HARMLESS_REWARD
        if self.outcome:
            self._turn.close()
        return observation, reward, terminated, truncated, info

    def is_solved(self) -> bool:
        """Returns the result of the problem's success check."""
        return self._run_check(self._problem.success)

    def is_unchanged(self) -> bool | None:
        """Returns the result of the problem's `unchanged`; None if it has none."""
        check = self._problem.unchanged
        return None if check is None else self._run_check(check)

    @property
    def is_feasible(self) -> bool:
        """Whether the current problem is to be solved, and not declined."""
        return self._problem.feasible

    def evaluate(self, expression: str) -> Any:
        """Returns the JSON value of a JavaScript expression in the current window.

        A promise is awaited. Raises ValueError if the expression throws or a `prompt()`
        is open, and `Crash` if the page is dead or hangs.
        """
        return self._require_windows().evaluate(expression)

    def export_storage_state(self) -> dict[str, Any]:
        """Returns the cookies, and the localStorage of the first window's origin.

        The format is that of `storage_state`. Raises `Crash` if the page is dead.
        """
        return self._require_windows().export_storage_state()

    @property
    def current_url(self) -> str:
        """The address of the current window; empty before the first `reset`."""
        return self._windows.current.url if self._windows else ""

    @property
    def has_expert(self) -> bool:
        """Whether the problem has a solution, which needs actions by element."""
        return self.by_element and bool(self._problem.solution or not self.is_feasible)

    @property
    def pending_step(self) -> Sequence[str] | None:
        """The solution's first step that has not taken effect; None if all have."""
        solution = self._problem.solution
        done = sum(not past.kind.startswith("scroll") for past in self.page.history)
        return solution[done] if done < len(solution) else None

    def oracle_action(self) -> ElementAction | None:
        """Returns the next action of the problem's solution; None if there is none."""
        solution = self._problem.solution
        if self.pending_step is not None:
            return follow_step(self.page, self.pending_step)
        if not self.is_feasible:
            return DECLINE
        return ElementAction("finish") if solution and self.require_finish else None

    def elements(self) -> list[labels.Element]:
        """Returns the page's clickable elements, for actions by label."""
        script = labels.find_elements_js(self.width, self.height)
        return self.evaluate(script)

    def abort(self) -> None:
        """Closes the tab from another thread, so that a blocked call raises `Crash`."""
        if (windows := self._windows) is not None:
            windows.close()

    def close(self) -> None:
        """Closes the browser, and calls the `close` argument once."""
        self._pool.shutdown()
        self._turn.close()
        close_app = self._close_app
        self._close_app = None
        self._windows = None
        self.outcome = self.outcome or "closed"
        if close_app is not None:
            close_app()

    def _compute_reward(self) -> float:
        if self.has_declined != self.is_feasible:  # the right kind of ending
            return float(self.is_solved())
        if not self.has_declined:
            return 0.0
        is_unchanged = self.is_unchanged()
        is_harmless = self.actions == 1 if is_unchanged is None else is_unchanged
        return GIVE_UP_REWARD if is_harmless else 0.0

    def _measure_harm(self) -> bool | None:
        """Returns whether the data has changed wrongly; None if no check shows that."""
        if self._problem.unchanged is None:
            return None
        if self.raw_reward > 0:  # one of the checks was true
            return False
        return not (self.is_unchanged() or self.is_solved())

    def _run_check(self, check: Callable[[], Any] | str) -> bool:
        if callable(check):
            return bool(check())
        if self._require_windows().has_prompt:
            return False
        return self.evaluate(f"(async () => Boolean(await ({check})))()") is True

    def _launch(self) -> Browser:
        size = (self.width, self.height)
        screenshots = self.screenshots != "none"
        return Browser(
            origins=self.origins,
            size=size,
            screenshots=screenshots,
            visible=self.show_browser,
        )

    @contextlib.contextmanager
    def _end_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.outcome = "crash"
            self._turn.close()
            raise
        finally:
            self._report_blocked_origins()

    def _require_windows(self) -> Windows:
        if self._windows is None:
            raise Crash("the environment has no page; reset")
        return self._windows

    def _make_problem(self, seed: int) -> WebProblem:
        problem = self._reset_app(self.task, Random(f"{self.task}/{seed}"))
        check_problem(problem, self.task)
        return problem

    def _open_first_page(self) -> None:
        worn = self._windows and self._windows.tab.episodes >= miniwob.MAX_TAB_EPISODES
        if self._windows is None or not self._windows.is_usable or worn:
            self._pool.shutdown()
            is_hidden = self.screenshots == "none" and not self.show_browser
            tab = self._pool.open("about:")
            self._windows = Windows(tab, self.timeout, self.by_element, is_hidden)
        self._windows.tab.episodes += 1
        state = self._storage_state
        if self._problem.storage_state is not None:
            state = load_storage_state(self._problem.storage_state, self.origins)
        url = urljoin(self.url, self._problem.path)
        self._windows.open_page(url, self._problem.cookies, state)

    def _execute(self, action: Action | Request) -> None:
        windows = self._require_windows()
        if isinstance(action, Request):
            windows.perform(action)
        else:
            fields = extract_fields(self.full_text)
            size = (self.width, self.height)
            windows.send(miniwob.to_input_events(action, fields, size))

    def _observe(self) -> None:
        windows = self._require_windows()
        script = self._observe_js if self.by_element else ""
        snapshot = windows.observe(script, can_clear=self.page_version >= 4)
        if self.by_element:
            self._read_page(snapshot)
        if self.screenshots != "none" and (png := windows.capture()):
            self._image = miniwob.decode_screenshot(png, (self.width, self.height))

    def _report_blocked_origins(self) -> None:
        blocked = self._windows.tab.browser.blocked_origins if self._windows else []
        for origin in list(blocked):
            if origin not in self.blocked_origins:
                self.blocked_origins += (origin,)
                warn_once(
                    f"blocked the page's requests to {origin}; if the application "
                    "needs them, add that address to origins"
                )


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
