"""Tests of MiniWoB++ on Chromium: the gymnasium API, experts and page isolation."""

import contextlib
import hashlib
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from random import Random
from unittest import mock

import gymnasium
import numpy as np
import pytest
from gymnasium.utils.env_checker import check_env

import jaxlab.rl.envs  # noqa: F401  (registers)
from jaxlab.errors import UserError
from jaxlab.rl.envs import vocabulary
from jaxlab.rl.envs.api import (
    KEYS,
    UNKNOWN,
    Action,
    Crash,
    Kind,
    encode_instruction,
    extract_fields,
)
from jaxlab.rl.envs.vocabulary import VOCABULARY
from jaxlab.rl.envs.web import browser_pool, cdp, chromium, miniwob
from jaxlab.rl.envs.web.browser_pool import BROWSER_POOL
from jaxlab.rl.envs.web.miniwob import MiniWoBEnv, decode_screenshot, to_input_events
from jaxlab.rl.envs.web.miniwob_tasks import TASKS, get_quote_pattern
from tests.rl.support.requirements import TIMEOUT_S, needs_browser
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow  # independent of the JAX version

HELD_OUT = 1_000_000


@pytest.fixture(scope="module")
def env():
    env = MiniWoBEnv(timeout=TIMEOUT_S)
    yield env
    env.close()


@pytest.fixture
def load_html(tmp_path):
    """Yields a function that loads HTML into a new tab and returns the tab."""
    browser = cdp.Browser(timeout=TIMEOUT_S)

    def show(html: str) -> cdp.Tab:
        (tmp_path / "page.html").write_text(f"<!doctype html><body>{html}")
        tab = browser.open(tmp_path.as_uri() + "/")
        tab.load(f"{tmp_path.as_uri()}/page.html", "document.body", TIMEOUT_S)
        return tab

    yield show
    browser.close()


def find_processes(text: str) -> list[int]:
    """Returns the pids of non-zombie processes whose command line contains `text`."""
    pids = []
    for line in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if text.encode() in line.read_bytes():
                pids.append(int(line.parent.name))
    return pids


def wait_for_exit(text: str) -> bool:
    return wait_until(lambda: not find_processes(text), interval=0.05)


def digest(image: np.ndarray) -> str:
    return hashlib.sha256(image.tobytes()).hexdigest()


def solve(env: MiniWoBEnv, task: str, seed: int, rng: Random | None = None) -> float:
    """Returns the reward of the expert's episode."""
    env.reset(seed=seed, options={"task": task})
    reward = 0.0
    while not env.outcome and (action := env.oracle_action(rng)) is not None:
        reward = env.step(action)[1]
    return reward


# ------------------------------------------------------------- without a browser


