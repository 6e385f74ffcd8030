"""Files for logs, which keep what they cannot store yet, and store it later.

A bucket's objects cannot grow, so there a thread uploads the new bytes.
"""

import io
import threading
import time
from collections.abc import Callable

from jaxlab.storage.clients import StorageError
from jaxlab.storage.locks import LockLostError, check_lock
from jaxlab.storage.paths import BucketPath
from jaxlab.system import logs

logger = logs.get_logger(__name__)

MIN_SECONDS = 10.0
"""Lower bound of the time between uploads, which is a twentieth of the stream's age."""
MAX_SECONDS = 300.0
"""Upper bound of the time between uploads."""


class AppendFile:
    """A local file that outlasts a full disk: what `flush` cannot write stays pending.

    `file` must be unbuffered, so that the number of written bytes is known.
    """

    def __init__(self, file: io.FileIO) -> None:
        self._file = file
        self._pending = bytearray()
        self._is_delayed = False

    def write(self, data: bytes | str) -> None:
        """Appends to the pending bytes."""
        self._pending += data.encode() if isinstance(data, str) else data

    def flush(self) -> None:
        """Writes the pending bytes if it can, and warns when that starts to fail."""
        try:
            self._write_pending()
        except OSError as error:
            if not self._is_delayed:
                logger.warning(f"warning: {self._file.name} is delayed: {error}")
        self._is_delayed = bool(self._pending)

    def close(self) -> None:
        """Writes the rest, or raises OSError."""
        with self._file:
            self._write_pending()

    def _write_pending(self) -> None:
        while self._pending:
            del self._pending[: self._file.write(self._pending)]


class AppendStream:
    """A binary file whose `write` never waits for the network.

    A thread passes the new bytes to `upload`. If that fails, it passes them again next
    time, with whatever has been written since.
    """

    closed = False

    def __init__(self, folder: BucketPath, upload: Callable[[bytes], None]) -> None:
        self._folder = folder
        self._upload = upload
        self._pending: list[bytes] = []
        self._uploading = threading.Lock()
        self._stop = threading.Event()
        threading.Thread(target=self._run, name="upload", daemon=True).start()

    def write(self, data: bytes | str) -> None:
        """Appends; raises LockLostError if the folder is now another job's."""
        check_lock(self._folder, renew=False)
        self._pending.append(data.encode() if isinstance(data, str) else data)

    def flush(self) -> None:
        """Does nothing; see `sync`."""

    def sync(self) -> None:
        """Uploads everything written so far; may be called from any thread."""
        with self._uploading:
            if count := len(self._pending):
                self._upload(b"".join(self._pending[:count]))
                del self._pending[:count]

    def close(self) -> None:
        """Stops the thread and uploads the rest."""
        self.closed = True
        self._stop.set()
        self.sync()

    def _run(self) -> None:
        start = time.monotonic()
        delay = MIN_SECONDS
        while not self._stop.wait(delay):
            try:
                self.sync()
            except LockLostError:
                return
            except StorageError as error:
                logger.warning(f"warning: the upload of metrics is delayed: {error}")
            delay = min(max((time.monotonic() - start) / 20, MIN_SECONDS), MAX_SECONDS)
