"""Tests of `jaxlab record` through a real browser, from recording to cloning."""

import contextlib
import json
import re
import subprocess
import sys
import urllib.error
import urllib.request

import pytest

from jaxlab.rl.envs.pix.env import next_action, start_episode, step_episode
from jaxlab.rl.recording.archive import Archive
from jaxlab.training import metrics
from tests.rl.support.browser import BrowserPage, open_browser
from tests.rl.support.requirements import selenium_skip_reason

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(selenium_skip_reason()), reason=selenium_skip_reason()),
]
TIMEOUT_S = 120.0
SHOP = '''
import http.server, threading
from jaxlab.rl.envs import WebAppEnv, WebProblem

HTML = b"""<!doctype html><label>Name <input id=who></label>
<label>Size <select id=size><option>small<option>large</select></label>
<button onclick="window.order = who.value + ' ' + size.value">Order</button>"""

class Site(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(HTML)

    def log_message(self, *_):
        pass

def reset(task, rng):
    name = f"Ada{rng.randrange(999)}"
    check = f"window.order == '{name} large'"
    return WebProblem(f'Order a large one for "{name}".', check)

def make():
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}"
    return WebAppEnv(url, reset, size=(300, 640), require_finish=True)
'''
CONFIG = """
from jaxlab.config import AdamW
from jaxlab.rl.config import *

def config():
    return RLRun(
        out="run", steps=0, policy=ElementPolicy(text_encoder=None),
        envs=Envs(
            "shop:make", ("order",), hosts=1, slots=1, screenshots="none",
            decline=False,  # so that the loss is that of the recordings alone
        ),
        cloning=Cloning(60, 8, optimizer=AdamW(lr=1e-2, schedule="constant", warmup=0)),
        rollout=Rollout(workers=1, buckets=(1,)),
    )
"""


@pytest.fixture(scope="module")
def browser():
    with open_browser() as driver:
        yield driver


@contextlib.contextmanager
def record(browser, folder, *arguments):
    """Runs the command until the block ends, and then presses Quit."""
    command = [sys.executable, "-m", "jaxlab", "record", *arguments]
    with subprocess.Popen(
        command, cwd=folder, stdout=subprocess.PIPE, text=True
    ) as job:
        try:
            page = BrowserPage(browser, job.stdout.readline().split()[1])
            page.wait("state !== null")
            yield page
            page.find("#quit").click()
            assert job.wait(TIMEOUT_S) == 0
        finally:
            job.terminate()


