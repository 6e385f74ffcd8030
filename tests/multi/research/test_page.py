"""Tests the dashboard in a real browser, and its access control."""

import http.client
import json
import shutil
import subprocess
import sys
import tarfile
import threading
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from jaxlab import research
from jaxlab.commands.research import main
from jaxlab.research import verbs
from jaxlab.research.manager.interventions import unread_messages
from jaxlab.research.storage.journal import open_journal, read_journal
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.types import GateResult
from tests.research.support.projects import describe_program
from tests.research.support.runs import edit, unpack_example
from tests.research.support.study import repository
from tests.research.support.toy import drive, release_runs, toy_gates
from tests.support import ROOT
from tests.support.browser import CHROMIUM, Tab
from tests.support.waiting import PATIENCE_S

needs_browser = pytest.mark.skipif(
    CHROMIUM is None, reason="no Chromium: apt-get install chromium"
)


@contextmanager
def serve_dashboard(workspace):
    """Serves the dashboard from a subprocess; yields its URL with the token."""
    command = [sys.executable, "-m", "jaxlab", "research", "serve", str(workspace)]
    child = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    try:
        yield child.stdout.readline().strip()
    finally:
        child.terminate()
        child.wait(PATIENCE_S)
        child.stdout.close()


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "ws"


def http_request(url, path, method="GET", body=None, **headers):
    """Returns the status and body of a request to the server at `url`."""
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=PATIENCE_S)
    connection.request(method, path, body, headers)
    reply = connection.getresponse()
    try:
        return reply.status, reply.read()
    finally:
        connection.close()


@pytest.mark.slow
@needs_browser
def test_dashboard_shows_and_steers_a_study(tmp_path, folder):
    result = {}
    hostile = "<img src=x onerror=\"document.title='stolen'\">"

    def gates(ws, events):
        return [*toy_gates(ws, events), GateResult("G10", True)]

    with serve_dashboard(folder) as url:
        tab = Tab(url, tmp_path / "profile")
        try:
            tab.wait_for("document.getElementById('state').textContent == 'not begun'")
            thread = threading.Thread(
                target=lambda: result.update(
                    e=drive(folder, "a 600 seconds", gates=gates)
                )
            )
            thread.start()
            tab.wait_for("document.title.startsWith('running: train: a')")
            tab.get("document.getElementById('recent').open = true")
            tab.wait_for(
                "document.getElementById('runs').innerText.includes('a\\trunning')"
            )
            rows = [{"step": i, "train/loss": 5 / i} for i in range(1, 5)]
            rows.append({"step": 5, "train/loss": float("nan")})  # must be skipped
            text = "".join(json.dumps(row) + "\n" for row in rows)
            (folder / "runs/a").mkdir(exist_ok=True)  # a run is journaled first
            (folder / "runs/a/metrics.jsonl").write_text(text + '{"torn')
            tab.wait_for("document.querySelectorAll('#curves polyline').length == 1")
            assert "4\t1.250" in tab.get("document.getElementById('runs').innerText")
            tab.get(
                "document.getElementById('text').value = "
                f"{json.dumps('also d ' + hostile)}; "
                "document.getElementById('say').click()"
            )
            tab.wait_for(
                "document.getElementById('said').textContent.includes('decided')"
            )
            messages = tab.get("document.getElementById('said').textContent")
            assert hostile in messages and "read it and decided: train(" in messages
            assert tab.get("document.images.length") == 0
            release_runs(folder, "a", "d")
            thread.join(60)
            assert result["e"].code == 0
            tab.wait_for("document.title.startsWith('ended')")
            runs = tab.get("document.getElementById('runs').innerText")
            assert "a\tdone" in runs and "d\tdone" in runs
            (folder / "paper/paper.pdf").write_bytes(b"%PDF-1.7\n%%EOF\n")
            src = tab.wait_for("(document.querySelector('#paper iframe') || {}).src")
            body = tab.get(f"fetch({json.dumps(src)}).then(r => r.text())")
            assert body.startswith("%PDF-1.7")
        finally:
            tab.close()
    kinds = [e.kind for e in read_journal(folder / "journal.jsonl")]
    assert "ack" in kinds


