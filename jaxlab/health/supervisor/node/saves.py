"""Recognizes a save in any program, by the bytes that it sends to storage.

Storage is a file, or a server at a fixed port, such as a bucket's. Pipes, shared memory
and the connections of collectives, whose ports the kernel assigns, do not count. Nor
does a download, in which a process writes what it has just received.

Saves with short gaps count as one. So a program that ignores SIGTERM and saves every
few seconds delays a stop for the whole grace period.
"""

import contextlib
import math
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

import psutil

from jaxlab.health.protocol import CHECKPOINT_GRACE_S
from jaxlab.health.supervisor.diagnostics.transfers import list_sockets, read_io
from jaxlab.system.process import read_state

SAMPLE_PERIOD_S = 0.5
MIN_BYTES = 2**16
"""Bytes in one sample that count as a save; logs and metrics stay below it."""
LULL_S = 2.0
"""Seconds without a write that end a save. A restart may be delayed by as much."""
EXPECTED_LULL_S = 15.0
"""Replaces `LULL_S` if a save is expected, to cover its barriers and its commit."""
DOWNLOAD_BUFFER_S = 15.0
"""Seconds for which a download may hold received bytes before it writes them."""


class _Counters(NamedTuple):
    """The bytes of a process's writes."""

    written: int = 0
    """To any descriptor."""
    dirtied: int = 0
    """To the page cache, in whole pages; some file systems do not count them."""
    offsets: Mapping[str, int] = {}
    """The position in each file that is open for writing."""


class SaveTracker:
    """Follows one worker's writes; `sample` must be called every `SAMPLE_PERIOD_S`."""

    def __init__(self) -> None:
        self.has_written = False
        """Whether the worker has stored anything, even a log."""
        self.has_saved = False
        """Whether it has completed a save. A file that stays open is a log."""
        self._unclosed: set[str] = set()  # the files that the current save has written
        self._counters: dict[int, _Counters] = {}
        self._began_at = -math.inf
        self._wrote_at = -math.inf
        self._buffered = 0.0  # bytes that it has received lately, and not written

    def sample(
        self,
        pids: Collection[int],
        uploads: Mapping[int, int],
        now: float,
        downloads: Mapping[int, int] | None = None,
    ) -> None:
        """Reads its processes' counters.

        Args:
            pids: the worker's processes.
            uploads: the change of `read_uploads` since the last sample.
            now: the time in seconds.
            downloads: the change of `read_downloads`, if downloads are to be excluded.
        """
        stored = 0
        growth: dict[str, int] = {}
        is_flushing = False
        is_ongoing = now - self._wrote_at < LULL_S
        self._buffered *= math.exp(-SAMPLE_PERIOD_S / DOWNLOAD_BUFFER_S)
        counters = {}
        for pid in pids:
            with contextlib.suppress(OSError, ValueError, KeyError):  # it has exited
                before = self._counters.get(pid, _Counters())
                counters[pid] = _read_counters(pid, before, is_ongoing)
                growth |= _measure_growth(before, counters[pid])
                stored += _count_stored(before, counters[pid])
                stored += _count_traffic(pid, uploads)
                self._buffered += _count_traffic(pid, downloads or {})
                is_flushing |= is_ongoing and _is_flushing(pid)
        self._counters = counters
        self.has_written |= stored > 0
        is_download = stored <= 2 * self._buffered
        self._buffered = max(self._buffered - stored, 0.0)
        if is_flushing or (stored >= MIN_BYTES and not is_download):
            self._began_at = self._began_at if is_ongoing else now
            self._wrote_at = now
            self._unclosed |= {path for path, x in growth.items() if x >= MIN_BYTES}
            self.has_saved |= stored - sum(growth.values()) >= MIN_BYTES
        elif not is_ongoing:
            self._unclosed = set()
        if counters:  # a process that dies closes its logs too
            self.has_saved |= not self._unclosed <= growth.keys()

    def is_saving(self, now: float, is_expected: bool) -> bool:
        """Returns whether a save is in progress.

        Args:
            now: the time in seconds.
            is_expected: whether the program is in a declared checkpoint or is ending,
                in which case a save may have longer gaps.
        """
        lull = now - self._wrote_at
        if is_expected:
            return lull < EXPECTED_LULL_S
        # A program that always writes, as to a cache of its data, is not saving.
        return lull < LULL_S and now - self._began_at < CHECKPOINT_GRACE_S


def list_sessions() -> dict[int, list[int]]:
    """Returns this host's pids by session; every worker leads one."""
    sessions: dict[int, list[int]] = {}
    for pid in psutil.pids():
        with contextlib.suppress(OSError):  # it has just exited
            sessions.setdefault(os.getsid(pid), []).append(pid)
    return sessions


def _count_traffic(pid: int, traffic: Mapping[int, int]) -> int:
    """Sums a process's part of the host's `traffic`, which is by socket inode."""
    if sum(map(abs, traffic.values())) < MIN_BYTES:  # listing sockets takes time
        return 0
    return max(sum(traffic.get(inode, 0) for inode in list_sockets(pid)), 0)


def _measure_growth(before: _Counters, after: _Counters) -> dict[str, int]:
    """Returns the new bytes of each file that is still open."""
    return {
        path: max(offset - before.offsets.get(path, 0), 0)
        for path, offset in after.offsets.items()
    }


def _count_stored(before: _Counters, after: _Counters) -> int:
    growth = sum(_measure_growth(before, after).values())
    in_files = max(after.dirtied - before.dirtied, growth)
    return min(in_files, after.written - before.written)


def _read_counters(pid: int, before: _Counters, is_saving: bool) -> _Counters:
    counts = read_io(Path(f"/proc/{pid}/io"))
    has_written = counts["wchar"] - before.written >= MIN_BYTES
    offsets = _read_offsets(pid) if has_written or is_saving else before.offsets
    return _Counters(counts["wchar"], counts["write_bytes"], offsets)


def _read_offsets(pid: int) -> dict[str, int]:
    """Reads only /proc, since a file's size would have to come from its server."""
    offsets = {}
    for name in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):  # it has just been closed
            path = os.readlink(f"/proc/{pid}/fd/{name}")
            if not path.startswith("/") or path.startswith(("/dev/", "/memfd:")):
                continue
            fields = Path(f"/proc/{pid}/fdinfo/{name}").read_text().split()
            _, offset, _, flags, *_ = fields
            if int(flags, 8) & (os.O_WRONLY | os.O_RDWR):
                offsets[path] = int(offset)
    return offsets


def _is_flushing(pid: int) -> bool:
    """Returns whether a thread that has written waits for a disk, as in `fsync`."""
    tasks = Path(f"/proc/{pid}/task")
    for task in tasks.iterdir():
        with contextlib.suppress(OSError):  # it has just exited
            if read_state(int(task.name), tasks)[0] != "D":
                continue
            if read_io(task / "io")["write_bytes"] >= MIN_BYTES:
                return True
    return False