def run_jaxlab(folder, *arguments):
    command = [sys.executable, "-m", "jaxlab", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def order(page):
    from selenium.webdriver.support.select import Select

    name = page.find("#instruction").text.split('"')[1]
    page.click(".box[title*='Name']")
    page.driver.switch_to.active_element.send_keys(name + " \n")  # as if copied
    page.wait()
    assert not page.find("#error").text
    Select(page.find("#elements select")).select_by_visible_text("large")
    page.click("#elements button[aria-label^='select']")
    page.click(".box[title*='Order']")
    page.click("#finish")
    assert "The success check passed" in page.find("#message").text


def double_click_finish(page):
    """Fails a problem; the second click arrives once Restart is under the pointer."""
    point = page.locate("#finish")
    page.click_at(*point)
    assert page.wait(f"document.elementFromPoint{point}.id") == "restart"
    page.click_at(*point, count=2)
    held = {"type": "keyDown", "key": "Enter", "text": "\r", "autoRepeat": True}
    page.driver.execute_cdp_cmd("Input.dispatchKeyEvent", held)
    page.wait()
    assert "The success check failed" in page.find("#message").text


@pytest.fixture(scope="module")
def shop(browser, tmp_path_factory):
    """Returns a project in which each control of the recording page has been used."""
    folder = tmp_path_factory.mktemp("shop")
    (folder / "shop.py").write_text(SHOP)
    (folder / "train_shop.py").write_text(CONFIG)
    archive = Archive(folder / "recordings/shop_make")
    with record(browser, folder, "train_shop.py", "--episodes", "2") as page:
        with pytest.raises(urllib.error.HTTPError, match="403") as rejection:
            urllib.request.urlopen(page.address.partition("?")[0] + "state")
        rejection.value.close()
        assert page.find("#screen").get_property("naturalWidth") == 640
        page.find("#text").send_keys("Bob\n")
        page.wait()
        assert "not a part of the instruction" in page.find("#error").text
        double_click_finish(page)
        page.click("#next")
        skipped = page.find("#task").text
        page.click("#skip")
        assert page.find("#task").text != skipped
        page.click(".box[title*='Order']")
        name = page.find("#instruction").text.split('"')[1]
        page.find("#text").send_keys(name + "\n")
        page.wait()
        page.click("#elements button[aria-label^='clear']")
        assert name not in page.find("#element-0").text
        page.click("#buttons button:nth-child(2)")  # Tab
        assert "focused" in page.find("#element-1").text
        page.click("#restart")
        order(page)
        assert page.find("#tasks").text == "order: 1 of 2"
        assert len(archive.list_names()) == 2
        page.click("#next")
        order(page)
        page.click("#next")
        assert page.find("#complete").is_displayed()

        solved, other = (x.name for x in archive.read_all()[0] if x.success)
        page.find(f"[aria-label='Review {solved}']").click()
        page.wait("$('review').open")
        page.click("#review-forward")
        assert page.find("#review [aria-current]").text.startswith('select "large"')
        page.wait("$('review-image').naturalWidth == 640")
        page.click("#review-close")
        page.find(f"[aria-label='Delete {other}']").click()
        browser.switch_to.alert.accept()
        page.wait("state.recordings.length == 2")
        order(page)  # a new problem replaces the deleted one
        latest = page.find("#message").text.split()[-1].rstrip(".")
        page.find(f"[aria-label='Delete {latest}']").click()
        browser.switch_to.alert.accept()
        page.wait("state.recordings.length == 2")
        assert page.find("#message").text == f"The recording {latest} was deleted."
        page.click("#restart")
        order(page)
        assert latest in archive.list_names()
        page.assert_no_script_errors()
    assert not (folder / "run").exists()
    return folder


def test_web_episodes_are_recorded(shop):
    recordings, _ = Archive(shop / "recordings/shop_make").read_all()
    assert sorted(x.success for x in recordings) == [False, True, True]


@pytest.mark.campaign
def test_recorded_web_episodes_are_cloned(shop):
    """CI clones recordings in `test_transfer.py`."""
    output = run_jaxlab(shop, "train", "train_shop.py")
    assert "order 2; not used: 1 failed" in output
    assert metrics.read_jsonl(shop / "run/metrics.jsonl")[-1]["imitation/loss"] < 0.1
    seeds = "1000000:1000003"
    run_jaxlab(shop, "eval", "run", "--actors", "policy", "--seeds", seeds)
    episodes = (shop / "run/eval/episodes.jsonl").read_text().splitlines()
    assert [json.loads(line)["success"] for line in episodes] == [True] * 3


def test_pixel_episodes_are_recorded_by_clicking(browser, tmp_path):
    text = "from jaxlab.rl.config import *\ndef config(): return RLRun()"
    (tmp_path / "pix.py").write_text(text)
    with record(browser, tmp_path, "pix.py") as page:
        seed = int(re.findall(r"\d+", page.find("#task").text)[0])
        episode = start_episode("click", seed)
        page.click_at(*page.locate("#screen"), count=2)
        assert page.find("#steps").text == ""
        while not episode.outcome:
            action = next_action(episode)
            page.click_at(*page.locate("#screen", *action.xy))
            step_episode(episode, action)
        assert f"passed. Saved as click-{seed}" in page.find("#message").text