def test_missing_browser_error_names_the_package(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CHROMIUM", raising=False)
    with pytest.raises(UserError, match="apt-get install -y chromium"):
        chromium.find_browser()
    monkeypatch.setenv("CHROMIUM", "nobrowser")
    with pytest.raises(UserError, match="no browser 'nobrowser'"):
        chromium.find_browser()


def test_new_profile_is_not_taken_for_a_stale_one(monkeypatch, tmp_path):
    monkeypatch.setattr(chromium.tempfile, "tempdir", str(tmp_path))
    flock = chromium.fcntl.flock

    def start_another_first(*arguments):
        monkeypatch.setattr(chromium.fcntl, "flock", flock)
        os.close(chromium.make_profile()[1])
        flock(*arguments)

    monkeypatch.setattr(chromium.fcntl, "flock", start_another_first)
    folder, lock_fd = chromium.make_profile()
    os.close(lock_fd)
    assert folder.exists()


def test_instructions_quote_the_text_to_type():
    def format_instruction(task: str, utterance: object) -> str:
        return vocabulary.sanitize_instruction(utterance, get_quote_pattern(task))

    instruction = format_instruction(
        "enter-date", "Enter 10/12/2014  as the date\nand hit submit."
    )
    assert instruction == 'Enter "10/12/2014" as the date and hit submit.'
    instruction = "Search for crime movies directed by Lee from year 1987."
    assert extract_fields(format_instruction("multi-orderings", instruction)) == (
        "crime",
        "Lee",
        "1987",
    )
    assert format_instruction("click-test", "Click\x00 ♥") == "Click? ?"
    assert format_instruction("click-test", {"not": "text"}) == ""
    assert (
        len(format_instruction("click-test", "a" * 10**6)) == vocabulary.MAX_CHARACTERS
    )


def test_unknown_words_are_spelled_out():
    ids = {word: i for i, word in enumerate(VOCABULARY)}
    spell = [VOCABULARY[i] for i in encode_instruction("Select qX, Zzq vW.", ids, 12)]
    assert spell == ["Select", "q", "X", ",", "Z", "z", "q", " ", "v", "W", ".", ""]
    assert len(set(VOCABULARY)) == len(VOCABULARY)
    assert encode_instruction("ab", {"a": 2}, 1)[0] == UNKNOWN


def test_actions_become_input_events():
    def names(action, fields=()):
        return [
            (e["type"], e.get("x"), e.get("key"))
            for _, e in to_input_events(action, fields)
        ]

    click = to_input_events(Action(Kind.CLICK, (1.0, 1.0)), ())
    assert [e["type"] for _, e in click] == [
        "mouseMoved",
        "mousePressed",
        "mouseReleased",
    ]
    assert (click[1][1]["x"], click[1][1]["y"]) == (159.5, 209.5)  # inside the page
    double = to_input_events(Action(Kind.DOUBLE_CLICK), ())
    assert [e.get("clickCount") for _, e in double] == [None, 1, 1, 2, 2]
    drag = to_input_events(Action(Kind.DRAG, (0.25, 0.5), (0.75, 0.5)), ())
    assert [e["x"] for _, e in drag] == [40, 40, 60, 80, 100, 120, 120]
    typed = to_input_events(Action(Kind.TYPE_FIELD, field=1), ("no", "yes"))
    assert [e.get("text") for _, e in typed] == ["y", None, "e", None, "s", None]
    assert to_input_events(Action(Kind.TYPE_FIELD, field=3), ("no",)) == []
    assert to_input_events(Action(Kind.TYPE, token=UNKNOWN), ()) == []
    assert len({str(names(Action(Kind.KEY, key=k))) for k in range(len(KEYS))}) == 8


# ------------------------------------------------------------- the gymnasium API


@needs_browser
def test_passes_gymnasium_env_checker():
    env = gymnasium.make("jaxlab/MiniWoB-v0", task="click-button", timeout=TIMEOUT_S)
    try:
        check_env(env.unwrapped, skip_render_check=True)
        assert env.unwrapped.spec.id == "jaxlab/MiniWoB-v0"
    finally:
        env.close()


@needs_browser
def test_invalid_arguments_get_suggestions(env):
    with pytest.raises(ValueError, match="did you mean 'click-dialog'"):
        MiniWoBEnv("click-dialogue")
    with pytest.raises(ValueError, match="no option 'tasks'"):
        env.reset(options={"tasks": "click-test"})
    with pytest.raises(ValueError, match="render_mode 'human' must be rgb_array"):
        MiniWoBEnv(render_mode="human")


@needs_browser
def test_episode_outcome_follows_the_page(env):
    observation, info = env.reset(seed=3, options={"task": "click-button"})
    assert observation["text"] == 'Click on the "no" button.'
    assert env.observation_space.contains(observation)
    assert info["outcome"] == "" and info["seed"] == 3
    _, reward, terminated, truncated, info = env.step(env.oracle_action())
    assert (reward, terminated, truncated, info["outcome"]) == (
        1.0,
        True,
        False,
        "solved",
    )
    assert info["success"] and info["raw_reward"] == 1.0
    with pytest.raises(gymnasium.error.ResetNeeded, match="click-button/3 is over"):
        env.step(Action(Kind.WAIT).to_dict())

    env.reset(seed=3, options={"task": "click-test-2"})
    for _ in range(3):
        last = env.step(Action(Kind.CLICK, (0.99, 0.99)).to_dict())
    assert last[1:4] == (0.0, False, True) and last[4]["outcome"] == "limit"

    env.reset(seed=3, options={"task": "click-dialog-2"})
    assert env.step(Action(Kind.DONE).to_dict())[1:4] == (0.0, True, False)


@needs_browser
def test_negative_raw_reward_is_clipped_to_zero(env):
    env.reset(seed=1, options={"task": "click-test-2"})
    wrong = env._tab.evaluate(
        "(b => [b.x + b.width / 2, b.y + b.height / 2])"
        "(document.getElementById('subbtn2').getBoundingClientRect())",
        TIMEOUT_S,
    )
    action = Action(Kind.CLICK, (wrong[0] / 160, wrong[1] / 210)).to_dict()
    _, reward, terminated, _, info = env.step(action)
    assert (reward, terminated, info["raw_reward"]) == (0.0, True, -1.0)
    assert info["outcome"] == "failed" and not info["success"]


@needs_browser
@pytest.mark.parametrize(
    "task", ["click-dialog", "login-user", "drag-box", "enter-date"]
)
def test_experts_solve_held_out_seeds(env, task):
    assert task in TASKS
    assert [solve(env, task, HELD_OUT + s, Random(s)) for s in range(3)] == [1.0] * 3


@needs_browser
def test_scrolling_and_keys_reach_the_page(env):
    assert solve(env, "scroll-text", HELD_OUT) == 1.0
    assert solve(env, "choose-list", HELD_OUT) == 1.0


@needs_browser
def test_screenshot_includes_delayed_effects(env):
    env.reset(seed=0, options={"task": "use-autocomplete-nodelay"})
    # The caret blinks between two screenshots on a slow machine.
    env._tab.evaluate("document.body.style.caretColor = 'transparent'", TIMEOUT_S)
    env.step(env.oracle_action())  # types the prefix that triggers suggestions
    after_action, *_ = env.step(env.oracle_action())
    later, *_ = env.step(Action(Kind.WAIT).to_dict())
    np.testing.assert_array_equal(after_action["image"], later["image"])


@needs_browser
def test_select_stays_closed_and_responds_to_keys(env):
    first, _ = env.reset(seed=0, options={"task": "choose-list"})
    focused, *_ = env.step(Action(Kind.CLICK, (0.4, 0.31)).to_dict())
    assert (first["image"] != focused["image"]).any()
    np.testing.assert_array_equal(first["image"][80:], focused["image"][80:])
    value = "document.querySelector('#options').selectedIndex"
    assert env._tab.evaluate(value, TIMEOUT_S) == 0
    env.step(Action(Kind.KEY, key=KEYS.index("DOWN")).to_dict())
    assert env._tab.evaluate(value, TIMEOUT_S) == 1


@needs_browser
def test_experts_match_the_task_table(env):
    env.reset(seed=0, options={"task": "click-test"})
    experts = env._tab.evaluate(f"Object.keys({miniwob.load_oracles()})", TIMEOUT_S)
    assert sorted(experts) == sorted(TASKS) and len(TASKS) >= 25


@needs_browser
def test_shuffled_instruction_comes_from_another_seed(env):
    baseline = env.reset(seed=5, options={"task": "click-dialog-2"})[0]
    texts = {baseline["text"]}
    for seed in range(8):
        shuffled, _ = env.reset(seed=seed, options={"shuffled": True})
        texts.add(shuffled["text"])
    assert len(texts) == 3  # Cancel, OK, x
    unshuffled, _ = env.reset(seed=5, options={"shuffled": False})
    assert digest(unshuffled["image"]) == digest(baseline["image"])
    shuffled, _ = env.reset(seed=5, options={"shuffled": True})
    assert np.array_equal(
        unshuffled["image"][50:], shuffled["image"][50:]
    )  # below the query
    env.reset(options={"shuffled": False})


@needs_browser
def test_screenshots_are_deterministic_across_tabs_and_processes(env):
    def first_frames(env: MiniWoBEnv, order) -> dict:
        return {
            (task, seed): digest(
                env.reset(seed=seed, options={"task": task})[0]["image"]
            )
            for task, seed in order
        }

    order = [
        (t, s) for t in ("click-dialog", "enter-text", "click-shape") for s in (0, 9)
    ]
    with contextlib.closing(MiniWoBEnv(timeout=TIMEOUT_S)) as other:
        frames, other_frames = (
            first_frames(env, order),
            first_frames(other, reversed(order)),
        )
    assert frames == other_frames and len(set(frames.values())) == len(order)
    program = f"""
import hashlib
from jaxlab.rl.envs.web.miniwob import MiniWoBEnv
env = MiniWoBEnv("click-shape", timeout={TIMEOUT_S})
print(hashlib.sha256(env.reset(seed=9)[0]["image"].tobytes()).hexdigest())
env.close()
"""
    output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT)
    assert output.decode().strip() == frames["click-shape", 9]


