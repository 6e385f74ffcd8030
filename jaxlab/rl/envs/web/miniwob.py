"""MiniWoB++ (arXiv 1802.08802) on Chromium: one-page web tasks, 160 by 210 pixels.

The pages come from Farama's `miniwob` package, and a seed gives the same problem as
there. Unlike there, the actions are those of `api`, there is no time limit, and the
reward is the raw reward, without time decay and clipped at 0.

Each environment has a tab in a per-process browser, and may run in its own thread. If
the page, tab or browser dies or hangs, `step` and `reset` raise `api.Crash`, and the
next `reset` restarts it.
"""

import functools
import io
import json
import time
from collections.abc import Mapping
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any

import numpy as np

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.rl.envs.api import (
    KEYS,
    Action,
    Crash,
    Kind,
    check_reset_options,
    extract_fields,
    split_words,
)
from jaxlab.rl.envs.base import TOKEN_IDS, text_to_type
from jaxlab.rl.envs.elements import hash_problem, list_actions, resolve_text
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.vocabulary import MAX_TOKENS
from jaxlab.rl.envs.web import cdp, labels, miniwob_tasks
from jaxlab.rl.envs.web.browser_pool import BROWSER_POOL, ELEMENT_POOLS, BrowserPool
from jaxlab.rl.envs.web.cdp import Command, Tab
from jaxlab.rl.envs.web.inputs import (
    make_button_event,
    make_clicks,
    make_key_presses,
    make_mouse_event,
)
from jaxlab.rl.envs.web.miniwob_tasks import ELEMENT_TASKS, TASKS
from jaxlab.rl.envs.web.page_env import (
    HIDE_JS,
    SETTLE_JS,
    PageEnv,
    Request,
    load_page_script,
)
from jaxlab.rl.seeds import FIRST_EVAL_SEED

WIDTH, HEIGHT = cdp.VIEWPORT
SCROLL_PIXELS = 60
MAX_TAB_EPISODES = 200
"""A tab is replaced after this many episodes, to drop any state it has leaked."""
_OFF_PAGE = (490.0, 310.0)
_SCROLLS = (Kind.SCROLL_UP, Kind.SCROLL_DOWN)
KEY_NAMES = ("Enter", "Tab", "Escape", "Backspace")
KEY_NAMES += ("ArrowUp", "ArrowDown", "ArrowLeft", "ArrowRight")
"""The DOM names of `api.KEYS`, in the same order."""
READY_JS = (
    "document.readyState === 'complete' && typeof core === 'object' && core.cover_div"
)
# Disable and hide the start cover: a click on it would begin a new episode, and it
# would hide the final state. Dropdowns and date pickers are native windows that clicks
# cannot reach, so they stay closed and the field gets keyboard focus instead.
_PREPARE_JS = """(() => {
  core.cover_div.onclick = null;
  core.cover_div.style.opacity = 0;
  document.addEventListener('mousedown', (event) => {
    if (event.target.tagName !== 'SELECT') return;
    event.preventDefault();
    event.target.focus({focusVisible: true});
  });
  document.addEventListener('click', (event) => {
    if (event.target.type === 'date') event.preventDefault();
  });
})()"""
_START_EPISODE_JS = """((seed, shown) => {
  core.endEpisode(0);
  core.EPISODE_MAX_TIME = 1e9;
  core.setDataMode('train');
  if (document.activeElement) document.activeElement.blur();
  Math.seedrandom(seed);
  core.startEpisodeReal();
  const query = document.getElementById('query');
  if (shown !== null) query.innerHTML = shown;
  const result = core.getUtterance();
  return [result.utterance || result, query.innerHTML, WOB_TASK_READY];
})"""
# The score display beside the page is never observed, so it need not be updated.
_PREPARE_ELEMENTS_JS = f"""
core.countdownTimer = core.updateDisplay = core.reloadDisplay = core.canvasClear =
  core.clearTimer = console.log = () => {{}};
document.body.removeEventListener('click', core.canvasDrawClick);
core.cover_div.style.pointerEvents = 'none';
Object.assign(jaxlabPage.settings, {{
  size: [{WIDTH}, {HEIGHT}],
  ignore: '#query, #reward-display, #sync-task-cover, .ui-helper-hidden-accessible',
  enter: false,
  patient: false,
  maxTimerMs: location.href.endsWith('-nodelay.html') ? 1 : 500,
}});"""
# Some pages keep these from the previous episode.
_CLEAN_JS = """
jaxlabPage.reset();
window.jQuery?.datepicker?._hideDatepicker();
for (const e of document.querySelectorAll('#wrap, #wrap *')) {
  if (e.scrollTop) e.scrollTop = 0;
  if (e.matches('input.error')) e.classList.remove('error');
}"""
_SNAPSHOT_JS = """(snapshot) => [WOB_DONE_GLOBAL, WOB_RAW_REWARD_GLOBAL, snapshot,
  [...document.querySelectorAll('#query :is(b, .bold)')].map((e) => e.textContent)]"""
