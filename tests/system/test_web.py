"""Tests the dashboards' web server and its token authentication."""

import http.client
import logging
import re
import socket
import sys
import threading
from contextlib import closing, contextmanager
from http.cookies import SimpleCookie

import pytest
from starlette.applications import Starlette
from starlette.responses import HTMLResponse, JSONResponse
from starlette.routing import Route

from jaxlab.errors import ConfigError
from jaxlab.system import web
from tests.support.browser import CHROMIUM, Tab

TOKEN = "a-token"


async def home(request):
    return HTMLResponse("<!doctype html><title>at home</title>")


async def post(request):
    return JSONResponse(await request.json())


async def stream(request):
    return web.stream_events(request, lambda first: {"first": first}, 0.01)


@contextmanager
def serve(app=None):
    """Yields the port of a server; the default app requires `TOKEN`."""
    routes = [Route("/", home), Route("/post", post, methods=["POST"])]
    listener = web.listen(0)
    port = listener.getsockname()[1]
    app = app or web.create_app([*routes, Route("/events", stream)], TOKEN)
    with web.serve_in_thread(app, listener):
        yield port


@pytest.fixture(scope="module")
def port():
    with serve() as port:
        yield port


def fetch(port, path="/", body=None, **headers):
    """Sends a request; returns the response with its body as `text`."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    names = {name.replace("_", "-"): value for name, value in headers.items()}
    connection.request("POST" if body else "GET", path, body, names)
    response = connection.getresponse()
    response.text = response.read().decode()
    connection.close()
    return response


def cookie_of(response):
    ((name, morsel),) = SimpleCookie(response.headers["Set-Cookie"]).items()
    return name, morsel


def test_token_moves_from_the_url_to_a_cookie(port):
    address = web.format_url(port, TOKEN)
    assert address.startswith(f"http://127.0.0.1:{port}/")
    response = fetch(port, address.partition(str(port))[2])
    assert (response.status, response.headers["Location"]) == (303, "/")
    name, cookie = cookie_of(response)
    assert cookie["httponly"] and cookie["samesite"] == "strict"
    opened = fetch(port, Cookie=f"{name}={cookie.value}")
    assert "at home" in opened.text and TOKEN not in opened.text
    for headers in (response.headers, opened.headers):
        assert headers["Cache-Control"] == "no-store"
        assert headers["Referrer-Policy"] == "no-referrer"
        assert "default-src 'none'" in headers["Content-Security-Policy"]
        assert "unsafe" not in headers["Content-Security-Policy"]


def test_two_servers_use_separate_cookies(port):
    """A browser sends all cookies of a host to each of its ports."""
    with serve() as other:
        names = [cookie_of(fetch(p, f"/?token={TOKEN}"))[0] for p in (port, other)]
        assert len({*names}) == 2
        both = f"{names[0]}={TOKEN}; {names[1]}=stale"
        assert [fetch(p, Cookie=both).status for p in (port, other)] == [200, 403]


@pytest.mark.parametrize(
    ("status", "headers"),
    [
        (200, {"X_Token": TOKEN}),
        (200, {"Authorization": f"Bearer {TOKEN}"}),
        (200, {"X_Token": TOKEN, "Host": "localhost:1"}),
        (
            200,
            {"X_Token": TOKEN, "Host": "localhost:1", "Origin": "http://localhost:1"},
        ),
        (403, {}),
        (403, {"X_Token": ""}),
        (403, {"X_Token": "é"}),
        (403, {"Cookie": f"jaxlab-1={TOKEN}"}),
        (403, {"X_Token": TOKEN, "Origin": "http://evil.example"}),
        (403, {"X_Token": TOKEN, "Origin": "http://127.0.0.1:1"}),
        (403, {"X_Token": TOKEN, "Origin": "null"}),
        (400, {"X_Token": TOKEN, "Host": "evil.example"}),
        (400, {"X_Token": TOKEN, "Host": "127.0.0.1.evil.example"}),
        (400, {"X_Token": TOKEN, "Host": "localhost:1@evil.example"}),
    ],
)
def test_token_origin_and_host_are_checked(port, status, headers):
    assert fetch(port, "/post", "[1]", **headers).status == status


def test_listens_on_loopback_only():
    with web.listen(0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"


def test_listen_errors_are_one_line(monkeypatch):
    with web.listen(0) as listener:
        taken = listener.getsockname()[1]
        with pytest.raises(ConfigError, match=f"^port {taken}: .* in use; 0 picks a"):
            web.listen(taken)
    with pytest.raises(ConfigError, match="^port 70000: .*; 0 picks a free port$"):
        web.listen(70000)
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(ConfigError, match=re.escape("pip install '.[web]'")):
        web.listen(0)


def test_serving_leaves_the_programs_log_handlers_open(tmp_path):
    log = tmp_path / "log"
    with closing(logging.FileHandler(log, "w")) as handler, serve():
        handler.handle(logging.makeLogRecord({"msg": "still open"}))
    assert log.read_text() == "still open\n"


@pytest.mark.slow
def test_shuts_down_with_an_open_event_stream(capfd):
    threads = {*threading.enumerate()}
    with serve() as port:
        client = socket.create_connection(("127.0.0.1", port), timeout=60)
        request = f"GET /events HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Token: {TOKEN}\r\n\r\n"
        client.sendall(request.encode())
        with client, client.makefile() as lines:
            assert 'data: {"first": true}\n' in iter(lines.readline, "")
            assert 'data: {"first": false}\n' in iter(lines.readline, "")
    assert {*threading.enumerate()} <= threads
    assert capfd.readouterr().err == ""


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium: apt-get install chromium")
def test_browser_can_follow_a_cross_site_link(port, tmp_path):
    """A redirect would omit the SameSite cookie in this case."""

    async def link(request):
        return HTMLResponse(f'<a href="{web.format_url(port, TOKEN)}">the page</a>')

    with serve(Starlette(routes=[Route("/", link)])) as other:
        tab = Tab(f"http://localhost:{other}/", tmp_path)
        try:
            tab.wait_for("document.links.length")
            tab.get("document.links[0].click()")
            tab.wait_for("document.title == 'at home'")
            assert tab.get("location.href") == f"http://127.0.0.1:{port}/"
            assert tab.get("document.cookie + document.referrer") == ""
        finally:
            tab.close()
