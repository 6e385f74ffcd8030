"""Paired tests, interim analyses, multiplicity corrections and power analysis.

All functions take paired differences, float64[n]: one value per seed, a weighted sum
over the arms (`contrast`). A look is a planned interim analysis of the seeds so far,
which lets a clear result end the study early.

The t-tests also take float64[seeds, rows], a difference for each evaluated row, and
then treat both seeds and rows as random samples (`_standard_error`). Rows in groups
and other statistics than the mean, have their test in `grouped`.

`decide` tests each comparison at look k at level alpha_k, with Holm's correction across
that look's comparisons. The alpha_k sum to alpha, so by Bonferroni's inequality the
family-wise error rate is at most alpha under any dependence. The usual group-sequential
boundaries assume a dependence structure, and are only approximate for t statistics of
few pairs.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from jaxlab.research.statistics.grouped import GroupedSample

Floats = Sequence[float] | np.ndarray
FRESH_SEEDS = range(1000, 2**31)
"""The seeds of tests: above the small ones that tries use, and within int32. A replay
draws the same seeds only from the same range."""
RULES = 4
"""Version of the analysis rules; a stored plan keeps its own.

1: the t interval, at the look's level divided by the number of comparisons. 2: the
interval dual to the test, at the level of its step in Holm's procedure, so it excludes
zero exactly when a difference is claimed; for equivalent arms, the interval within the
margin. 3: as 2, and arms that ignore their seed count as one pair. 4: as 3, and the
looks before a divergence keep their alpha."""
_MAX_SIGN_FLIP_PAIRS = 20
"""The exact test holds all 2^n sums in memory, which is a million at this size."""
_MAX_CONSTANT_ROWS = 1000
"""Keeps 2^n within float64, which overflows at n = 1024."""
_TIE_TOLERANCE = 1e-12
"""The observed sum must count as extreme, even if it was added in another order."""


def p_value(differences: Floats, test: str = "t") -> float:
    """Returns the two-sided p-value for the null hypothesis of zero mean difference.

    `test` is "t" for the paired t-test (exact for normal differences), or "sign-flip"
    for the permutation test over all 2^n signs (exact for symmetric ones; Fisher 1935).
    Fewer than two pairs or all-zero differences give 1.0. Constant differences have no
    variance, so they get the sign-flip p-value.

    Raises:
        ValueError: an unknown test, over 20 pairs to flip, or a non-finite difference.
    """
    d = _as_finite(differences)
    if test not in ("t", "sign-flip"):
        raise ValueError(f"unknown paired test {test!r}; use 't' or 'sign-flip'")
    if len(d) < 2 or not d.any():
        return 1.0
    if test == "sign-flip":
        return _sign_flip_p(d)
    if _is_constant(d):
        # Only 2 of the 2^n sign patterns are this extreme: all plus, and all minus.
        return 2.0 ** (1 - d.shape[-1])
    from scipy.special import stdtr

    error, dof = _standard_error(d)
    return float(2 * stdtr(dof, -abs(d.mean() / error)))


def smallest_p(n: int, test: str = "t") -> float:
    """Returns the smallest attainable p-value: 2^(1-n) for sign-flip, 0 for t."""
    if n < 2:
        return 1.0
    return 2.0 ** (1 - n) if test == "sign-flip" else 0.0


def confidence_interval(
    differences: Floats, level: float, test: str = "t"
) -> tuple[float, float]:
    """Returns the confidence interval of the mean difference, by inverting the test.

    `level` is for example 0.95. With too few pairs for `test`, the bounds are infinite.
    """
    d = _as_finite(differences)
    if len(d) < 2:
        return -math.inf, math.inf
    if test == "sign-flip":
        alpha = 1 - level
        if d.ndim != 1:
            d = d[0, :_MAX_CONSTANT_ROWS]  # constant rows
        return _sign_flip_lower_bound(d, alpha), -_sign_flip_lower_bound(-d, alpha)
    half = _t_quantile(len(d) - 1, (1 + level) / 2) * d.std(ddof=1) / math.sqrt(len(d))
    if d.ndim == 2:
        error, dof = _standard_error(d)
        half = _t_quantile(dof, (1 + level) / 2) * error
    return float(d.mean() - half), float(d.mean() + half)


def _t_quantile(dof: int | float, probability: float) -> float:
    """Returns a quantile of Student's t, which is infinite at a probability of 1.

    One minus the level of a very early look rounds to 1, where SciPy can return NaN.
    """
    from scipy.special import stdtrit

    return math.inf if probability == 1 else float(stdtrit(dof, probability))


def bootstrap_interval(
    differences: Floats, level: float, resamples: int = 9999, seed: int = 0
) -> tuple[float, float]:
    """Returns the BCa bootstrap interval of the mean at `level` (Efron 1987).

    It is distribution-free but undercovers for few pairs, and is not dual to the test.
    The bounds are deterministic given `seed`, and infinite for fewer than two pairs.
    """
    from scipy.special import ndtr, ndtri

    d = _as_finite(differences)
    n = len(d)
    if n < 2:
        return -math.inf, math.inf
    if np.ptp(d) == 0:
        return float(d[0]), float(d[0])
    draws = np.random.default_rng(seed).integers(0, n, (resamples, n))
    means = d[draws].mean(axis=1)
    # Efron's bias correction z0 counts ties half here, and the clip keeps it finite.
    below = ((means < d.mean()).mean() + (means <= d.mean()).mean()) / 2
    bias = ndtri(np.clip(below, 1 / resamples, 1 - 1 / resamples))
    # The acceleration is estimated from the skew of the leave-one-out means.
    jackknife = (d.sum() - d) / (n - 1)
    spread = jackknife.mean() - jackknife
    acceleration = (spread**3).sum() / (6 * (spread**2).sum() ** 1.5)
    z = bias + ndtri([(1 - level) / 2, (1 + level) / 2])
    low, high = np.quantile(means, ndtr(bias + z / (1 - acceleration * z)))
    return float(low), float(high)


def equivalence_p(differences: Floats, margin: float) -> float:
    """Returns the TOST p-value for the null hypothesis |mean difference| >= margin.

    Uses two one-sided t-tests (Schuirmann 1987). Returns 1.0 for fewer than two pairs
    or a non-positive margin.
    """
    from scipy.special import stdtr

    d = _as_finite(differences)
    if len(d) < 2 or margin <= 0:
        return 1.0
    if np.ptp(d) == 0:
        # Without a variance, each one-sided test gets the sign-flip p-value.
        return 2.0 ** -d.shape[-1] if abs(d.flat[0]) < margin else 1.0
    error, dof = _standard_error(d)
    # TOST takes the larger of its two p-values, which is that of the nearer margin.
    return float(stdtr(dof, (abs(d.mean()) - margin) / error))


def holm(ps: Floats) -> list[float]:
    """Returns Holm-adjusted p-values (Holm 1979), in the input order."""
    order = np.argsort(ps, kind="stable")
    adjusted = [0.0] * len(order)
    running_max = 0.0
    for rank, i in enumerate(order):
        # The procedure stops at its first failure, so adjusted values never decrease.
        running_max = max(running_max, min(1.0, (len(order) - rank) * float(ps[i])))
        adjusted[i] = running_max
    return adjusted


def look_levels(looks: Sequence[int], alpha: float) -> list[float]:
    """Returns the significance level of each interim analysis; they sum to alpha.

    `looks` are the increasing numbers of seeds at which the data are analyzed. The
    levels are the increments of the O'Brien-Fleming spending function (Lan and DeMets
    1983), alpha*(t) = 4 - 4 Phi(z(1 - alpha/4) / sqrt(t)), which spends little early.
    They are valid under any dependence. With two equally spaced looks, the first costs
    4 % of the final level.
    """
    from scipy.special import ndtr, ndtri

    fractions = np.asarray(looks, float) / looks[-1]
    # Each side spends a = alpha / 2 by 2 - 2 Phi(z(1 - a/2) / sqrt(t)), hence the 4s.
    spent = 4 * ndtr(ndtri(alpha / 4) / np.sqrt(fractions))
    # The level of a very early look underflows, and `decide` divides by it.
    levels = np.maximum(np.diff(spent, prepend=0.0), np.finfo(float).tiny)
    return [float(level) for level in levels]


def power(n: int, effect: float, sd: float, alpha: float) -> float:
    """Returns the power of a two-sided paired t-test of n pairs at level `alpha`.

    `effect` and `sd` are the true mean and standard deviation of the differences.
    """
    from scipy.special import nctdtr

    if n < 2:
        return 0.0
    if sd <= 1e-9 * abs(effect):  # constant differences get the sign-flip test
        return float(effect != 0 and smallest_p(n, "sign-flip") <= alpha)
    critical = _t_quantile(n - 1, 1 - alpha / 2)
    # Under the alternative, the statistic is noncentral t with this noncentrality.
    shift = abs(effect) / sd * math.sqrt(n)
    # SciPy can return NaN for a probability that underflows.
    low, high = np.nan_to_num(nctdtr(n - 1, shift, [-critical, critical]))
    return float(1 - high + low)


def sample_size(
    effect: float, sd: float, alpha: float, target: float, most: int = 1000
) -> int | None:
    """Returns the fewest pairs with power >= `target`, or None if over `most`."""
    sizes = range(3, most + 1)
    return next((n for n in sizes if power(n, effect, sd, alpha) >= target), None)


def sd_bound(differences: Floats, confidence: float = 0.8) -> float:
    """Returns an upper confidence bound on the standard deviation of a small pilot.

    The sample value is too small about half of the time, which leads to underpowered
    studies (Browne 1995).
    """
    from scipy.special import chdtri

    d = _as_finite(differences)
    if len(d) < 2:
        return math.inf
    dof = len(d) - 1
    # For normal differences, dof * s^2 / sigma^2 has a chi-squared distribution.
    return float(d.std(ddof=1) * math.sqrt(dof / chdtri(dof, confidence)))


def contrast(values: Mapping[str, Floats], weights: Mapping[str, float]) -> np.ndarray:
    """Returns the weighted sum of the arms' metrics for each seed, float64[n].

    All `values` are in the same seed order. Weights {"a": 1, "b": -1} give a minus b.
    """
    arms = [w * np.asarray(values[arm], float) for arm, w in weights.items()]
    return np.sum(arms, axis=0)


def trend_weights(factor: Mapping[str, float]) -> dict[str, float]:
    """Returns weights whose contrast of log(metric) is its slope on log(factor).

    This is the least-squares exponent of a power law over the arms of one seed. The
    arms' factors must be positive and not all equal.
    """
    x = np.log(list(factor.values()))
    centered = x - x.mean()
    weights = centered / (centered**2).sum()
    return dict(zip(factor, map(float, weights), strict=True))


@dataclass(frozen=True)
class Verdict:
    """The result of testing one comparison."""

    found: str
    """One of "higher", "lower", "equivalent" (within the margin), "undecided", or
    "unstable" (an arm diverged, so the remaining pairs are a biased sample)."""
    look: int
    """Zero-based index of the interim analysis that gave this result."""
    n: int
    """Number of pairs used."""
    mean: float
    low: float
    """Lower bound of the confidence interval."""
    high: float
    """Upper bound of the confidence interval."""
    p: float
    """Unadjusted p-value of the paired test."""
    p_adjusted: float
    """P-value adjusted for comparisons and looks; significant if at most alpha."""
    p_equivalence: float
    """Adjusted p-value of the equivalence test; 1 before the last look."""
    level: float = math.nan
    """Confidence level of the interval."""


@dataclass(frozen=True)
class _Pairs:
    """An array of paired differences, with the methods of a `GroupedSample`."""

    d: np.ndarray
    test: str
    rules: int

    @property
    def n(self) -> int:
        return len(self.d)

    @property
    def mean(self) -> float:
        return float(self.d.mean()) if self.n else math.nan

    def take(self, seeds: int) -> _Pairs:
        d = self.d[:seeds]
        is_valid = ~np.isnan(d if d.ndim == 1 else d.sum(axis=1))
        return _Pairs(d[is_valid], self.test, self.rules)

    def test_difference(self) -> float:
        return p_value(self.d, self.test)

    def test_equivalence(self, margin: float) -> float:
        return equivalence_p(self.d, margin)

    def find_interval(self, level: float, outcome: str) -> tuple[float, float]:
        test = self.test
        if self.rules == 1 or outcome == "equivalent":  # see `RULES`
            test = "t"
        elif _is_constant(self.d):  # as in `p_value`
            test = "sign-flip"
        return confidence_interval(self.d, level, test)


def _to_sample(
    d: Floats | GroupedSample, test: str, rules: int
) -> _Pairs | GroupedSample:
    if isinstance(d, GroupedSample):
        return d
    return _Pairs(np.asarray(d, float), test, rules)


def decide(
    differences: Mapping[str, Floats | GroupedSample],
    looks: Sequence[int],
    alpha: float,
    margin: float = 0.0,
    test: str = "t",
    done: Sequence[int] | None = None,
    unstable: Collection[str] = (),
    rules: int = RULES,
) -> dict[str, Verdict]:
    """Runs the group-sequential tests on all the data so far.

    Args:
        differences: each comparison's differences, in the order of the plan's seeds.
            Pairs with a failed run are NaN and are dropped.
        looks: increasing numbers of seeds at which to test.
        alpha: family-wise error rate of the difference claims and, separately, of the
            equivalence claims.
        margin: equivalence margin; 0 disables the equivalence test.
        test: see `p_value`.
        done: indices of the completed looks; None means all that have enough seeds.
        unstable: comparisons with a diverged arm, for which nothing is claimed.
        rules: see `RULES`.

    Returns:
        A verdict per comparison. A difference is claimed at the first look where it is
        significant, and stays claimed. Once all are settled, later looks are skipped.
    """
    samples = {name: _to_sample(d, test, rules) for name, d in differences.items()}
    if done is None:
        n_seeds = max((sample.n for sample in samples.values()), default=0)
        done = [k for k, n in enumerate(looks) if n <= n_seeds]
    levels = look_levels(looks, alpha)
    verdicts: dict[str, Verdict] = {}
    for k in done:
        if all_settled(verdicts.values()):
            break
        pairs = {name: sample.take(looks[k]) for name, sample in samples.items()}
        # What is not tested keeps a p-value of 1, so it still counts in the correction.
        ps = dict.fromkeys(pairs, 1.0)
        equivalence_ps = dict.fromkeys(pairs, 1.0)
        for name, d in pairs.items():
            if name in unstable:
                continue
            ps[name] = d.test_difference()
            if k == len(looks) - 1:  # only once, so it may use all of alpha
                equivalence_ps[name] = d.test_equivalence(margin)
        difference_tests = _apply_holm(ps, levels[k])
        equivalence_tests = _apply_holm(equivalence_ps, alpha)

        for name, d in pairs.items():
            previous = verdicts.get(name)
            if previous and previous.found in ("higher", "lower"):
                continue
            difference = difference_tests[name]
            equivalence = equivalence_tests[name]
            outcome = "unstable" if name in unstable else "undecided"
            if difference.p <= levels[k]:
                outcome = "higher" if d.mean > 0 else "lower"
            elif equivalence.p <= alpha:
                outcome = "equivalent"

            if rules == 1:
                level = 1 - levels[k] / len(pairs)
            elif outcome == "equivalent":
                level = 1 - 2 * equivalence.level  # dual to two one-sided tests
            else:
                level = 1 - difference.level
            low, high = d.find_interval(level, outcome)
            if rules > 1 and outcome == "unstable":
                low, high = -math.inf, math.inf

            # Rescaled from this look's level, so that it compares with alpha.
            p_adjusted = min(1.0, difference.p * alpha / levels[k])
            if previous:
                p_adjusted = min(previous.p_adjusted, p_adjusted)
            verdicts[name] = Verdict(
                found=outcome,
                look=k,
                n=d.n,
                mean=d.mean,
                low=low,
                high=high,
                p=ps[name],
                p_adjusted=p_adjusted,
                p_equivalence=equivalence.p,
                level=level,
            )
    return verdicts


class _HolmTest(NamedTuple):
    """One hypothesis in Holm's procedure."""

    p: float
    """Its adjusted p-value."""
    level: float
    """The level at which its unadjusted p-value is tested."""


