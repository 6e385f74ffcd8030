"""CPU time, run-queue wait and log size: statistics that any program provides."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple


class ProcessStats(NamedTuple):
    """Cumulative statistics of a rank since it started."""

    cpu_time: float = 0.0
    """Seconds that its threads spent on a CPU."""
    runqueue_wait: float = 0.0
    """Seconds that they spent runnable but waiting for a CPU."""
    log_bytes: int = 0
    """Bytes of output."""


ThreadTimes = dict[int, tuple[int, int]]
"""Nanoseconds running and waiting, by thread id."""
EXITED_TID = 0
"""The pseudo thread id that accumulates the times of exited threads."""


def read_process_stats(pids: Sequence[int], seen: ThreadTimes) -> ProcessStats:
    """Reads the times of a rank's `list_process_tree`; they are zero if unknown.

    `seen` is updated in place across calls, so that the times of exited threads and
    processes (such as data loader workers) stay in the totals.
    """
    live = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            for task in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(OSError, ValueError):  # it just exited
                    run, wait, _ = map(int, (task / "schedstat").read_text().split())
                    live[int(task.name)] = run, wait
    exited = [seen.pop(tid, (0, 0)) for tid in seen.keys() - live.keys()]
    seen |= live | {EXITED_TID: _total(exited)}
    ran, waited = _total([*seen.values()])
    return ProcessStats(ran / 1e9, waited / 1e9)


def _total(threads: list[tuple[int, int]]) -> tuple[int, int]:
    return sum(ran for ran, _ in threads), sum(waited for _, waited in threads)
