"""The send and receive buffers of one exchange."""

import hashlib
import struct
from collections.abc import Callable
from concurrent.futures import Future

import numpy as np

from jaxlab.islands.clock import Progress
from jaxlab.islands.peers import Message
from jaxlab.islands.transport import chunking
from jaxlab.islands.transport.chunking import Buffers, Download
from jaxlab.islands.transport.messages import Get

HEADER = struct.Struct("<qd32s")
"""Precedes the arrays: round, weight, and a hash of their dtypes and shapes."""


class Transfer:
    """An offered message, and the buffers that receive the partner's."""

    def __init__(self, message: Message, fresh: Callable[[], Message] | None) -> None:
        self.message = message
        self.fresh = fresh
        self.result: Future[Message | None] = Future()
        self.pair: tuple[int, int] = (0, 0)
        """IDs of the own and the partner's offer that the buffers belong to."""
        self.outgoing: Buffers | None = None
        """The serialized message, once it has been built."""
        self.download: Download | None = None
        """Download of the partner's message."""
        self.early_requests: dict[Get, str] = {}
        """Senders of the chunk requests that arrived before the message was built."""
        self.partner_progress: Progress | None = None

    def start(self, message: Message, now: float) -> None:
        """Serves `message`, and allocates receive buffers of the same layout."""
        self.message = message
        layout = repr([(x.dtype.name, x.shape) for x in message.arrays]).encode()
        self._layout = hashlib.sha256(layout).digest()
        header = HEADER.pack(message.round, message.weight, self._layout)
        self.outgoing = _concatenate(header, message.arrays)
        self._header = bytearray(HEADER.size)
        self._arrays = tuple(np.empty(x.shape, x.dtype) for x in message.arrays)
        self.download = Download(_concatenate(self._header, self._arrays), now)

    def matches_layout(self, first_chunk: bytes) -> bool:
        """Returns whether the partner's first chunk announces the same array layout."""
        return first_chunk[: HEADER.size].endswith(self._layout)

    def partner_message(self) -> Message:
        """Returns the partner's message once it is complete."""
        outer_round, weight, _ = HEADER.unpack(self._header)
        fragment = self.message.fragment
        progress = self.partner_progress
        return Message(outer_round, fragment, weight, self._arrays, progress)


def _concatenate(header: bytes | bytearray, arrays: tuple[np.ndarray, ...]) -> Buffers:
    views = chunking.buffers_from_arrays(arrays).views
    return chunking.buffers_from_views([memoryview(header), *views])
