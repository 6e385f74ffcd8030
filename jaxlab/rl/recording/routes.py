"""The HTTP routes of the page on which a user plays episodes.

`jaxlab record` and the dashboard's Take over both serve it, each for its `Player`.
"""

import io
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.envs.marks import to_display_image
from jaxlab.rl.messages import Screenshot
from jaxlab.rl.recording.views import Attempt
from jaxlab.system import web

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.routing import BaseRoute, Route

STATIC = Path(__file__).with_name("static")
_MAX_COMMAND_BYTES = 10_000


@runtime_checkable
class Player(Protocol):
    """The episodes behind the page."""

    @property
    def attempt(self) -> Attempt | None:
        """The episode that the page shows, if any."""
        ...

    def describe(self) -> dict[str, Any]:
        """Returns everything that the page shows, except for the images."""
        ...

    def apply(self, command: Mapping[str, Any]) -> None:
        """Follows a command, or raises ValueError with a message for the user."""
        ...


Caller = Callable[["Request", Callable[[Player], Any]], Awaitable[Any]]
"""Calls a function with a request's player, on the thread that owns the player."""


def build_routes(call: Caller) -> list["Route"]:
    """Returns the page's routes."""
    from starlette.routing import Route

    async def state(request: "Request") -> "Response":
        return respond(await call(request, _describe))

    async def screen(request: "Request") -> "Response":
        revision = request.query_params.get("revision")
        seen = await call(request, lambda player: _find_screen(player, revision))
        return await respond_with_png(seen["image"], seen["text"])

    async def command(request: "Request") -> "Response":
        body = await read_command(request)
        result = await call(request, lambda player: _apply(player, body))
        return respond(result, 400 if "error" in result else 200)

    files = web.static_endpoint(STATIC)
    return [
        Route("/", files),
        Route("/static/{name}", files),
        Route("/state", state),
        Route("/screen", screen),
        Route("/command", command, methods=["POST"]),
    ]


def _get_revision(player: Player) -> str:
    return "" if player.attempt is None else player.attempt.revision


def _describe(player: Player) -> dict[str, Any]:
    return player.describe() | {"revision": _get_revision(player)}


def _find_screen(player: Player, revision: str | None) -> dict[str, Any]:
    attempt = player.attempt
    if attempt is None or attempt.revision != revision or not attempt.observations:
        raise UserError("the screen has changed")
    return attempt.observations[-1]


def _apply(player: Player, command: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the state after a command, with an `error` if that was rejected."""
    revision = _get_revision(player)
    is_late = command.get("revision", revision) != revision
    try:
        if is_late and command.get("do") not in ("quit", "delete"):
            raise ValueError("the page had changed meanwhile; please try again")
        player.apply(command)
    except (UserError, ValueError) as error:
        return _describe(player) | {"error": str(error)}
    return _describe(player)


def create_app(routes: Sequence["BaseRoute"], token: str) -> Any:
    """Returns a Starlette application, which answers a `UserError` with its text."""

    def report(request: "Request", error: Exception) -> "Response":
        return respond({"error": str(error)}, 400)

    app = web.create_app(routes, token)
    app.add_exception_handler(UserError, report)
    return app


async def read_command(request: "Request") -> dict[str, Any]:
    """Returns a request's JSON object; raises UserError if it is none, or too large."""
    if int(request.headers.get("content-length", 0)) > _MAX_COMMAND_BYTES:
        raise UserError("the request is too large")
    try:
        command = await request.json()
    except RecursionError, ValueError:
        command = None
    if not isinstance(command, dict):
        raise UserError("the command must be a JSON object")
    return command


def respond(body: object, status: int = 200) -> "Response":
    """Returns a response with JSON."""
    from starlette.responses import Response

    # Escaped, because a page may truncate a text in the middle of a surrogate pair.
    return Response(json.dumps(body), status, media_type="application/json")


async def respond_with_png(image: Screenshot, text: str) -> "Response":
    """Returns a response with an observation's screenshot, or else its wireframe."""
    from starlette.concurrency import run_in_threadpool
    from starlette.responses import Response

    def encode() -> bytes:
        from PIL import Image

        data = io.BytesIO()
        pixels = np.ascontiguousarray(to_display_image(np.asarray(image), text))
        Image.fromarray(pixels).save(data, "PNG", compress_level=1)
        return data.getvalue()

    return Response(await run_in_threadpool(encode), media_type="image/png")
