"""Finds a run's stalled steps, and the series among them that recur with a period.

Shape suffixes in names: t is the step, s the stall, and b the burst, which is a run of
consecutive stalled steps.
"""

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
from jaxlab.health.offline.analysis import periods

# A step's time over the usual one. The more evidence a period gives, the less it needs.
SINGLE_RATIO = 2.0  # to be a stall on its own, as in the detectors
RECURRING_RATIO = 1.5  # to be part of a series
FAINT_RATIO = 1.25  # to continue a series that others have shown

# These bound the cost of the search.
MAX_SERIES = 3  # such as logging, evaluation and checkpoints
MAX_MULTIPLE = 16  # of the true period, which the best candidate may be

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


class _Search(NamedTuple):
    """The period of the bursts that have lost at least `min_lost` seconds.

    Searches compare by their fits, and then by `min_lost`.
    """

    fit: periods.Fit
    min_lost: float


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
        stalls = _find_series(free, number_t, lost_t, resolution)
        if stalls is None:
            break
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
        if is_alike.mean() > periods.MIN_FILLED:
            at = grid[is_free_t[grid]]
            return Stalls(at, lost_t[at], period)
    return stalls


def _find_series(
    positions_s: np.ndarray, number_t: np.ndarray, lost_t: np.ndarray, resolution: int
) -> Stalls | None:
    """Returns the stalls that recur with the clearest period; None if none do.

    Args:
        positions_s: the indices of the stalls that are in no series yet, ascending.
        number_t: each step's number; see `_number_steps`.
        lost_t: each step's seconds above the usual time.
        resolution: the number of steps to which a stall's position is known.
    """
    length = int(number_t[-1]) + 1
    at_s = number_t[positions_s]
    lost_s = lost_t[positions_s]
    starts_burst_s = np.diff(at_s, prepend=-2) > 1
    burst_s = np.cumsum(starts_burst_s) - 1
    lost_b = np.bincount(burst_s, lost_s)
    # Noise may adjoin a stall, so a burst is where its longest step is.
    order_s = np.lexsort((-lost_s, burst_s))
    at_b = at_s[order_s[starts_burst_s]]

    best = _search_bursts(at_b, lost_b, length, resolution)
    # A stall in every row is indistinguishable from slower steps.
    if best is None or best.fit.period <= resolution:
        return None
    is_long_b = lost_b >= best.min_lost
    is_member_b = np.zeros(len(at_b), bool)
    is_member_b[is_long_b] = periods.find_members(at_b[is_long_b], best.fit, length)
    members = positions_s[is_member_b[burst_s]]
    if len(members) == 0:
        return None
    return Stalls(members, lost_t[members], best.fit.period)


def _search_bursts(
    at_b: np.ndarray, lost_b: np.ndarray, length: int, resolution: int
) -> _Search | None:
    """Returns the search that finds the clearest period; None if none finds any.

    Random stalls are mostly shorter than recurring ones. So the search is repeated with
    a minimum length for a burst, which doubles each time.
    """
    searches = []
    for min_lost in _list_thresholds(lost_b):
        fit = periods.find_period(at_b[lost_b >= min_lost], length, resolution)
        if fit is not None:
            searches.append(_Search(fit, min_lost))
    return max(searches, default=None)


def _list_thresholds(lost_b: np.ndarray) -> list[float]:
    """Returns doubling thresholds that keep ever fewer bursts, but enough of them."""
    thresholds = []
    threshold = float(lost_b.min())
    previous_count = None
    while (count := np.count_nonzero(lost_b >= threshold)) >= MIN_SERIES:
        if count != previous_count:
            thresholds.append(threshold)
        previous_count = count
        threshold *= 2
    return thresholds
