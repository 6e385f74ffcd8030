"""Measures the time since a job last advanced, for `--timeout` and a hang's cost.

A program without the monitor reports no steps, so its last output counts instead.
"""

from typing import NamedTuple

from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.phases.activity import (
    Activity,
    classify_ranks,
    find_awaited,
)
from jaxlab.health.types import Diagnosis, JobStatus, Kind


class Watchdog(NamedTuple):
    """The job's last step or output."""

    advanced_at: float
    position: int | None = None
    diagnosis: Diagnosis | None = None
    """The hang since then, which is located only once."""


def update_watchdog(
    watchdog: Watchdog, has_monitor: bool, is_excused: bool, context: Context
) -> Watchdog:
    """Restarts the timer if the job has advanced, or need not advance now.

    Args:
        watchdog: the state.
        has_monitor: whether the program reports its steps.
        is_excused: whether the timeout is suspended, as under a debugger or in a phase
            that has its own limit.
        context: the decision's inputs.
    """
    ranks = context.ranks
    position = ranks.slowest_step() if has_monitor else ranks.output_length
    if is_excused or (position is not None and position != watchdog.position):
        return Watchdog(context.now, position)
    return watchdog


def locate_hang(status: JobStatus, context: Context) -> Diagnosis:
    """Diagnoses a job that has exceeded its timeout, by the ranks' stacks."""
    size = len(status.alive)
    text = f"the job has not advanced for {context.settings.timeout:g} s (--timeout)"
    everyone = Diagnosis(
        Kind.NONCOMM_HANG,
        ranks=tuple(range(size)),
        scope="all",
        evidence=text,
        confidence=1.0,
    )
    reports = context.read_stacks()
    if size == 1 or len(reports) < size:  # the ranks cannot all be compared
        return everyone
    in_step = [r for r in reports if status.enter_seq[r] > status.exit_seq[r]]
    ranks, activity = find_awaited(reports, classify_ranks(reports, in_step))
    if len(ranks) < size:  # the other ranks wait for these
        return everyone._replace(ranks=ranks, scope="rank")
    if activity == Activity.HOST:
        return everyone
    # No rank stands out and none works on the host, so communication is stuck.
    return Diagnosis(Kind.COMM_HANG, evidence=text, confidence=1.0)
