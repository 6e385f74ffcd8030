"""Measurements, diagnoses and thresholds shared by the detectors.

In data-parallel training all ranks do the same work and synchronize at collectives. The
times at which each rank enters and leaves them separate stragglers from ranks that
merely wait. `align` matches the ranks' samples by step, for the detectors in
`jaxlab.health.detectors`.

Everything is a pure function of explicit arrays; nothing reads a clock. Only durations
are compared across ranks, so their clocks need not agree.

Every detector compares a value with a limit. Its confidence is 1 - limit / (2 value):
0.5 at the limit, and approaching 1 beyond it.

Shape suffixes in names: t is the step, n the rank.
"""

import enum
import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np


class Kind(enum.StrEnum):
    """The kind of fault in a `Diagnosis`."""

    HEALTHY = "healthy"
    CRASH = "crash"
    """A process has died."""
    FROZEN = "frozen"
    """A process exists but does not run: stopped by a signal, or swapped out."""
    NONCOMM_HANG = "noncomm_hang"
    """A rank does not reach the collective in which the others wait."""
    COMM_HANG = "comm_hang"
    """All ranks are in a collective that does not complete."""
    NONCOMM_SLOW = "noncomm_slow"
    """A straggler: a rank's local work has slowed down, and the others wait for it."""
    COMM_SLOW = "comm_slow"
    """The communication itself has slowed down."""
    UNKNOWN = "unknown"
    """There is too little data for a diagnosis."""
    CORRUPT = "corrupt"
    """A rank's replica of the state differs from the other replicas."""


class Phase(enum.IntEnum):
    """A rank's self-reported activity; step time limits apply only in STEP."""

    STARTING = 0
    """Imports and compilation."""
    STEP = 1
    CHECKPOINT = 2
    EVALUATION = 3
    OTHER = 4
    """Any other declared pause, such as garbage collection."""
    DONE = 5
    CORRUPT = 6
    """Waiting to be terminated, because its replica of the state is corrupt."""


class Diagnosis(NamedTuple):
    """A detector's result: the kind of fault, its location and the evidence."""

    kind: Kind
    ranks: tuple[int, ...] = ()
    """Faulty ranks, ascending; empty if none stands out, as when all are slow."""
    links: tuple[tuple[int, int], ...] = ()
    """Faulty links as (source, destination), ascending."""
    scope: str = "none"
    """Location of the fault. "rank": `ranks` themselves; "row" or "column": all their
    outgoing or incoming links; "point": `links`; "all": everywhere; "none": unknown."""
    evidence: str = ""
    """A human-readable line with the measurements."""
    confidence: float = 0.0
    """From 0 to 1; for HEALTHY, the distance of all values from their limits.

    It is our own score, not a probability. Most faults get 1 - limit / (2 value), which
    is 0.5 at the limit and approaches 1 far beyond it."""

    def __str__(self) -> str:
        location = []
        if self.ranks:
            noun = "ranks" if len(self.ranks) > 1 else "rank"
            if self.scope in ("row", "column"):
                noun = f"{self.scope} of {noun}"
            location.append(f"{noun} {format_list(self.ranks)}")
        if self.links:
            links = [f"{source}->{destination}" for source, destination in self.links]
            noun = "links" if len(links) > 1 else "link"
            location.append(f"{noun} {format_list(links)}")
        if self.scope == "all" and not location:
            location.append("everywhere")
        head = " ".join([self.kind.value.upper(), ", ".join(location)]).strip()
        return f"{head} ({self.confidence:.0%}): {self.evidence}"


def format_list(items: Sequence[object], limit: int = 8) -> str:
    """Joins items as "1, 2, 3", truncating the list after `limit` of them."""
    shown = ", ".join(str(item) for item in items[:limit])
    if len(items) > limit:
        shown += f" and {len(items) - limit} more"
    return shown


def format_ms(seconds: float) -> str:
    """Formats a duration as "21.3 ms" or "1320 ms"."""
    return f"{round(1e3 * seconds, 1):g} ms"


class RankSample(NamedTuple):
    """Timestamps of one step on one rank, in seconds on that rank's monotonic clock.

    A rank does its local work and then enters a collective. Detectors ignore samples
    whose phase is not STEP, such as steps that include compilation.
    """

    step: int
    t_start: float
    """Start of the local work: the end of the previous collective or declared pause."""
    t_enter: float
    t_exit: float
    phase: int = Phase.STEP
    paused: float = 0.0
    """Seconds inside the collective during which the process did not run at all."""
    loading: float = 0.0
    """Seconds for which the host loaded its batch, even while earlier steps ran."""


