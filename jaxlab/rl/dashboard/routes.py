"""The HTTP routes of the dashboard; see `jaxlab.rl.dashboard.server`."""

import functools
import io
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.eval_rollouts import is_monitoring_rollout
from jaxlab.rl.data_manager.schema import TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.envs.action_conversion import to_display_action
from jaxlab.rl.envs.api import parse_action
from jaxlab.rl.envs.elements import (
    DECLINE,
    decode_page,
    extract_instruction,
    format_action,
    format_element,
    list_actions,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.marks import to_display_image
from jaxlab.rl.evaluation.render import action_points, describe_action
from jaxlab.system import web

if TYPE_CHECKING:
    from starlette.requests import Request

STATIC = Path(__file__).with_name("static")
LIST_LIMIT = 200


class DashboardApp:
    """The request handlers for a `server.Dashboard`."""

    def __init__(self, dashboard: Any) -> None:
        self.dashboard = dashboard

    def build(self) -> Any:
        """Builds the Starlette application."""
        from starlette.routing import Route

        files = web.static_endpoint(STATIC)
        routes = [
            Route("/", files),
            Route("/static/{name}", files),
            Route("/events", self._events),
            Route("/frame/{host}/{slot}", self._frame),
            Route("/episodes", self._episodes),
            Route("/episode/{kind}/{id:int}", self._episode),
            Route("/episode/{kind}/{id:int}/{t:int}", self._screenshot),
            Route("/wish", self._command, methods=["POST"]),
        ]
        return web.create_app(routes, self.dashboard.token)

    async def _events(self, request: "Request") -> Any:
        return web.stream_events(request, self._snapshot_json, 0.2)

    def _snapshot_json(self, first: bool) -> dict[str, Any]:
        """Returns the current snapshot as JSON; the first adds the action space."""
        snapshot = self.dashboard.snapshot
        if not snapshot.tasks:
            return {}
        slots = {
            name: view._asdict()
            | {
                "image": view.image is not None,
                "trial": is_monitoring_rollout(view.rollout),
                "text": extract_instruction(view.text),
                "choices": self._list_choices(view.text) if view.taken else [],
            }
            for name, view in snapshot.slots.items()
        }
        body = {"slots": slots, "tasks": snapshot.tasks, "figures": snapshot.stats}
        body |= snapshot.progress
        return body | ({"actions": snapshot.actions} if first else {})

    def _list_choices(self, text: str) -> list[tuple[str, dict[str, Any]]]:
        """Returns the description and fields of each valid action by element."""
        if (page := decode_page(text)) is None:
            return []
        actions = list_actions(page)
        if self.dashboard.run.envs.decline:
            actions = [*actions, DECLINE]
        choices = [(format_action(page, x), asdict(x)) for x in actions]
        for element in page.elements:
            if "editable" in element.state:  # the page fills in the text
                description = f"type the text below in {format_element(element)}"
                fields = {"kind": "type", "element": element.id, "text": ""}
                choices.append((description, fields))
        return choices

    async def _frame(self, request: "Request") -> Any:
        from starlette.responses import Response

        name = f"{request.path_params['host']}/{request.path_params['slot']}"
        view = self.dashboard.snapshot.slots.get(name)
        if view is None or view.image is None:
            return Response(status_code=404)
        return await respond_with_png(np.asarray(view.image), view.text)

    async def _episodes(self, request: "Request") -> Any:
        from starlette.concurrency import run_in_threadpool
        from starlette.responses import JSONResponse

        task = request.query_params.get("task")
        return JSONResponse(await run_in_threadpool(self._list, task))

    async def _episode(self, request: "Request") -> Any:
        from starlette.responses import JSONResponse

        traj = await self._load(request)
        if traj is None:
            return JSONResponse({"error": "there is no such episode"}, 404)
        decoded = [self.dashboard.policy.action(row) for row in traj.tokens]
        words = self.dashboard.vocabulary
        actions = [
            to_display_action(x, traj.text_at(t), traj.final, words)
            for t, x in enumerate(decoded)
        ]
        fields = ("task", "seed", "source", "reward", "truncated")
        body = {name: getattr(traj, name) for name in fields} | {
            "text": extract_instruction(traj.text),
            "actions": [
                describe_action(x, traj.text_at(t), words)
                for t, x in enumerate(actions)
            ],
            "places": [
                action_points(x, traj.text_at(t)) for t, x in enumerate(actions)
            ],
            "versions": traj.version.tolist(),
        }
        return JSONResponse(body)

    async def _screenshot(self, request: "Request") -> Any:
        from starlette.responses import Response

        traj = await self._load(request)
        t = request.path_params["t"]
        if traj is None or t > traj.length:
            return Response(status_code=404)
        image = traj.final if t == traj.length else traj.images[t]
        return await respond_with_png(image, traj.text_at(min(t, traj.length - 1)))

    async def _command(self, request: "Request") -> Any:
        from starlette.responses import JSONResponse

        try:
            body = await read_command(request)
            dashboard = self.dashboard
            command = parse_command(body, dashboard.run, dashboard.vocabulary)
            dashboard.commands.put(command)
        except (
            ArithmeticError,
            KeyError,
            TypeError,
            ValueError,
        ) as error:
            return JSONResponse({"error": str(error)[:200]}, 400)
        return JSONResponse({})

    async def _load(self, request: "Request") -> Any:
        from starlette.concurrency import run_in_threadpool

        kind = request.path_params["kind"]
        episode_id = request.path_params["id"]
        return await run_in_threadpool(self._read_episode, kind, episode_id)

    def _list(self, task: str | None) -> list[dict[str, Any]]:
        """Lists the latest stored episodes and the experience pool."""
        where, values = ("WHERE task = ?", (task,)) if task else ("", ())
        with self._store() as store:
            rows = store.database.query(
                "SELECT 'rollout', rollout, task, seed, reward, steps, 'self', v_max"
                f" FROM trajectory {where} ORDER BY rollout DESC LIMIT {LIST_LIMIT}",
                *values,
            )
            rows += store.database.query(
                "SELECT 'pool', id, task, -1, 1.0, steps, source, version"
                f" FROM experience {where} ORDER BY id DESC LIMIT {LIST_LIMIT}",
                *values,
            )
        names = ("kind", "id", "task", "seed", "reward", "steps", "source", "version")
        return [dict(zip(names, row, strict=True)) for row in rows]

    @functools.lru_cache(maxsize=8)  # noqa: B019 (lives as long as the process)
    def _read_episode(self, kind: str, episode_id: int) -> Any:
        table, key = (
            ("experience", "id") if kind == "pool" else ("trajectory", "rollout")
        )
        with self._store() as store:
            rows = store.database.query(
                f"SELECT path, sha256 FROM {table} WHERE {key} = ?", episode_id
            )
            if not rows or not rows[0][0]:
                return None
            try:
                return store.load(TrajectoryRef(episode_id, 0.0, 0, *rows[0]))
            except FileNotFoundError:
                return None

    def _store(self) -> Store:
        return Store(self.dashboard.run.out, self.dashboard.run.store)


def parse_command(
    body: object, run: RLRun, vocabulary: tuple[str, ...]
) -> dict[str, Any]:
    """Validates a UI command; raises KeyError, TypeError or ValueError if invalid."""
    if not isinstance(body, dict):
        raise ValueError("the command must be a JSON object")
    kind = body.get("do")
    if kind == "pause":
        task = body.get("task")
        paused = body.get("paused")
        if task not in run.envs.tasks or not isinstance(paused, bool):
            raise ValueError(f"no task {task!r} in this run")
        return {"do": "pause", "task": task, "paused": paused}
    if kind not in ("take", "release", "act") or not isinstance(body.get("slot"), str):
        raise ValueError("a command needs do (pause, take, release or act) and a slot")
    command = {"do": kind, "slot": body["slot"]}
    if kind == "act":
        if run.envs.elements:
            fields = body["action"]
            element = int(fields["element"])
            action = ElementAction(str(fields["kind"]), element)
            if "text" in fields:
                command["text"] = str(fields["text"])
            else:
                action = ElementAction(action.kind, element, int(fields["choice"]))
        else:
            action, _ = parse_action(body["action"], len(vocabulary))
        command |= {name: int(body[name]) for name in ("rollout", "t")}
        command["action"] = action
    return command


async def read_command(request: "Request") -> Any:
    """Returns a request's JSON; raises ValueError if it is invalid or too large."""
    if int(request.headers.get("content-length", 0)) > 10_000:
        raise ValueError("the request is too large")
    try:
        return await request.json()
    except RecursionError as error:
        raise ValueError("the request is nested too deeply") from error


async def respond_with_png(image: np.ndarray, text: str) -> Any:
    """Returns a response with an observation's screenshot, or else its wireframe."""
    from starlette.concurrency import run_in_threadpool
    from starlette.responses import Response

    def encode() -> bytes:
        from PIL import Image

        data = io.BytesIO()
        pixels = np.ascontiguousarray(to_display_image(image, text))
        Image.fromarray(pixels).save(data, "PNG", compress_level=1)
        return data.getvalue()

    return Response(await run_in_threadpool(encode), media_type="image/png")
