"""Buffers a worker's output, so that a stalled file server blocks no process."""

import contextlib
import os
import threading
from pathlib import Path

from jaxlab.health.supervisor.diagnostics.log_errors import TAIL_BYTES

BUFFER_BYTES = 2**26
"""The backlog beyond which `write` waits for the file, and `read` skips output."""


class WorkerLog:
    """A log file that only a background thread touches; errors lose its contents."""

    def __init__(self, path: Path, is_displayed: bool) -> None:
        """Appends to the file; output is kept for `read` only if it `is_displayed`."""
        self.path = path
        self.size = 0
        """The bytes of output so far."""
        self.tail = b""
        """The last `TAIL_BYTES` of them."""
        self._is_displayed = is_displayed
        self._unread = bytearray()
        self._unwritten = bytearray()
        self._is_open = False
        self._is_closed = False
        self._changed = threading.Condition()
        threading.Thread(target=self._write_file, daemon=True).start()

    def write(self, data: bytes) -> None:
        """Appends output."""
        with self._changed:
            self._changed.wait_for(lambda: len(self._unwritten) < BUFFER_BYTES)
            self.size += len(data)
            self.tail = (self.tail + data)[-TAIL_BYTES:]
            self._unwritten += data
            if self._is_displayed:
                self._unread += data
                del self._unread[:-BUFFER_BYTES]
            self._changed.notify_all()

    def read(self, size: int = BUFFER_BYTES) -> bytes:
        """Returns up to `size` bytes of the output that is yet to be displayed."""
        with self._changed:
            data = bytes(self._unread[:size])
            del self._unread[:size]
        return data

    def has_unread(self) -> bool:
        """Returns whether `read` would return anything."""
        return bool(self._unread)

    def flush(self, seconds: float) -> bool:
        """Waits up to `seconds` until the file has all output; returns if it has."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self._is_open and not self._unwritten, seconds
            )

    def close(self) -> None:
        """Marks the end of the output, after which the thread closes the file."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _write_file(self) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        try:
            descriptor = os.open(self.path, flags, 0o666)
        except OSError:  # as on a full disk
            descriptor = os.open(os.devnull, os.O_WRONLY)
        self._is_open = True
        data = b""
        while data := self._take_next(len(data)):
            with contextlib.suppress(OSError):
                os.write(descriptor, data)
        with contextlib.suppress(OSError):
            os.close(descriptor)

    def _take_next(self, written: int) -> bytes:
        """Drops the `written` bytes, and waits for more; returns b"" at the end."""
        with self._changed:
            del self._unwritten[:written]
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._unwritten or self._is_closed)
            return bytes(self._unwritten)
