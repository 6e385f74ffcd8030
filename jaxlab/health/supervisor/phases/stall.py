"""Follows a phase that is taking long, and decides whether it hangs.

These are pure functions of the ranks' samples; `tracker` collects those.

The job is restarted as soon as a hang in a known phase is reported, if a dead link or a
minority of the ranks is at fault, progress stopped before the phase was overdue, and no
recent stall of a similar length has ended by itself. Without such a culprit the wait is
`stall_alone` times as long, because a long computation on the devices shows no sign of
progress either. A first or recompiled step gets no such allowance, since steps do not
get longer over a run.

A phase that keeps finishing wrapped steps is never overdue.
"""

import math
import statistics
from collections.abc import Mapping
from typing import NamedTuple

from jaxlab.health.supervisor.diagnostics.stack_report import (
    RankDiagnostics,
    format_ranks,
)
from jaxlab.health.supervisor.phases import activity, timeouts
from jaxlab.health.supervisor.phases.activity import Activity, Awaited, Stack
from jaxlab.health.supervisor.phases.timeouts import Timeouts
from jaxlab.health.types import Diagnosis, Kind
from jaxlab.system.durations import format_seconds

WATCH_FRACTION = 0.5
"""Fraction of `Timeouts.overdue` after which the ranks are sampled."""
IDLE_FRACTION = 1 / 3
"""An overdue phase is a hang after this fraction of `Timeouts.overdue` without
progress. The value is below `WATCH_FRACTION`, so that most hangs are recognized by the
time the phase becomes overdue."""
DEVICE_MARGIN = 1.5
"""Extends the patience with the devices, to cover tenfold growth and its variation."""
NUM_VOTES = 5
"""Samples whose median is a rank's activity; one may catch a waiting thread awake."""
MAX_SPIN_S = 7200.0
"""The seconds for which CPU time and output count as progress, after the last launch,
transfer or new stack. They cannot count forever, since an endless loop has both. A
longer patience extends this time."""


class RankPhase(NamedTuple):
    """The phase of a rank that is outside the ordinary steps."""

    name: str
    age: float
    """Seconds since the rank entered it, or last finished a step in it."""
    timeouts: Timeouts


class Sample(NamedTuple):
    """The state of all running ranks at one time."""

    time: float
    reports: Mapping[int, RankDiagnostics]
    in_step: frozenset[int]
    """The ranks with an unfinished step."""
    launches: int
    """The computations that the ranks have launched in their current phases."""
    steps: int
    """The steps that all ranks have finished; independent ones continue in a hang."""
    dead_links: Diagnosis | None = None
    """The result of a link probe, if one has run and failed."""


class Stall(NamedTuple):
    """The knowledge about a phase that is taking long."""

    sample: Sample
    awaited: Awaited
    votes: Mapping[int, tuple[Activity, ...]]
    """Each rank's activities in the latest samples that had its current stack."""
    stacks: frozenset[tuple[int, Stack]]
    """Each rank's stacks so far; a loop that only retries soon adds none."""
    advanced_at: float
    """The time of the last sample with a launch, a transfer or a new stack."""
    active_at: float
    """Like `advanced_at`, but CPU time, output and other ranks' steps count too."""
    window_start: Sample
    """The sample since which transfers are added up."""


class Hang(NamedTuple):
    """A hang in a phase."""

    phase: str
    diagnosis: Diagnosis
    is_certain: bool
    """Whether it has lasted long enough to restart the job."""
    age: float
    """Seconds for which the phase has lasted."""
    has_limit: bool = False
    """Whether the user has set the phase's timeout."""


def update_stall(
    stall: Stall | None, sample: Sample, phases: Mapping[int, RankPhase]
) -> Stall:
    """Adds a sample; the first one counts as progress, since nothing else is known."""
    reports = sample.reports
    if stall is not None and stall.sample.reports.keys() != reports.keys():
        stall = None
    votes = _add_votes(stall, sample)
    activities = {rank: statistics.median_high(x) for rank, x in votes.items()}
    awaited = activity.find_awaited(reports, activities, phases)
    stacks = frozenset((rank, activity.read_stack(x)) for rank, x in reports.items())
    if stall is None:
        return Stall(sample, awaited, votes, stacks, sample.time, sample.time, sample)

    last = stall.sample
    seconds = sample.time - last.time
    has_new_stack = any(stack for _, stack in stacks - stall.stacks)  # () is unknown
    start = stall.window_start
    window = sample.time - start.time
    has_transferred = any(
        activity.has_transferred(start.reports[rank], report, window)
        for rank, report in reports.items()
    )
    is_window_over = has_transferred or window >= activity.TRANSFER_WINDOW_S
    has_advanced = sample.launches != last.launches or has_new_stack or has_transferred
    is_active = sample.steps != last.steps
    for rank, report in reports.items():
        before = last.reports[rank]
        is_active |= activity.has_printed(before, report)
        # A rank that waits may spin.
        own = activities[rank]
        if own == awaited.activity != Activity.WAITING and not sample.dead_links:
            is_active |= activity.has_computed(before, report, seconds)
    return Stall(
        sample,
        awaited,
        votes,
        stacks | stall.stacks,
        advanced_at=sample.time if has_advanced else stall.advanced_at,
        active_at=sample.time if has_advanced or is_active else stall.active_at,
        window_start=sample if is_window_over else start,
    )


