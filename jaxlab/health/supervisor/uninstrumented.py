"""Detects stragglers and hangs in programs that do not call `monitor()`.

Such a program reports no steps. But the kernel counts how long each thread ran and how
long it waited in the run queue, because of a CPU quota or other programs. The job's log
output and CPU time show whether that starvation slows it down. A rank hangs if all
stacks are unchanged for a long time and it is not where the others wait.

A condition that most ranks share is a fault only if the user has set a timeout.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jaxlab.health.protocol import has_left
from jaxlab.health.supervisor.context import Context, Reports
from jaxlab.health.supervisor.diagnostics import stack_report
from jaxlab.health.supervisor.diagnostics.process_stats import ProcessStats
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.phases.activity import has_transferred
from jaxlab.health.supervisor.phases.timeouts import NEW_OVERDUE_S
from jaxlab.health.types import Diagnosis, Kind, format_list
from jaxlab.system.auto import is_auto

POLL_INTERVAL_S = 10.0
"""Seconds between polls of the ranks' process statistics."""
FIRST_POLL_INTERVAL_S = 2.5
"""Seconds between the first polls, to get a baseline before an early fault."""
BASELINE_POLLS = 30
MIN_CPU_DEMAND = 0.05
"""Minimum CPU demand, in cores, for a rank's CPU share to be meaningful."""
STARVED_FRACTION = 1 / 3
"""A rank is starved if its CPU share is below this fraction of its peers'."""
BOTTLENECK_CPU_DEMAND = 0.8
"""Minimum CPU demand, in cores, of a rank that is the job's bottleneck."""
MAX_IDLE_CPU = 0.1
"""Maximum CPU use, in cores, of a hung rank; above it, the rank may be computing."""
HEALTHY = Diagnosis(Kind.HEALTHY)


def cpu_share(before: ProcessStats, now: ProcessStats, seconds: float) -> float:
    """Returns a rank's CPU time as a fraction of the time that it was runnable.

    NaN if it was hardly ever runnable, or if its counters decreased.
    """
    ran = now.cpu_time - before.cpu_time
    waited = now.runqueue_wait - before.runqueue_wait
    if min(ran, waited) < 0 or ran + waited < MIN_CPU_DEMAND * seconds:
        return math.nan
    return ran / (ran + waited)


