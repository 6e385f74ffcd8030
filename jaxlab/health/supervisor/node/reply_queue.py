"""Carries the replies of an agent's background threads to its main loop."""

import contextlib
import queue
import socket
from collections.abc import Mapping

Reply = tuple[str, Mapping[str, object]]
"""A message's kind and body."""


class ReplyQueue:
    """A queue with a file descriptor, so that no reply waits for the next poll."""

    def __init__(self) -> None:
        self._replies = queue.SimpleQueue[Reply]()
        self._receiver, self._sender = socket.socketpair()
        self._receiver.setblocking(False)
        self._sender.setblocking(False)

    def fileno(self) -> int:
        """Returns a descriptor that is readable once there is a reply."""
        return self._receiver.fileno()

    def put(self, reply: Reply) -> None:
        """Adds a reply, from any thread."""
        self._replies.put(reply)
        with contextlib.suppress(OSError):  # it is readable already, or closed
            self._sender.send(b".")

    def pop_all(self) -> list[Reply]:
        """Removes and returns the replies."""
        with contextlib.suppress(BlockingIOError):
            self._receiver.recv(4096)
        return [self._replies.get() for _ in range(self._replies.qsize())]

    def close(self) -> None:
        """Closes the descriptors."""
        self._receiver.close()
        self._sender.close()
