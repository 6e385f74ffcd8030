"""Tests a difference in any statistic of rows, with groups as the independent units.

The jackknife splits the difference into one contribution per group. The test flips
their signs, which is exact for groups of any size if a change's effect on a group is
symmetric. Its interval comes from the mean effects of random subsets of the groups
(Hartigan 1969). It is widened for skewed effects, and combined with the t interval over
seeds by adding the squares of their half-widths (Zou and Donner 2008). P-values invert
that interval.

With 20 groups of unequal size and skewed effects, the percentile bootstrap, the
studentized bootstrap and the jackknife's t-test all exceed alpha. This test can too,
under stronger skew, at a smaller alpha, or if effects depend on a group's size.

Dimensions: s seeds, g groups, r resamples.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from jaxlab.research.statistics.jackknife import Jackknife

RESAMPLES = 2**14
"""The most subsets of groups. Up to 14 groups, these are all that there are."""
MAX_BLOCKS = 256
"""More groups are merged into this many blocks, whose signs flip together."""
_RELIABLE_TAIL = 16 / RESAMPLES
"""The smallest tail probability that is estimated from random subsets: 16 of them."""
_SMALLEST_TAIL = 1e-12
"""The lower end of the search for a p-value, which bisects its logarithm."""
_BISECTIONS = 40
"""These leave a relative error of 3e-11, below the digits that `_round` keeps."""
_SKEW_ALLOWANCE = 0.75
"""Our own correction, chosen by simulation; see `widen_tail`."""
_RELATIVE_ROUNDOFF = 1e-9
"""Intervals are widened by this fraction of the statistic, so that rounding errors of
one sign are never significant."""


def widen_tail(tail: float, groups: int) -> float:
    """Returns the tail probability at which signs are tested, for a nominal `tail`.

    A change that helps most groups a little and harms a few a lot looks like a gain in
    samples that miss those few. No resampling can see that, so the normal quantile is
    multiplied by a factor that tends to 1. It was chosen by simulation, for effects as
    skewed as an exponential distribution; see `benchmarks/research/grouped_rows.py`.
    """
    from scipy.special import ndtr, ndtri

    return float(ndtr(ndtri(tail) * (1 + _SKEW_ALLOWANCE / groups ** (1 / 3))))


def count_groups_needed(alpha: float) -> int:
    """Returns the fewest groups with which a two-sided p-value can reach `alpha`."""
    # The observed signs are one of 2^g patterns, so no tail is smaller than 2^-g.
    return next(g for g in itertools.count(2) if widen_tail(alpha / 2, g) >= 2.0**-g)


@dataclasses.dataclass(frozen=True)
class GroupedSample:
    """The differences of one comparison, with the tests that apply to them."""

    difference_s: np.ndarray
    """The difference in the statistic of all rows; NaN if a run failed."""
    without_sg: np.ndarray
    """The difference in the statistic, with each group omitted in turn."""
    fraction_sg: np.ndarray
    """Each group's fraction of the rows' weight."""
    roundoff_s: np.ndarray
    """Differences below this are no evidence."""

    def take(self, seeds: int) -> GroupedSample:
        """Returns the first `seeds` seeds, without those that have a failed run."""
        kept = np.flatnonzero(np.isfinite(self.difference_s[:seeds]))
        fields = dataclasses.fields(self)
        return GroupedSample(*(getattr(self, field.name)[kept] for field in fields))

    @property
    def n(self) -> int:
        """The number of seeds."""
        return len(self.difference_s)

    @property
    def mean(self) -> float:
        """The mean difference over the seeds."""
        return float(self.difference_s.mean()) if self.n else math.nan

    @functools.cached_property
    def groups(self) -> int:
        """The number of groups that have any weight."""
        return int(self.fraction_sg.any(axis=0).sum())

    @functools.cached_property
    def is_defined(self) -> bool:
        """Whether the statistic exists without each one of the groups."""
        return bool(np.isfinite(self.without_sg).all())

    @property
    def pseudo_values_sg(self) -> np.ndarray:
        """The jackknife's pseudo-values, whose variance is like that of rows."""
        groups = self.without_sg.shape[1]
        return groups * self.difference_s[:, None] - (groups - 1) * self.without_sg

    def test_difference(self) -> float:
        """Returns the two-sided p-value for the null hypothesis of no difference."""
        return min(1.0, 2 * self._find_tail(lambda low, high: low > 0 or high < 0))

    def test_equivalence(self, margin: float) -> float:
        """Returns the p-value for the null hypothesis |difference| >= margin."""
        return self._find_tail(lambda low, high: -margin < low and high < margin)

    def find_interval(self, level: float, outcome: str = "") -> tuple[float, float]:
        """Returns the confidence interval, which is infinite with too few groups."""
        low, high = self._find_bounds((1 - level) / 2)
        return _round(low), _round(high)

    def _find_tail(self, rejects: Callable[[float, float], bool]) -> float:
        """Finds the smallest tail probability at which the confidence interval rejects.

        `rejects(low, high)` returns whether an interval with these bounds rejects the
        null hypothesis. The result is 1 if not even the narrowest interval does.
        """
        small = _SMALLEST_TAIL
        large = 0.5
        if not rejects(*self._find_bounds(large)):
            return 1.0
        for _ in range(_BISECTIONS):
            middle = math.sqrt(small * large)
            if rejects(*self._find_bounds(middle)):
                large = middle
            else:
                small = middle
        return _round(large)

    def _find_bounds(self, tail: float) -> tuple[float, float]:
        from scipy.special import stdtrit

        if self.n < 2 or self.groups < 2 or not self.is_defined:
            return -math.inf, math.inf
        below, above = self._find_group_margins(widen_tail(tail, self.groups))
        of_seeds = stdtrit(self.n - 1, tail) * self._seed_error
        low = self.mean - math.hypot(below, of_seeds) - self._roundoff
        high = self.mean + math.hypot(above, of_seeds) + self._roundoff
        return low, high

    def _find_group_margins(self, tail: float) -> tuple[float, float]:
        """Returns how far the sign-flip interval extends below and above the mean.

        This is the part of the uncertainty that is due to the groups. `tail` is the
        probability beyond each bound. Both distances are infinite if there are too few
        groups for that probability.
        """
        from scipy.special import stdtrit

        if tail == 0 or tail < 2.0**-self.groups:
            return math.inf, math.inf
        effect_r = self._subset_effects
        scale = 1.0
        if len(effect_r) + 1 < 2**self.groups and tail < _RELIABLE_TAIL:
            # Too few subsets are this extreme, so the tail is extended like Student's.
            dof = self.groups - 1
            scale = stdtrit(dof, tail) / stdtrit(dof, _RELIABLE_TAIL)
            tail = _RELIABLE_TAIL
        # The empty subset flips no sign. It is the observation, and counts as extreme.
        rank = math.floor(tail * (len(effect_r) + 1))
        below = max(0.0, -effect_r[rank - 1])
        above = max(0.0, effect_r[-rank])
        return float(scale * below), float(scale * above)

    @functools.cached_property
    def _seed_error(self) -> float:
        return float(self.difference_s.std(ddof=1) / math.sqrt(self.n))

    @functools.cached_property
    def _roundoff(self) -> float:
        return float(self.roundoff_s.max())

    @functools.cached_property
    def _subset_effects(self) -> np.ndarray:
        """The sorted mean effects of subsets of groups, minus that of all groups."""
        fraction_g = self.fraction_sg.mean(axis=0)
        # For a mean, this is the group's fraction times (its effect minus the mean).
        excess_g = (self.mean - self.without_sg.mean(axis=0)) * (1 - fraction_g)
        # For other statistics, the contributions sum to zero only after centering.
        excess_g -= fraction_g * excess_g.sum()
        parts_g2 = np.stack([excess_g, fraction_g], axis=1)[fraction_g > 0]
        # Unlike an array, its bytes can be a cache key.
        return _resample_effects(_merge_groups(parts_g2).tobytes())


