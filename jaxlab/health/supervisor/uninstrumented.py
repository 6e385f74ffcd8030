"""Detects stragglers in programs that do not call `monitor()`.

Such a program reports no steps. But the kernel counts how long each thread ran and how
long it waited in the run queue, because of a CPU quota or other programs. The job's log
output and CPU time show whether that starvation slows it down.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jaxlab.health.protocol import has_left
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.diagnostics.process_stats import ProcessStats
from jaxlab.health.types import Diagnosis, Kind, format_list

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


class Polls(NamedTuple):
    """The knowledge of a job whose ranks do not report steps."""

    first_at: float = math.inf
    next_at: float = -math.inf
    sample: StatsSample | None = None
    diagnosis: Diagnosis = HEALTHY
    starvation: Starvation = Starvation()


def poll(polls: Polls, context: Context) -> tuple[Polls, Diagnosis]:
    """Returns the latest diagnosis, after polling the ranks if that is due."""
    now = context.now
    states = context.ranks.states.values()
    # Once a rank has left, the others may take any time for their last work.
    if not states or any("phase" in state or has_left(state) for state in states):
        return polls, HEALTHY
    if now < polls.next_at:
        return polls, polls.diagnosis
    first_at = min(polls.first_at, now)
    interval = min(max(now - first_at, FIRST_POLL_INTERVAL_S), POLL_INTERVAL_S)
    polls = polls._replace(first_at=first_at, next_at=now + interval)
    reports = context.read_stats()
    if sorted(reports) != list(range(len(states))):
        return polls, polls.diagnosis  # a host is late; the next interval covers this
    sample = StatsSample(now, {rank: x.stats for rank, x in reports.items()})
    if polls.sample is None:
        return polls._replace(sample=sample), HEALTHY
    patience = context.settings.detect.slow_unreported
    starvation, diagnosis = update_starvation(
        polls.starvation, polls.sample, sample, patience
    )
    polls = polls._replace(sample=sample, diagnosis=diagnosis, starvation=starvation)
    return polls, diagnosis
