"""Delivers messages to one peer once and in order, and measures the link meanwhile.

ZeroMQ drops packets when it reconnects, and does not report when a link is free. So the
messages form a stream of bytes whose chunks are acknowledged. After a silence, the
sender repeats from the first byte that was not. Its window keeps about half a second of
data on the link, so that other packets are not held up for longer.

Acknowledgements queue behind the data of the opposite direction, so the two directions'
rates are in the ratio of their windows. Both therefore use the larger window.
"""

import collections
import math
from typing import NamedTuple

from jaxlab.islands.transport.messages import CHUNK_BYTES, Ack, Chunk

TARGET_LATENCY_S = 0.5
"""The time for which the data of a full window keeps the link busy."""
MIN_WINDOW = 2**12
INITIAL_WINDOW = 2**14
MAX_WINDOW = 64 * CHUNK_BYTES
MIN_RETRY_S = 2.0
MAX_RETRY_S = 30.0
RATE_SAMPLES = 4
MIN_SAMPLE_BYTES = 512
"""A shorter message measures the round trip, but not the rate."""


class _Queued(NamedTuple):
    """A message that has not been acknowledged."""

    data: bytes
    end: int
    """The offset of its end in the stream."""
    queued_at: float
    acked_before: int
    """The bytes that had been acknowledged by then."""


class Sender:
    """The sending end of a stream.

    Attributes:
        acked: the offset up to which the stream has arrived, or was dropped.
    """

    def __init__(self) -> None:
        self.acked = 0
        self._round_trip = math.inf
        self._sent = 0
        self._queue: collections.deque[_Queued] = collections.deque()
        self._in_flight: collections.deque[tuple[int, float]] = collections.deque()
        """The end of each chunk in flight, and when it was sent."""
        self._window = float(INITIAL_WINDOW)
        self._peer_window = 0
        self._peer_window_at = -math.inf
        self._progress_at = 0.0
        self._retry_s = MIN_RETRY_S
        self._rates = collections.deque[float](maxlen=RATE_SAMPLES)

    @property
    def backlog(self) -> int:
        """The bytes that are queued or in flight."""
        return self._queue[-1].end - self.acked if self._queue else 0

    def measure_room(self, seconds: float) -> int:
        """Returns the bytes to queue now for the link to stay busy for `seconds`.

        As in TCP's BBR, the data in flight is held at the measured rate of delivery
        times the delay. More would only wait in a queue, and grow stale there.
        """
        if not self._rates:
            return 0
        in_flight = max(self._rates) * (seconds + self._round_trip)
        return math.ceil(in_flight) - self.backlog

    def enqueue(self, data: bytes, now: float) -> None:
        """Appends a message, which must not be empty."""
        end = self.acked + self.backlog + len(data)
        self._queue.append(_Queued(data, end, now, self.acked))

    def clear(self) -> None:
        """Drops the messages that have not been acknowledged; some may still arrive."""
        self.acked = self._sent = self.acked + self.backlog
        self._queue.clear()
        self._in_flight.clear()

    def next_chunk(self, now: float, limit: int = CHUNK_BYTES) -> Chunk | None:
        """Returns the chunk to send now, of up to `limit` bytes, if there is one."""
        if self._in_flight and now - self._progress_at > self._retry_s:
            self._sent = self.acked
            self._in_flight.clear()
            self._window = MIN_WINDOW
            self._retry_s = min(2 * self._retry_s, MAX_RETRY_S)
        message = next((x for x in self._queue if x.end > self._sent), None)
        window = self._window
        if now - self._peer_window_at < MIN_RETRY_S:
            window = max(window, self._peer_window)
        if message is None or self._sent - self.acked >= window:
            return None
        start = self._sent - (message.end - len(message.data))
        size = min(max(int(window) // 4, MIN_WINDOW), limit, CHUNK_BYTES)
        data = message.data[start : start + size]
        offset = self._sent
        self._sent += len(data)
        if not self._in_flight:
            self._progress_at = now
        self._in_flight.append((self._sent, now))
        is_last = self._sent == message.end
        return Chunk(self.acked, offset, is_last, int(self._window), data)

    def note_peer_window(self, window: int, now: float) -> None:
        """Takes the window in a chunk of the opposite direction."""
        self._peer_window = min(window, MAX_WINDOW)
        self._peer_window_at = now

    def handle_ack(self, ack: Ack, now: float) -> None:
        """Frees the acknowledged messages, and updates the window and the rate."""
        newly_acked = ack.offset - self.acked
        if not 0 < newly_acked <= self.backlog:
            return
        self.acked = ack.offset
        self._sent = max(self._sent, self.acked)
        self._progress_at = now
        sent_at = None
        while self._in_flight and self._in_flight[0][0] <= self.acked:
            _, sent_at = self._in_flight.popleft()
        if sent_at is not None:
            self._adapt_window(now - sent_at, newly_acked)
        while self._queue and self._queue[0].end <= self.acked:
            message = self._queue.popleft()
            if len(message.data) >= MIN_SAMPLE_BYTES or not self._rates:
                seconds = max(now - message.queued_at, 1e-6)
                self._rates.append((self.acked - message.acked_before) / seconds)

    def _adapt_window(self, latency: float, acked_bytes: int) -> None:
        self._round_trip = min(self._round_trip, latency)
        self._retry_s = min(MIN_RETRY_S + 4 * latency, MAX_RETRY_S)
        if latency > self._round_trip + TARGET_LATENCY_S:
            self._window = max(self._window - acked_bytes / 2, MIN_WINDOW)
        elif self._queue[-1].end > self._sent:  # the window has held data back
            self._window = min(self._window + acked_bytes / 2, MAX_WINDOW)


class Receiver:
    """The receiving end of a stream.

    Attributes:
        received: the offset up to which the stream has arrived, or was dropped.
    """

    def __init__(self) -> None:
        self.received = 0
        self._parts: list[bytes] = []

    def handle_chunk(self, chunk: Chunk) -> bytes | None:
        """Returns the message that a chunk completes. Answer with `Ack(received)`."""
        if chunk.start > self.received:  # the sender has dropped messages
            self.received = chunk.start
            self._parts = []
        # A repeated chunk may have other bounds than the first time.
        known = self.received - chunk.offset
        if not 0 <= known < len(chunk.data):
            return None
        self._parts.append(chunk.data[known:])
        self.received = chunk.offset + len(chunk.data)
        if not chunk.is_last:
            return None
        message = b"".join(self._parts)
        self._parts = []
        return message
