"""Adapters from Farama's MiniWoB++ and BrowserGym to the spaces of `api`.

A policy trained in another environment runs in these unchanged. `FaramaEnv` is an
independent check of policies trained on `MiniWoBEnv`: it shares only the HTML files and
the tokenizer, and takes clicks, screenshots and rewards from Farama and Selenium.
"""

import contextlib
import importlib
import io
import os
import shutil
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random
from typing import Any

import gymnasium
import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.envs.api import Action, Crash, Kind, extract_fields
from jaxlab.rl.envs.base import BrowserEnv, text_to_type
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.web import inputs, labels, miniwob, miniwob_tasks
from jaxlab.rl.envs.web.miniwob_tasks import TASKS
from jaxlab.rl.envs.web.page_env import SETTLE_JS, PageEnv, Request, load_page_script
from jaxlab.rl.envs.web.playwright_thread import PlaywrightThread

# Flags that Debian's wrapper script /usr/bin/chromium passes on to the browser.
_CHROMIUM_FLAGS = (
    "--no-first-run --disable-background-networking --disable-quic --disable-sync "
    "--disable-component-update --disable-dev-shm-usage --proxy-server=127.0.0.1:9"
)


class FaramaEnv(BrowserEnv):
    """Farama's MiniWoB++, with its own browser through Selenium (`jaxlab/Farama-v0`).

    Arguments, seeds and `info` are as in `miniwob.MiniWoBEnv`. The page's ten-second
    limit is lifted, and the reward has no time decay. Raises UserError if MiniWoB++, a
    browser or its driver is not installed, and `Crash` if the browser fails to start.
    """

    def __init__(
        self,
        task: str = "click-test",
        *,
        max_steps: int | None = None,
        shuffled: bool = False,
        render_mode: str | None = None,
    ) -> None:
        super().__init__(task, max_steps, render_mode, (miniwob.HEIGHT, miniwob.WIDTH))
        self.shuffled = shuffled
        self._inner: Any = None
        self._open(task)

    def _open(self, task: str) -> None:
        miniwob_tasks.task_page(task)
        if self._inner is not None:
            self.close()
        self.task = task
        with selenium_paths():
            from miniwob.action import ActionSpaceConfig, ActionTypes
            from miniwob.environment import MiniWoBEnvironment
            from miniwob.reward import get_raw_reward

            self._types = ActionTypes
            config = ActionSpaceConfig(
                action_types=list(ActionTypes),
                scroll_amount=miniwob.SCROLL_PIXELS,
                scroll_time=0,
                allowed_keys=[f"<{name}>" for name in miniwob.KEY_NAMES],
            )
            self._config = config
            with _as_crash():
                self._inner = MiniWoBEnvironment(
                    subdomain=task,
                    action_space_config=config,
                    reward_processor=get_raw_reward,
                )

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts the episode for `seed` (None: random); raises `Crash` on failure."""
        super().reset(seed=seed)
        options = options or {}
        if (task := options.get("task", self.task)) != self.task:
            self._open(task)
        self.shuffled = options.get("shuffled", self.shuffled)
        self._start_episode(seed)
        with _as_crash():
            self._run_script("core.EPISODE_MAX_TIME = 1e9;")
            query_html = None
            if self.shuffled:
                self._inner.reset(seed=self.seed + 2**40)
                query_html = self._run_script(
                    "return document.getElementById('query').innerHTML"
                )
            observation, _ = self._inner.reset(seed=self.seed)
            if query_html is not None:
                self._run_script(
                    "document.getElementById('query').innerHTML = arguments[0]",
                    query_html,
                )
                observation, _ = self._inner.instance.get_observation(
                    use_cached_fields=True
                )
        pattern = miniwob_tasks.get_quote_pattern(self.task)
        self._set_instruction(observation["utterance"], pattern)
        self._image = np.asarray(observation["screenshot"], np.uint8)
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any]
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an action; the final step repeats the previous screenshot.

        Raises like `MiniWoBEnv.step`, with `Crash` if Selenium fails.
        """
        parsed, clipped = self._parse_action(action)
        done = parsed.kind is Kind.DONE
        if parsed.kind is Kind.WAIT:
            time.sleep(0.2)
        with _as_crash():
            for inner_action in () if done else self._translate(parsed):
                observation, raw, done, _, _ = self._inner.step(inner_action)
                if done:
                    break
            if not done:  # the page may lag behind the click
                time.sleep(0.05)
                observation, raw, done, _, _ = self._inner.step(
                    self._make_action("NONE")
                )
            if done and parsed.kind is not Kind.DONE:
                self.raw_reward = float(raw)
            elif not done:
                self._image = np.asarray(observation["screenshot"], np.uint8)
        limit = self.max_steps or TASKS.get(self.task, miniwob_tasks.DEFAULT_STEP_LIMIT)
        return self._finish_step(done, limit, clipped)

    def oracle_action(self, rng: Random | None = None) -> dict[str, Any] | None:
        """Returns the expert's action; see `miniwob.MiniWoBEnv.oracle_action`."""
        if self.outcome or self.task not in TASKS:
            return None
        script = f"return ({miniwob.load_oracles()})[arguments[0]](arguments[1])"
        with _as_crash():
            utterance = self._run_script("return core.getUtterance()")
            utterance = (
                utterance["utterance"] if isinstance(utterance, dict) else utterance
            )
            answer = self._run_script(script, self.task, utterance)
        action = miniwob.parse_oracle_result(answer, self.text, rng)
        return None if action is None else action.to_dict()

    def elements(self) -> list[labels.Element]:
        """Returns the page's clickable elements, from the DOM; may raise `Crash`."""
        script = labels.find_elements_js(miniwob.WIDTH, miniwob.HEIGHT)
        with _as_crash():
            return self._run_script(f"return {script}")

    def close(self) -> None:
        """Closes the browser."""
        if not self._inner.instance.died:
            with contextlib.suppress(Exception):
                self._inner.close()

    def _run_script(self, script: str, *arguments: object) -> Any:
        return self._inner.instance.driver.execute_script(script, *arguments)

    def _make_action(self, name: str, **entries: object) -> dict[str, Any]:
        kinds = list(self._config.action_types)
        return {"action_type": kinds.index(self._types[name]), **entries}

    def _translate(self, action: Action) -> list[dict[str, Any]]:
        at = {"coords": np.array(miniwob.to_pixel(action.xy), np.float32)}
        to = {"coords": np.array(miniwob.to_pixel(action.to), np.float32)}
        if action.kind is Kind.DRAG:
            half = {"coords": (at["coords"] + to["coords"]) / 2}
            moves = [self._make_action("MOVE_COORDS", **point) for point in (half, to)]
            down = self._make_action("MOUSEDOWN_COORDS", **at)
            return [down, *moves, self._make_action("MOUSEUP_COORDS", **to)]
        if action.kind in (Kind.TYPE, Kind.TYPE_FIELD):
            text = text_to_type(action, extract_fields(self.text))
            return [self._make_action("TYPE_TEXT", text=text)] if text else []
        if action.kind is Kind.KEY:
            return [self._make_action("PRESS_KEY", key=action.key)]
        name = {
            Kind.CLICK: "CLICK_COORDS",
            Kind.DOUBLE_CLICK: "DBLCLICK_COORDS",
            Kind.SCROLL_UP: "SCROLL_UP_COORDS",
            Kind.SCROLL_DOWN: "SCROLL_DOWN_COORDS",
        }.get(action.kind)
        return [] if name is None else [self._make_action(name, **at)]


