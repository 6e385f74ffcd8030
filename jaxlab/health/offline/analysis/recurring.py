"""Finds a run's stalled steps, and the series among them that recur with a period.

Shape suffixes in names: t is the step, s the stall.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxlab.health.detectors.step_times.history import (
    CONTEXT,
    START_UP,
    sum_planned_work,
)
from jaxlab.health.detectors.step_times.stalls import MIN_SERIES
from jaxlab.health.detectors.step_times.times import StepTimes

# A step's time over the usual one. The more evidence a period gives, the less it needs.
SINGLE_RATIO = 2.0  # to be a stall on its own, as in the detectors
RECURRING_RATIO = 1.5  # to be part of a series
FAINT_RATIO = 1.25  # to continue a series that others have shown

# These bound the cost of the search.
MAX_SERIES = 3  # such as logging, evaluation and checkpoints
SEARCHED = 2000  # stalls among which a period is searched for
NEIGHBORS = 12  # consecutive stalls whose distances may be the period
CANDIDATES = 8  # the most frequent of those distances, which are scored
MAX_MULTIPLE = 16  # of the true period, which the best candidate may be

# Two stalls are linked if they are one period apart, within a tolerance.
JITTER = 0.1  # of the period, for stalls that follow the clock and not the step
MAX_TOLERANCE = 0.25  # of the period; on both sides, that covers half of all steps
MIN_SCORE = 4.3  # standard deviations above chance: 1 in 100,000, as many are tried
MAX_CHANCE = 0.6  # of a random link, above which links show nothing
LOW_CHANCE = 0.25  # the same, below which three exact links suffice: 1 in 64
MIN_LINKED = 0.4  # of the stalls, since a few are always evenly spaced
ENOUGH_LINKS = 6  # however many other stalls there are
MIN_FILLED = 0.75  # of a period's slots; half the true period fills only half
NEAR_BEST = 0.7  # of the best score, since a multiple of the period fits about as well
SAME_PERIOD = 1.5  # ratio of two candidates: halfway from equal to double
NOISY = 1.2  # stalls per slot, from which some cannot belong to the series
_CHUNK = 2**16


class Stalls(NamedTuple):
    """Steps that took much longer than those around them."""

    positions: np.ndarray
    """int[s]: their indices in the run."""
    lost: np.ndarray
    """float[s]: their seconds above the usual."""
    period: int | None = None
    """The steps from one to the next, if they recur."""

    @property
    def bursts(self) -> int:
        """The number of stalls, of which each may last several steps."""
        return int(np.count_nonzero(np.diff(self.positions, prepend=-2) > 1))


def subtract_planned_work(times: StepTimes) -> np.ndarray:
    """Returns each step's seconds without checkpoints and the like; 0 if unknown."""
    seconds_t = np.where(np.isfinite(times.seconds), times.seconds, 0.0)
    seconds_t -= sum_planned_work(times).max(1)
    return seconds_t.clip(0)


def measure_usual(seconds_t: np.ndarray) -> np.ndarray:
    """Returns the usual time of the steps around each step.

    The usual time is the larger of two estimates from the nine surrounding steps:

    - The fourth shortest of the nine. That is not a stall even if every other step is.
    - The morphological opening with a width of five steps, which removes shorter peaks
      but keeps a lasting rise. The first steps of a slowdown thus do not count as
      stalls.
    """
    padded_t = np.pad(seconds_t, CONTEXT, "reflect")
    usual_t = np.empty(len(seconds_t))
    for start in range(0, len(seconds_t), _CHUNK):
        part = padded_t[start : start + _CHUNK + 2 * CONTEXT]
        windows = sliding_window_view(part, 2 * CONTEXT + 1)
        low = np.sort(windows, axis=1)[:, CONTEXT - 1]
        eroded = sliding_window_view(part, len(part) - CONTEXT).min(0)
        opened = sliding_window_view(eroded, len(eroded) - CONTEXT).max(0)
        usual_t[start : start + _CHUNK] = np.maximum(low, opened)
    return usual_t


