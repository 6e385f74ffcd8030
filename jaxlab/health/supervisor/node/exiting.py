"""Follows killed workers until they are gone, without blocking their agent.

A process frees its GPU only at the end of its exit, which the driver can delay.
"""

import contextlib
import subprocess
import time
from collections.abc import Iterable

import psutil

POLL_S = 0.005


class ExitingProcesses:
    """The processes of killed workers that have not exited yet."""

    def __init__(self) -> None:
        self._workers: list[subprocess.Popen] = []
        self._descendants: list[psutil.Process] = []

    def add(self, worker: subprocess.Popen, descendants: Iterable[int]) -> None:
        """Follows a worker and the pids of its descendants, which are to be killed."""
        self._workers.append(worker)
        for pid in descendants:
            with contextlib.suppress(psutil.Error):
                self._descendants.append(psutil.Process(pid))

    def poll(self) -> bool:
        """Returns whether any process is left."""
        self._workers = [x for x in self._workers if x.poll() is None]
        self._descendants = [x for x in self._descendants if _is_exiting(x)]
        return bool(self._workers or self._descendants)

    def wait(self, seconds: float) -> None:
        """Waits up to `seconds` until no process is left."""
        deadline = time.monotonic() + seconds
        while self.poll() and time.monotonic() < deadline:
            time.sleep(POLL_S)


def _is_exiting(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.Error):
        # A zombie holds nothing, unless only its first thread has exited.
        is_zombie = process.status() == psutil.STATUS_ZOMBIE
        return process.is_running() and (not is_zombie or process.num_threads() > 1)
    return False