class BrowserGymEnv(PageEnv):
    """A BrowserGym task (arXiv 2412.05467), as `jaxlab/BrowserGym-v0`.

    It runs in BrowserGym's own browser, whose network access is not restricted. The
    reward is the sum of the task's rewards.

    Args:
        task: a registered id, such as "browsergym/miniwob.click-dialog". With
            "module:id", the module that registers it is imported first.
        size: height and width in pixels to which screenshots are resized.
        max_steps: steps before an episode is truncated; None: 20.
        render_mode: "rgb_array" or None.
        **kwargs: passed to BrowserGym's environment.

    Raises:
        UserError: if BrowserGym is not installed, or the task is not registered.
    """

    def __init__(
        self,
        task: str,
        *,
        size: tuple[int, int] = (miniwob.HEIGHT, miniwob.WIDTH),
        max_steps: int | None = None,
        render_mode: str | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(task, max_steps, render_mode, size)
        _import_task(task)
        self._kwargs = kwargs
        self._screen_size = size
        self._inner: Any = None
        self._thread = PlaywrightThread()

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Starts the episode for `seed` (None: random); raises `Crash` on failure."""
        super().reset(seed=seed)
        options = options or {}
        self._start_episode(seed)
        task = options.get("task", self.task)
        shuffled = bool(options.get("shuffled"))
        self._thread.call(self._reset_task, task, shuffled)
        return self._observation(), self._info(False)

    def step(
        self, action: Mapping[str, Any] | ElementAction
    ) -> tuple[dict[str, Any], float, bool, bool, dict[str, Any]]:
        """Applies an action; raises like `FaramaEnv.step`."""
        parsed, clipped = self._parse_step(action)
        done = isinstance(parsed, Action) and parsed.kind is Kind.DONE
        done = done or self._thread.call(self._execute, parsed)
        limit = self.max_steps or miniwob_tasks.DEFAULT_STEP_LIMIT
        earned = self.actions >= limit and self.raw_reward > 0
        return self._finish_step(done or earned, limit, clipped)

    def elements(self) -> list[labels.Element]:
        """Returns the page's clickable elements, for actions by label."""
        page = self._inner.unwrapped.page
        script = labels.find_elements_js(**page.viewport_size)
        return self._thread.call(page.evaluate, script)

    def close(self) -> None:
        """Closes the browser."""
        inner = self._inner
        self._inner = None
        try:
            if inner is not None:
                self._thread.call(inner.close)
        finally:
            self._thread.close()

    def _open(self, task: str) -> None:
        if self._inner is not None and task == self.task:
            return
        task_id = _import_task(task)
        actions = importlib.import_module("browsergym.core.action.highlevel")
        # The default action set has element ids only, and no coordinates.
        action_set = actions.HighLevelActionSet(("coord", "bid"), multiaction=True)
        kwargs = {"action_mapping": action_set.to_python_code} | self._kwargs
        if self.by_element:  # skips BrowserGym's screenshot and accessibility tree
            kwargs["use_raw_page_output"] = True
        if self._inner is not None:
            self._inner.close()
        self._inner = gymnasium.make(task_id, disable_env_checker=True, **kwargs)
        self.task = task

    def _reset_task(self, task: str, shuffled: bool) -> None:
        self._open(task)
        with self._thread.lend_to_browsergym():
            other = self._inner.reset(seed=self.seed ^ 2**30)[0] if shuffled else None
            observation, _ = self._inner.reset(seed=self.seed)
        pattern = miniwob_tasks.get_quote_pattern(task.rpartition(".")[2])
        self._set_instruction((other or observation)["goal"], pattern)
        self._update_observation(observation)

    def _execute(self, action: Action | Request) -> bool:
        if isinstance(action, Request):
            call = "noop(0)"
            api = importlib.import_module("playwright.sync_api")
            with contextlib.suppress(api.Error):  # a navigation interrupts the scripts
                self._send_request(action)
        else:
            typed = text_to_type(action, extract_fields(self.full_text))
            call = browsergym_action(action, self._screen_size, typed)
        observation, reward, terminated, truncated, _ = self._inner.step(call)
        self._update_observation(observation)
        self.raw_reward += float(reward)
        return bool(terminated or truncated)

    def _send_request(self, request: Request) -> None:
        page = self._inner.unwrapped.page
        session = page.context.new_cdp_session(page)
        for events in inputs.generate_events(request.to_script(), page.evaluate):
            for method, params in events:
                session.send(method, params)
        session.detach()
        page.evaluate(SETTLE_JS)

    def _update_observation(self, observation: Mapping[str, Any]) -> None:
        from PIL import Image

        if self.by_element:
            page = observation["page"]
            api = importlib.import_module("playwright.sync_api")
            for frame in page.frames[1:]:  # each greets its parent, which must be ready
                with contextlib.suppress(api.Error):  # the frame is gone
                    frame.parent_frame.evaluate(load_page_script())
                    frame.evaluate(load_page_script())
            self._read_page(page.evaluate(load_page_script() + self._observe_js))
            if self.screenshots == "none":
                return
            screen = Image.open(io.BytesIO(page.screenshot()))
        else:
            screen = Image.fromarray(np.asarray(observation["screenshot"], np.uint8))
        self._screen_size = screen.height, screen.width
        size = self.width, self.height
        self._image = np.array(screen.convert("RGB").resize(size, Image.Resampling.BOX))


def _import_task(task: str) -> str:
    """Imports the module that registers a BrowserGym task, and returns its id."""
    module, _, name = task.rpartition(":")
    name = name.removeprefix("browsergym/")
    task_id = f"browsergym/{name}"
    package = name.partition(".")[0]
    cause = ""
    try:
        importlib.import_module("browsergym.core")
        if module or task_id not in gymnasium.registry:
            importlib.import_module(module or f"browsergym.{package}")
    except ImportError as error:
        cause = f" ({error})"
    if task_id not in gymnasium.registry:
        raise UserError(
            f"the task {task_id} is not registered{cause}; pip install --no-deps "
            f"browsergym-core browsergym-{package}, and then playwright, "
            "beautifulsoup4, lxml and pyparsing; for your own task, name its module, "
            f"as in my_tasks:{task_id}"
        )
    if package == "miniwob" and "MINIWOB_URL" not in os.environ:
        os.environ["MINIWOB_URL"] = f"{miniwob_tasks.html_root().as_uri()}/miniwob/"
    return task_id


def browsergym_action(action: Action, screen: tuple[int, int], typed: str) -> str:
    """Formats an action other than DONE as a BrowserGym function call.

    `screen` is (height, width) in pixels; `typed` is the text for TYPE and TYPE_FIELD.
    """
    height, width = screen

    def coords(point: tuple[float, float]) -> str:
        return f"{point[0] * width:.1f}, {point[1] * height:.1f}"

    if action.kind is Kind.CLICK:
        return f"mouse_click({coords(action.xy)})"
    if action.kind is Kind.DOUBLE_CLICK:
        return f"mouse_dblclick({coords(action.xy)})"
    if action.kind is Kind.DRAG:
        return f"mouse_drag_and_drop({coords(action.xy)}, {coords(action.to)})"
    if action.kind in (Kind.TYPE, Kind.TYPE_FIELD):
        return f"keyboard_type({typed!r})" if typed else "noop(0)"
    if action.kind is Kind.KEY:
        return f"keyboard_press({miniwob.KEY_NAMES[action.key]!r})"
    if action.kind in (Kind.SCROLL_UP, Kind.SCROLL_DOWN):
        sign = 1 if action.kind is Kind.SCROLL_DOWN else -1
        down = sign * miniwob.SCROLL_PIXELS
        return f"mouse_move({coords(action.xy)})\nscroll(0, {down})"
    return "noop(200)"


@contextlib.contextmanager
def _as_crash() -> Iterator[None]:
    from selenium.common.exceptions import WebDriverException
    from urllib3.exceptions import HTTPError

    try:
        yield
    except (WebDriverException, HTTPError, OSError) as error:
        raise Crash(f"Selenium: {str(error).splitlines()[0][:200]}") from error


@contextlib.contextmanager
def selenium_paths() -> Iterator[None]:
    """Points Selenium at the local browser and driver, so that it downloads neither.

    Raises UserError if either is missing.
    """
    miniwob_tasks.html_root()
    paths = {
        "MINIWOB_CHROME_BINARY": os.environ.get("MINIWOB_CHROME_BINARY")
        or shutil.which("chromium"),
        "MINIWOB_CHROMEDRIVER": os.environ.get("MINIWOB_CHROMEDRIVER")
        or shutil.which("chromedriver"),
    }
    for name, path in paths.items():
        if not path or not Path(path).exists():
            raise UserError(
                f"no {name}: apt-get install -y chromium chromium-driver (Debian), or "
                "set that environment variable to its path"
            )
    saved_environ = dict(os.environ)
    os.environ.update({name: str(path) for name, path in paths.items()})
    flags = os.environ.get("CHROMIUM_FLAGS", "")
    os.environ["CHROMIUM_FLAGS"] = f"{flags} {_CHROMIUM_FLAGS}".strip()
    os.environ.setdefault("SE_OFFLINE", "true")
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(saved_environ)