def find_stalls(times: StepTimes, resolution: int) -> tuple[list[Stalls], Stalls]:
    """Returns the recurring series, the costliest first, and the other stalls.

    `resolution` is the number of steps to which a stall's position is known.
    """
    seconds_t = subtract_planned_work(times)
    usual_t = measure_usual(seconds_t)
    at_s = np.flatnonzero((seconds_t >= RECURRING_RATIO * usual_t) & (usual_t > 0))
    lost_t = seconds_t - usual_t
    number_t = _number_steps(times.steps)
    startup = max(START_UP, resolution)
    is_free_t = (seconds_t >= FAINT_RATIO * usual_t) & (usual_t > 0)
    is_free_t[:startup] = False
    series = []
    while len(series) < MAX_SERIES and len(free := at_s[is_free_t[at_s]]):
        length = int(number_t[-1]) + 1
        period, is_member = _find_series(
            number_t[free], lost_t[free], length, resolution
        )
        # A stall in every row cannot be told from slower steps.
        if not is_member.any() or period <= resolution:
            break
        stalls = Stalls(free[is_member], lost_t[free[is_member]], period)
        stalls = _complete_series(stalls, number_t, lost_t, is_free_t)
        series.append(stalls)
        is_free_t[stalls.positions] = False
    at_s = at_s[is_free_t[at_s] | (at_s < startup)]
    at_s = at_s[seconds_t[at_s] >= SINGLE_RATIO * usual_t[at_s]]
    others = Stalls(at_s, lost_t[at_s])
    return sorted(series, key=lambda stalls: -stalls.lost.sum()), others


def _number_steps(steps_t: np.ndarray) -> np.ndarray:
    """Returns rising numbers from 0 that skip the steps of missing rows."""
    number_t = np.diff(steps_t, prepend=steps_t[:1]).clip(1).cumsum() - 1
    is_sparse = len(steps_t) and number_t[-1] > 2 * len(steps_t)
    return np.arange(len(steps_t)) if is_sparse else number_t


def _complete_series(
    stalls: Stalls, number_t: np.ndarray, lost_t: np.ndarray, is_free_t: np.ndarray
) -> Stalls:
    """Returns the whole series, if `stalls` has only some members of a denser one.

    If a series' stalls are near the threshold, only some of them pass it, and the
    period that is found may be a multiple of the true one. So the divisors of that
    period are tried, the shortest first. If none fits, `stalls` is returned.

    Args:
        stalls: the series that was found.
        number_t: each step's number; see `_number_steps`.
        lost_t: each step's seconds above the usual time.
        is_free_t: the steps that are at least faintly slow, and in no other series.
    """
    assert stalls.period is not None
    numbers = number_t[stalls.positions]
    for parts in range(MAX_MULTIPLE, 1, -1):
        period, rest = divmod(stalls.period, parts)
        if rest or period < 2:
            continue
        phase = np.bincount(numbers % period).argmax()
        grid = np.flatnonzero(number_t % period == phase)
        is_alike = is_free_t[grid] & (lost_t[grid] > np.median(stalls.lost) / 2)
        if is_alike.mean() > MIN_FILLED:
            at = grid[is_free_t[grid]]
            return Stalls(at, lost_t[at], period)
    return stalls


def _find_series(
    at_s: np.ndarray, lost_s: np.ndarray, length: int, resolution: int
) -> tuple[int, np.ndarray]:
    """Returns the clearest period, and a mask of the stalls that recur with it.

    Random stalls are mostly shorter than recurring ones. So the search is repeated with
    a minimum length for a stall, which doubles each time, and the best result is kept.
    The period is 0 if none is found.

    Args:
        at_s: each stall's step number, ascending.
        lost_s: each stall's seconds above the usual time.
        length: the number of steps in the run.
        resolution: the number of steps to which a stall's position is known.
    """
    starts_burst_s = np.diff(at_s, prepend=-2) > 1
    burst_s = np.cumsum(starts_burst_s) - 1
    lost = np.bincount(burst_s, lost_s)
    # Noise may adjoin a stall, so a burst is where its longest step is.
    order = np.lexsort((-lost_s, burst_s))
    at = at_s[order[starts_burst_s]]
    best = (MIN_SCORE, 0, 0, 0.0)
    least = float(lost.min())
    size = 0
    while np.count_nonzero(lost >= least) >= MIN_SERIES:
        admitted = at[lost >= least]
        if len(admitted) != size:
            size = len(admitted)
            best = max(best, (*_search_period(admitted, length, resolution), least))
        least *= 2
    _, period, tolerance, least = best
    is_member = np.zeros(len(at), bool)
    if period:
        admitted = np.flatnonzero(lost >= least)
        is_member[admitted] = _find_members(at[admitted], period, tolerance, length)
    return period, is_member[burst_s]


