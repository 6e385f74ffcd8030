"""Follows the guides to web applications: check, train, watch and evaluate."""

import contextlib
import importlib
import os
import re
import socket
import subprocess
import sys
import urllib.request

import pytest

from jaxlab import rl
from jaxlab.commands import env as env_command
from jaxlab.rl.envs.web import cdp
from jaxlab.rl.envs.web.storage_state import StorageState
from tests.rl.support.requirements import needs_browser
from tests.support import ROOT
from tests.support.markdown import blocks
from tests.support.waiting import wait_until

EXAMPLE, TIMEOUT_S = ROOT / "examples/django_admin", 400.0
SHORT_RUN = """--dashboard-port 0 --policy.text-encoder None --envs.tasks delete
    --envs.slots 1 --envs.max-steps 5 --cloning.episodes 1 --cloning.updates 1
    --groups 1 --curation.n-max 2 --curation.keep-uninformative --loggers jsonl
    --envs.arguments.scripted true --objective.replay 1"""
SCRIPTED = "--arguments.scripted", "true"


def test_guide_lists_the_examples_files():
    page = (ROOT / "docs/web_app_django.md").read_text()
    listed = re.findall(r"^\| `(\w+\.py)`", page, re.MULTILINE)
    assert sorted(listed) == sorted(path.name for path in EXAMPLE.glob("*.py"))


@pytest.mark.slow
@needs_browser
def test_the_todo_guides_tasks_pass_the_check(tmp_path, monkeypatch, capsys):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    for info, _, code in blocks((ROOT / "docs/web_app.md").read_text()):
        if name := re.fullmatch(r'python title="(.*)"', info):
            (tmp_path / name[1]).write_text(code.replace("8000", str(port)))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def is_listening():
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([sys.executable, "todo_app.py"]) as app:
        try:
            wait_until(is_listening, running=[app])
            env_command.main(["check", "train_todo.py", *SCRIPTED])
        finally:
            app.kill()
    assert capsys.readouterr().out.count("the expert gets 1.00") == 2


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    """Returns a function that runs `jaxlab env check` and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLE)

    def run(*options):
        env_command.main(
            ["check", str(EXAMPLE / "train_admin.py"), *SCRIPTED, *options]
        )
        return capsys.readouterr().out

    return run


@pytest.mark.slow
def test_site_requires_the_session(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with importlib.import_module("admin_env").make() as env:
        with opener.open(f"{env.url}auth/user/") as response:
            assert response.url.startswith(f"{env.url}login/")


@pytest.mark.slow
@needs_browser
@pytest.mark.campaign
def test_all_solutions_work(check):
    """Extends `test_one_solution_works` to all tasks."""
    assert check().count("the expert gets 1.00 in 5 actions") == 3


@pytest.mark.slow
@needs_browser
def test_one_solution_works(check):
    assert "expert gets 1.00 in 5" in check("--tasks", "email", "--max-steps", "5")


@pytest.mark.slow
@pytest.mark.campaign
@needs_browser
def test_train_watch_and_evaluate(tmp_path, monkeypatch):
    """CI trains on a page in `test_acting.py`, and watches in `dashboard/`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLE)

    def wait_for(condition):
        return wait_until(condition, running=[run], explain=log.read_text, interval=0.2)

    log = tmp_path / "log"
    command = [sys.executable, "-m", "jaxlab", "train", EXAMPLE / "train_admin.py"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with log.open("w") as out:
        command += SHORT_RUN.split()
        run = subprocess.Popen(command, stdout=out, stderr=out, env=environment)
    try:
        address = wait_for(lambda: re.search(r"(http\S+)/\?\S+\n", log.read_text()))
        wait_for(lambda: "update 1: success" in log.read_text())
        browser = cdp.Browser(None, TIMEOUT_S, [address[1]], (900, 900), False)
        with contextlib.closing(browser):
            tab = browser.open("about:")
            tab.start_session(address[0].strip(), {}, TIMEOUT_S, StorageState())
            use_dashboard(lambda js: wait_for(lambda: tab.evaluate(js, TIMEOUT_S)))
    finally:
        run.terminate()
        run.wait()

    report = rl.evaluate_run("runs/admin", (), [1_000_000], ["policy"])
    assert report["step"] >= 1 and report["seen"]["fraction"] == 0


def use_dashboard(wait_for):
    """Takes over the environment for one action, and replays the demonstration."""

    def find(selector, then):
        return wait_for(f"(e => e && ({then}))(document.querySelector({selector!r}))")

    wordings = importlib.import_module("admin_env").WORDINGS["delete"]
    patterns = [re.escape(x).replace(r"\{user\}", r"\S+") for x in wordings]
    assert re.match("|".join(patterns), find("#live .text", "e.textContent"))
    find(".take:enabled", "!e.click()")
    find("#problem", "!e.hidden && !e.inert && !isBusy")
    find("#finish", "!e.click()")
    find("#message", "e.textContent.startsWith('Not solved')")
    find("#quit", "!e.click()")
    find("#live .text", "e.textContent")
    find("#show-stored", "!e.click()")
    find("tr[data-episode='pool/1']", "!e.click()")
    assert '"Yes, I’m sure"' in find("#replay-actions", "e.textContent")
    assert find("#replay-image", "e.naturalWidth") == 1280
