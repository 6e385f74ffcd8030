"""Suspends hang detection while a debugger has paused the job.

The state is the time until which it has, or -inf.
"""

import numpy as np

from jaxlab.health.supervisor.context import Context
from jaxlab.health.types import JobStatus, format_list

DEBUGGER_RECHECK_S = 60.0
"""Seconds after which a process paused in a debugger is checked again."""


def is_debugging(paused_until: float, now: float) -> bool:
    """Returns whether a debugger paused the job within the last second."""
    return now - paused_until < 1


def extend_pause(
    paused_until: float, until: float, reason: str, context: Context
) -> float:
    """Returns `until`, which may be in the future, and logs a pause that is new."""
    if until - paused_until > 2 * DEBUGGER_RECHECK_S:
        text = f"{reason}: hang detection is suspended until it detaches"
        context.record("debugger", text)
    return until


def discount_pause(
    paused_until: float, status: JobStatus, context: Context
) -> tuple[float, JobStatus]:
    """Returns the new state, and `status` with the pause counted as progress."""
    traced = [
        rank
        for rank, state in context.ranks.states.items()
        if state.get("traced") and state.get("code") is None
    ]
    if traced:
        reason = f"a debugger is attached to rank {format_list(traced)}"
        paused_until = extend_pause(paused_until, context.now, reason, context)
    since = min(paused_until, context.now)
    return paused_until, status._replace(
        heartbeat=np.maximum(status.heartbeat, since),
        progress=np.maximum(status.progress, since),
    )
