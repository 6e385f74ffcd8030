"""A rank's declared pauses, in a JSON file beside its status file.

The rank times its pauses itself, because many are too short for its agent to see.
"""

import contextlib
import json
import math
import re
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from jaxlab.health.messages import Pauses
from jaxlab.system.files import write_bytes

PAUSES_SUFFIX = ".pauses"
"""Appended to the path of a status file, names this file."""
NUM_LENGTHS = 5
"""Number of lengths that are kept for a phase, until the supervisor has read them."""
MAX_NAMES = 32
"""Number of names whose lengths are kept, since every report carries them."""
MAX_NAME_LENGTH = 60
LAUNCH_PERIOD_S = 1.0
"""Minimum seconds between two writes that only count launches."""


class PauseWriter:
    """Writes the pause file of this process; all methods are thread-safe."""

    def __init__(self, status_path: Path) -> None:
        self._path = Path(f"{status_path}{PAUSES_SUFFIX}")
        self._lock = threading.RLock()
        self._open_names: list[str] = []
        self._pauses = Pauses(name="", launches=0, lengths={}, has_saved=False)
        self._pauses["counts_from_zero"] = False
        self._written_at = -math.inf

    @contextlib.contextmanager
    def record(self, name: str) -> Iterator[None]:
        """Records a block as a pause; names that differ only in numbers are one."""
        name = re.sub(r"\d+", "N", name)[:MAX_NAME_LENGTH]
        start = time.monotonic()
        with self._lock:
            self._open_names.append(name)
            self._write()
        try:
            yield
        finally:
            with self._lock:
                self._open_names.remove(name)
                # A saver may declare its pause again, inside the loop's own.
                if name not in self._open_names:
                    self._add_length(name, time.monotonic() - start)
                self._write()

    def count_launch(self) -> None:
        """Records that the current pause has launched a computation."""
        with self._lock:
            self._pauses["launches"] += 1
            if time.monotonic() - self._written_at >= LAUNCH_PERIOD_S:
                self._write()

    def set(
        self, flag: Literal["has_saved", "counts_from_zero", "is_busy"], value: bool
    ) -> None:
        """Sets a flag of `Pauses`, and writes it if it has changed."""
        if value != self._pauses.get(flag, False):
            with self._lock:
                self._pauses[flag] = value
                self._write()

    def _add_length(self, name: str, seconds: float) -> None:
        by_name = self._pauses["lengths"]
        by_name[name] = [*by_name.pop(name, []), round(seconds, 3)][-NUM_LENGTHS:]
        if len(by_name) > MAX_NAMES:
            del by_name[next(iter(by_name))]  # the least recent

    def _write(self) -> None:
        self._pauses["name"] = self._open_names[-1] if self._open_names else ""
        self._written_at = time.monotonic()
        with contextlib.suppress(OSError):  # a full disk must not fail the program
            write_bytes(self._path, json.dumps(self._pauses).encode(), sync=False)


def read_pauses(status_path: Path) -> Pauses | None:
    """Reads the pause file of a rank; returns None if it has written none."""
    with contextlib.suppress(OSError, ValueError):
        return json.loads(Path(f"{status_path}{PAUSES_SUFFIX}").read_bytes())
    return None