def _apply_holm(ps: Mapping[str, float], level: float) -> dict[str, _HolmTest]:
    """Runs Holm's procedure on named p-values, at the family-wise `level`.

    A hypothesis is rejected if its p-value is at most its own level, which is exactly
    when the interval at 1 - level excludes zero.
    """
    adjusted = dict(zip(ps, holm(list(ps.values())), strict=True))
    n_rejected = sum(p <= level for p in adjusted.values())
    tests = {}
    for rank, name in enumerate(sorted(ps, key=ps.__getitem__)):
        # Hypotheses after the first failure keep the level at which it stopped.
        own_level = level / (len(ps) - min(rank, n_rejected))
        tests[name] = _HolmTest(adjusted[name], own_level)
    return tests


def all_settled(verdicts: Iterable[Verdict]) -> bool:
    """Returns whether there are verdicts and more seeds cannot change any of them."""
    final = ("higher", "lower", "unstable")
    is_final = [verdict.found in final for verdict in verdicts]
    return bool(is_final) and all(is_final)


def _as_finite(differences: Floats) -> np.ndarray:
    d = np.asarray(differences, np.float64)
    if not np.isfinite(d).all():
        raise ValueError(f"a difference is not finite: {d.tolist()}")
    return d


def _is_constant(d: np.ndarray) -> bool:
    return len(d) > 0 and bool(np.ptp(d) == 0)