_MAX_RESAMPLES = 200
_RESULT_JS = "[WOB_DONE_GLOBAL, WOB_RAW_REWARD_GLOBAL]"
# Autocomplete suggestions appear on a timer after a key press.
_FLUSH_TIMERS = {
    "expression": "new Promise((d) => setTimeout(d))",
    "awaitPromise": True,
}
_KEYBOARD_KINDS = (Kind.TYPE, Kind.TYPE_FIELD, Kind.KEY)


class MiniWoBEnv(PageEnv):
    """A MiniWoB++ task in headless Chromium (`jaxlab/MiniWoB-v0`).

    `info` has `task`, `seed`, `success` (a raw reward of 1), `raw_reward` in [-1, 1],
    `clipped` and `outcome` (solved, failed or limit; empty while running).

    Args:
        task: the task's name; `reset(options={"task": ...})` changes it permanently.
        max_steps: steps before an episode is truncated; None: the task's limit.
        shuffled: use another seed's instruction, both on the page and in the
            observation; also an option of `reset`.
        render_mode: "rgb_array" (the page) or None.
        timeout: seconds per step before the page is considered hung.
        words: length to which instructions are padded or truncated, in tokens. A
            smaller value makes the policy faster.
        held_out: the fraction of problems, by content hash, that is reserved for
            evaluation seeds. A seed whose problem is on the wrong side gets another.

    Raises:
        UserError: if MiniWoB++ or a browser is not installed.
    """

    def __init__(
        self,
        task: str = "click-test",
        *,
        max_steps: int | None = None,
        shuffled: bool = False,
        render_mode: str | None = None,
        timeout: float = 10.0,
        words: int = MAX_TOKENS,
        held_out: float = 0.0,
    ) -> None:
        super().__init__(task, max_steps, render_mode, (HEIGHT, WIDTH), words)
        if max_steps is not None and max_steps < 1:
            raise ValueError(f"max_steps {max_steps} must be at least 1")
        if not 0 <= held_out < 1:
            raise ValueError(f"held_out {held_out} must be at least 0 and below 1")
        miniwob_tasks.task_page(task)  # fail early on an unknown task
        _import_pillow()
        self.shuffled = shuffled
        self.timeout = timeout
        self.held_out = held_out
        self._hovering = False
        self._tab: Tab | None = None
        self._utterance = ""

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts the episode for `seed`, or a random one if it is None.

        Raises:
            Crash: if the page fails to start, even after a retry in a new tab.
            ValueError: if the task is unknown, or an option is not task or shuffled.
        """
        super().reset(seed=seed)
        options = options or {}
        check_reset_options(options)
        task = options.get("task", self.task)
        miniwob_tasks.task_page(task)
        self.task = task
        self.shuffled = options.get("shuffled", self.shuffled)
        self._start_episode(seed)
        try:
            self._sample_problem()
        except Crash:
            self._close_tab()
            try:
                self._sample_problem()
            except Crash:
                self.outcome = "crash"
                raise
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any] | ElementAction
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an action.

        Raises like `PixEnv.step`, and `Crash` if the page dies or hangs; the episode is
        then lost.
        """
        parsed, clipped = self._parse_step(action)
        limit = self.max_steps or TASKS.get(self.task, miniwob_tasks.DEFAULT_STEP_LIMIT)
        try:
            done = self._execute(parsed)
        except Crash:
            self.outcome = "crash"
            raise
        return self._finish_step(done, limit, clipped)

    def oracle_action(
        self, rng: Random | None = None
    ) -> dict[str, Any] | ElementAction | None:
        """Returns the expert's action, or None if there is no expert or no next step.

        With `rng`, clicks go to a random point of an element instead of the central
        one. May raise `Crash`, like `step`.
        """
        if self.outcome or not self._is_scripted(self.task):
            return None
        arguments = json.dumps(self.task), json.dumps(self._utterance)
        script = f"({load_oracles()})[{arguments[0]}]({arguments[1]})"
        result = self._require_tab().evaluate(script, self.timeout)
        if self.by_element:
            valid = {
                (action.kind, action.element, resolve_text(self.page, action)): action
                for action in list_actions(self.page)
            }
            return valid.get(tuple(result)) if isinstance(result, list) else None
        action = parse_oracle_result(result, self.text, rng)
        return None if action is None else action.to_dict()

    def elements(self) -> list[labels.Element]:
        """Returns the page's clickable elements, from the DOM; may raise `Crash`."""
        script = labels.find_elements_js(WIDTH, HEIGHT)
        return self._require_tab().evaluate(script, self.timeout)

    def abort(self) -> None:
        """Closes the tab from another thread, so that a blocked call raises `Crash`."""
        if (tab := self._tab) is not None:
            tab.close()

    def close(self) -> None:
        """Closes the tab, and the browser if this was its last one."""
        self._close_tab()
        self.outcome = self.outcome or "closed"

    @property
    def _pool(self) -> BrowserPool:
        painted = self.screenshots != "none"
        return ELEMENT_POOLS[painted] if self.by_element else BROWSER_POOL

    def _is_scripted(self, task: str) -> bool:
        return task in TASKS or self.by_element and task in ELEMENT_TASKS

    def _require_tab(self) -> Tab:
        if self._tab is None:
            raise Crash("the environment has no page; reset")
        return self._tab

    def _close_tab(self) -> None:
        tab = self._tab
        self._tab = None
        if tab is not None:
            self._pool.close(tab)

    def _sample_problem(self) -> None:
        """Resets the page to a problem that `held_out` allows for the episode's seed.

        An evaluation seed needs a problem that is reserved for evaluation, and a
        training seed needs one that is not. Further seeds are derived from the
        episode's until one gives such a problem. Raises ValueError if none does.
        """
        for attempt in range(_MAX_RESAMPLES):
            self._reset_page(self.seed + attempt * 2**32)
            if not self.held_out:
                return
            observation = self._observation()
            digest = hash_problem(observation["text"], observation["image"])
            reserved = int(digest[:8], 16) < self.held_out * 16**8
            if reserved == (self.seed >= FIRST_EVAL_SEED):
                return
        raise ValueError(
            f"{self.task} has too few problems for held_out {self.held_out}; omit it"
        )

    def _reset_page(self, seed: int) -> None:
        if self._hovering and self._tab is not None:
            self._hovering = False
            self._tab.call(*make_clicks(_OFF_PAGE, 0), timeout=self.timeout)
        # Only cache tasks with an expert; the others may animate and use CPU when idle.
        if (tab := self._tab) and tab.task != self.task and self._is_scripted(tab.task):
            self._tab = self._pool.exchange(tab, self.task)
        if self._tab is not None and self._tab.episodes >= MAX_TAB_EPISODES:
            self._close_tab()
        if self._tab is None:
            self._tab = self._pool.open(miniwob_tasks.html_root().as_uri() + "/")

        tab = self._tab
        try:
            if tab.task != self.task:
                self._load(tab)
            query_html = None
            if self.shuffled:
                # The offset keeps this distinct from all seeds in use.
                script = f"{_START_EPISODE_JS}({seed + 2**40}, null)"
                query_html = tab.evaluate(script, self.timeout)[1]
            begin = f"{_START_EPISODE_JS}({seed}, {json.dumps(query_html)})"
            begin = _CLEAN_JS + begin if self.by_element else begin
            self._utterance, _, ready = tab.evaluate(begin, self.timeout)
            deadline = time.monotonic() + self.timeout
            while ready is not True:
                if time.monotonic() > deadline:
                    raise ValueError("the task never became ready")
                time.sleep(0.01)
                ready = tab.evaluate("WOB_TASK_READY", self.timeout)
            pattern = miniwob_tasks.get_quote_pattern(self.task)
            self._set_instruction(self._utterance, pattern)
            if self.by_element:
                self._observe_elements()
            else:
                self._capture(make_mouse_event("mouseMoved", _OFF_PAGE))
        except (ValueError, TypeError, IndexError) as error:
            tab.failure = f"{self.task}: {error}"
            raise Crash(tab.failure) from None
        tab.episodes += 1

    def _load(self, tab: Tab) -> None:
        url = miniwob_tasks.task_page(self.task).as_uri()
        tab.load(url, READY_JS, max(self.timeout, 30.0))
        tab.evaluate(_PREPARE_JS, self.timeout)
        if self.by_element:
            hide = HIDE_JS if self.screenshots == "none" else ""
            tab.evaluate(load_page_script() + _PREPARE_ELEMENTS_JS + hide, self.timeout)
        tab.task = self.task

    def _capture(self, *first: Command) -> None:
        png = self._require_tab().screenshot(*first, timeout=self.timeout)
        self._image = decode_screenshot(png)

    def _observe_elements(self, first: str = "") -> tuple[Any, Any]:
        """Reads the page's elements; returns the task's done flag and raw reward.

        `first` is JavaScript for a promise that is awaited before the page is read.
        """
        script = f"{self._observe_js}.then({_SNAPSHOT_JS})"
        result = self._require_tab().evaluate_settled(script, self.timeout, first)
        done, raw, snapshot, emphasized = result
        self._read_page(snapshot, emphasized)
        if self.screenshots != "none":
            self._capture()
        return done, raw

    def _send_input(self, action: Action) -> Any:
        """Sends an action's events, observes, and returns done and reward."""
        tab = self._require_tab()
        if action.kind is Kind.WAIT:
            time.sleep(0.2)
        if commands := to_input_events(action, extract_fields(self.text)):
            tab.call(*commands, timeout=self.timeout)
        if action.kind in _KEYBOARD_KINDS:
            tab.call(("Runtime.evaluate", _FLUSH_TIMERS), timeout=self.timeout)
        if self.by_element:
            return self._observe_elements(SETTLE_JS)
        self._capture()
        return tab.evaluate(_RESULT_JS, self.timeout)

    def _send_request(self, request: Request) -> Any:
        """Performs an action by element, observes, and returns done and reward."""
        if request.kind not in ("hover", "double_click"):  # see page/emulate.js
            return self._observe_elements(request.to_script("emulate"))
        self._hovering = True
        self._require_tab().perform(request.to_script(), self.timeout)
        return self._observe_elements(SETTLE_JS)

    def _execute(self, action: Action | Request) -> bool:
        """Executes an action, updates image and raw reward, and returns `done`."""
        try:
            if isinstance(action, Request):
                done, raw = self._send_request(action)
            elif action.kind is Kind.DONE:
                return True
            else:
                done, raw = self._send_input(action)
            if done is True:
                self.raw_reward = min(max(float(raw), -1.0), 1.0)
        except ValueError, TypeError:  # the tab has navigated away from the task
            if (tab := self._tab) is not None:
                tab.task = ""
            done = True
        return done is True


