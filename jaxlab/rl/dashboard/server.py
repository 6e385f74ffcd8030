"""A run's web dashboard: live environments, episode replay and manual control.

    jaxlab train gui_pix --dashboard-port 0     # prints the address

The user can pause tasks, and take over an environment on the page of `jaxlab record`.
A success then joins the experience pool with source `human`.

The server runs on its own thread with its own store connection, and changes nothing.
`Dashboard.tick`, in the main loop, takes snapshots and runs the requests' calls.
"""

import asyncio
import contextlib
import queue
import secrets
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jaxlab.errors import UserError
from jaxlab.rl.dashboard.metrics import RunStats, progress_summary
from jaxlab.rl.dashboard.stored import StoredEpisodes
from jaxlab.rl.dashboard.take_over import TakeOver
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.action_conversion import unpack_action
from jaxlab.rl.envs.elements import extract_instruction
from jaxlab.rl.recording import routes
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.runtime.coordinator import Coordinator, Frame
from jaxlab.system import web
from jaxlab.training.signals import Stopped

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

STATIC = Path(__file__).with_name("static")
SNAPSHOT_INTERVAL_S = 0.1


class Dashboard:
    """The request handlers, and the state that they share with the main loop."""

    def __init__(self, coordinator: Coordinator, stats: RunStats, port: int) -> None:
        self.coordinator = coordinator
        self.stats = stats
        self.token = secrets.token_urlsafe(24)
        self.address = web.format_url(port, self.token)
        self.ending = ""
        """finished, stopped or failed; empty until the run has ended"""
        with contextlib.closing(make_env(coordinator.run.envs)) as env:
            self.encoder = Encoder(coordinator.run, env)
        self._take_overs: dict[str, TakeOver] = {}
        self._calls = queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]]]()
        self.take_snapshot()

    def tick(self) -> None:
        """Runs the queued calls and refreshes the snapshot."""
        for take_over in self._take_overs.values():
            take_over.update()
        while not self._calls.empty():
            future, function = self._calls.get()
            try:
                future.set_result(function())
            except Exception as error:  # must not end the run
                future.set_exception(error)
        if time.monotonic() - self._last_snapshot >= SNAPSHOT_INTERVAL_S:
            self.take_snapshot()

    def take_snapshot(self) -> None:
        """Copies what the page shows, for the server's thread."""
        coordinator = self.coordinator
        slots = sorted(coordinator.slots.items())
        self._frames = {name: x.frame for name, x in slots if x.frame is not None}
        self._snapshot = progress_summary(coordinator, self.stats) | {
            "slots": {x: self._describe_slot(x, f) for x, f in self._frames.items()},
            "slot_seconds": coordinator.slot_seconds(),
            "version": coordinator.version,
        }
        self._last_snapshot = time.monotonic()

    def _describe_slot(self, name: str, frame: Frame) -> dict[str, Any]:
        step = {"description": "", "points": ()}
        if frame.action is not None:
            action = unpack_action(frame.action)
            step = self.encoder.describe_output(action, frame.text, frame.image.shape)
        is_idle = self.coordinator.slots[name].request is None
        return step | {
            "task": "idle" if is_idle else frame.request.task,
            "frame": f"{frame.request.rollout}.{frame.t}",
            "text": extract_instruction(frame.text),
            "taken": name in self.coordinator.manual_slots,
        }

    def build_app(self) -> Any:
        """Builds the Starlette application."""
        from starlette.routing import Mount, Route

        files = web.static_endpoint(STATIC)
        own = [
            Route("/", files),
            Route("/static/{name}", files),
            Route("/events", self._events),
            Route("/frame/{slot:path}", self._frame),
            Route("/pause", self._pause, methods=["POST"]),
        ]
        stored = StoredEpisodes(self.coordinator.run, self.encoder).build_routes()
        control = Mount("/control", routes=routes.build_routes(self._call_take_over))
        return routes.create_app([*own, *stored, control], self.token)

    async def _call(self, function: Callable[[], Any]) -> Any:
        """Returns a function's result, once the main loop has called it."""
        future = Future[Any]()
        self._calls.put((future, function))
        while not future.done():
            if self.coordinator.stopping:  # the loop has ended
                raise UserError("The run has ended.")
            await asyncio.sleep(0.01)
        return future.result()

    async def _call_take_over(
        self, request: "Request", function: Callable[[routes.Player], Any]
    ) -> Any:
        slot = request.query_params.get("slot", "")
        return await self._call(lambda: function(self._find_take_over(slot)))

    def _find_take_over(self, slot: str) -> TakeOver:
        if slot not in self._take_overs:
            if slot not in self.coordinator.slots:
                raise UserError(f"This run has no environment {slot!r}.")
            self._take_overs[slot] = TakeOver(slot, self.coordinator, self.encoder)
        return self._take_overs[slot]

    async def _events(self, request: "Request") -> "Response":
        def get_state(first: bool) -> dict[str, Any]:
            status = self.ending or ("saving" if self.coordinator.stopping else "live")
            return self._snapshot | {"status": status}

        return web.stream_events(request, get_state, 0.2)

    async def _frame(self, request: "Request") -> "Response":
        frame = self._frames.get(request.path_params["slot"])
        if frame is None:
            raise UserError("this environment has no screen")
        return await routes.respond_with_png(frame.image, frame.text)

    async def _pause(self, request: "Request") -> "Response":
        command = await routes.read_command(request)
        task = command.get("task")
        paused = command.get("paused")
        if task not in self.coordinator.run.envs.tasks or not isinstance(paused, bool):
            raise UserError("give a task of this run, and paused as true or false")
        await self._call(lambda: self.coordinator.pause(str(task), paused))
        return routes.respond({})


@contextlib.contextmanager
def serve(coordinator: Coordinator, stats: RunStats) -> Iterator[Dashboard]:
    """Serves the dashboard on `run.dashboard_port`; the main loop calls its `tick`.

    Raises ConfigError if the port is in use, or the extra `web` is not installed.
    """
    listener = web.listen(coordinator.run.dashboard_port or 0)
    dashboard = Dashboard(coordinator, stats, listener.getsockname()[1])
    with web.serve_in_thread(dashboard.build_app(), listener):
        ending = "failed"
        try:
            yield dashboard
            ending = "finished"
        except Stopped, KeyboardInterrupt:
            ending = "stopped"
            raise
        finally:
            dashboard.take_snapshot()
            dashboard.ending = ending