@needs_browser
def test_render_returns_the_screenshot():
    with contextlib.closing(
        MiniWoBEnv("click-test-2", render_mode="rgb_array", timeout=TIMEOUT_S)
    ) as env:
        observation, _ = env.reset(seed=0)
        assert np.array_equal(env.render(), observation["image"])


# ---------------------------------------------------------- crashes and shutdown


@needs_browser
@pytest.mark.parametrize("victim", ["renderer", "browser"])
def test_killed_process_loses_only_one_episode(victim):
    with contextlib.closing(MiniWoBEnv("click-test", timeout=TIMEOUT_S)) as env:
        env.reset(seed=0)
        browser = env._tab.browser
        for pid in chromium.list_process_group(browser.pid):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                line = Path(f"/proc/{pid}/cmdline").read_bytes()
                if victim == "browser" or b"--type=renderer" in line:
                    os.kill(pid, signal.SIGKILL)
        with pytest.raises(Crash, match="crashed|exited") as caught:
            while True:  # the first step may still succeed
                env.step(Action(Kind.WAIT).to_dict())
                env.actions = 0
        assert "timed out" not in str(caught.value)
        with pytest.raises(gymnasium.error.ResetNeeded):
            env.step(Action(Kind.WAIT).to_dict())
        assert solve(env, "click-test", 1) == 1.0


