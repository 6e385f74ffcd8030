"""An island's streams to all its peers, under one limit on the upload rate."""

import collections
import math
import threading
import time
from collections.abc import Callable, Collection

from jaxlab.islands.transport.messages import CHUNK_BYTES, Ack, Chunk
from jaxlab.islands.transport.stream import Receiver, Sender

BURST_S = 0.05
"""The upload limit lets an idle island save up this many seconds of its rate for a
burst. A chunk is also sized to take at most about this long at that rate."""
PACKET_BYTES = 320
"""An allowance for the headers of a chunk, and for its acknowledgement."""
WIRE_FACTOR = 1.08
"""An allowance for TCP's headers and acknowledgements."""


class Streams:
    """Sends and receives messages by peer ID, without sockets; thread-safe."""

    def __init__(
        self,
        max_rate: float = math.inf,
        clock: Callable[[], float] = time.monotonic,
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        """`max_rate` is in bytes per second; `wake` is called for each new message."""
        self._clock = clock
        self._wake = wake
        self._lock = threading.Lock()
        self._max_rate = max_rate
        self._free_at = -math.inf
        """The time from which the limit allows the next chunk."""
        self._senders = collections.defaultdict[str, Sender](Sender)
        self._receivers = collections.defaultdict[str, Receiver](Receiver)
        self._to_acknowledge: set[str] = set()
        self._served_at: dict[str, float] = {}
        self._inbox: list[tuple[str, bytes]] = []

    def send(self, peer: str, data: bytes, replaces: bool = False) -> None:
        """Queues a message; with `replaces`, in place of all that are still queued."""
        with self._lock:
            if replaces:
                self._senders[peer].clear()
            self._senders[peer].enqueue(data, self._clock())
        self._wake()

    def take_messages(self) -> list[tuple[str, bytes]]:
        """Returns the messages that have arrived since the last call, with senders."""
        with self._lock:
            messages = self._inbox
            self._inbox = []
            return messages

    def measure_room(self, peers: Collection[str], seconds: float) -> dict[str, int]:
        """Returns for each peer the bytes that keep its link busy for `seconds`."""
        with self._lock:
            return {peer: self._senders[peer].measure_room(seconds) for peer in peers}

    def count_bytes(self, peer: str) -> tuple[int, int]:
        """Returns the bytes sent to a peer, and those received from it."""
        with self._lock:
            return self._senders[peer].acked, self._receivers[peer].received

    def handle_packet(self, peer: str, packet: Chunk | Ack) -> None:
        """Handles a packet from a peer."""
        with self._lock:
            now = self._clock()
            if isinstance(packet, Ack):
                return self._senders[peer].handle_ack(packet, now)
            self._to_acknowledge.add(peer)
            self._senders[peer].note_peer_window(packet.window, now)
            if (message := self._receivers[peer].handle_chunk(packet)) is not None:
                self._inbox.append((peer, message))

    def next_packets(self, live: Collection[str]) -> list[tuple[str, Chunk | Ack]]:
        """Returns the packets to send now to the peers in `live`."""
        with self._lock:
            return self._take_packets(live, self._clock())

    def _take_packets(
        self, live: Collection[str], now: float
    ) -> list[tuple[str, Chunk | Ack]]:
        packets: list[tuple[str, Chunk | Ack]] = [
            (peer, Ack(self._receivers[peer].received))
            for peer in sorted(self._to_acknowledge)
        ]
        self._to_acknowledge.clear()
        limit = int(min(max(self._max_rate * BURST_S, 2**12), CHUNK_BYTES))
        waiting = [peer for peer in self._senders if peer in live]
        while waiting and self._free_at <= now:
            peer = min(waiting, key=lambda x: self._served_at.get(x, -math.inf))
            chunk = self._senders[peer].next_chunk(now, limit)
            if chunk is None:
                waiting.remove(peer)
                continue
            packets.append((peer, chunk))
            seconds = (WIRE_FACTOR * len(chunk.data) + PACKET_BYTES) / self._max_rate
            self._free_at = max(self._free_at, now - BURST_S) + seconds
            self._served_at[peer] = self._free_at
        return packets

    def measure_wait(self) -> float:
        """Returns the seconds until the limit allows a chunk; infinite if it does."""
        wait = self._free_at - self._clock()
        return wait if wait > 0 else math.inf