def to_input_events(
    action: Action, fields: tuple[str, ...], size: tuple[int, int] = cdp.VIEWPORT
) -> list[Command]:
    """Converts a non-DONE action to CDP input events; TYPE_FIELD uses `fields`."""
    kind = action.kind
    at = to_pixel(action.xy, size)
    if kind in (Kind.CLICK, Kind.DOUBLE_CLICK):
        return make_clicks(at, 1 + (kind is Kind.DOUBLE_CLICK))
    if kind is Kind.DRAG:
        to = to_pixel(action.to, size)
        path = [
            tuple(a + (b - a) * s / 4 for a, b in zip(at, to, strict=True))
            for s in range(1, 5)
        ]
        moves = [
            make_mouse_event("mouseMoved", (x, y), button="left", buttons=1)
            for x, y in path
        ]
        start = (
            make_mouse_event("mouseMoved", at),
            make_button_event("mousePressed", at, 1),
        )
        return [*start, *moves, make_button_event("mouseReleased", to, 1)]
    if kind is Kind.WAIT:
        return []
    if kind in _SCROLLS:
        delta = SCROLL_PIXELS if kind is Kind.SCROLL_DOWN else -SCROLL_PIXELS
        return [make_mouse_event("mouseWheel", at, deltaX=0, deltaY=delta)]
    if kind is Kind.KEY:
        return make_key_presses([KEY_NAMES[action.key]])
    return make_key_presses(text_to_type(action, fields))