def detect_starvation(
    shares: Mapping[int, float], earlier_share: float = math.nan
) -> Diagnosis:
    """Finds ranks whose `cpu_share` (NaN if unknown) is far below that of most others.

    If only one share is known, it is compared with the job's `earlier_share`. That
    happens in a job of one rank, and when all other ranks sleep while they wait.
    """
    known = {rank: share for rank, share in shares.items() if math.isfinite(share)}
    if not known:
        return HEALTHY
    if len(known) == 1:
        usual = earlier_share
        label = "earlier"
    else:
        # Up to half of the ranks may be starved, so only the others set the standard.
        upper_half = sorted(known.values())[len(known) // 2 :]
        usual = float(np.median(upper_half))
        label = "others"
    starved = tuple(sorted(r for r in known if known[r] < STARVED_FRACTION * usual))
    if not starved or 2 * len(starved) > max(len(shares), 2):
        return HEALTHY
    highest = max(known[rank] for rank in starved)
    text = f"rank {format_list(starved)} is starved of CPU: it ran for {highest:.0%} of"
    text += f" its runnable time, {label} for {usual:.0%} (a quota, or other programs)"
    confidence = 1 - highest / (2 * STARVED_FRACTION * usual)
    return Diagnosis(Kind.NONCOMM_SLOW, starved, (), "rank", text, confidence)


def probe_starvation(seconds: float, context: Context) -> Diagnosis | None:
    """Locates a known slowdown in ranks that are starved of CPU, if there are any."""
    before = context.read_stats()
    after = context.read_stats(delay=seconds)
    interval = seconds / 10  # a lower minimum demand, as the others mostly wait
    ranks = before.keys() & after.keys()
    shares = {r: cpu_share(before[r].stats, after[r].stats, interval) for r in ranks}
    diagnosis = detect_starvation(shares)
    return diagnosis if diagnosis.ranks else None


class StatsSample(NamedTuple):
    """The process statistics of all ranks at one time."""

    time: float
    stats: Mapping[int, ProcessStats]


class Rates(NamedTuple):
    """Each rank's counters per second, as float[rank]."""

    cpu: np.ndarray
    """The cores that it has used."""
    waiting: np.ndarray
    """The cores that it has waited for in the run queue."""
    output: np.ndarray
    """The bytes that it has added to its log."""


def counter_rates(before: StatsSample, now: StatsSample) -> np.ndarray:
    """Returns the fields of `Rates` between two samples, as float[3, rank]."""
    deltas = [np.subtract(now.stats[r], before.stats[r]) for r in sorted(now.stats)]
    return np.maximum(deltas, 0.0).T / (now.time - before.time)


def estimate_slowdown(
    baseline: np.ndarray, current: np.ndarray, starved: Sequence[int]
) -> float:
    """Estimates the slowdown factor from `counter_rates` before and during starvation.

    No single signal suffices: a process that waits for its GPU spins on a CPU that it
    does not need, and a job that logs less may be evaluating. So a starved rank must
    never be idle while its CPU time has dropped, and either the job's log output or the
    other ranks' CPU time must have dropped too. The smaller drop is returned.
    """
    rates = Rates(*current)
    drops = Rates(*np.where(baseline > 0, baseline / np.maximum(current, 1e-9), 1.0))
    demand = rates.cpu + rates.waiting
    bottlenecks = [rank for rank in starved if demand[rank] > BOTTLENECK_CPU_DEMAND]
    bottleneck_drop = max(drops.cpu[bottlenecks], default=1.0)
    peer_drop = min(np.delete(drops.cpu, starved), default=1.0)
    job_drop = max(drops.output.max(), peer_drop)
    slowdown = min(bottleneck_drop, job_drop)
    return float(max(slowdown, 1.0))


class Starvation(NamedTuple):
    """The ranks that are starved of CPU, and a baseline from polls without any."""

    baseline: tuple[np.ndarray, ...] = ()
    ranks: tuple[int, ...] = ()
    onset: StatsSample = StatsSample(0.0, {})
    slowdown: float = 1.0
    """The result of `estimate_slowdown`; 1 if there is no evidence."""


def update_starvation(
    state: Starvation, before: StatsSample, now: StatsSample, patience: float
) -> tuple[Starvation, Diagnosis]:
    """Diagnoses starvation in the interval between two polls.

    A slowdown is estimated only after `patience` seconds of starvation.
    """
    seconds = now.time - before.time
    recent = counter_rates(before, now)
    baseline = np.median(state.baseline or [recent], axis=0)
    ran, waited, _ = baseline.sum(axis=1)
    # A rank that starts many threads also waits for CPUs, but its CPU time rises.
    has_dropped = Rates(*recent).cpu.sum() < STARVED_FRACTION * ran
    earlier = ran / (ran + waited) if has_dropped else math.nan
    shares = {r: cpu_share(before.stats[r], now.stats[r], seconds) for r in now.stats}
    diagnosis = detect_starvation(shares, earlier)
    if not diagnosis.ranks:
        return Starvation((*state.baseline, recent)[-BASELINE_POLLS:]), diagnosis

    onset = state.onset if state.ranks == diagnosis.ranks else before
    state = Starvation(state.baseline, diagnosis.ranks, onset)
    duration = now.time - onset.time
    if duration < POLL_INTERVAL_S:
        return state, HEALTHY  # the first intervals are too short for a diagnosis
    if not state.baseline or duration < patience:
        return state, diagnosis
    slowdown = estimate_slowdown(baseline, counter_rates(onset, now), diagnosis.ranks)
    evidence = f"{diagnosis.evidence}; in {duration:.0f} s the job has made "
    evidence += f"{1 / slowdown:.0%} of its usual progress"
    return state._replace(slowdown=slowdown), diagnosis._replace(evidence=evidence)


class StackLocation(NamedTuple):
    """A rank's stack location, when it got there, and its statistics at that time."""

    text: str
    """The location; "" if unknown."""
    in_jax: bool
    """Whether it is inside JAX, where it may be waiting for other ranks."""
    since: float
    stats: ProcessStats


def update_locations(
    before: Mapping[int, StackLocation],
    reports: Mapping[int, RankDiagnostics],
    now: float,
) -> dict[int, StackLocation]:
    """Returns each rank's stack location; unchanged ones keep their start time."""
    locations = {}
    for rank, report in reports.items():
        text = stack_report.format_rank_location(report)
        in_jax = stack_report.is_waiting_in_jax(report)
        previous = before.get(rank)
        if previous is not None and (previous.text, previous.in_jax) == (text, in_jax):
            locations[rank] = previous
        else:
            locations[rank] = StackLocation(text, in_jax, now, report.stats)
    return locations


def detect_hang(
    locations: Mapping[int, StackLocation],
    stats: Mapping[int, ProcessStats],
    now: float,
    limit: float,
) -> Diagnosis:
    """Finds idle ranks whose stack differs from that of the waiting majority.

    All stacks must have been unchanged for `limit` seconds. `stats` are current.
    """
    seconds = min((now - loc.since for loc in locations.values()), default=0.0)
    if len(locations) < 2 or seconds < limit:
        return HEALTHY
    texts = [location.text for location in locations.values()]
    most_common = max(dict.fromkeys(texts), key=texts.count)
    has_majority = 2 * texts.count(most_common) > len(texts)
    outliers = tuple(
        rank
        for rank, location in sorted(locations.items())
        if location.text
        and not (location.in_jax or (has_majority and location.text == most_common))
    )
    used = [stats[r].cpu_time - locations[r].stats.cpu_time for r in outliers]
    is_minority = 0 < 2 * len(outliers) <= len(locations)
    if not is_minority or max(used) > MAX_IDLE_CPU * seconds:
        return HEALTHY
    text = f"no stack has changed for {seconds:.0f} s, and rank {format_list(outliers)}"
    text += " is not where the others wait"
    confidence = 1 - limit / (2 * seconds)
    return Diagnosis(Kind.NONCOMM_HANG, outliers, (), "rank", text, confidence)


def detect_standstill(
    locations: Mapping[int, StackLocation],
    stats: Mapping[int, ProcessStats],
    now: float,
    limit: float,
) -> Diagnosis:
    """Finds a job whose ranks are all idle; the arguments are as for `detect_hang`."""
    seconds = min(now - location.since for location in locations.values())
    used = max(stats[r].cpu_time - x.stats.cpu_time for r, x in locations.items())
    if seconds < limit or used > MAX_IDLE_CPU * seconds:
        return HEALTHY
    text = f"the job is silent and idle, and no stack has changed for {seconds:.0f} s"
    ranks = tuple(sorted(locations))
    return Diagnosis(
        Kind.NONCOMM_HANG, ranks, (), "all", text, 1 - limit / (2 * seconds)
    )


class Polls(NamedTuple):
    """The knowledge of a job whose ranks do not report steps."""

    first_at: float = math.inf
    next_at: float = -math.inf
    last_at: float = -math.inf
    reports: Reports = {}
    """Those of the poll at `last_at`."""
    output_at: float = -math.inf
    next_stacks_at: float = -math.inf
    locations: Mapping[int, StackLocation] = {}
    diagnosis: Diagnosis = HEALTHY
    warn_after: float = NEW_OVERDUE_S
    starvation: Starvation = Starvation()


def pop_silence(polls: Polls) -> tuple[Polls, float]:
    """Returns the seconds without output if they merit a warning, and else 0.

    The next warning takes twice as long, since the program may rarely log.
    """
    silence = polls.last_at - polls.output_at if polls.reports else 0.0
    if silence < polls.warn_after:
        return polls, 0.0
    return polls._replace(warn_after=2 * silence), silence


def poll(polls: Polls, context: Context) -> tuple[Polls, Diagnosis]:
    """Returns the latest diagnosis, after polling the ranks if that is due.

    The hang timeout counts the seconds without output, transfers or a change of stack.
    """
    now = context.now
    config = context.settings.detect
    states = context.ranks.states.values()
    # Once a rank has left, the others may take any time for their last work.
    if not states or any("phase" in state or has_left(state) for state in states):
        return polls, HEALTHY
    if now < polls.next_at:
        return polls, polls.diagnosis
    first_at = min(polls.first_at, now)
    interval = max(now - first_at, FIRST_POLL_INTERVAL_S)
    interval = min(interval, POLL_INTERVAL_S, config.uninstrumented_timeout / 4)
    last = polls = polls._replace(first_at=first_at, next_at=now + interval)
    reports = context.read_stats()
    if sorted(reports) != list(range(len(states))):
        return polls, polls.diagnosis  # a host is late; the next interval covers this
    polls = polls._replace(last_at=now, reports=reports)
    if not last.reports:
        return polls._replace(output_at=now), HEALTHY

    samples = _get_sample(last), _get_sample(polls)
    if Rates(*counter_rates(*samples)).output.any():
        polls = polls._replace(output_at=now, locations={})
    elif any(
        has_transferred(last.reports[rank], report, now - last.last_at)
        for rank, report in reports.items()
    ):
        polls = polls._replace(locations={})
    starvation, slowdown = update_starvation(
        polls.starvation, *samples, config.slow_unreported
    )
    polls, hang = _find_hang(polls, context)
    diagnosis = slowdown if hang is HEALTHY else hang
    return polls._replace(starvation=starvation, diagnosis=diagnosis), diagnosis


def _get_sample(polls: Polls) -> StatsSample:
    return StatsSample(polls.last_at, {r: x.stats for r, x in polls.reports.items()})


def _find_hang(polls: Polls, context: Context) -> tuple[Polls, Diagnosis]:
    """Diagnoses a hang from the ranks' stacks; HEALTHY if there is none.

    Reading stacks is slow, so it begins only after half of the timeout has passed
    without output. The stacks must then stay unchanged for the other half.
    """
    now = context.now
    limit = context.settings.detect.uninstrumented_timeout
    is_set = not is_auto(context.settings.detect, "uninstrumented_timeout")
    stats = _get_sample(polls).stats
    is_silent = now - polls.output_at >= limit / 2
    if (len(stats) > 1 or is_set) and is_silent and now >= polls.next_stacks_at:
        locations = update_locations(polls.locations, context.read_stacks(), now)
        polls = polls._replace(locations=locations, next_stacks_at=now + limit / 20)
    if polls.locations.keys() != stats.keys():
        return polls, HEALTHY
    hang = detect_hang(polls.locations, stats, now, limit / 2)
    if hang is HEALTHY and is_set:
        hang = detect_standstill(polls.locations, stats, now, limit / 2)
    return polls, hang
