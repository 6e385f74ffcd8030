"""Runs streaming gossip in simulated time, with jaxlab's own planner and streams.

Only the sockets, the leases and the clock are simulated. Encoding takes no time.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any

from benchmarks.islands.support.wires import Wires
from jaxlab.islands.clock import ROOT, Progress
from jaxlab.islands.streaming import identity
from jaxlab.islands.streaming.arrays import Arrays, GossipArrays, Programs
from jaxlab.islands.streaming.gossiper import Gossiper
from jaxlab.islands.streaming.messages import decode_message
from jaxlab.islands.streaming.neighbors import choose_neighbors
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.planner import Planner
from jaxlab.islands.transport.streams import Streams

HEADER_BYTES = 230
"""What TCP, its acknowledgement and the encryption add to a packet."""
SEGMENT_FACTOR = 1.07
"""The same for each further segment of a long packet."""

_choose_neighbors = lru_cache(maxsize=256)(choose_neighbors)

TrainStep = Callable[[Arrays, int], Arrays]
"""Maps the parameters and the steps taken so far to the next parameters."""


@dataclass
class Island:
    """One incarnation of an island."""

    host: int
    peer: str
    params: Arrays
    train: TrainStep
    seconds: float
    """The duration of a step."""
    arrays: GossipArrays
    gossiper: Gossiper
    streams: Streams
    is_frozen: bool = False
    warnings: set[str] = field(default_factory=set)
    replaced: list[tuple[identity.History, identity.History]] = field(
        default_factory=list
    )
    """For each adoption, the histories of the old model and of the new one."""

    @property
    def planner(self) -> Planner:
        """The planner, with the clock and the statistics."""
        return self.gossiper.planner


class Group:
    """Islands on simulated links.

    Attributes:
        live: the running islands, by host.
        loss_rate: the probability that a packet is lost.
        cut: the hosts whose packets are all lost.
        hidden: pairs (a, b) of hosts, where a takes the lease of b to have expired.
    """

    def __init__(
        self, programs: Programs, wires: Wires, steps: int, seed: int, tuning: Tuning
    ) -> None:
        self.now = 0.0
        self.live: dict[int, Island] = {}
        self.loss_rate = 0.0
        self.cut: set[int] = set()
        self.hidden: set[tuple[int, int]] = set()
        self.random = random.Random(seed)
        self._programs = programs
        self._wires = wires
        self._steps = steps
        self._tuning = tuning
        self._order = itertools.count()
        self._events: list[tuple[float, int, Callable[[], Any]]] = []

    def start(
        self,
        host: int,
        params: Arrays,
        train: TrainStep,
        seconds: float,
        step: int = 0,
        inner_momentum: float = 0.0,
        root: str = ROOT,
        record: dict[str, Any] | None = None,
    ) -> Island:
        """Starts an island at `step`, in place of any that runs on its host.

        `root` and `record` identify its weights; see `identity.start_history`.
        """
        peer = f"i{host}/{self.random.getrandbits(32):08x}"
        arrays = GossipArrays(self._programs, params)
        start = Progress(peer, step, self._steps, {})
        progress, standing = identity.start_history(start, root, record or {})
        planner = Planner(peer, progress, arrays.sizes, self._tuning)
        planner.standing = standing
        gossiper = Gossiper(planner, arrays.run, inner_momentum)
        streams = Streams(clock=lambda: self.now)
        island = Island(host, peer, params, train, seconds, arrays, gossiper, streams)
        self.live[host] = island
        # Islands do not step in phase.
        self.at(self.now + seconds * self.random.random(), partial(self._step, island))
        return island

    def at(self, time: float, event: Callable[[], Any]) -> None:
        """Schedules an event."""
        heapq.heappush(self._events, (time, next(self._order), event))

    def run(self, until: float = float("inf")) -> Island | None:
        """Runs until a time, or until an island has finished; returns that island."""
        while self._events and self._events[0][0] <= until:
            self.now, _, event = heapq.heappop(self._events)
            event()
            for island in self.live.values():
                if island.planner.progress.step >= self._steps:
                    return island
        self.now = until
        return None

    def _list_visible(self, island: Island) -> dict[str, Island]:
        return {
            other.peer: other
            for other in self.live.values()
            if other is not island and (island.host, other.host) not in self.hidden
        }

    def _step(self, island: Island) -> None:
        if self.live.get(island.host) is not island:
            return
        seconds = island.seconds * self.random.uniform(0.98, 1.02)
        self.at(self.now + seconds, partial(self._step, island))
        if island.is_frozen:
            return
        step = island.planner.progress.step
        params = island.train(island.params, step)
        by_name = {f"i{x.host}": x.peer for x in self._list_visible(island).values()}
        slow = tuple(f"i{k}" for k, x in self.live.items() if x.planner.speed.is_slow)
        names = _choose_neighbors(f"i{island.host}", tuple(by_name), slow)
        neighbors = names.to_ids(by_name)
        messages = island.streams.take_messages()
        inbox: Any = [(peer, decode_message(data)) for peer, data in messages]
        room = island.streams.measure_room(by_name.values(), island.seconds)
        budget = 2 * island.arrays.sizes.fragments
        plan = island.gossiper.plan(step + 1, neighbors, inbox, room, budget)
        island.warnings.update(plan.warnings)
        if plan.replaced:
            island.replaced.append(plan.replaced)
        island.params, outgoing = island.gossiper.run(plan, params)
        for peer, encode, replaces in outgoing:
            island.streams.send(peer, encode(), replaces)
        self._flush(island)

    def _flush(self, island: Island) -> None:
        visible = self._list_visible(island)
        for peer, packet in island.streams.next_packets(visible):
            if peer in visible:
                size = int(SEGMENT_FACTOR * len(getattr(packet, "data", b"")))
                size += HEADER_BYTES
                forward = partial(self._forward, island, visible[peer], packet, size)
                self.at(self._wires.upload(island.host, size, self.now), forward)

    def _forward(self, source: Island, target: Island, packet: Any, size: int) -> None:
        is_cut = self.cut & {source.host, target.host}
        if not is_cut and self.random.random() >= self.loss_rate:
            time = self._wires.download(source.host, target.host, size, self.now)
            self.at(time, partial(self._deliver, source, target, packet))

    def _deliver(self, source: Island, target: Island, packet: Any) -> None:
        is_running = self.live.get(target.host) is target and not target.is_frozen
        if is_running and source.peer in self._list_visible(target):
            target.streams.handle_packet(source.peer, packet)
            self._flush(target)
