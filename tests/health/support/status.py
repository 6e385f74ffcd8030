"""Reads the status of ranks that run without an agent."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from jaxlab.health.measurement.status_file import State, read_status_file
from jaxlab.health.types import JobStatus, Phase
from jaxlab.system.process import DEAD_STATES, read_state


def read_job_status(
    paths: Sequence[str | Path], pids: Sequence[int], now: float
) -> JobStatus:
    """Reads the status files and kernel states of this host's ranks, in rank order.

    If a file is missing or older than its process, the rank has only just started: its
    heartbeat is NaN and its progress is `now`, in seconds on the monotonic clock.

    Raises:
        UserError: a file is not a status file, or is corrupt.
    """
    rows = []
    for path, pid in zip(paths, pids, strict=True):
        process_state, started = read_state(pid)
        alive = process_state not in DEAD_STATES
        try:
            state = read_status_file(path)
        except FileNotFoundError:
            state = None
        if state and 0 < state.started < started:
            # The rank is dead and its pid was reused, or the file is stale.
            alive = alive and state.pid != pid
            state = None
        s = state or State(np.nan, now, 0, 0, -1, Phase.STARTING, 0)
        fields = (s.heartbeat, s.progress, s.enter_seq, s.exit_seq, s.phase, s.step)
        rows.append((alive, process_state in ("T", "t"), *fields))
    dtypes = (bool, bool, float, float, np.int64, np.int64, np.int64, np.int64)
    columns = zip(*rows, strict=True) if rows else [()] * len(dtypes)
    arrays = [np.array(c, dtype) for c, dtype in zip(columns, dtypes, strict=True)]
    names = "alive stopped heartbeat progress enter_seq exit_seq phase step".split()
    return JobStatus(**dict(zip(names, arrays, strict=True)))