def to_pixel(
    point: tuple[float, float], size: tuple[int, int] = cdp.VIEWPORT
) -> tuple[float, float]:
    """Converts normalized coordinates to pixels inside the screen."""
    (x, y) = point
    (width, height) = size
    return min(x * width, width - 0.5), min(y * height, height - 0.5)


def parse_oracle_result(result: Any, text: str, rng: Random | None) -> Action | None:
    """Converts the result of an expert in `miniwob_oracles.js` to an action."""
    if result is None:
        return None
    kind = Kind[result["do"]]
    if kind is Kind.KEY:
        return Action(kind, key=KEYS.index(result["key"]))
    if kind is Kind.TYPE:
        typed = result["text"]
        fields = extract_fields(text)[:4]
        if typed in fields:
            return Action(Kind.TYPE_FIELD, field=fields.index(typed))
        word = split_words(typed)[0] if not typed[0].isspace() else ""
        return Action(kind, token=TOKEN_IDS[word if word in TOKEN_IDS else typed[0]])
    at = _pick_point(result["at"], rng)
    return Action(kind, at, _pick_point(result["to"], None) if "to" in result else at)


def _pick_point(points: list[list[float]], rng: Random | None) -> tuple[float, float]:
    """Returns a random point, or the most central one, in normalized coordinates."""
    if rng is not None:
        x, y = rng.choice(points)
    else:
        center = np.mean(points, 0)
        x, y = min(points, key=lambda point: float(np.sum((point - center) ** 2)))
    return float(x / WIDTH), float(y / HEIGHT)


def decode_screenshot(png: bytes, size: tuple[int, int] = cdp.VIEWPORT) -> np.ndarray:
    """Decodes a PNG to uint8 [height, width, 3]; raises `Crash` on any other size."""
    with _import_pillow().open(io.BytesIO(png), formats=("PNG",)) as image:
        if image.size != size:
            raise Crash(f"the screenshot has the wrong size, {image.size} pixels")
        return np.array(image.convert("RGB"))


@functools.cache
def load_oracles() -> str:
    """Returns the scripted experts as a JavaScript expression."""
    return Path(__file__).with_name("miniwob_oracles.js").read_text()


@functools.cache
def _import_pillow() -> ModuleType:
    try:
        from PIL import Image
    except ImportError:
        raise UserError(format_missing_extra("a screenshot", "gui")) from None
    return Image
