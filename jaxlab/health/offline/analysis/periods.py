"""Finds the period with which stalls recur, among others that come at random.

Two stalls are *linked* if they are one period apart, within a tolerance. A period's
score shows how far its number of links exceeds that of random stalls.

Shape suffixes in names: s is the stall. `at_s` is each stall's step number, ascending.
"""

import math
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times.stalls import MIN_SERIES

# The candidates. The first three bound the cost of the search.
SEARCHED = 2000  # stalls among which a period is searched for
NEIGHBORS = 12  # consecutive stalls whose distances may be the period
CANDIDATES = 8  # the most frequent of those distances, which are scored
JITTER = 0.1  # of the period, for stalls that follow the clock and not the step
MAX_TOLERANCE = 0.25  # of the period; on both sides, that covers half of all steps

# The evidence that a candidate needs.
MIN_SCORE = 4.3  # standard deviations above chance: 1 in 100,000, as many are tried
MAX_CHANCE = 0.6  # of a random link, above which links show nothing
LOW_CHANCE = 0.25  # the same, below which three exact links suffice: 1 in 64
MIN_LINKED = 0.4  # of the stalls, since a few are always evenly spaced
ENOUGH_LINKS = 6  # however many other stalls there are
MIN_FILLED = 0.75  # of a period's slots; half the true period fills only half

# The choice among the candidates.
NEAR_BEST = 0.7  # of the best score, since a multiple of the period fits about as well
SAME_PERIOD = 1.5  # ratio of two candidates: halfway from equal to double

# The members of the chosen series.
NOISY = 1.2  # stalls per slot, from which some cannot belong to the series


class Fit(NamedTuple):
    """A period, and the evidence for it.

    Fits compare in the order of their fields, so the clearest one is the largest.
    """

    score: float
    """The standard deviations by which the number of links exceeds chance."""
    period: int
    """The mean steps between two linked stalls."""
    tolerance: int
    """The steps by which a link may differ from the period."""


def find_period(at_s: np.ndarray, length: int, resolution: int) -> Fit | None:
    """Returns the period of the stalls; None if chance may explain it.

    Args:
        at_s: each stall's step number, ascending.
        length: the number of steps in the run.
        resolution: the number of steps to which a stall's position is known.
    """
    if len(at_s) > SEARCHED:
        start = (len(at_s) - SEARCHED) // 2
        at_s = at_s[start : start + SEARCHED]
        length = int(at_s[-1] - at_s[0])
    fits = []
    for period in _list_periods(at_s):
        for tolerance in _list_tolerances(period, resolution):
            fit = _fit_period(at_s, period, tolerance, length, resolution)
            if fit is not None:
                fits.append(fit)
    if not fits:
        return None
    fit = _choose_fundamental(fits)
    return fit if fit.score >= MIN_SCORE else None


def find_members(at_s: np.ndarray, fit: Fit, length: int) -> np.ndarray:
    """Returns a mask of the stalls that follow each other by the period of `fit`."""
    following_s = _find_following(at_s, fit.period, fit.tolerance)
    has_next_s = following_s >= 0
    has_previous_s = np.zeros(len(at_s), bool)
    has_previous_s[following_s[has_next_s]] = True
    if len(at_s) < NOISY * length / fit.period:
        return has_next_s | has_previous_s
    # With this much noise, two stalls are often a period apart, but three are not.
    is_middle_s = has_next_s & has_previous_s
    is_member_s = is_middle_s | (has_next_s & is_middle_s[following_s])
    is_member_s[following_s[is_middle_s]] = True
    return is_member_s


def _list_periods(at_s: np.ndarray) -> list[int]:
    """Returns the most frequent distances of stalls, and their median and mean gap."""
    offsets = range(1, min(len(at_s), NEIGHBORS))
    distances = np.concatenate([at_s[k:] - at_s[:-k] for k in offsets])
    values, counts = np.unique(distances, return_counts=True)
    frequent = values[np.argsort(-counts)[:CANDIDATES]].tolist()
    gaps = np.diff(at_s)
    median = int(np.median(gaps))
    mean = round(float(gaps.mean()))
    return sorted({*frequent, median, mean})


def _list_tolerances(period: int, resolution: int) -> list[int]:
    """Returns the tolerances for exact stalls, for a coarse log, and for jitter."""
    tolerances = {0, resolution - 1, int(JITTER * period)}
    return [x for x in sorted(tolerances) if x <= MAX_TOLERANCE * period]


def _fit_period(
    at_s: np.ndarray, period: int, tolerance: int, length: int, resolution: int
) -> Fit | None:
    """Scores a candidate; returns None if its links cannot show a series."""
    following_s = _find_following(at_s, period, tolerance)
    has_next_s = following_s >= 0
    link_starts = at_s[has_next_s]
    link_ends = at_s[following_s[has_next_s]]
    links = len(link_starts)
    window = max(2 * tolerance + 1, resolution)
    chance = len(at_s) * window / length  # that a random stall is in that window
    if links < MIN_SERIES - 1 or chance > MAX_CHANCE:
        return None
    slots = int(np.ptp(link_starts)) / period + 1
    if not _has_enough_links(links, len(at_s), slots, tolerance, resolution):
        return None
    score = _score_links(links, len(at_s) - 1, chance)
    if chance < LOW_CHANCE and np.all(np.diff(at_s) == period):
        score = max(score, MIN_SCORE)  # a short log allows no higher one
    mean_period = round(float(np.mean(link_ends - link_starts)))
    return Fit(score, mean_period, tolerance)


def _choose_fundamental(fits: list[Fit]) -> Fit:
    """Returns the clearest fit whose period is no multiple of another good one."""
    best_score = max(fit.score for fit in fits)
    good = [fit for fit in fits if fit.score >= NEAR_BEST * best_score]
    shortest = min(fit.period for fit in good)
    return max(fit for fit in good if fit.period < SAME_PERIOD * shortest)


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


def _find_following(at_s: np.ndarray, period: int, tolerance: int) -> np.ndarray:
    """Returns the index of the stall one period after each; -1 if there is none."""
    index_s = np.searchsorted(at_s, at_s + period - tolerance).clip(max=len(at_s) - 1)
    return np.where(np.abs(at_s[index_s] - at_s - period) <= tolerance, index_s, -1)