def _search_period(
    at: np.ndarray, length: int, resolution: int
) -> tuple[float, int, int]:
    """Returns the score, length and tolerance of the best period; zeros if none."""
    if len(at) > SEARCHED:
        at = at[(len(at) - SEARCHED) // 2 :][:SEARCHED]
        length = int(at[-1] - at[0])
    distances = range(1, min(len(at), NEIGHBORS))
    gaps = np.concatenate([at[k:] - at[:-k] for k in distances])
    values, counts = np.unique(gaps, return_counts=True)
    periods = set(values[np.argsort(-counts)[:CANDIDATES]].tolist())
    periods |= {int(np.median(np.diff(at))), round(float(np.diff(at).mean()))}
    results = []
    for period in sorted(periods):
        for tolerance in {0, resolution - 1, int(JITTER * period)}:
            if tolerance > MAX_TOLERANCE * period:
                continue
            following = _find_following(at, period, tolerance)
            linked = at[following >= 0]
            chance = len(at) * max(2 * tolerance + 1, resolution) / length
            if len(linked) < MIN_SERIES - 1 or chance > MAX_CHANCE:
                continue
            slots = int(np.ptp(linked)) / period + 1
            score = _score_links(len(linked), len(at) - 1, chance)
            if chance < LOW_CHANCE and np.all(np.diff(at) == period):
                score = max(score, MIN_SCORE)  # a short log allows no higher one
            if _has_enough_links(len(linked), len(at), slots, tolerance, resolution):
                gap = round(float(np.mean(at[following[following >= 0]] - linked)))
                results.append((score, gap, tolerance))
    enough = NEAR_BEST * max(results, default=(0.0,))[0]
    good = [result for result in results if result[0] >= enough > 0]
    shortest = min((result[1] for result in good), default=0)
    return max((x for x in good if x[1] < SAME_PERIOD * shortest), default=(0.0, 0, 0))


def _has_enough_links(
    links: int, stalls: int, slots: float, tolerance: int, resolution: int
) -> bool:
    """Returns whether enough stalls follow each other by a period to form a series.

    Args:
        links: the number of stalls that have another stall one period later.
        stalls: the number of all stalls.
        slots: the number of links that an unbroken series would have, between the first
            link and the last.
        tolerance: the steps by which a distance may differ from the period.
        resolution: the number of steps to which a stall's position is known.
    """
    if tolerance > 2 * resolution:  # any stalls are roughly evenly spaced
        return links >= MIN_FILLED * max(stalls, slots)
    return links >= min(MIN_LINKED * stalls, ENOUGH_LINKS) and links > slots / 2


def _score_links(hits: int, tries: int, chance: float) -> float:
    """Returns the standard deviations by which a binomial count exceeds chance."""
    rate = hits / tries
    if rate <= chance:
        return 0.0
    divergence = rate * math.log(rate / chance)
    if rate < 1:
        divergence += (1 - rate) * math.log((1 - rate) / (1 - chance))
    return math.sqrt(2 * tries * max(divergence, 0.0))


def _find_following(at: np.ndarray, period: int, tolerance: int) -> np.ndarray:
    """Returns the index of the stall one period after each; -1 if there is none."""
    index = np.searchsorted(at, at + period - tolerance).clip(max=len(at) - 1)
    return np.where(np.abs(at[index] - at - period) <= tolerance, index, -1)


def _find_members(
    at: np.ndarray, period: int, tolerance: int, length: int
) -> np.ndarray:
    """Returns a mask of the stalls that follow each other by a period."""
    following = _find_following(at, period, tolerance)
    has_next = following >= 0
    has_previous = np.zeros(len(at), bool)
    has_previous[following[has_next]] = True
    if len(at) < NOISY * length / period:
        return has_next | has_previous
    # With this much noise, two stalls are often a period apart, but three are not.
    is_middle = has_next & has_previous
    is_member = is_middle | (has_next & is_middle[following])
    is_member[following[is_middle]] = True
    return is_member
