"""Serves the page on which a user records demonstrations."""

import asyncio
import contextlib
import dataclasses
import secrets
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.recording import routes, views
from jaxlab.rl.recording.archive import Archive, find_folder
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.session import Session
from jaxlab.system import web

if TYPE_CHECKING:
    from starlette.requests import Request


class Recorder:
    """The request handlers of a session, which runs on the thread of `executor`."""

    def __init__(self, session: Session, executor: Executor, port: int) -> None:
        self.session = session
        self.token = secrets.token_urlsafe(24)
        self.address = web.format_url(port, self.token)
        self._executor = executor

    def build_app(self) -> Any:
        """Builds the Starlette application."""
        from starlette.routing import Route

        reviews = [
            Route("/recording/{name}", self._recording),
            Route("/recording/{name}/{step:int}", self._screenshot),
        ]
        return routes.create_app(routes.build_routes(self._call) + reviews, self.token)

    async def _call(
        self, request: "Request", function: Callable[[routes.Player], Any]
    ) -> Any:
        return await asyncio.wrap_future(self._executor.submit(function, self.session))

    def _recording(self, request: "Request") -> Any:
        recording = self.session.archive.read(request.path_params["name"])
        steps = views.describe_steps(recording.texts, recording.actions)
        return routes.respond({"instruction": recording.instruction, "steps": steps})

    async def _screenshot(self, request: "Request") -> Any:
        archive = self.session.archive
        name = request.path_params["name"]
        step = request.path_params["step"]
        image = await asyncio.to_thread(archive.read_image, name, step)
        recording = await asyncio.to_thread(archive.read, name)
        return await routes.respond_with_png(image, recording.texts[step])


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
