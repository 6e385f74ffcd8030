"""Shares an island's streams between its training loop and its I/O thread."""

import math
import threading
import time
from collections.abc import Callable, Collection

from jaxlab.islands.transport.messages import Ack, Chunk
from jaxlab.islands.transport.streams import Streams


class SharedStreams:
    """The methods of `Streams`, with a lock and the real clock."""

    def __init__(self, max_mbit: float, wake: Callable[[], None]) -> None:
        """`max_mbit` of 0 sets no limit; `wake` makes the I/O thread poll."""
        self._streams = Streams(max_mbit * 1e6 / 8 or math.inf)
        self._wake = wake
        self._lock = threading.Lock()

    def send(self, peer: str, data: bytes, replaces: bool = False) -> None:
        """See `Streams.send`."""
        with self._lock:
            self._streams.send(peer, data, time.monotonic(), replaces)
        self._wake()

    def take_messages(self) -> list[tuple[str, bytes]]:
        """See `Streams.take_messages`."""
        with self._lock:
            return self._streams.take_messages()

    def measure_room(self, peers: Collection[str], seconds: float) -> dict[str, int]:
        """See `Streams.measure_room`."""
        with self._lock:
            return self._streams.measure_room(peers, seconds)

    def count_bytes(self, peer: str) -> tuple[int, int]:
        """See `Streams.count_bytes`."""
        with self._lock:
            return self._streams.count_bytes(peer)

    def handle_packet(self, peer: str, packet: Chunk | Ack) -> None:
        """See `Streams.handle_packet`."""
        with self._lock:
            self._streams.handle_packet(peer, packet, time.monotonic())

    def next_packets(self, live: Collection[str]) -> list[tuple[str, Chunk | Ack]]:
        """See `Streams.next_packets`."""
        with self._lock:
            return self._streams.next_packets(live, time.monotonic())

    def measure_wait(self) -> float:
        """See `Streams.measure_wait`."""
        with self._lock:
            return self._streams.measure_wait(time.monotonic())