def contrast_runs(
    runs: Mapping[str, Sequence[Jackknife]], weights: Mapping[str, int | float]
) -> GroupedSample:
    """Returns the weighted sum of arms, given each arm's runs in seed order."""

    def stack(field: str) -> np.ndarray:
        return np.array([[getattr(run, field) for run in runs[a]] for a in weights])

    weight_a = np.array([*weights.values()], np.float64)
    value_as = stack("value")
    return GroupedSample(
        difference_s=np.einsum("a,as->s", weight_a, value_as),
        without_sg=np.einsum("a,asg->sg", weight_a, stack("without_g")),
        fraction_sg=stack("fraction_g").mean(axis=0),
        roundoff_s=_RELATIVE_ROUNDOFF * np.abs(value_as).max(axis=0),
    )


def _merge_groups(parts_g2: np.ndarray) -> np.ndarray:
    if len(parts_g2) <= MAX_BLOCKS:
        return parts_g2
    # Random blocks, since the order of a file's rows may have a period.
    block_g = np.random.RandomState(0).permutation(len(parts_g2)) % MAX_BLOCKS
    return np.stack([np.bincount(block_g, x_g) for x_g in parts_g2.T], axis=1)


@functools.lru_cache(32)  # a paper asks for each verdict many times
def _resample_effects(parts: bytes) -> np.ndarray:
    """Returns the sorted mean effects of the subsets of groups from `_list_subsets`.

    `parts` holds the bytes of a float64 array [groups, 2]: each group's contribution to
    the effect, and its fraction of the weight. A subset's mean effect is the sum of its
    contributions divided by the sum of its fractions.
    """
    parts_g2 = np.frombuffer(parts).reshape(-1, 2)
    sums_r2 = _list_subsets(len(parts_g2)) @ parts_g2
    return np.sort(sums_r2[:, 0] / sums_r2[:, 1])


@functools.lru_cache(1)
def _list_subsets(groups: int) -> np.ndarray:
    """Returns all nonempty subsets or a fixed sample, as float64[r, g] of 0 and 1."""
    if 2**groups <= RESAMPLES:
        member_rg = np.arange(2**groups)[:, None] >> np.arange(groups)[None] & 1
    else:
        # NumPy guarantees the stream of RandomState, but not that of Generator.
        member_rg = np.random.RandomState(0).randint(
            0, 2, (RESAMPLES - 1, groups), bool
        )
    return member_rg[member_rg.any(axis=1)].astype(np.float64)


def _round(value: float) -> float:
    """Drops the last digits, which depend on the CPU and on the libraries' versions."""
    return float(f"{value:.8g}")