class JobStatus(NamedTuple):
    """The status of all ranks at one moment: arrays [n], on the caller's clock."""

    alive: np.ndarray
    """bool: the process exists."""
    stopped: np.ndarray
    """bool: the kernel reports the process as stopped, for example by SIGSTOP."""
    heartbeat: np.ndarray
    """float: time of the last heartbeat; NaN before the first."""
    progress: np.ndarray
    """float: time of the last change to `enter_seq`, `exit_seq` or `phase`."""
    enter_seq: np.ndarray
    """int: number of collectives entered."""
    exit_seq: np.ndarray
    """int: number of collectives left."""
    phase: np.ndarray
    """int: a `Phase`."""
    step: np.ndarray
    """int: the current step; for display only."""


class Window(NamedTuple):
    """Durations in seconds of T steps that all ranks finished; NaN without samples."""

    local: np.ndarray
    """float[T, n]: local work before the collective, counted from the end of the
    previous collective at the earliest. Includes pauses of the process inside the
    collective, since the other ranks wait for those too."""
    wait: np.ndarray
    """float[T, n]: time inside the collective, excluding such pauses."""
    pure_comm: np.ndarray
    """float[T]: communication time: the shortest time that any rank spent in the
    collective, pauses included, since the last rank to arrive does not wait."""
    step: np.ndarray
    """float[T]: step time, the median over ranks."""
    number: np.ndarray | None = None
    """int[T]: step numbers; lets detectors skip steps already seen. They ascend, except
    where they restart, as with each epoch."""


@dataclass(frozen=True)
class DetectConfig:
    """Thresholds at which the detectors report a fault."""

    stall_min: float = 1.5
    """seconds that a step may always take before it is reported as hung"""
    stall_factor: float = 12.0
    """the same as a multiple of the median step time"""
    silent_after: float = 1.0
    """heartbeat timeout in seconds for a process that also makes no progress or is
    stopped by a signal; it is then reported as frozen
    """
    heartbeat_after: float = 10.0
    """heartbeat timeout in seconds after which any process is reported as frozen"""
    min_slowdown: float = 0.1
    """smallest slowdown that can raise an alarm, as a fraction of the median step"""
    link_ratio: float = 3.0
    """minimum ratio of a slow link's latency to the typical latency"""
    link_spread: float = 0.35
    """expected standard deviation of the log latency of healthy links"""
    link_false_alarms: float = 1e-3
    """false alarm probability for healthy, log-normal links with `link_spread`"""
    slow_unreported: float = 60.0
    """seconds for which a rank of an uninstrumented program must be starved of CPU,
    and slow the job down, before it is evicted
    """
    rebaseline_after: float = 15.0
    """seconds of an alarm that names no rank, after which the new step time becomes
    the baseline; a larger batch is no lasting fault
    """

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if not (value > 0 and math.isfinite(value)):
                raise ValueError(f"{name} is {value}; it must be positive and finite")
        if (value := self.link_false_alarms) > 0.9:
            raise ValueError(f"link_false_alarms is {value}; it must be at most 0.9")
        if self.link_ratio <= 1:
            raise ValueError(f"link_ratio is {self.link_ratio}; it must exceed 1")


class Baseline(NamedTuple):
    """The job's usual step time, maintained by `update_baseline`."""

    cfg: DetectConfig
    step: float = math.nan
    """Median step time in seconds; NaN if unknown."""
    history: np.ndarray = np.zeros(0)
    """The seconds of the latest steps."""


