"""Tells a supervisor of this process's saves, in a file beside its status file.

The checkpoint writer reports, and the supervisor's agent reads. The file is written
again with each sign of progress, so its age shows whether a save is moving.
"""

import contextlib
import json
import os
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TypedDict

from jaxlab.system.files import write_bytes

STATUS_FILE_ENV = "JAXLAB_HEALTH_BOARD"
"""Environment variable that holds the path of a worker's status file."""
SUFFIX = ".saves"
MAX_STALL_S = 600.0
"""Seconds without progress after which a save no longer counts as moving."""
MAX_PEER_WAIT_S = 3.0
"""The same while it waits for other processes, which report their own progress."""

_counts: Counter[str] = Counter()
_lock = threading.Lock()


class Saves(TypedDict):
    """The saves of a rank's program, since its launch."""

    started: int
    ended: int
    """Those that were committed, or have failed."""
    committed: int
    is_moving: bool
    """Whether a pending one has lately made progress."""


def report(**changes: int) -> None:
    """Adds to the counts of `Saves`; without any, it reports only progress."""
    if (status_file := os.environ.get(STATUS_FILE_ENV)) is None:
        return
    with _lock, contextlib.suppress(OSError):  # a report must not fail a save
        _counts.update(changes)
        text = json.dumps(_counts)
        write_bytes(Path(status_file + SUFFIX), text.encode(), sync=False)


@contextlib.contextmanager
def wait_for_peers() -> Iterator[None]:
    """Marks a block in which a save can do nothing without another process."""
    report(waiting=1)
    try:
        yield
    finally:
        report(waiting=-1)


def read_saves(status_file: Path) -> Saves | None:
    """Returns a rank's report; None if it has made none."""
    path = Path(f"{status_file}{SUFFIX}")
    try:
        counts = Counter(json.loads(path.read_bytes()))
        age = time.time() - path.stat().st_mtime
    except OSError, ValueError:
        return None
    pending = counts["started"] - counts["ended"]
    limit = MAX_STALL_S if pending > counts["waiting"] else MAX_PEER_WAIT_S
    return Saves(
        started=counts["started"],
        ended=counts["ended"],
        committed=counts["committed"],
        is_moving=pending > 0 and age < limit,
    )