@needs_browser
def test_pending_call_may_return_while_the_browser_closes(load_html):
    browser = load_html("").browser
    browser._replies[0] = None, mock.Mock(put=lambda _: browser._replies.pop(0))
    browser.close()
    assert not browser._replies


@needs_browser
def test_abort_unblocks_a_hung_step():
    with contextlib.closing(MiniWoBEnv("click-test", timeout=TIMEOUT_S)) as env:
        env.reset(seed=0)
        env._tab.call(  # the page hangs from now on
            ("Runtime.evaluate", {"expression": "setTimeout(() => { for (;;); })"}),
            timeout=TIMEOUT_S,
        )
        timer = threading.Timer(1.0, env.abort)
        timer.start()
        with pytest.raises(Crash, match="closed|crashed") as caught:
            while True:
                env.step(Action(Kind.WAIT).to_dict())
                env.actions = 0
        assert "timed out" not in str(caught.value)
        timer.join()
        assert solve(env, "click-test", 1) == 1.0


@needs_browser
def test_close_removes_processes_and_profile():
    env, other = (MiniWoBEnv("click-test", timeout=TIMEOUT_S) for _ in range(2))
    env.reset(seed=0)
    other.reset(seed=0)
    profile = env._tab.browser._profile
    assert other._tab.browser is env._tab.browser
    assert find_processes(str(profile))
    env.close()
    assert solve(other, "click-test", 1) == 1.0
    other.close()
    other.close()
    assert wait_for_exit(str(profile)) and not profile.exists()
    env.reset(seed=0)  # a closed environment can be reset
    env.close()


@needs_browser
def test_browser_exits_when_its_host_is_killed():
    program = """
import sys, time
from jaxlab.rl.envs.web.miniwob import MiniWoBEnv
env = MiniWoBEnv("click-test", timeout=60)
env.reset(seed=0)
print(env._tab.browser._profile, flush=True)
time.sleep(600)
"""
    host = subprocess.Popen([sys.executable, "-c", program], stdout=-1, cwd=ROOT)
    profile = host.stdout.readline().decode().strip()
    assert find_processes(profile)
    host.kill()
    host.wait()
    host.stdout.close()
    assert wait_for_exit(profile)
    cdp.Browser(timeout=TIMEOUT_S).close()  # the next browser deletes stale profiles
    assert not Path(profile).exists()


