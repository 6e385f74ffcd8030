"""Tests of the dashboard, with a real run, its server and Chromium."""

import json
import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from unittest import mock

import gymnasium
import pytest

from jaxlab.rl.config import Envs, RLRun
from jaxlab.rl.dashboard.metrics import RunStats
from jaxlab.rl.dashboard.server import Dashboard
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.envs.api import action_space, observation_space
from jaxlab.rl.envs.pix.env import next_action, start_episode, step_episode
from jaxlab.rl.messages import Channel
from jaxlab.rl.runtime.coordinator import Coordinator
from tests.rl.support.browser import BrowserPage
from tests.support import ROOT
from tests.support.waiting import wait_until

TIMEOUT_S = 240.0
"""Generous, because the run and a browser may start on a busy machine."""
CONFIG = """
from jaxlab.rl.config import *
from jaxlab.rl.dashboard import take_over
from tests.rl.support.runs import CONSTANT

take_over.ABSENCE_TIMEOUT_S = take_over.IDLE_TIMEOUT_S = 3600.0

def config():
    return RLRun(
        out={out!r}, steps=100000, groups=1, dashboard_port=0,
        optimizer=CONSTANT,  # shares its compiled update with the other tests
        envs=Envs(tasks=("click", "check"), hosts=1, slots=2, max_steps=6),
        rollout=Rollout(workers=1, buckets=(1,)),
        curation=Curation(n_max=2, dynamic_rollouts=False, dynamic_length=False),
    )
"""


class NoVocabularyEnv(gymnasium.Env):
    """A valid environment without a `vocabulary` attribute."""

    observation_space = observation_space(8, 8, 4, 2, 8)
    action_space = action_space(3)


def test_dashboard_supports_env_without_vocabulary():
    gymnasium.register(id="Wordless-v0", entry_point=NoVocabularyEnv)
    run = RLRun(envs=Envs(id="Wordless-v0"))
    dashboard = Dashboard(Coordinator(run, mock.Mock(spec=Channel)), RunStats(run), 0)
    assert dashboard.encoder.vocabulary == ("0", "1", "2")


@pytest.fixture(scope="module")
def live_run(tmp_path_factory):
    """Starts a run with a dashboard; yields its address, token, folder and process."""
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
        match = wait_until(
            lambda: page.search(log_file.read_text()),
            running=[program],
            explain=log_file.read_text,
        )
        yield match[1], match[2], folder / "run", program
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
    address, token, *_ = live_run
    bearer = {"Authorization": f"Bearer {token}"}
    paths = "", "static/page.js", "events", "episodes", "frame/host0/0"
    for path in *paths, "control/", "control/state", "control/screen":
        assert status(address + path) == 403
        assert status(address + path, Authorization="Bearer x") == 403
    assert status(address + "?token=wrong") == 403
    assert status(address + "static/page.js", **bearer) == 200
    assert status(address + "static/page.py", **bearer) == 404
    assert status(address + "static/..%2fpage.py", **bearer) == 404
    assert status(address, **bearer, Host="evil.example") == 400
    command = json.dumps({"task": "click", "paused": False}).encode()
    assert status(address + "pause", command) == 403
    assert (
        status(address + "pause", command, **bearer, Origin="http://evil.example")
        == 403
    )
    assert status(address + "pause", command, **bearer) == 200
    assert status(address + "pause", b"{", **bearer) == 400
    request = urllib.request.Request(address, headers=bearer)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        assert "default-src 'none'" in response.headers["Content-Security-Policy"]
        assert "http" not in response.read().decode().replace("http-equiv", "")


@pytest.mark.slow
def test_commands_are_validated(live_run):
    address, token, *_ = live_run
    bearer = {"Authorization": f"Bearer {token}"}
    wait_until(lambda: status(address + "control/state?slot=host0/0", **bearer) == 200)
    control = "control/command?slot=host0/0"
    for path, command in (
        ("pause", []),
        ("pause", {"task": "other", "paused": True}),
        ("pause", {"task": "click", "paused": 1}),
        ("control/command?slot=other", {"do": "take"}),
        (control, {"do": "rm"}),
        (control, {"do": "act", "action": 3}),
        (control, {"do": "act", "action": {"kind": "done"}}),  # it is not taken over
    ):
        assert status(address + path, json.dumps(command).encode(), **bearer) == 400


@pytest.mark.slow
def test_user_can_watch_pause_take_over_replay_and_stop(live_run, browser):
    """It ends the run, so it comes last."""
    address, token, folder, program = live_run
    page = BrowserPage(browser, f"{address}?token={token}")
    assert token not in browser.current_url
    page.wait("$('live').children.length == 2")
    page.wait("document.querySelector('#live img').naturalWidth == 64")
    assert page.find("#state").text == "live"

    page.click("[aria-label='Pause check']")
    page.wait("$('tasks').textContent.includes('check (paused)')")
    with Store(folder) as store:
        assert queries.paused_tasks(store.database) == {"check"}

    page.wait("document.querySelector('.take:enabled')")
    page.click(".take")
    # Two, because the second episode starts at the same step number as the first.
    for _ in range(2):
        steps = solve_manually(page)
    page.click("#quit")
    with Store(folder) as store:
        solved = [x for x in store.experience("click") if x.source == "human"]
    assert solved[-1].steps == steps

    page.wait("$('show-stored')")
    page.click("#show-stored")
    row = f"tr[data-episode='pool/{solved[-1].id}']"
    page.wait(f'document.querySelector("{row}")')
    page.click(row)
    page.wait("$('replay-text').textContent.includes('human')")
    assert page.find("#replay-actions").text.split("\n")[steps - 1] == "click"
    page.wait("$('replay-image').naturalWidth == 64")
    page.click("#replay-play")
    page.wait(f"$('replay-at').value == {steps} && !playing")

    program.send_signal(signal.SIGTERM)
    page.wait("$('state').textContent.startsWith('stopped')")
    assert program.wait(TIMEOUT_S) == 128 + signal.SIGTERM
    page.assert_no_script_errors()


def solve_manually(page: BrowserPage) -> int:
    """Plays until it has solved a whole problem of "click"; returns its length."""
    while True:
        problem = page.wait("state?.problem && !$('problem').inert && state.problem")
        if problem["outcome"]:
            page.click("#next")
        elif problem["first_step"] or problem["task"] != "click":
            page.click("#finish")
        else:
            break
    episode = start_episode("click", problem["seed"])
    while not episode.outcome:
        page.wait("!$('problem').inert")
        action = next_action(episode)
        page.click_at(*page.locate("#screen", *action.xy))
        step_episode(episode, action)
    page.wait("$('message').textContent.startsWith('Solved')")
    return episode.actions
