"""Suspends hang detection while a debugger has paused the job."""

import math

import numpy as np

from jaxlab.health.protocol import RankStates
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.types import JobStatus, format_list

DEBUGGER_RECHECK_S = 60.0
"""Seconds after which a process paused in a debugger is checked again."""


class DebuggerTracker:
    """Tracks until when a debugger has paused the job."""

    def __init__(self, event_log: EventLog) -> None:
        self._event_log = event_log
        self._until = -math.inf

    def is_active(self, now: float) -> bool:
        """Returns whether a debugger paused the job within the last second."""
        return now - self._until < 1

    def record_pause(self, reason: str, until: float) -> None:
        """Records that the job is paused until `until`, which may be in the future."""
        if until - self._until > 2 * DEBUGGER_RECHECK_S:
            text = f"{reason}: hang detection is suspended until it detaches"
            self._event_log.record("debugger", text=text)
        self._until = until

    def discount_pause(
        self, status: JobStatus, states: RankStates, now: float
    ) -> JobStatus:
        """Returns `status` with the time paused in a debugger counted as progress."""
        traced = [
            rank
            for rank, state in states.items()
            if state.get("traced") and state.get("code") is None
        ]
        if traced:
            self.record_pause(
                f"a debugger is attached to rank {format_list(traced)}", now
            )
        since = min(self._until, now)
        return status._replace(
            heartbeat=np.maximum(status.heartbeat, since),
            progress=np.maximum(status.progress, since),
        )