def _add_votes(stall: Stall | None, sample: Sample) -> dict[int, tuple[Activity, ...]]:
    votes = {}
    for rank, vote in activity.classify_ranks(sample.reports, sample.in_step).items():
        earlier = ()
        if stall is not None:
            stack = activity.read_stack(sample.reports[rank])
            last_stack = activity.read_stack(stall.sample.reports[rank])
            has_moved = stack and last_stack and stack != last_stack
            earlier = () if has_moved else stall.votes[rank]
        votes[rank] = (*earlier, vote)[-NUM_VOTES:]
    return votes


def select_phase(stall: Stall, phases: Mapping[int, RankPhase]) -> RankPhase:
    """Returns the awaited ranks' phase; of several, the one with most time left."""
    awaited = [phases[rank] for rank in stall.awaited.ranks if rank in phases]
    candidates = awaited or list(phases.values())
    names = {phase.name for phase in candidates}
    # Ranks that are further ahead in the start only wait for the others.
    ahead = [name for name in timeouts.FIRST_PHASES if name in names][1:]
    candidates = [phase for phase in candidates if phase.name not in ahead]
    return max(candidates, key=lambda x: x.timeouts.overdue - x.age)


def detect_hang(stall: Stall, phase: RankPhase, stall_alone: float) -> Hang | None:
    """Returns the hang of a phase that is overdue and shows no progress; else None.

    The hang is certain once the time without progress reaches the phase's patience,
    which is adjusted in two cases:

    - The patience is multiplied by `stall_alone` if the stall could be a long
      computation (see `_is_located`), unless the user has set the timeout. An infinite
      `stall_alone` applies even then, so that only a located hang is ever certain.
    - The patience is zero if the cause is known, progress stopped before the phase was
      overdue, and the phase has reached the length `Timeouts.unprecedented`. A phase
      that was still working when it became overdue has shown that it is only slow.
    """
    overdue, patience, limit, unprecedented, is_set = phase.timeouts
    max_spin = max(MAX_SPIN_S, stall_alone * patience)
    idle = stall.sample.time - min(stall.active_at, stall.advanced_at + max_spin)
    if limit is not None:
        idle = phase.age if phase.age >= limit else 0.0
    if phase.age < overdue or idle < IDLE_FRACTION * overdue:
        return None
    is_obeyed = is_set and math.isfinite(stall_alone)
    if not is_obeyed and not _is_located(stall, phase):
        patience *= stall_alone
        if stall.awaited.activity != Activity.HOST:
            patience *= DEVICE_MARGIN
    has_stopped_early = phase.age - idle <= overdue
    is_unprecedented = phase.age >= unprecedented
    if has_stopped_early and is_unprecedented and _is_cause_known(stall, phase):
        patience = 0.0
    diagnosis = _describe_hang(stall, phase, idle)
    return Hang(phase.name, diagnosis, idle >= patience, phase.age, is_set)


def _is_cause_known(stall: Stall, phase: RankPhase) -> bool:
    """Returns whether a stall is due to a dead link, or to at most half the ranks."""
    is_minority = 2 * len(stall.awaited.ranks) <= len(stall.sample.reports)
    return bool(stall.sample.dead_links) or (is_minority and _is_located(stall, phase))


def _is_located(stall: Stall, phase: RankPhase) -> bool:
    """Returns whether a stall is unlike a long computation on the devices."""
    ranks, own = stall.awaited
    size = len(stall.sample.reports)
    if stall.sample.dead_links:
        return True
    if own == Activity.HOST:
        return 2 * len(ranks) <= size
    # Steps do not grow, as evaluations may.
    return phase.name in (timeouts.COMPILATION, timeouts.FIRST_STEPS)


def _describe_hang(stall: Stall, phase: RankPhase, idle: float) -> Diagnosis:
    ranks, own = stall.awaited
    duration = f"for at least {format_seconds(idle)} in {phase.name}"
    confidence = 1 - 0.5 * phase.timeouts.overdue / phase.age
    if probed := stall.sample.dead_links:
        return probed._replace(evidence=f"no progress {duration}; {probed.evidence}")
    is_everyone = len(ranks) == len(stall.sample.reports) > 1
    if is_everyone and own != Activity.HOST:
        evidence = f"all ranks have waited for their devices or each other {duration}"
        return Diagnosis(Kind.COMM_HANG, evidence=evidence, confidence=confidence)
    evidence = f"{_format_subject(ranks)} made no progress {duration}"
    if (limit := phase.timeouts.limit) is not None:
        evidence = f"{_format_subject(ranks)} exceeded {limit:g} s in {phase.name}"
    scope = "all" if is_everyone else "rank"
    return Diagnosis(Kind.NONCOMM_HANG, ranks, (), scope, evidence, confidence)


def _format_subject(ranks: tuple[int, ...]) -> str:
    return f"{format_ranks(ranks)} {'has' if len(ranks) == 1 else 'have'}"
