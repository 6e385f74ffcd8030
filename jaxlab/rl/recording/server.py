"""Serves the page on which a user records demonstrations."""

import asyncio
import contextlib
import dataclasses
import json
import secrets
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.dashboard.routes import read_command, respond_with_png
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.recording import views
from jaxlab.rl.recording.archive import Archive, find_folder
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.session import Session
from jaxlab.system import web

if TYPE_CHECKING:
    from starlette.requests import Request

STATIC = Path(__file__).with_name("static")


class Recorder:
    """The request handlers of a session, which runs on the thread of `executor`."""

    def __init__(self, session: Session, executor: Executor, port: int) -> None:
        self.session = session
        self.token = secrets.token_urlsafe(24)
        self.address = web.format_url(port, self.token)
        self.has_quit = threading.Event()
        self._executor = executor
        self._revision = 0
        """Counts the changes of the screen, so that a late click is not applied."""

    def build_app(self) -> Any:
        """Builds the Starlette application."""
        from starlette.routing import Route

        files = web.static_endpoint(STATIC)
        routes = [
            Route("/", files),
            Route("/static/{name}", files),
            Route("/state", self._state),
            Route("/screen", self._screen),
            Route("/command", self._command, methods=["POST"]),
            Route("/recording/{name}", self._recording),
            Route("/recording/{name}/{step:int}", self._screenshot),
        ]
        return web.create_app(routes, self.token)

    async def _call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await asyncio.wrap_future(self._executor.submit(function, *arguments))

    def _describe(self) -> dict[str, Any]:
        return views.describe_session(self.session) | {"revision": self._revision}

    async def _state(self, request: "Request") -> Any:
        return _respond(await self._call(self._describe))

    async def _screen(self, request: "Request") -> Any:
        attempt = self.session.attempt
        if attempt is None or not attempt.observations:
            return _respond({"error": "there is no screen"}, 404)
        latest = attempt.observations[-1]
        return await respond_with_png(latest["image"], latest["text"])

    async def _command(self, request: "Request") -> Any:
        try:
            command = await read_command(request)
            return _respond(await self._call(self._apply, command))
        except (UserError, ValueError) as error:
            state = await self._call(self._describe)
            return _respond(state | {"error": str(error)}, 400)

    def _apply(self, command: Any) -> dict[str, Any]:
        session = self.session
        match command:
            case {"do": "quit"}:
                self.has_quit.set()
                return self._describe()
            case {"do": "delete", "name": str(name)}:
                session.archive.delete(name)
                if session.attempt is not None:
                    return self._describe()
                session.start_next()
            case {"revision": int(revision)} if revision != self._revision:
                raise ValueError("the page had changed meanwhile; please try again")
            case {"do": "act", "action": dict(action)}:
                session.act(action)
            case {"do": "next", "task": str(task)}:
                session.start_next(task)
            case {"do": "next"}:
                session.start_next()
            case {"do": "skip"}:
                session.skip()
            case {"do": "restart"}:
                session.restart()
            case _:
                raise ValueError(
                    "a command needs do: act (with an action), next, skip, restart, "
                    "delete (with a name) or quit"
                )
        self._revision += 1
        return self._describe()

    async def _recording(self, request: "Request") -> Any:
        name = request.path_params["name"]
        try:
            recording = await asyncio.to_thread(self.session.archive.read, name)
        except UserError as error:
            return _respond({"error": str(error)}, 404)
        steps = views.describe_steps(recording.texts, recording.actions)
        return _respond({"instruction": recording.instruction, "steps": steps})

    async def _screenshot(self, request: "Request") -> Any:
        archive = self.session.archive
        name = request.path_params["name"]
        step = request.path_params["step"]
        try:
            image = await asyncio.to_thread(archive.read_image, name, step)
            recording = await asyncio.to_thread(archive.read, name)
        except UserError as error:
            return _respond({"error": str(error)}, 404)
        return await respond_with_png(image, recording.texts[step])


def _respond(body: dict[str, Any], status: int = 200) -> Any:
    from starlette.responses import Response

    # Escaped, because a page may truncate a text in the middle of a surrogate pair.
    return Response(json.dumps(body), status, media_type="application/json")


@contextlib.contextmanager
def serve(
    run: RLRun,
    tasks: Sequence[str],
    episodes: int,
    port: int,
    log: Callable[[str], Any],
) -> Iterator[Recorder]:
    """Starts the environment and its first problem, and serves the page on loopback.

    Raises UserError if the port is in use, or the environment does not start.
    """
    if run.envs.labels:
        raise ConfigError(
            "policy.action_format label cannot be cloned, so there is nothing to "
            "record; use the format element"
        )
    archive = Archive(find_folder(run))
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(web.listen(port))
        # An environment may depend on the thread that created it.
        executor = stack.enter_context(ThreadPoolExecutor(1))
        envs = dataclasses.replace(run.envs, screenshots="plain")
        env = executor.submit(make_env, envs).result()
        stack.callback(lambda: executor.submit(env.close).result())
        session = Session(run, Encoder(run, env), archive, tasks, episodes, log)
        executor.submit(session.start_next).result()
        if session.attempt is not None and session.attempt.outcome:
            raise UserError(f"envs.id {run.envs.id}: {session.attempt.message}")
        recorder = Recorder(session, executor, listener.getsockname()[1])
        stack.enter_context(web.serve_in_thread(recorder.build_app(), listener))
        yield recorder