def test_unauthorized_and_invalid_requests_are_rejected(folder):
    assert drive(folder, "a").code == 0
    secret = folder.parent / "secret"
    secret.write_text("secret")
    (folder / "paper/paper.pdf").symlink_to(secret)
    message = json.dumps({"command": "stop"})
    with serve_dashboard(folder) as url:
        token = url.partition("token=")[2]
        for path in (
            "/",
            "/state",
            "/events",
            "/diff/0",
            "/entry/0",
            "/paper.pdf",
            "/?token=x",
            "/state?token=",
        ):
            assert http_request(url, path)[0] == 403, path
        assert http_request(url, "/message", "POST", message)[0] == 403
        # DNS rebinding: another site's name that resolves to this machine.
        assert http_request(url, f"/?token={token}", Host="evil.example")[0] == 400
        # Symbolic links are not followed, and no other file is served.
        assert http_request(url, f"/paper.pdf?token={token}")[0] == 404
        for path in (
            "/../secret",
            "/%2e%2e/secret",
            "/journal.jsonl",
            "/diff/0",
            "/entry/9999",
            "/notes/x",
        ):
            assert http_request(url, f"{path}?token={token}")[0] == 404, path
        for body in (
            "",
            "{",
            "[]",
            '{"command": "rm"}',
            '{"command": "say", "text": 3}',
        ):
            reply = http_request(url, "/message", "POST", body, **{"x-token": token})
            assert reply[0] == 400, body
        long = json.dumps({"command": "say", "text": "x" * 20_000})
        assert (
            http_request(url, "/message", "POST", long, **{"x-token": token})[0] == 409
        )
        status, body = http_request(url, f"/state?token={token}")
        assert status == 200 and json.loads(body)["state"] == "ended"
    assert [*(folder / "inbox/new").iterdir()] == []


@pytest.mark.slow
def test_edited_journal_is_reported(folder):
    assert drive(folder, "a").code == 0
    path = folder / "journal.jsonl"
    path.write_text(path.read_text().replace("train", "brain", 1))
    with serve_dashboard(folder) as url:
        body = http_request(url, f"/state?token={url.partition('token=')[2]}")[1]
    assert json.loads(body)["state"] == "edited"


MARKUP = "<b id=injected>bold</b>"
FIT = """import os, sys, time
from model import OFFSET
flags = dict(zip(sys.argv[1::2], sys.argv[2::2]))
while not os.path.exists(flags["--gate"]):
    time.sleep(0.02)
noise = 1 + (int(flags["--seed"]) - 1) % 97 / 999
print(f"loss={(OFFSET + 1 / float(flags['--x'])) * noise}")
"""


def read_files(folder):
    return {p: p.read_bytes() for p in Path(folder).rglob("*") if p.is_file()}


def wait_for_text(tab, id, text):
    """Waits until an element shows `text`, and returns all that it shows."""
    shown = f"document.getElementById('{id}')?.innerText"
    tab.wait_for(f"{shown}?.includes({json.dumps(text)})")
    return tab.get(shown)


