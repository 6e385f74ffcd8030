"""The loopback-only, token-authenticated web server behind all dashboards.

The program prints a URL that contains a token. The first response stores the token in a
cookie and redirects to the URL without it. Scripts can instead send the token with each
request, as `X-Token`, `Authorization: Bearer` or `?token=`.
"""

import asyncio
import contextlib
import json
import os
import re
import secrets
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jaxlab.errors import ConfigError, format_missing_extra

if TYPE_CHECKING:
    from starlette.applications import Starlette
    from starlette.requests import HTTPConnection, Request
    from starlette.responses import Response
    from starlette.routing import BaseRoute
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; "
    "style-src 'self'; img-src 'self'; connect-src 'self'; frame-src 'self'; "
    "frame-ancestors 'self'; base-uri 'none'; form-action 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
"""Set on every response: no third-party resources, and no embedding by other sites."""
_HOST = re.compile(r"(?:127\.0\.0\.1|localhost)(?::(\d+))?")
_STATIC_SUFFIXES = (".html", ".js", ".css")


def listen(port: int) -> socket.socket:
    """Returns a socket that listens on loopback; port 0 picks a free port.

    Raises ConfigError if the port is in use, or the `web` extra is not installed.
    """
    try:
        import starlette  # noqa: F401
        import uvicorn  # noqa: F401
    except ImportError:
        raise ConfigError(format_missing_extra("the web page", "web")) from None
    if not 0 <= port < 2**16:
        raise ConfigError(f"port {port}: must be at most 65535; 0 picks a free port")
    try:
        return socket.create_server(("127.0.0.1", port), backlog=64)
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise ConfigError(f"port {port}: {reason}; 0 picks a free port") from None


def format_url(port: int, token: str) -> str:
    """Returns the URL to open in a browser."""
    return f"http://127.0.0.1:{port}/?token={token}"


@contextlib.contextmanager
def serve_in_thread(app: "Starlette", listener: socket.socket) -> Iterator[None]:
    """Serves an app from `create_app` on a background thread during the block."""
    import uvicorn

    serving = threading.Event()

    async def report_serving() -> None:
        serving.set()

    config = uvicorn.Config(
        app,
        log_config=None,  # the default one closes all log handlers of the program
        log_level="error",
        access_log=False,  # it would contain the token
        lifespan="off",
        timeout_graceful_shutdown=1,
        callback_notify=report_serving,
    )
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
    thread.start()
    try:
        yield
    finally:
        serving.wait(10)  # uvicorn may not close its socket if it is stopped earlier
        app.state.ending = server.should_exit = True
        thread.join(10)


def create_app(routes: Sequence["BaseRoute"], token: str) -> "Starlette":
    """Creates an app that requires the token and rejects cross-origin requests."""
    from starlette.applications import Starlette
    from starlette.middleware import Middleware

    app = Starlette(
        routes=routes, middleware=[Middleware(_auth_middleware, token=token)]
    )
    app.state.ending = False
    return app


def static_endpoint(folder: Path) -> Callable[["Request"], Awaitable["Response"]]:
    """Returns an endpoint that serves `folder`'s pages, scripts and styles."""
    from starlette.responses import FileResponse, Response

    async def endpoint(request: "Request") -> "Response":
        path = folder / (request.url.path.rpartition("/")[2] or "page.html")
        if path.suffix in _STATIC_SUFFIXES and path.is_file():
            return FileResponse(path)
        return Response("", 404)

    return endpoint


def stream_events(
    request: "Request",
    get_state: Callable[[bool], dict[str, Any]],
    period: float,
    ignored_keys: Sequence[str] = (),
) -> "Response":
    """Streams a state as server-sent events whenever it changes.

    `get_state(first)` is polled every `period` seconds, and returns {} while there is
    no state; `first` is True until there is one. A change of `ignored_keys` alone
    triggers no event. The state at the server's end is still sent.
    """
    from starlette.responses import StreamingResponse

    async def lines() -> AsyncIterator[str]:
        last: dict[str, Any] = {}
        is_last = False
        while not is_last:
            is_last = request.app.state.ending
            state = await asyncio.to_thread(get_state, not last)
            compared = {
                key: value for key, value in state.items() if key not in ignored_keys
            }
            changed = compared and compared != last
            last = compared
            yield f"data: {json.dumps(state)}\n\n" if changed else ": still here\n\n"
            await asyncio.sleep(0 if is_last else period)

    return StreamingResponse(lines(), media_type="text/event-stream")


def _auth_middleware(app: "ASGIApp", token: str) -> "ASGIApp":
    from starlette.datastructures import MutableHeaders
    from starlette.requests import HTTPConnection

    async def middleware(scope: "Scope", receive: "Receive", send: "Send") -> None:
        async def send_with_headers(message: "Message") -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(SECURITY_HEADERS)
            await send(message)

        if scope["type"] == "lifespan":
            await app(scope, receive, send)
        else:
            handler = _authenticate(HTTPConnection(scope), token) or app
            await handler(scope, receive, send_with_headers)

    return middleware


def _authenticate(connection: "HTTPConnection", token: str) -> "Response | None":
    """Returns a rejection or the cookie-setting redirect; None admits the request."""
    from starlette.responses import PlainTextResponse, RedirectResponse

    headers = connection.headers
    host = connection.headers.get("host", "")
    if not (host_match := _HOST.fullmatch(host)):  # prevents DNS rebinding
        return PlainTextResponse("open it as 127.0.0.1 or localhost\n", 400)
    # Browsers send a host's cookies to all its ports, so the name includes the port.
    cookie = f"jaxlab-{host_match[1] or 80}"
    tokens = (
        connection.cookies.get(cookie, ""),
        headers.get("x-token", ""),
        headers.get("authorization", "").removeprefix("Bearer "),
        connection.query_params.get("token", ""),
    )
    authorized = any(secrets.compare_digest(t.encode(), token.encode()) for t in tokens)
    if not authorized or headers.get("origin") not in (None, f"http://{host}"):
        return PlainTextResponse("open the address that the program has printed\n", 403)
    if connection.url.path != "/" or "token" not in connection.query_params:
        return None
    response = RedirectResponse("/", 303)
    if headers.get("sec-fetch-site") == "cross-site":
        # After a cross-site link, a redirect would omit the cookie; a refresh sends it.
        response.status_code = 200
        response.headers["refresh"] = "0; url=/"
    response.set_cookie(cookie, token, httponly=True, samesite="strict")
    return response