def _standard_error(d: np.ndarray) -> tuple[float, float]:
    """Returns the standard error of the mean, and its degrees of freedom.

    The variances over seeds and over rows add, with Satterthwaite's degrees of freedom.
    Both contain the interaction, so the test is conservative.
    """
    if d.ndim == 1:
        return float(d.std(ddof=1) / math.sqrt(len(d))), len(d) - 1.0
    sizes = np.array(d.shape)
    parts = np.array([d.mean(axis).var(ddof=1) for axis in (1, 0)]) / sizes
    if not parts.any():  # only the interaction varies
        return _standard_error(d.ravel())
    fractions = parts / parts.sum()
    return math.sqrt(parts.sum()), float(1 / (fractions**2 / (sizes - 1)).sum())


def _sign_flip_p(d: np.ndarray) -> float:
    _check_sign_flip_size(d)
    sums = np.zeros(1)
    for value in np.abs(d):
        sums = np.concatenate([sums + value, sums - value])
    observed = abs(d.sum()) * (1 - _TIE_TOLERANCE)
    return float((np.abs(sums) >= observed).mean())


def _check_sign_flip_size(d: np.ndarray) -> None:
    if len(d) > _MAX_SIGN_FLIP_PAIRS:
        raise ValueError(
            f"sign-flip takes at most {_MAX_SIGN_FLIP_PAIRS} pairs, got {len(d)}; "
            "use test 't'"
        )


def _sign_flip_lower_bound(d: np.ndarray, level: float) -> float:
    """Returns the lower bound of the sign-flip interval: the smallest unrejected mean.

    The number of sign vectors at least as extreme for a candidate mean equals the
    number of subsets whose mean, or whose complement's mean, is no higher.
    """
    # A mean is rejected if at most this many sign vectors are as extreme. The observed
    # one and its negation always are. The 1e-9 keeps roundoff from lowering the floor.
    allowed = math.floor(level * 2.0 ** len(d) + 1e-9)
    if allowed < 2:
        return -math.inf
    if _is_constant(d):
        return float(d[0])
    _check_sign_flip_size(d)
    sums = np.zeros(1)
    sizes = np.zeros(1)
    for value in d:
        sums = np.concatenate([sums, sums + value])
        sizes = np.concatenate([sizes, sizes + 1])
    means = sums[1:-1] / sizes[1:-1]
    # A subset's index is its bit mask, so the reverse order lists the complements.
    lower = np.minimum(means, means[::-1])
    return float(np.partition(lower, allowed - 2)[allowed - 2])
