"""Load balancing and weight synchronization for the rollout workers.

`Router` does no I/O: its methods return the messages for the coordinator to send. A
request goes to the worker with the fewest in flight; ties go to the least recently
used, which will be free first. A dead worker's requests are rerouted. Requests are
idempotent: a repeated (rollout, t) gets the same response.
"""

from collections import OrderedDict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from jaxlab.rl.data_manager.schema import ModelVersion
from jaxlab.rl.protocol import Act, Acted

RequestId = tuple[int, int]
"""(rollout, t)"""
NO_WEIGHTS = -(2**31)
"""Below every version, including the negative ones of monitoring rollouts."""
_MAX_CACHED_RESPONSES = 4096
"""Each rollout's last response is kept for a repeated request, until `cancel`. This
bounds the memory of those that are never cancelled."""


@dataclass
class WorkerState:
    """The router's view of a rollout worker."""

    peer: bytes
    version: int = NO_WEIGHTS
    """Version of its current weights."""
    loading: int | None = None
    """Version that it is loading; None: it is not loading."""
    in_flight: dict[RequestId, Act] = field(default_factory=dict)
    last: int = 0
    """Sequence number of the last request dispatched to it."""

    @property
    def is_serving(self) -> bool:
        """Whether the worker can take requests now."""
        return self.loading is None and self.version > NO_WEIGHTS


class OutgoingMessage(NamedTuple):
    """A message for the coordinator to send."""

    peer: bytes
    kind: str
    body: Mapping[str, Any]


class Router:
    """Routes action requests to workers and rolls out new weights.

    `sync` "per_worker" updates one worker at a time while the others keep serving, as
    in DART. "all" updates all at once, which is the paper's baseline.
    """

    def __init__(self, sync: str = "per_worker") -> None:
        self.sync = sync
        self.workers: dict[str, WorkerState] = {}
        self.waiting: deque[tuple[RequestId, Act]] = deque()
        self.target: ModelVersion | None = None
        self._num_dispatched = 0
        self._requesters: dict[RequestId, bytes] = {}
        self._responses: OrderedDict[int, tuple[int, Acted]] = OrderedDict()

    def submit(self, peer: bytes, body: Act) -> list[OutgoingMessage]:
        """Handles an environment's request for an action."""
        key = (body["rollout"], body["t"])
        cached = self._responses.get(key[0])
        if cached is not None and cached[0] == key[1]:
            return [OutgoingMessage(peer, "acted", cached[1])]
        duplicate = key in self._requesters
        self._requesters[key] = peer  # reply to the latest address if it reconnected
        if duplicate:
            return []
        self.waiting.append((key, body))
        return self.dispatch()

    def complete(self, name: str, body: Acted) -> list[OutgoingMessage]:
        """Handles a worker's response."""
        key = (body["rollout"], body["t"])
        worker = self.workers.get(name)
        if worker is not None:
            worker.in_flight.pop(key, None)
        peer = self._requesters.pop(key, None)
        if peer is None:
            return []  # another worker was faster
        self._responses[key[0]] = (key[1], body)
        self._responses.move_to_end(key[0])
        while len(self._responses) > _MAX_CACHED_RESPONSES:
            self._responses.popitem(last=False)
        return [OutgoingMessage(peer, "acted", body), *self.dispatch()]

    def cancel(self, rollout: int) -> None:
        """Drops the requests and cached response of a finished or crashed rollout."""
        self._responses.pop(rollout, None)
        for key in [key for key in self._requesters if key[0] == rollout]:
            del self._requesters[key]
        self.waiting = deque(w for w in self.waiting if w[0][0] != rollout)

    def dispatch(self) -> list[OutgoingMessage]:
        """Sends waiting requests to workers whose weights are recent enough."""
        outgoing: list[OutgoingMessage] = []
        unassigned: deque[tuple[RequestId, Act]] = deque()
        for key, body in self.waiting:
            if key not in self._requesters:
                continue  # an overdue worker has answered it after all
            worker = self._pick_worker(body["least"])
            if worker is None:
                unassigned.append((key, body))
                continue
            worker.in_flight[key] = body
            worker.last = self._num_dispatched = self._num_dispatched + 1
            outgoing.append(OutgoingMessage(worker.peer, "act", body))
        self.waiting = unassigned
        return outgoing

    def _pick_worker(self, min_version: int) -> WorkerState | None:
        serving = [
            worker
            for worker in self.workers.values()
            if worker.is_serving and worker.version >= min_version
        ]
        # DART's released rollout service also routes by the fewest requests in flight.
        return min(serving, key=lambda w: (len(w.in_flight), w.last), default=None)

    def add_worker(self, name: str, peer: bytes) -> list[OutgoingMessage]:
        """Registers a new or restarted worker, which has no weights yet."""
        outgoing = self.remove_worker(name)
        self.workers[name] = WorkerState(peer)
        return outgoing + self._sync_weights()

    def remove_worker(self, name: str) -> list[OutgoingMessage]:
        """Removes a dead worker and reroutes its requests."""
        worker = self.workers.pop(name, None)
        if worker is None:
            return []
        rerouted = [x for x in worker.in_flight.items() if x[0] in self._requesters]
        # These have already waited once, so they go first, in their original order.
        self.waiting.extendleft(reversed(rerouted))
        return self._sync_weights() + self.dispatch()

    def on_loaded(self, name: str, version: int) -> list[OutgoingMessage]:
        """Records a worker's version after it tried to load weights."""
        worker = self.workers.get(name)
        if worker is None:
            return []
        worker.version = version
        worker.loading = None
        return self._sync_weights() + self.dispatch()

    def publish(self, version: ModelVersion) -> list[OutgoingMessage]:
        """Starts synchronizing the workers to a new version."""
        self.target = version
        return self._sync_weights()

    def _sync_weights(self) -> list[OutgoingMessage]:
        if self.target is None:
            return []
        outdated = [
            worker
            for worker in self.workers.values()
            if worker.version < self.target.version and worker.loading is None
        ]
        if self.sync == "per_worker":
            # One at a time, except workers without RL weights, which serve no training
            # rollouts and so may all load at once.
            new = [worker for worker in outdated if worker.version < 0]
            busy = any(
                w.loading is not None and w.version >= 0 for w in self.workers.values()
            )
            old = [worker for worker in outdated if worker.version >= 0]
            outdated = new + ([] if busy else old[:1])
        for worker in outdated:
            worker.loading = self.target.version
        body = self.target._asdict()
        return [OutgoingMessage(worker.peer, "load", body) for worker in outdated]

    def num_serving(self) -> int:
        """Returns the number of workers that can take requests now."""
        return sum(worker.is_serving for worker in self.workers.values())
