"""Ends a hang in a step early, if the job has hung before and shows no progress.

A rank that waits for a slow file system looks just like one that waits forever. So the
first stall of a job gets as long as a restart would cost (see `steer`). Once a restart
has got the job past a stall, hangs are known to happen in this job. A stall is then
ended as soon as both of these hold:

- No rank has a new stack, computes, prints or transfers data.
- It has lasted longer than any start-up of the job, which a loop's watchdog would have
  to cover too, and twice as long as any stall that has ended by itself.
"""

import math
from typing import NamedTuple

from jaxlab.health.detectors.hang import detect_stall
from jaxlab.health.steer import Job
from jaxlab.health.supervisor.accounting import Account
from jaxlab.health.supervisor.context import Context, Settings
from jaxlab.health.supervisor.phases import tracker
from jaxlab.health.supervisor.phases.activity import read_stack
from jaxlab.health.supervisor.phases.stall import Stall
from jaxlab.health.types import Baseline, Diagnosis, JobStatus, Kind
from jaxlab.system.auto import is_auto

STALL_KINDS = {Kind.FROZEN, Kind.NONCOMM_HANG, Kind.COMM_HANG}
MIN_STEPS = 3.0
"""The step times without progress from which a step counts as stalled."""
IDLE_FRACTION = 0.25
"""The fraction of the wait for which no rank may have shown progress."""
SAMPLE_FRACTION = 0.125
"""The fraction of the wait between two samples, which begin at half of it."""


class Experience(NamedTuple):
    """A job's stalls and start-ups, in all generations."""

    ended_at_step: float = math.inf
    """The step at which a restart has last ended a stall."""
    patience: float = 0.0
    """The seconds that its start-ups and its own stalls call for."""


class RepeatedHang(NamedTuple):
    """The experience, and the current stall."""

    experience: Experience
    step: int | None = None
    """The step after which the job is stalled."""
    seconds: float = 0.0
    stall: Stall | None = None
    sampled_at: float = -math.inf


def detect_repeated_hang(
    state: RepeatedHang,
    job: Job,
    account: Account,
    status: JobStatus,
    baseline: Baseline,
    context: Context,
) -> tuple[RepeatedHang, Diagnosis | None]:
    """Returns the hang that is to be ended now, if there is one."""
    state = _learn(state, account, context)
    now = context.now
    config = context.settings.detect
    seconds = now - float(status.progress.max())
    if not seconds > MIN_STEPS * baseline.step:  # that is NaN until the first steps
        return state._replace(stall=None), None
    if _has_own_timeouts(context.settings):
        return state, None
    shortened = baseline._replace(step=baseline.step * MIN_STEPS / config.stall_factor)
    diagnosis = detect_stall(status, now, shortened, config, steps_only=True)
    if diagnosis.kind not in STALL_KINDS:
        return state._replace(stall=None), None
    state = state._replace(seconds=seconds)

    wait = max(state.experience.patience, MIN_STEPS * baseline.step, config.stall_min)
    has_hung = account.step > state.experience.ended_at_step
    if not (has_hung and job.has_checkpoints) or seconds < wait / 2:
        return state, None
    if now - state.sampled_at >= SAMPLE_FRACTION * wait:
        stall = tracker.sample_ranks(state.stall, {}, status, context)
        state = state._replace(stall=stall, sampled_at=now)
    if seconds < wait or not _is_idle(state.stall, IDLE_FRACTION * wait):
        return state, None
    reason = "no stack has changed, and the job has hung before"
    return state, diagnosis._replace(evidence=f"{diagnosis.evidence}; {reason}")


def _learn(state: RepeatedHang, account: Account, context: Context) -> RepeatedHang:
    """Adds the start-up, and a stall that has ended, once the job has a new step."""
    step = context.ranks.slowest_step()
    if step == state.step:
        return state
    startup = account.startup if math.isfinite(account.startup) else 0.0
    patience = max(state.experience.patience, startup, 2 * state.seconds)
    return RepeatedHang(state.experience._replace(patience=patience), step)


def _has_own_timeouts(settings: Settings) -> bool:
    """Returns whether the user has chosen when a stall in a step is a hang."""
    return not (
        math.isinf(settings.timeout)
        and is_auto(settings.detect, "stall_factor")
        and is_auto(settings.steer, "standstill")
        and is_auto(settings.steer, "pause")
    )


def _is_idle(stall: Stall | None, seconds: float) -> bool:
    if stall is None or not all(map(read_stack, stall.sample.reports.values())):
        return False
    return stall.sample.time - stall.active_at >= seconds
