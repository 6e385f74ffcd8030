"""Statistics of rows in groups equal their references, and so does their test."""

import math

import numpy as np
import pytest

from jaxlab.research.experimentation.row_files import STATISTICS, compute_statistic
from jaxlab.research.statistics import grouped, hypothesis_tests
from jaxlab.research.statistics.jackknife import leave_groups_out

pytestmark = pytest.mark.requires("scipy")


def draw_columns(statistic, seed, size=60):
    """Returns rows with ties, unequal groups and, for odd seeds, weights."""
    rng = np.random.default_rng(seed)
    levels = {"auc": (2, 9), "f1": (2, 2), "macro_f1": (25, 30)}.get(statistic, (9, 9))
    columns = {"value": rng.normal(size=size)}
    if "target" in STATISTICS[statistic]:
        target, guess = (rng.integers(0, n, size) for n in levels)
        prediction = np.where(rng.random(size) < 0.5, target, guess)
        columns = {"target": 1.0 * target, "prediction": 1.0 * prediction}
    columns["group"] = np.unique(rng.geometric(0.2, size), return_inverse=True)[1]
    if seed % 2:
        columns["weight"] = rng.exponential(size=size)
    return columns


def compute_plainly(statistic, columns, kept=slice(None)):
    return compute_statistic(
        statistic, {k: v[kept].tolist() for k, v in columns.items()}
    )


def compare(groups, *by_seed):
    """Returns the sample of a mean whose rows change by `by_seed`."""

    def summarize(values):
        return leave_groups_out("mean", {"group": groups, "value": 5.0 + values})

    new = [summarize(np.asarray(d)) for d in (by_seed * 2)[: max(2, len(by_seed))]]
    old = [summarize(np.zeros(len(groups)))] * len(new)
    return grouped.contrast_runs({"new": new, "old": old}, {"new": 1, "old": -1})


@pytest.mark.requires("sklearn")
@pytest.mark.slow
@pytest.mark.seeds(0, 1, 2, 3)
def test_statistics_equal_scikit_learns(seed):
    from sklearn import metrics

    for statistic, (score, options) in {
        "rmse": (metrics.root_mean_squared_error, {}),
        "r2": (metrics.r2_score, {}),
        "auc": (metrics.roc_auc_score, {}),
        "f1": (metrics.f1_score, {}),
        "macro_f1": (metrics.f1_score, {"average": "macro"}),
    }.items():
        rows = draw_columns(statistic, seed)
        weights = rows.get("weight")
        expected = score(
            rows["target"], rows["prediction"], sample_weight=weights, **options
        )
        assert compute_plainly(statistic, rows) == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize("statistic", STATISTICS)
@pytest.mark.parametrize("has_groups", [True, False])
@pytest.mark.seeds(0, 1)
def test_jackknife_equals_recomputing_without_each_group(statistic, has_groups, seed):
    columns = draw_columns(statistic, seed)
    group = columns["group"] if has_groups else np.arange(len(columns.pop("group")))
    jackknife = leave_groups_out(statistic, columns)
    expected = [
        compute_plainly(statistic, columns, group != g) for g in np.unique(group)
    ]
    assert jackknife.value == pytest.approx(compute_plainly(statistic, columns), 1e-12)
    np.testing.assert_allclose(jackknife.without_g, expected, rtol=1e-10)


@pytest.mark.parametrize(("count", "tolerance"), [(12, 1e-6), (40, 0.3)])
def test_p_value_is_scipys_permutation_test_widened_for_skew(count, tolerance):
    from scipy import stats

    rng = np.random.default_rng(1)
    groups = np.repeat(np.arange(count), rng.integers(1, 30, count))
    d = rng.normal(2 / count**0.5, size=count)[groups] + rng.normal(size=len(groups))
    sample = compare(groups, d)
    # With 40 groups, both sides estimate a small probability from random resamples.
    reference = stats.permutation_test(
        [np.bincount(groups, d)],
        np.sum,
        permutation_type="samples",
        alternative="greater",
        rng=0,
    )
    assert sample.mean == pytest.approx(d.mean())  # over rows, not over groups
    tail = grouped.widen_tail(sample.test_difference() / 2, count)
    assert tail == pytest.approx(reference.pvalue, rel=tolerance)


@pytest.mark.seeds(0, 1, 2)
def test_interval_excludes_zero_exactly_if_the_difference_is_claimed(seed):
    rng = np.random.default_rng(seed)
    groups = np.repeat(np.arange(30), 3)
    effects = rng.normal(0.7, size=30)[groups]
    sample = compare(groups, *(effects + rng.normal(0, 0.2) for _ in range(4)))
    p = sample.test_difference()
    for alpha, found in ((p * 1.001, "higher"), (p / 1.001, "undecided")):
        verdict = hypothesis_tests.decide({"c": sample}, [4], alpha)["c"]
        assert (verdict.found, verdict.low > 0) == (found, found == "higher")


def test_seeds_alone_give_the_t_test_and_failed_runs_are_dropped():
    by_seed = [0.3, 0.1, 0.5, 0.2]
    rows = [np.full(50, d) for d in (*by_seed, math.nan)]
    verdict = hypothesis_tests.decide({"c": compare(np.arange(50), *rows)}, [5], 0.05)
    expected = hypothesis_tests.decide({"c": by_seed}, [4], 0.05)
    for part in ("n", "mean", "low", "high", "p"):
        value = getattr(verdict["c"], part)
        assert value == pytest.approx(getattr(expected["c"], part), rel=1e-5)


@pytest.mark.parametrize("alpha", [0.05, 0.025, 0.001])
def test_too_few_groups_confirm_nothing(alpha):
    needed = grouped.count_groups_needed(alpha)
    for count in (1, needed - 1, needed):
        sample = compare(np.arange(count).repeat(9), np.ones(9 * count))
        verdict = hypothesis_tests.decide({"c": sample}, [2], alpha)["c"]
        assert (verdict.found == "higher") == (count == needed)
        assert math.isfinite(verdict.low) == (count == needed)


def test_unchanged_groups_are_no_evidence():
    groups = np.repeat(np.arange(50), np.arange(1, 51))
    assert compare(groups, (groups < 3) * 0.1).test_difference() > 0.25
    assert compare(groups, np.full(len(groups), 1e-14)).test_difference() == 1
    assert compare(groups, groups * 0.0).test_equivalence(0.01) < 1e-6


def test_verdict_on_many_rows_is_the_same_with_every_version_of_scipy():
    d = np.random.RandomState(0).normal(0.01, size=100_000)
    sample = compare(np.arange(len(d)), d)
    interval = sample.find_interval(0.95)
    assert (sample.test_difference(), interval) == (
        0.0008020687,
        (0.0049237169, 0.017988018),
    )
    # Merging rows into 256 blocks leaves an error of about 5 % in the width.
    t_low, t_high = hypothesis_tests.confidence_interval(d, 0.95)
    assert interval[1] - interval[0] == pytest.approx(t_high - t_low, rel=0.1)
