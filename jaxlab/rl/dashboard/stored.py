"""The dashboard's routes for listing and replaying a run's stored episodes."""

import asyncio
import functools
from typing import TYPE_CHECKING, Any

from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.queries import BY_POLICY
from jaxlab.rl.data_manager.schema import TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.envs.elements import extract_instruction
from jaxlab.rl.envs.marks import BLANK_SHAPE
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.routes import respond, respond_with_png

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.routing import Route

LIST_LIMIT = 200


class StoredEpisodes:
    """The request handlers, each of which opens the store on a thread."""

    def __init__(self, run: RLRun, encoder: Encoder) -> None:
        self._open_store = functools.partial(Store, run.out, run.store)
        self._encoder = encoder

    def build_routes(self) -> list["Route"]:
        """Returns the routes."""
        from starlette.routing import Route

        return [
            Route("/episodes", self._list),
            Route("/episode/{kind}/{id:int}", self._describe),
            Route("/episode/{kind}/{id:int}/{t:int}", self._screenshot),
        ]

    def _list(self, request: "Request") -> "Response":
        """Lists the latest stored episodes and the experience pool."""
        with self._open_store() as store:
            rows = store.database.query(
                "SELECT 'rollout', rollout, task, reward, steps,"
                f" CASE WHEN {BY_POLICY} THEN 'self' ELSE 'human' END, v_max"
                f" FROM trajectory ORDER BY rollout DESC LIMIT {LIST_LIMIT}"
            )
            rows += store.database.query(
                "SELECT 'pool', id, task, 1.0, steps, source, version"
                f" FROM experience ORDER BY id DESC LIMIT {LIST_LIMIT}"
            )
        names = ("kind", "id", "task", "reward", "steps", "source", "version")
        return respond([dict(zip(names, row, strict=True)) for row in rows])

    def _describe(self, request: "Request") -> "Response":
        traj = self._load(request.path_params["kind"], request.path_params["id"])
        outputs = map(self._encoder.policy.action, traj.tokens)
        steps = [
            self._encoder.describe_output(output, traj.text_at(t), traj.final.shape)
            for t, output in enumerate(outputs)
        ]
        body: dict[str, Any] = {"text": extract_instruction(traj.text), "steps": steps}
        # Without a screenshot, nothing shows the page after the last action.
        body["has_end"] = traj.final.shape != BLANK_SHAPE
        fields = ("task", "seed", "source", "reward")
        return respond(body | {name: getattr(traj, name) for name in fields})

    async def _screenshot(self, request: "Request") -> "Response":
        kind, episode_id, t = map(request.path_params.get, ("kind", "id", "t"))
        traj = await asyncio.to_thread(self._load, kind, episode_id)
        if t is None or t > traj.length:
            raise UserError("the episode has no such step")
        image = traj.final if t == traj.length else traj.images[t]
        return await respond_with_png(image, traj.text_at(min(t, traj.length - 1)))

    @functools.lru_cache(maxsize=8)  # noqa: B019 (lives as long as the process)
    def _load(self, kind: str, episode_id: int) -> Trajectory:
        rows = "experience WHERE id" if kind == "pool" else "trajectory WHERE rollout"
        with self._open_store() as store:
            query = f"SELECT path, sha256 FROM {rows} = ? AND path IS NOT NULL"
            try:
                [(path, sha256)] = store.database.query(query, episode_id)
                return store.load(TrajectoryRef(episode_id, 0.0, 0, path, sha256))
            except FileNotFoundError, ValueError:
                raise UserError("the run no longer has this episode") from None
