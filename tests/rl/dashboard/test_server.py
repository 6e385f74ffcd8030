"""Tests of the dashboard, with a real run, its server and Chromium."""

import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from unittest import mock

import gymnasium
import numpy as np
import pytest

from jaxlab.rl.config import ElementPolicy, Envs, RLRun, resolve_defaults
from jaxlab.rl.dashboard.routes import parse_command
from jaxlab.rl.dashboard.server import Dashboard
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.envs.api import action_space, observation_space
from jaxlab.rl.envs.elements import Element, Page, encode_page, resolve_text
from jaxlab.rl.messages import Channel
from jaxlab.rl.runtime.coordinator import Coordinator, Frame, SlotState
from tests.rl.support.browser import open_browser
from tests.rl.support.requirements import selenium_skip_reason
from tests.support import ROOT

TIMEOUT_S = 240.0
"""Generous, because the run and a browser may start on a busy machine."""
CONFIG = """
from jaxlab.rl.config import *
from tests.rl.support.runs import CONSTANT

def config():
    return RLRun(
        out={out!r}, steps=100000, groups=1, dashboard_port=0,
        optimizer=CONSTANT,  # shares its compiled update with the other tests
        envs=Envs(tasks=("click", "check"), hosts=1, slots=2, max_steps=6),
        rollout=Rollout(workers=1, buckets=(1,)),
        curation=Curation(n_max=2, dynamic_rollouts=False, dynamic_length=False),
    )
"""


def test_commands_are_validated():
    run = RLRun(envs=Envs(tasks=("click",)))
    assert parse_command({"do": "take", "slot": "host0/1", "x": 1}, run, ()) == {
        "do": "take",
        "slot": "host0/1",
    }
    act = {
        "do": "act",
        "slot": "host0/0",
        "rollout": 7,
        "t": 2,
        "action": {"kind": 0, "xy": [2, 0.5]},
    }
    command = parse_command(act, run, ())
    assert command["action"].xy == (1.0, 0.5) and (
        command["rollout"],
        command["t"],
    ) == (7, 2)
    for bad in (
        [],
        {"do": "rm", "slot": "x"},
        {"do": "take", "slot": 3},
        {"do": "pause", "task": "other", "paused": True},
        {"do": "pause", "task": "click", "paused": 1},
        {"do": "act", "slot": "x", "rollout": 7, "t": 0, "action": {"kind": 99}},
        {"do": "act", "slot": "x", "t": 0, "action": {"kind": 0, "xy": [0, 0]}},
    ):
        with pytest.raises((KeyError, ValueError)):
            parse_command(bad, run, ())


class NoVocabularyEnv(gymnasium.Env):
    """A valid environment without a `vocabulary` attribute."""

    observation_space = observation_space(8, 8, 4, 2, 8)
    action_space = action_space(3)


def test_dashboard_supports_env_without_vocabulary():
    gymnasium.register(id="Wordless-v0", entry_point=NoVocabularyEnv)
    dashboard = Dashboard(RLRun(envs=Envs(id="Wordless-v0")), "token", 0)
    state = {"slots": {}, "manual_slots": {}, "paused": set(), "version": 0}
    dashboard.tick(mock.Mock(spec=Coordinator, slot_seconds=dict, **state))
    assert dashboard.snapshot.actions["words"] == ["0", "1", "2"]


