"""Tests that hooks receive events in order and never block the supervisor."""

import json
import shlex
import socket
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from jaxlab.errors import ConfigError
from jaxlab.health.supervisor.reporting.hook import open_hook
from tests.support.waiting import FOREVER_S

EVENTS = [
    {"event": "diagnosis", "text": "FROZEN rank 2", "ranks": [2]},
    {"event": "delay", "seconds": [[0.1]]},  # not one of HOOK_EVENTS
    {"event": "restart", "text": "without local:2"},
]


def python(code, *args):
    return shlex.join([sys.executable, "-c", code, *map(str, args)])


def test_command_receives_each_event_on_stdin(tmp_path):
    code = "import sys; open(sys.argv[1], 'a').write(sys.stdin.read() + '\\n')"
    with open_hook(python(code, tmp_path / "events $HOME"), print, 60.0) as send:
        for event in EVENTS:
            send(event)
    lines = (tmp_path / "events $HOME").read_text().splitlines()  # no shell expansion
    assert [json.loads(line) for line in lines] == [EVENTS[0], EVENTS[2]]


def test_url_receives_each_event_by_post():
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            received.append((self.path, self.headers["Content-Type"], json.loads(body)))
            self.send_response(500 if len(received) == 1 else 204)
            self.end_headers()

        def log_message(self, *_):
            pass

    logged = []
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        with open_hook(
            f"http://127.0.0.1:{server.server_port}/c4", logged.append
        ) as send:
            for event in EVENTS:
                send(event)
        server.shutdown()
        thread.join()
    kind = "application/json"
    assert received == [("/c4", kind, EVENTS[0]), ("/c4", kind, EVENTS[2])]
    assert len(logged) == 1 and "failed: HTTP Error 500" in logged[0]


@pytest.mark.parametrize("target", ["/no/such/command", "http://127.0.0.1:{port}/"])
def test_failing_hook_is_logged_once(target):
    logged = []
    with socket.socket() as closed:  # bound but not listening: refuses connections
        closed.bind(("127.0.0.1", 0))
        target = target.format(port=closed.getsockname()[1])
        with open_hook(target, logged.append) as send:
            for event in EVENTS * 3:
                send(event)
    assert len(logged) == 1 and target in logged[0]


@pytest.mark.slow
def test_hanging_hook_does_not_block():
    """Waiting for each delivery to time out would take hours."""
    logged = []
    command = python(f"import time; time.sleep({FOREVER_S})")
    with open_hook(command, logged.append, 0.2) as send:
        for event in EVENTS * 20_000:
            send(event)
    assert "timed out" in logged[0]
    assert "jaxlab-hook" not in {thread.name for thread in threading.enumerate()}


def test_empty_hook_is_a_no_op_and_malformed_one_raises():
    with open_hook("", print) as send:
        send(EVENTS[0])
    for target in ("a 'b", " "):
        with pytest.raises(ConfigError, match="--hook"), open_hook(target, print):
            pass