@needs_browser
def test_tabs_are_cached_and_close_with_the_browser(monkeypatch):
    monkeypatch.setattr(browser_pool, "MAX_IDLE_TABS", 2)
    monkeypatch.setattr(miniwob, "BROWSER_POOL", browser_pool.BrowserPool())
    tasks = "click-test", "click-dialog", "click-tab"
    with contextlib.closing(MiniWoBEnv(timeout=TIMEOUT_S)) as env:

        def reset_task(task):
            image = env.reset(seed=3, options={"task": task})[0]["image"]
            return env._tab, image.tobytes()

        first = [reset_task(task) for task in tasks]
        assert len({tab for tab, _ in first}) == 3
        assert [reset_task(task) for task in tasks] == first
        assert reset_task("click-button")[0] is first[2][0]  # the cache is full
        first[0][0].close()  # as if it had crashed while cached
        assert solve(env, "click-test", 1) == 1.0
        hung = env._tab
        hung.failure = "timed out"
        assert solve(env, "click-link", 1) == 1.0
        assert hung.session not in hung.browser._tabs  # closed, not cached
        profile = env._tab.browser._profile
    assert wait_for_exit(str(profile))


@needs_browser
def test_instructions_are_truncated_to_max_tokens():
    with contextlib.closing(MiniWoBEnv("click-tab", timeout=TIMEOUT_S, words=3)) as env:
        observation, _ = env.reset(seed=0)
        assert observation in env.observation_space
        tokens = [env.vocabulary[word] for word in observation["instruction"]]
    assert tokens == ["Click", "on", "Tab"]
    with pytest.raises(ValueError, match="words 0"):
        MiniWoBEnv(words=0)


