"""Tests the dashboard in a real browser, and its access control."""

import http.client
import json
import subprocess
import sys
import threading
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

from jaxlab.research.storage.journal import read_journal
from jaxlab.research.types import GateResult
from tests.research.support.toy import drive, release_runs, toy_gates
from tests.support import ROOT
from tests.support.browser import CHROMIUM, Tab
from tests.support.waiting import PATIENCE_S


@contextmanager
def serve_dashboard(workspace):
    """Serves the dashboard from a subprocess; yields its URL with the token."""
    command = [sys.executable, "scripts/research.py", "serve", str(workspace)]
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
@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium: apt-get install chromium")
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
                "document.getElementById('said').innerText.includes('decided')"
            )
            messages = tab.get("document.getElementById('said').innerText")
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
        for path in ("/../secret", "/%2e%2e/secret", "/journal.jsonl", "/notes/x"):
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
