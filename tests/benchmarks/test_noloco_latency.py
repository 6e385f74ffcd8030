"""Tests NoLoCo's latency model against the paper's figure and closed forms."""

import itertools
import json
import math
import subprocess
import sys

import numpy as np
import pytest

from benchmarks.noloco import latency
from tests.support import ROOT


@pytest.mark.parametrize("levels", [1, 2, 5, 10])
def test_constant_latency_gives_the_tree_depth(levels):
    rng = np.random.default_rng(0)
    assert latency.ratio(2**levels, 0.0, 3, rng) == levels


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
def test_largest_ratio_matches_the_papers_figure(seed):
    """Figure 5A ends near 40, at 1024 replicas and the widest distribution."""
    ratio = latency.ratio(1024, 2.5, 2000, np.random.default_rng(seed))
    assert abs(ratio - 39) < 2


def test_ratio_is_one_for_two_replicas():
    """Compares samples with the closed form of a pair's expected time."""
    for cv in (0.5, 1.0):
        ratio = latency.ratio(2, cv, 200_000, np.random.default_rng(0))
        assert abs(ratio - 1) < 0.02


def test_the_distribution_has_the_coefficient_of_variation():
    draws = np.random.default_rng(0).lognormal(0, latency.lognormal_sigma(0.5), 400_000)
    assert math.isclose(draws.std() / draws.mean(), 0.5, rel_tol=0.02)


def test_ratio_is_deterministic_and_grows_with_replicas():
    def column(seed):
        rng = np.random.default_rng(seed)
        return [latency.ratio(n, 1.0, 500, rng) for n in (4, 16, 64, 256)]

    assert column(3) == column(3) != column(4)
    assert all(a < b for a, b in itertools.pairwise(column(3)))


@pytest.mark.slow
def test_pairwise_waiting_is_shorter_than_a_global_barrier():
    rng = np.random.default_rng(0)
    assert latency.blocking(2, 10, 20, rng) == 1  # two replicas are one pair
    few, many = (latency.blocking(n, 100, 100, rng) for n in (16, 1024))
    assert 1.05 < few < 1.09 and 1.17 < many < 1.22  # the paper: about 20 %


def test_replica_count_must_be_a_power_of_two():
    with pytest.raises(ValueError, match="replicas is 6"):
        latency.ratio(6, 1.0, 1, np.random.default_rng(0))


@pytest.mark.slow
def test_benchmark_prints_json():
    command = [sys.executable, "-m", latency.__name__, "--trials", "50", "--runs", "1"]
    command += ["--replicas", "4", "--cv", "0", "--blocking-replicas", "16"]
    result = subprocess.run(
        command, capture_output=True, text=True, check=True, timeout=600, cwd=ROOT
    )
    report = json.loads(result.stdout)
    assert report["tree_all_reduce_over_pair"] == [
        {"replicas": 4, "cv": 0.0, "ratio": 2.0}
    ]
    assert len(report["waiting_for_all_over_waiting_in_pairs"]) == 3