@needs_browser
def test_tabs_and_browsers_are_recycled(monkeypatch):
    monkeypatch.setattr(miniwob, "MAX_TAB_EPISODES", 2)
    monkeypatch.setattr(browser_pool, "MAX_CLOSED_TABS", 2)
    with contextlib.closing(MiniWoBEnv("click-test", timeout=TIMEOUT_S)) as env:
        tabs, used = [], []
        for seed in range(6):
            assert solve(env, "click-test", seed) == 1.0
            tabs.append(env._tab)
            used.append(env._tab.browser)
        assert [tabs.index(tab) // 2 for tab in tabs] == [0, 0, 1, 1, 2, 2]
        assert len(set(used)) >= 2
        assert all(b.failure for b in set(used) - {env._tab.browser})
    assert not BROWSER_POOL._ref_counts or env._tab is None


@needs_browser
def test_envs_step_concurrently_in_threads():
    envs = [MiniWoBEnv("click-button", timeout=TIMEOUT_S) for _ in range(3)]
    rewards: list[float] = []

    def work(number: int) -> None:
        for seed in range(3):
            rewards.append(solve(envs[number], "click-button", 10 * number + seed))

    threads = [threading.Thread(target=work, args=(n,)) for n in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for env in envs:
        env.close()
    assert rewards == [1.0] * 9


# -------------------------------------------------------------- hostile pages


@needs_browser
def test_dialogs_popups_and_downloads_are_blocked(load_html, tmp_path):
    tab = load_html("<a id=a href='data:application/zip,x' download='x.zip'>x</a>")
    assert tab.evaluate("[alert(1), confirm('?'), prompt('?')]", TIMEOUT_S) == [
        None,
        False,
        None,
    ]
    tab.evaluate(
        "document.getElementById('a').click(); !window.open('page.html')", TIMEOUT_S
    )

    def has_popup():
        targets = tab.browser.call(("Target.getTargets", {}))[0]["targetInfos"]
        return any("openerId" in target for target in targets)

    wait_until(lambda: not has_popup())
    assert [p.name for p in tmp_path.iterdir()] == ["page.html"]


@needs_browser
@pytest.mark.parametrize(
    "script",
    [
        "while (true) alert(1)",
        "while (true);",
        campaign("onbeforeunload = () => 1; for(;;);"),
    ],
)
def test_hung_page_kills_only_its_tab(load_html, script):
    other = load_html("fine")
    tab = load_html("stuck")
    with pytest.raises(Crash, match="Runtime.evaluate timed out"):
        tab.evaluate(script, 1.0)
    with pytest.raises(Crash):
        tab.evaluate("1", TIMEOUT_S)
    tab.close()
    assert other.evaluate("document.body.textContent", TIMEOUT_S) == "fine"


@needs_browser
def test_page_has_no_network_or_outside_files(load_html):
    served = []
    import http.server

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            served.append(self.path)
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_):
            pass

    server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        address = f"http://127.0.0.1:{server.server_port}"
        tab = load_html(
            f"<img src='{address}/image'><script src='{address}/x.js'></script>"
        )
        fetch = (
            "Runtime.evaluate",
            {
                "expression": f"fetch('{address}/f').then(() => 'in', () => 'refused')",
                "awaitPromise": True,
                "returnByValue": True,
            },
        )
        assert tab.call(fetch, timeout=TIMEOUT_S)[0]["result"]["value"] == "refused"
        tab.evaluate("location.href = 'file:///etc/passwd'", TIMEOUT_S)
        time.sleep(0.3)
        try:
            body = tab.evaluate("document.body.innerText", TIMEOUT_S)
        except ValueError:  # there is no body during a navigation
            body = ""
        assert "root:" not in body
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
    assert served == []


@needs_browser
def test_screenshot_size_is_independent_of_page_size(load_html):
    tab = load_html("<div style='width:90000px;height:90000px;background:red'></div>")
    image = decode_screenshot(tab.screenshot(timeout=TIMEOUT_S))
    assert image.shape == (210, 160, 3)


@needs_browser
def test_screenshot_waits_for_css_images(load_html, tmp_path, monkeypatch):
    red = "<rect width='999' height='999' fill='red'/>"
    icon = f"<svg xmlns='http://www.w3.org/2000/svg'>{red}</svg>"
    (tmp_path / "icon.svg").write_text(icon)
    tab = load_html("")
    send = tab.browser._send

    def delayed_send(method, *rest):
        time.sleep(0.3)
        send(method, *rest)

    monkeypatch.setattr(tab.browser, "_send", delayed_send)
    tab.evaluate("document.body.style.background = 'url(icon.svg)'", TIMEOUT_S)
    image = decode_screenshot(tab.screenshot(timeout=TIMEOUT_S))
    assert (image == (255, 0, 0)).all()


@needs_browser
def test_screenshot_ignores_pending_loads_of_the_previous_page(
    load_html, tmp_path, monkeypatch
):
    tab = load_html("")
    send = tab.browser._send
    (tmp_path / "icon.svg").write_text("<svg xmlns='http://www.w3.org/2000/svg'/>")
    (tmp_path / "next.html").write_text("next")
    requested = threading.Event()
    monkeypatch.setattr(tab.browser, "_send", lambda *_: requested.set())
    tab.evaluate("new Image().src = 'icon.svg'", TIMEOUT_S)
    assert requested.wait(TIMEOUT_S)
    monkeypatch.setattr(tab.browser, "_send", send)
    tab.load((tmp_path / "next.html").as_uri(), "document.body", TIMEOUT_S)
    assert decode_screenshot(tab.screenshot(timeout=TIMEOUT_S)).shape == (210, 160, 3)


@needs_browser
def test_endless_loading_kills_the_tab(load_html):
    # A timer would leave gaps, in which a fast machine takes the screenshot.
    tab = load_html(
        """<script>
        function load() {
            const image = new Image();
            image.onerror = load;
            image.src = 'page.html?' + Math.random();
        }
        for (let i = 0; i < 8; i++) load();
        </script>"""
    )
    with pytest.raises(Crash, match="never stops loading|timed out"):
        tab.screenshot(timeout=1.0)


@needs_browser
def test_browser_exit_during_loading_raises_at_once(load_html, tmp_path, monkeypatch):
    tab = load_html("")
    (tmp_path / "icon.svg").write_text("<svg xmlns='http://www.w3.org/2000/svg'/>")
    requested = threading.Event()
    monkeypatch.setattr(tab.browser, "_send", lambda *_: requested.set())
    tab.evaluate("new Image().src = 'icon.svg'", TIMEOUT_S)
    assert requested.wait(TIMEOUT_S)
    timer = threading.Timer(0.5, tab.browser.close)
    timer.start()
    with pytest.raises(Crash, match="closed"):
        tab.screenshot(timeout=TIMEOUT_S)
    timer.join()


@needs_browser
def test_navigating_away_fails_the_episode(env):
    env.reset(seed=0, options={"task": "click-test"})
    env._tab.evaluate("location.href = 'file:///etc/passwd'", TIMEOUT_S)
    time.sleep(0.3)
    _, reward, terminated, _, info = env.step(Action(Kind.WAIT).to_dict())
    assert (reward, terminated, info["outcome"]) == (0.0, True, "failed")
    assert solve(env, "click-test", 1) == 1.0