def test_take_over_types_a_text_or_explains_why_not():
    envs = Envs("jaxlab/MiniWoB-v0", ("enter-text",), screenshots="none")
    run = resolve_defaults(RLRun(envs=envs, policy=ElementPolicy(None)))
    page = Page('Enter "Ada".', (Element(0, "textbox", "", ("editable",)),), ("Ada",))
    frame = Frame(np.zeros((1, 1, 3), np.uint8), encode_page(page), 0, None)
    coordinator = Coordinator(run, mock.Mock(spec=Channel))
    coordinator.slots["a"] = SlotState(b"", frame=frame)
    dashboard = Dashboard(run, "token", 0)
    dashboard.commands.put({"do": "take", "slot": "a"})

    def type_text(text):
        action = {"kind": "type", "element": 0, "text": text}
        body = {"do": "act", "slot": "a", "rollout": -1, "t": 0, "action": action}
        dashboard.commands.put(parse_command(body, run, ()))
        with mock.patch.object(coordinator, "act") as act:
            dashboard.tick(coordinator)
        return [resolve_text(page, call.args[-1]) for call in act.call_args_list]

    assert type_text("Bob") == []
    assert "not a part of the instruction" in dashboard.snapshot.slots["a"].rejection
    assert type_text("Ada") == ["Ada"]