@pytest.mark.slow
@needs_browser
@pytest.mark.requires("scipy", "matplotlib")
def test_dashboard_follows_a_study_led_by_verbs(tmp_path, folder, monkeypatch, capsys):
    monkeypatch.setattr("jaxlab.research.writeup.figures.write_figure", lambda *_: [])
    gate = tmp_path / "gate"
    gate.touch()
    toml = f'command = "{sys.executable} -S fit.py"\nmetric = "loss"\n'
    toml += f'metrics = "output"\nfields.x = 1\nfields.gate = "{gate}"\n'
    files = {"fit.py": FIT, "fit.toml": toml, "model.py": "OFFSET = 4\n"}
    files |= {".gitignore": "data", "data": "old"}
    monkeypatch.chdir(repository(tmp_path / "project", files))
    verbs.open(folder, "fit.toml", goal=f"Lower {MARKUP}", parallel=2)
    with serve_dashboard(folder) as url, closing(Tab(url, tmp_path / "profile")) as tab:
        wait_for_text(tab, "winner", "Nothing has been tried yet")
        assert tab.get("document.title") == f"idle: Lower {MARKUP}"

        gate.unlink()
        edit("4", "2", "model.py")
        thread = threading.Thread(target=verbs.try_, args=(folder, "Halve it."))
        thread.start()
        try:
            wait_for_text(tab, "current", "Running try 1: Halve it.")
            assert tab.get("document.getElementById('state').innerText") == "running"
        finally:
            gate.touch()
            thread.join(PATIENCE_S)
        assert "not confirmed yet" in wait_for_text(tab, "winner", "loss 3, from 5")

        verbs.try_(folder, "Divide by zero.", {"x": 0})
        verbs.try_(folder, "A smaller x.", {"x": 0.5})
        edit("2", f"1  # {MARKUP}", "model.py")
        verbs.try_(folder, MARKUP, {"x": 2})
        test = verbs.confirm(folder, seeds=3)
        before = read_files(folder)
        assert f"research apply {folder}" in wait_for_text(tab, "winner", "Try 4 wins")
        rows = " ".join(wait_for_text(tab, "tries", MARKUP).split())
        assert "1 Halve it. model.py 3 -2 kept 2 Divide by zero. x=0 – – failed" in rows
        assert "3 A smaller x. x=0.5 4 +1 discarded" in rows
        assert rows.endswith("x=2, model.py 1.5 -1.5 kept, best")
        assert tab.get("document.querySelectorAll('#scores circle').length") == 4
        card = wait_for_text(tab, "tests", "Try 4 against the baseline: confirmed")
        assert "97.5 % interval {:.3g} to {:.3g}".format(*test["interval"]) in card
        assert f"Tested {test['data']}: 3 seeds" in card
        wait_for_text(tab, "alpha", "Alpha left: 0.05 of 0.05")
        # The diff is against the parent, although the stored patch is cumulative.
        assert "-OFFSET = 2\n" in wait_for_text(tab, "diff", f"+OFFSET = 1  # {MARKUP}")
        tab.get("document.querySelector('#tries [data-n=\"1\"]').click()")
        wait_for_text(tab, "diff", "-OFFSET = 4\n+OFFSET = 2")
        tab.get("document.querySelector('#tries [data-n=\"2\"]').click()")
        wait_for_text(tab, "details", "ZeroDivisionError")
        assert tab.get("document.getElementById('injected') === null")
        controls = "[...document.querySelectorAll('button, input')]"
        assert tab.get(f"{controls}.some(c => c.checkVisibility())") is False
        token = {"x-token": url.partition("token=")[2]}
        stop = json.dumps({"command": "stop"})
        assert http_request(url, "/message", "POST", stop, **token)[0] == 409
        assert read_files(folder) == before

        edit("old", "new", "data")
        verbs.try_(folder, "A smaller x again.", {"x": 1})
        assert "not comparable" in wait_for_text(tab, "changes", "try 5 (data)")
        wait_for_text(tab, "winner", "not been tested since the data changed")
        verbs.try_(folder, "A larger x.", {"x": 4})
        assert "from 5" not in wait_for_text(tab, "winner", "Try 6 is the best")
        with open_journal(folder / "journal.jsonl") as journal:
            journal.append("external", "run_start", run="x", arm="try7", seed=1)
        wait_for_text(tab, "current", "left 1 run unfinished")

        with open_journal(folder / "journal.jsonl") as journal:
            last = [e.data for e in journal.events if e.kind == "try"][-1]
            plan = json.loads((folder / f"plans/{last['plan']}.json").read_text())
            for table in plan["runs"], plan["resolved"]:
                table["try7"] = table["try6"]
            (folder / f"plans/{last['plan']}.json").write_text(json.dumps(plan))
            journal.append("external", "try", **last | {"n": 7, "jump": "too good"})
            wait_for_text(tab, "changes", "Try 7 is flagged: too good")
            wait_for_text(tab, "tries", "kept, flagged")
            journal.append("external", "retract", n=4, reason=MARKUP)
        assert "flagged: too good" not in wait_for_text(tab, "changes", MARKUP)
        assert "apply" not in wait_for_text(tab, "winner", "Try 1 is the best")
        assert wait_for_text(tab, "tries", "retracted").count("retracted") == 4
        wait_for_text(tab, "tests", "Try 4 against the baseline: retracted")
    main(["status", str(folder)])
    status = capsys.readouterr().out
    assert "\nidle, " in status and "1 unfinished" in status and "USD" not in status
    assert "try 3 discarded (4): A smaller x." in status


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize(
    "sample, data", [("v3/verbs_study", "fresh seeds:"), ("v4/git_study", "holdout")]
)
def test_dashboard_shows_the_studies_of_earlier_releases(tmp_path, sample, data):
    with tarfile.open(ROOT / f"tests/promises/{sample}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="tar")
    (folder,) = (tmp_path / "studies").iterdir()
    before = read_files(folder)
    with serve_dashboard(folder) as url, closing(Tab(url, tmp_path / "profile")) as tab:
        assert "Count half of x." in wait_for_text(tab, "winner", "Try 1 wins")
        assert data in wait_for_text(tab, "tests", "% interval -")
        wait_for_text(tab, "diff", "+    return x / 2")
        assert tab.get("document.title") == "idle: Lower the loss"
        assert tab.get("document.querySelector('#paper iframe').checkVisibility()")
    assert read_files(folder) == before


@pytest.mark.slow
@needs_browser
def test_dashboard_leads_with_the_answer_and_what_awaits_the_user(tmp_path, folder):
    records = unpack_example("continued_study", tmp_path / "records")
    shutil.copytree(records / "first", folder)
    question = f"{'Which width? ' * 99}{MARKUP}"
    request = {"target": "plan-4", "what": "run_plan(plan=4)", "shown": MARKUP}
    with (
        serve_dashboard(folder) as url,
        closing(Tab(url, tmp_path / "profile")) as tab,
        open_journal(folder / "journal.jsonl") as journal,
    ):
        wait_for_text(tab, "answers", "“long1e-10” has a higher (better) test_accuracy")
        assert tab.get("document.querySelectorAll('#arms b').length") == 2
        assert tab.get("document.getElementById('awaiting').hidden")

        journal.append("manager", "question", text=question)
        assert MARKUP not in wait_for_text(tab, "timeline", "Question: Which width?")
        tab.get("document.querySelector('#timeline summary').click()")
        wait_for_text(tab, "timeline", question)
        journal.append("driver", "approval_request", **request)
        wait_for_text(tab, "waits", f"Approve plan 4?\n\n{MARKUP}")
        tab.get("document.querySelector('#waits input').value = 'Too costly.'")
        # A new event neither closes an entry nor clears what the user has typed.
        journal.append("manager", "note", text="Later.")
        assert question in wait_for_text(tab, "timeline", "Note: Later.")
        tab.get("document.querySelector('#waits .deny').click()")
        wait_for_text(tab, "waits", "You sent: deny")
        (sent,) = unread_messages(open_workspace(folder))
        assert (sent.command, sent.target, sent.text) == (
            "deny",
            "plan-4",
            "Too costly.",
        )

        wait_for_text(tab, "waits", question)
        tab.get("document.querySelector('#waits input').value = '64'")
        tab.get("document.querySelector('#waits .say').click()")
        wait_for_text(tab, "sent", "64")
        assert unread_messages(open_workspace(folder))[-1].text == "64"

        assert tab.get("document.getElementById('injected') === null")
        size = {"width": 360, "height": 700, "deviceScaleFactor": 1}
        tab.call("Emulation.setDeviceMetricsOverride", mobile=False, **size)
        assert tab.get("document.documentElement.scrollWidth") <= 360


@pytest.mark.slow
@needs_browser
def test_each_click_sends_one_command_and_no_draft(tmp_path, folder):
    ws = open_workspace(folder, create=True)
    click = "document.querySelector('{}').dispatchEvent(new MouseEvent('click', {}))"
    sent = "document.getElementById('sent').textContent"
    with open_journal(folder / "journal.jsonl") as journal:
        with serve_dashboard(folder) as url:
            tab = Tab(url, tmp_path / "profile")
            tab.wait_for("document.getElementById('state').textContent == 'starting'")
            assert not tab.get("document.getElementById('usage').textContent")
            journal.append("driver", "study", question="?", options={"model": "rule"})
            journal.append("experiment", "run_start", run="a")
            ws.write_json("runs/a/result.json", {"status": "done"})
            tab.wait_for("document.body.innerText.includes('1 run done')")
            tab.get("document.getElementById('text').value = 'also try'")
            tab.get(click.format("[data-command=pause]", "{detail: 1}"))
            tab.wait_for(f"{sent}.startsWith('sent: pause')")
            tab.get(click.format("[data-command=pause]", "{detail: 2}"))
            tab.get("[1, 2].forEach(() => document.getElementById('say').click())")
            tab.wait_for(f"{sent}.startsWith('sent: say')")
        with closing(tab):
            tab.get(click.format("[data-command=stop]", "{detail: 1}"))
            tab.wait_for(f"{sent} == 'not sent: the server does not answer'")
    messages = [(message.command, message.text) for message in unread_messages(ws)]
    assert messages == [("pause", ""), ("say", "also try")]


@pytest.mark.slow
@needs_browser
def test_a_retraction_marks_the_paper_as_outdated(tmp_path):
    with tarfile.open(ROOT / "tests/promises/v4/git_study.tar.xz") as archive:
        archive.extractall(tmp_path, filter="tar")
    study = tmp_path / "studies/git"
    assert verbs.paper(study, "# A title\n\n## Abstract\n\nWe tried.\n")["ok"]
    notes = "document.getElementById('paper-notes')"
    with serve_dashboard(study) as url, closing(Tab(url, tmp_path / "profile")) as tab:
        link = tab.wait_for(f"{notes}.querySelector('[href*=supplement]')?.href")
        assert tab.get(f"fetch('{link}').then(r => r.text())").startswith("%PDF")
        assert "outdated" not in tab.get(f"{notes}.innerText")
        verbs.retract(study, 1, "A leak.")
        tab.wait_for(f"{notes}.innerText.includes('outdated: try 1 was retracted')")


@pytest.mark.slow
@needs_browser
def test_each_message_shows_what_the_rules_did_about_it(tmp_path, folder):
    config = tmp_path / "fit.toml"
    config.write_text(describe_program("echo loss={seed}{x}", "fields.x = 1"))
    question = f"Does x=1 beat x=2 for {config}?"
    settings = research.Settings(autonomy="approve-plan", patience=0.0)
    assert research.run(question, folder, settings=settings).code == 5
    for text in "also try y=7", "also try x=3", "Hurry":
        research.say(folder, text)
    assert research.resume(folder).code == 5
    with serve_dashboard(folder) as url, closing(Tab(url, tmp_path / "profile")) as tab:
        tab.wait_for("document.querySelectorAll('#said i').length == 3")
        said = tab.get(
            "[...document.querySelectorAll('#said i')].map(i => i.innerText).join('|')"
        ).split("|")
    assert "no single field 'y'" in said[0] and said[0].startswith("Not done")
    assert said[1] == "Done: it is in plan 2" and said[2] != "unread"
