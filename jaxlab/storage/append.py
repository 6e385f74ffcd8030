"""Appending in a bucket, whose objects cannot grow: buffer, and upload in a thread."""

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