@pytest.fixture(scope="module")
def live_run(tmp_path_factory):
    """Starts a run with a dashboard; yields its address, token and folder."""
    folder = tmp_path_factory.mktemp("page")
    (folder / "config.py").write_text(CONFIG.format(out=str(folder / "run")))
    environment = {**os.environ, "JAX_PLATFORMS": "cpu", "PYTHONUNBUFFERED": "1"}
    environment["PYTHONPATH"] = str(ROOT)
    log_file = folder / "log"  # an unread pipe would block the run once it is full
    with open(log_file, "w") as output:
        program = subprocess.Popen(
            [sys.executable, "scripts/train.py", str(folder / "config.py")],
            cwd=ROOT,
            env=environment,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        page = re.compile(r"dashboard: (http://127\.0\.0\.1:\d+/)\?token=(\S+)\n")
        while not (match := page.search(log_file.read_text())):
            if program.poll() is not None:
                pytest.fail("the run ended: " + log_file.read_text())
            time.sleep(0.05)
        yield match[1], match[2], folder / "run"
    finally:
        program.send_signal(signal.SIGTERM)
        try:
            program.wait(60)
        except subprocess.TimeoutExpired:
            program.kill()
            program.wait()


def status(url: str, data: bytes | None = None, **headers: str) -> int:
    request = urllib.request.Request(url, data, headers)
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.mark.slow
def test_dashboard_requires_token(live_run):
    address, token, _ = live_run
    bearer = {"Authorization": f"Bearer {token}"}
    for path in ("", "static/page.js", "events", "episodes", "frame/host0/0"):
        assert status(address + path) == 403
        assert status(address + path, Authorization="Bearer x") == 403
    assert status(address + "?token=wrong") == 403
    assert status(address + "static/page.js", **bearer) == 200
    assert status(address + "static/page.py", **bearer) == 404
    assert status(address + "static/..%2fpage.py", **bearer) == 404
    assert status(address, **bearer, Host="evil.example") == 400
    command = json.dumps({"do": "pause", "task": "click", "paused": False}).encode()
    assert status(address + "wish", command) == 403
    assert (
        status(address + "wish", command, **bearer, Origin="http://evil.example") == 403
    )
    assert status(address + "wish", command, **bearer) == 200
    assert status(address + "wish", b"{", **bearer) == 400
    request = urllib.request.Request(address, headers=bearer)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        assert "default-src 'none'" in response.headers["Content-Security-Policy"]
        assert "http" not in response.read().decode().replace("http-equiv", "")


@pytest.mark.slow
@pytest.mark.skipif(bool(selenium_skip_reason()), reason=selenium_skip_reason())
def test_user_can_watch_pause_take_over_and_replay(live_run):
    address, token, folder = live_run
    from selenium.webdriver.common.by import By
    from selenium.webdriver.support.wait import WebDriverWait

    with open_browser() as driver:
        wait = WebDriverWait(driver, TIMEOUT_S)

        def find(selector: str):
            return wait.until(lambda d: d.find_elements(By.CSS_SELECTOR, selector))

        driver.get(f"{address}?token={token}")
        assert token not in driver.current_url
        # live view: both environments, with their screenshots
        wait.until(
            lambda d: len(d.find_elements(By.CSS_SELECTOR, "#live article")) == 2
        )
        width_script = "return document.querySelector('#live img').naturalWidth"
        wait.until(lambda d: d.execute_script(width_script) == 64)
        assert driver.find_element(By.ID, "state").text == "live"

        # pause: both the store and the dashboard reflect it
        pause = driver.find_elements(By.CSS_SELECTOR, "#tasks button")[1]
        assert pause.text == "check"
        pause.click()
        wait.until(lambda d: "check (paused)" in d.find_element(By.ID, "tasks").text)
        assert paused_rows(folder) == [("check",)]

        # take over: replay the expert's actions manually
        find(".take:enabled")[0].click()  # disabled for monitoring rollouts
        assert find("#manual[open]")
        solved = solve_manually(driver, wait, folder)
        assert solved["source"] == "human" and solved["task"] == "click"

        # replay it from the experience pool
        driver.execute_script("document.getElementById('manual').close()")
        driver.find_element(By.ID, "show-stored").click()
        row = find(f"tr[data-episode='pool/{solved['id']}']")[0]
        row.click()
        wait.until(lambda d: "human" in d.find_element(By.ID, "replay-text").text)
        actions = driver.find_elements(By.CSS_SELECTOR, "#replay-actions li")
        assert len(actions) == solved["steps"] and "click" in actions[-1].text
        width_script = "return document.getElementById('replay-image').naturalWidth"
        wait.until(lambda d: d.execute_script(width_script) == 64)
        problems = [e for e in driver.get_log("browser") if e["level"] == "SEVERE"]
        assert not [p for p in problems if "Security" in p["message"]]


def paused_rows(folder: Path) -> list:
    store = Store(folder)
    try:
        return store.database.query("SELECT task FROM task WHERE paused = 1")
    finally:
        store.close()


def solve_manually(driver, wait, folder: Path) -> dict:
    """Clicks as the expert would in the controlled environment, until two successes.

    Two, because the second episode starts at the same step number as the first.
    """
    from selenium.common.exceptions import TimeoutException
    from selenium.webdriver.common.action_chains import ActionChains
    from selenium.webdriver.common.by import By

    from jaxlab.rl.envs.pix.env import next_action, start_episode, step_episode

    def wait_for_request(then: str, *arguments):
        """Waits for an action request and for `then`, a JS expression of slot `s`."""
        script = (
            "const s = manual && snapshot.slots[manual.slot];"
            f" return s && awaitsAction(s) && {then}"
        )
        try:
            return wait.until(lambda d: d.execute_script(script, *arguments))
        except TimeoutException:
            state = driver.execute_script("return JSON.stringify([manual, snapshot])")
            pytest.fail(f"timed out waiting for {then} with {arguments}: {state}")

    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        task, seed, t = wait_for_request("[s.task, s.seed, s.t]")
        if t:  # the policy had started this episode
            driver.find_element(By.ID, "manual-done").click()
            continue
        episode, end = start_episode(task, seed), False
        while not end and (action := next_action(episode)) is not None:
            wait_for_request("s.t === arguments[0]", episode.actions)
            image = driver.find_element(By.ID, "manual-image")
            if action.kind != 0:
                break  # the other tasks are done by the policy
            dx = (action.xy[0] - 0.5) * image.size["width"]
            dy = (action.xy[1] - 0.5) * image.size["height"]
            ActionChains(driver).move_to_element_with_offset(
                image, dx, dy
            ).click().perform()
            step_episode(episode, action)
            end = bool(episode.outcome)
        store = Store(folder)
        try:
            for _ in range(20):
                rows = store.database.query(
                    "SELECT id, task, source, steps FROM experience"
                    " WHERE source = 'human' AND task = 'click'"
                )
                if len(rows) > 1:
                    names = ("id", "task", "source", "steps")
                    return dict(zip(names, rows[0], strict=True))
                time.sleep(0.1)
        finally:
            store.close()
    raise AssertionError("no demonstration was stored")
