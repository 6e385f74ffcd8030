"""Transfers a live island's full train state to a joining island."""

import collections
import io
import random
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass

from jaxlab.errors import UserError
from jaxlab.islands.membership.leases import Lease
from jaxlab.islands.transport.chunking import Buffers, Download, buffers_from_views
from jaxlab.islands.transport.matchmaking import PARTNER_TIMEOUT_S, RETRANSMIT_S
from jaxlab.islands.transport.messages import Fetch, Get, Here, Packet, Part, Soon
from jaxlab.system import logs

logger = logs.get_logger(__name__)

CACHE_TTL_S = 30.0
"""Time for which a serialized state is offered, and kept after its last use."""
MAX_STATE_BYTES = 2**37
MAX_ATTEMPTS = 3
"""Timeouts after which a receiver gives up on the only peer that it may ask."""

Outbox = list[tuple[str, Packet]]


@dataclass
class CachedState:
    """A serialized train state, with the times of its creation and last use."""

    data: Buffers
    created_at: float
    last_used: float
    requested_at: float = 0.0
    """A time before the state was read."""


class StateSender:
    """Serves this island's state, serializing it on demand in a separate thread."""

    def __init__(self) -> None:
        self.state: Callable[[], bytes] | None = None
        self._cache: dict[int, CachedState] = {}
        """The cached states, by random ID."""
        self._serializing = False

    def handle_fetch(self, now: float, since: float = 0.0) -> Packet | None:
        """Returns the answer to a peer's `Fetch`; None if this island shares no state.

        The answer is `Here` if a recently cached state was read no earlier than the
        time `since`. Otherwise the answer is `Soon`, and a thread serializes the state.
        """
        if self.state is None:
            return None
        for number, cached in self._cache.items():
            if now - cached.created_at < CACHE_TTL_S and cached.requested_at >= since:
                return Here(number, cached.data.size)
        if not self._serializing:
            self._serializing = True
            threading.Thread(
                target=self._serialize, args=(self.state, now), daemon=True
            ).start()
        return Soon()

    def read_chunk(self, number: int, index: int, now: float) -> bytes | None:
        """Returns a chunk of a cached state, or None if `number` is not its ID."""
        cached = self._cache.get(number)
        if cached is None:
            return None
        cached.last_used = now
        return cached.data.read_chunk(index)

    def tick(self, now: float) -> None:
        """Evicts the states that are no longer being downloaded."""
        if any(now - cached.last_used > CACHE_TTL_S for cached in self._cache.values()):
            items = self._cache.items()
            in_use = {k: v for k, v in items if now - v.last_used <= CACHE_TTL_S}
            self._cache = in_use

    def _serialize(self, state: Callable[[], bytes], requested_at: float) -> None:
        try:
            data = buffers_from_views([memoryview(state())])
            now = time.monotonic()
            entry = {random.getrandbits(62): CachedState(data, now, now, requested_at)}
            self._cache = {**self._cache, **entry}
        except Exception as error:  # the joining island will try another peer
            logger.warning(f"cannot send the state to a joining island: {error!r}")
        finally:
            self._serializing = False


class StateReceiver:
    """Downloads a state, trying one peer after another, the most advanced first.

    A peer that does not answer may be busy, so it is retried after the others.
    """

    def __init__(
        self,
        live_peers: Mapping[str, Lease],
        result: "Future[bytes | None]",
        deadline: float,
        now: float,
        only: str = "",
    ) -> None:
        """Picks a peer, or `only`. The caller may update `live_peers` in place."""
        self._only = only
        self._live_peers = live_peers
        self._attempts = collections.Counter[str]()
        self.result = result
        self._deadline = deadline
        self._try_next_peer(now)
        if not self._source:
            result.set_result(None)

    def tick(self, now: float) -> Outbox:
        """Returns the requests to send now."""
        if self.result.done():
            return []
        if now >= self._deadline or not self._source:
            self.result.set_exception(
                UserError(
                    f"no island sent its state (asked: {', '.join(self._attempts)}): "
                    "check that this host can reach them, and try again"
                )
            )
            return []
        if now - self._last_received > PARTNER_TIMEOUT_S:
            self._try_next_peer(now)
        if self._download is not None:
            indices = self._download.next_requests(now)
            return [(self._source, Get(self._number, i)) for i in indices]
        if now - self._last_request < RETRANSMIT_S:
            return []
        self._last_request = now
        return [(self._source, Fetch())] if self._source else []

    def handle_packet(self, name: str, packet: Packet, now: float) -> Outbox:
        """Handles a packet from the peer `name`, and returns the requests to send."""
        if name != self._source or self.result.done():
            return []
        if isinstance(packet, Soon | Here):
            self._last_received = now
        if isinstance(packet, Here) and self._download is None:
            if not 0 < packet.size <= MAX_STATE_BYTES:
                self._try_next_peer(now)
                return self.tick(now)
            self._number = packet.number
            self._memory = io.BytesIO()
            self._memory.seek(packet.size - 1)
            self._memory.write(b"\0")
            buffers = buffers_from_views([self._memory.getbuffer()])
            self._download = Download(buffers, now)
        if (
            isinstance(packet, Part)
            and self._download
            and packet.number == self._number
        ):
            if self._download.add_chunk(packet.index, packet.data, now):
                self._last_received = now
            if self._download.is_complete:
                self._download = None  # releases the view, so `getvalue` does not copy
                self.result.set_result(self._memory.getvalue())
                return []
        return self.tick(now)

    def _try_next_peer(self, now: float) -> None:
        sources = [lease for lease in self._live_peers.values() if lease.shares]
        if self._only:  # its lease may not show yet that it shares
            may_ask = self._attempts[self._only] < MAX_ATTEMPTS
            peers = self._live_peers.values()
            sources = [x for x in peers if x.name == self._only and may_ask]
        random.shuffle(sources)
        # Treat adjacent rounds as equal, to spread joining islands over the peers.
        sources.sort(key=lambda x: (self._attempts[x.name], -(x.round // 2)))
        self._source = sources[0].name if sources else ""
        self._attempts.update([self._source] if sources else [])
        self._last_received = now
        self._last_request = now - 2 * RETRANSMIT_S
        self._download: Download | None = None
        self._number = 0
        self._memory = io.BytesIO()
