"""The staged test equals a plain loop of t-tests, and knows what limits it."""

import numpy as np
import pytest
from scipy import stats

from jaxlab.research.statistics import grouped, staged


def run_reference(d, alpha):
    for seeds, futile_p in (6, 0.22), (12, 0.1), (18, 0):
        p = stats.ttest_1samp(d[:seeds], 0).pvalue
        if p <= alpha / 3:
            return seeds, "higher" if d[:seeds].mean() > 0 else "lower"
        if p > futile_p:
            return seeds, "undecided"


def test_stages_equal_the_reference():
    rng = np.random.default_rng(0)
    outcomes = set()
    for _ in range(300):
        d = rng.normal(rng.uniform(-2, 2), 1, 18)
        verdict = staged.decide(d, 3, 0.025)
        assert (verdict.n, verdict.found) == run_reference(d, 0.025)
        assert (verdict.low <= 0 <= verdict.high) == (verdict.found == "undecided")
        assert staged.decide(d, 1, 0.025).is_final == (verdict.n == 6)
        outcomes.add((verdict.n, verdict.found))
    assert len(outcomes) == 9


def test_a_deterministic_program_is_tested_once_at_the_whole_level():
    rows = np.random.default_rng(0).normal(size=50)
    rows += 2.5 * stats.sem(rows) - rows.mean()
    assert 0.025 / 3 < stats.ttest_1samp(rows, 0).pvalue < 0.025
    verdict = staged.decide(np.tile(rows, (18, 1)), 3, 0.025)
    assert (verdict.found, verdict.n, verdict.level) == ("higher", 6, 0.975)


def group_rows(table):
    seeds, groups = table.shape
    without = (table.sum(axis=1, keepdims=True) - table) / (groups - 1)
    fractions = np.full(table.shape, 1 / groups)
    return grouped.GroupedSample(
        table.mean(axis=1), without, fractions, np.zeros(seeds)
    )


@pytest.mark.parametrize("convert", [np.asarray, group_rows])
@pytest.mark.parametrize(
    "shape, shortage", [((6, 1), "seeds"), ((6, 200), "seeds"), ((1, 200), "holdout")]
)
def test_shortage_is_where_the_noise_comes_from(convert, shape, shortage):
    rng = np.random.default_rng(0)
    table = rng.normal(size=shape) + rng.normal(0, 0.01, (6, 200))
    assert staged.find_shortage(convert(table), 6, 0.025) == shortage


def test_too_few_groups_are_a_shortage_of_the_holdout():
    table = np.random.default_rng(0).normal(size=(6, 1)) + np.zeros((6, 5))
    assert staged.find_shortage(group_rows(table), 6, 0.025) == "holdout"
