"""Watches a job's stalls: reports a long one early, and ends it at its deadline."""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.hang import detect_stall, stall_limit
from jaxlab.health.detectors.slow_link import classify_hang
from jaxlab.health.steer import REPORT_PAUSE_S
from jaxlab.health.supervisor import deadline, root_cause
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.deadline import Longest, Stakes
from jaxlab.health.supervisor.diagnostics.stack_report import format_ranks
from jaxlab.health.supervisor.stall import (
    TRANSFER_WINDOW_S,
    Position,
    Stall,
    follow_job,
    sample_ranks,
)
from jaxlab.health.types import Baseline, Diagnosis, JobStatus, Kind
from jaxlab.system.durations import format_seconds

STALL_KINDS = Kind.FROZEN, Kind.NONCOMM_HANG, Kind.COMM_HANG
HEALTHY = Diagnosis(Kind.HEALTHY)
FIRST_SAMPLE_S = 10.0
"""The age at which a phase other than the steps is first sampled."""
MIN_SAMPLE_INTERVAL_S = 1.0
MAX_SAMPLE_INTERVAL_S = 30.0


class Verdict(NamedTuple):
    """A diagnosis, and whether its fault is to be ended now."""

    diagnosis: Diagnosis
    is_final: bool = False


class Overdue(NamedTuple):
    """A warning about a phase that takes unusually long, whether or not it hangs."""

    phase: str
    ranks: tuple[int, ...]
    """The ranks that the others wait for; () if none stands out."""
    text: str
    links: tuple[tuple[int, int], ...] = ()
    """The links that are dead."""


class Watch(NamedTuple):
    """The current stall, and the lengths with which it is compared."""

    stall: Stall
    longest: Longest
    located: Diagnosis | None = None
    """The hang of an expired stall, since its stacks are read only once."""
    warned_ages: Mapping[str, float] = {}


def init_watch(longest: Longest, now: float) -> Watch:
    """Returns the state for a generation that starts `now`."""
    return Watch(Stall(Position(deadline.UNMONITORED), now, now), longest)


def update_watch(
    watch: Watch,
    position: Position,
    stakes: Stakes,
    status: JobStatus,
    baseline: Baseline,
    context: Context,
) -> tuple[Watch, Verdict]:
    """Diagnoses the job at its `position`; the verdict is final past the deadline."""
    settings = context.settings
    stall, longest = follow_job(watch.stall, watch.longest, position, context)
    diagnosis = detect_stall(status, context.now, baseline, settings.detect, True)
    limit = deadline.compute_deadline(position.phase, longest, stakes)
    first_sample = FIRST_SAMPLE_S
    if position.phase in deadline.LOOP_PHASES:
        limit = max(limit, deadline.FACTOR * baseline.step, settings.detect.stall_min)
        first_sample = stall_limit(baseline, settings.detect)
    may_work = not status.stopped.any()
    if may_work and _needs_sample(stall, min(first_sample, limit / 2), limit):
        is_overdue = stall.age >= deadline.compute_warning_age(position.phase, longest)
        stall = sample_ranks(stall, status, diagnosis.ranks, is_overdue, context)
    watch = watch._replace(stall=stall, longest=longest)

    if math.isfinite(settings.timeout):
        is_due = stall.age >= settings.timeout
        reason = f"the job has not advanced for {settings.timeout:g} s (--timeout)"
    else:
        is_due = stall.idle >= limit
        reason = f"no progress for {format_seconds(stall.idle)} in {position.phase}"
    if is_due and diagnosis.kind in STALL_KINDS:
        return watch, Verdict(diagnosis, True)
    if is_due and diagnosis.kind == Kind.HEALTHY:
        located = watch.located or root_cause.locate_hang(reason, status, context)
        if located.scope == "all" and stall.awaited:  # a waiting rank was caught awake
            located = located._replace(ranks=stall.awaited, scope="rank")
        return watch._replace(located=located), Verdict(located, True)
    if _is_ordinary(diagnosis, watch, status):
        diagnosis = HEALTHY
    return watch._replace(located=None), Verdict(diagnosis)


def _needs_sample(stall: Stall, first_sample: float, limit: float) -> bool:
    if stall.sample is None:
        return stall.age >= first_sample
    interval = min(stall.age / 4, MAX_SAMPLE_INTERVAL_S, limit - stall.idle)
    elapsed = stall.seen_at - stall.sample.time
    return elapsed >= max(interval, MIN_SAMPLE_INTERVAL_S)


def _is_ordinary(diagnosis: Diagnosis, watch: Watch, status: JobStatus) -> bool:
    """Returns whether a step that seems to hang is at work, or a usual wait of all."""
    if diagnosis.kind not in STALL_KINDS or status.stopped.any():
        return False
    stall = watch.stall
    if stall.idle < min(TRANSFER_WINDOW_S, stall.age):
        return True
    is_everyone = len(diagnosis.ranks) in (0, len(status.alive))
    reported_at = stall.age + REPORT_PAUSE_S  # see `steer.should_report`
    return is_everyone and reported_at < 2 * watch.longest.get(
        stall.position.phase, 0.0
    )


def pop_warning(
    watch: Watch, status: JobStatus, context: Context
) -> tuple[Watch, Overdue | None]:
    """Returns a warning once a phase is overdue, and whenever its age doubles."""
    phase = watch.stall.position.phase
    age = watch.stall.age
    warning_age = deadline.compute_warning_age(phase, watch.longest)
    if age < max(warning_age, 2 * watch.warned_ages.get(phase, 0.0)):
        return watch, None
    text = f"the job has spent {format_seconds(age)} in {phase}"
    if (longest := watch.longest.get(phase)) is not None:
        text += f" (before, {format_seconds(max(longest, 1.0))} at most)"
    ranks = root_cause.locate_hang(text, status, context).ranks
    watch = watch._replace(warned_ages={**watch.warned_ages, phase: age})
    if 0 < len(ranks) < len(status.alive):
        text += f", and waits for {format_ranks(ranks)}"
        return watch, Overdue(phase, ranks, text)
    if not ranks and np.isinf(delay := context.probe_links()).any():
        dead = classify_hang(delay, context.settings.detect)
        return watch, Overdue(phase, dead.ranks, f"{text}; {dead.evidence}", dead.links)
    return watch, Overdue(phase, (), text)
