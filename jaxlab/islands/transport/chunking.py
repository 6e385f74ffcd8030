"""Transfers large payloads in chunks that the receiver pulls with a sliding window.

Neither end holds more than one copy, a link queues at most half a second of data, and
control messages do not wait behind hundreds of megabytes.
"""

import bisect
import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

CHUNK_BYTES = 2**18
"""Chunk size; the last chunk of a payload may be shorter."""
TARGET_LATENCY_S = 0.5
"""Chunk latency above which the window shrinks."""
_INITIAL_WINDOW = 4.0
_MIN_WINDOW = 2
_WINDOW_STEP = 0.5
"""Each chunk grows the window by this much if it was fast, or else shrinks it."""
MAX_WINDOW = 64
"""Maximum number of outstanding chunk requests."""
RETRY_AFTER_S = 2.0
"""Time without any chunk after which outstanding requests are repeated."""


class Buffers(NamedTuple):
    """Several memory regions, addressed as one contiguous byte range."""

    views: tuple[memoryview, ...]
    ends: tuple[int, ...]
    """Cumulative end offset of each view."""

    @property
    def size(self) -> int:
        """Total size in bytes."""
        return self.ends[-1] if self.ends else 0

    @property
    def num_chunks(self) -> int:
        """Number of chunks."""
        return -(-self.size // CHUNK_BYTES)

    def read_chunk(self, index: int) -> bytes:
        """Returns a copy of a chunk; empty if `index` is out of range."""
        return b"".join(self._chunk_views(index))

    def write_chunk(self, index: int, data: bytes) -> bool:
        """Writes a chunk in place; returns False if its index or length is wrong."""
        pieces = list(self._chunk_views(index))
        if not pieces or sum(map(len, pieces)) != len(data):
            return False
        offset = 0
        for piece in pieces:
            piece[:] = memoryview(data)[offset : offset + len(piece)]
            offset += len(piece)
        return True

    def _chunk_views(self, index: int) -> Iterator[memoryview]:
        start = index * CHUNK_BYTES
        stop = min(start + CHUNK_BYTES, self.size)
        if not 0 <= start < stop:
            return
        view_index = bisect.bisect_right(self.ends, start)
        while start < stop:
            view = self.views[view_index]
            view_start = self.ends[view_index] - len(view)
            piece = view[start - view_start : stop - view_start]
            yield piece
            start += len(piece)
            view_index += 1


def buffers_from_arrays(arrays: Sequence[np.ndarray]) -> Buffers:
    """Returns the bytes of arrays of any dtype, in C order."""
    flat = (np.ascontiguousarray(x).reshape(-1).view(np.uint8) for x in arrays)
    return buffers_from_views([x.data for x in flat])


def buffers_from_views(views: Sequence[memoryview]) -> Buffers:
    """Concatenates byte views without copying."""
    views = [view for view in views if len(view)]
    return Buffers(tuple(views), tuple(itertools.accumulate(map(len, views))))


class Download:
    """Tracks which chunks of a payload have arrived and which to request next."""

    def __init__(self, buffers: Buffers, now: float) -> None:
        self.buffers = buffers
        self.started_at = self.last_activity = now
        self._next_index = 0
        self._requested_at = dict[int, float]()
        self._window = _INITIAL_WINDOW

    @property
    def is_complete(self) -> bool:
        """Whether all chunks have arrived."""
        return self._next_index == self.buffers.num_chunks and not self._requested_at

    def next_requests(self, now: float) -> list[int]:
        """Returns the indices of the chunks to request now."""
        lost: list[int] = []
        if self._requested_at and now - self.last_activity > RETRY_AFTER_S:
            lost = list(self._requested_at)
            self.last_activity = now
        free_slots = int(self._window) - len(self._requested_at)
        stop = min(self._next_index + max(free_slots, 0), self.buffers.num_chunks)
        new = range(self._next_index, stop)
        self._next_index = max(self._next_index, new.stop)
        self._requested_at.update(dict.fromkeys([*lost, *new], now))
        return [*lost, *new]

    def add_chunk(self, index: int, data: bytes, now: float) -> bool:
        """Stores a chunk; returns False if it is unrequested or of the wrong size."""
        if index not in self._requested_at or not self.buffers.write_chunk(index, data):
            return False
        is_fast = now - self._requested_at.pop(index) < TARGET_LATENCY_S
        window = self._window + (_WINDOW_STEP if is_fast else -_WINDOW_STEP)
        self._window = min(max(window, _MIN_WINDOW), MAX_WINDOW)
        self.last_activity = now
        return True