def align(
    samples_by_rank: Mapping[int, Sequence[RankSample]]
    | Sequence[Sequence[RankSample]],
) -> Window:
    """Aligns the ranks' samples by step number, never by time.

    Each rank's samples are in recording order. Only steps that every rank has finished
    are included; a rank without samples is not waited for, and gets a column of NaN.
    Samples from declared pauses, or with negative or non-finite durations, are dropped.
    If a step has several samples, the last one is used. Numbers that fall back at least
    halfway to the rank's lowest start a new epoch, whose steps are kept apart.

    Returns:
        A `Window` of T >= 0 steps with `number` set; n is the highest rank plus one.

    Raises:
        ValueError: there are no ranks.

    Examples:
        >>> from jaxlab.health import RankSample, align
        >>> align([[RankSample(0, 0.0, 1.0, 4.0)], [RankSample(0, 0.0, 3.0, 4.0)]]).wait
        array([[3., 1.]])
    """
    if isinstance(samples_by_rank, Mapping):
        logs = [(int(rank), log) for rank, log in samples_by_rank.items()]
    else:
        logs = list(enumerate(samples_by_rank))
    if not logs:
        raise ValueError("samples_by_rank has no ranks; pass at least one")
    n = 1 + max(rank for rank, _ in logs)
    rows = np.array(
        list(itertools.chain.from_iterable(log for _, log in logs)), np.float64
    ).reshape(-1, len(RankSample._fields))
    rank = np.repeat([r for r, _ in logs], [len(log) for _, log in logs])

    label, start, enter, leave, phase, paused, loading = rows.T
    number = _unwrap_epochs(label, rank)
    # Work dispatched before the previous collective ended has to wait for that end.
    previous_exit = np.full(len(rows), -np.inf)
    previous_exit[1:] = np.where(rank[1:] == rank[:-1], leave[:-1], -np.inf)
    begin = np.fmax(start, previous_exit)
    arrive = np.maximum(enter, begin)
    frozen = np.minimum(paused, leave - arrive)
    local = arrive - begin + frozen
    wait = leave - arrive - frozen
    valid = np.isfinite(rows).all(1) & (phase == Phase.STEP)
    valid &= (enter >= start) & (leave >= arrive) & (paused >= 0)
    kept = np.flatnonzero(valid)
    # Sort by rank and step with the latest sample first, which is the one to keep.
    kept = kept[np.lexsort((-kept, number[kept], rank[kept]))]
    is_first = np.ones(len(kept), bool)
    is_first[1:] = np.diff(number[kept]).astype(bool) | np.diff(rank[kept]).astype(bool)
    kept = kept[is_first]
    _, index, row, rank_counts = np.unique(
        number[kept], return_index=True, return_inverse=True, return_counts=True
    )
    numbers = label[kept[index]]
    common = rank_counts == len(np.unique(rank[kept]))
    row_index = np.cumsum(common) - 1
    is_common = common[row]
    kept = kept[is_common]
    row = row_index[row[is_common]]

    def table(values: np.ndarray) -> np.ndarray:
        out = np.full((int(common.sum()), n), np.nan)
        out[row, rank[kept]] = values[kept]
        return out

    # A rank that loads while its last step waits is as slow as the rank it waits for.
    latest_t1 = np.fmax.reduce(table(local), axis=1, initial=0.0, keepdims=True)
    hidden_tn = np.minimum(table(loading), latest_t1) - table(local)
    hidden_tn = np.clip(hidden_tn, 0.0, table(wait))
    wait_tn = table(wait) - hidden_tn
    local_tn = table(local) + hidden_tn
    return Window(
        local=local_tn,
        wait=wait_tn,
        pure_comm=np.fmin.reduce(table(leave - arrive), axis=1, initial=np.nan),
        step=nanmedian(local_tn + wait_tn, axis=1),
        number=numbers[common].astype(np.int64),
    )


def _unwrap_epochs(number: np.ndarray, rank: np.ndarray) -> np.ndarray:
    """Offsets the samples' step numbers by epoch, equally on all ranks."""
    if not ((np.diff(number) < 0) & (np.diff(rank) == 0)).any():
        return number
    number = np.nan_to_num(number, posinf=0, neginf=0)
    span = np.ptp(number) + 1
    logs = []
    for log in np.split(number, np.flatnonzero(np.diff(rank)) + 1):
        height = log - log.min()
        restarts = (height[1:] < height[:-1]) & (2 * height[1:] <= height[:-1])
        logs.append(log + span * np.append(0, np.cumsum(restarts)))
    # A log that starts after a restart must be moved to the epoch that it matches.
    longest = max(logs, key=np.ptp)
    offsets = span * np.arange((longest.max() - number.min()) // span + 1)
    for log in logs:
        log += offsets[np.isin(log + offsets[:, None], longest).sum(1).argmax()]
    return np.concatenate(logs)


def nanmedian(x: np.ndarray, axis: int) -> np.ndarray:
    """Computes `np.nanmedian` in float64, several times faster and without warnings."""
    ordered = np.sort(np.moveaxis(np.asarray(x, np.float64), axis, 0), axis=0)
    if not len(ordered):
        return np.full(ordered.shape[1:], np.nan)
    count = np.isfinite(ordered).sum(0)[None]
    low = np.maximum(count - 1, 0) // 2
    high = np.minimum(count // 2, len(ordered) - 1)
    middle = [np.take_along_axis(ordered, index, 0)[0] for index in (low, high)]
    return np.where(count[0] > 0, (middle[0] + middle[1]) / 2, np.nan)
