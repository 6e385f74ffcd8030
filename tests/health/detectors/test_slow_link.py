"""Tests the detection of slow and unreachable links, senders and receivers."""

import math

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given

from jaxlab.health.detectors.slow_link import (
    classify_hang,
    classify_matrix,
    cover_faulty_cells,
)
from jaxlab.health.types import DetectConfig, Kind

NAN, INF = math.nan, math.inf


def healthy_delays(n, seed=0, low=0.3e-3, high=1.5e-3):
    """Returns float[n, n]: healthy delays in seconds, like a small cluster's."""
    delay = np.random.default_rng(seed).uniform(low, high, (n, n))
    np.fill_diagonal(delay, 0.0)
    return delay


def set_cells(delay, *cells, value=25e-3):
    """Returns a copy with `cells` set to `value`; an index of None selects all."""
    delay = delay.copy()
    for i, j in cells:
        delay[slice(None) if i is None else i, slice(None) if j is None else j] = value
    return delay


H4 = healthy_delays(4)
SLOW, HANG, HEALTHY = Kind.COMM_SLOW, Kind.COMM_HANG, Kind.HEALTHY
MATRICES = {
    "healthy": (H4, HEALTHY, (), (), "none"),
    "both ways": (set_cells(H4, (1, 2), (2, 1)), SLOW, (), ((1, 2), (2, 1)), "point"),
    "one way": (set_cells(H4, (1, 2)), SLOW, (), ((1, 2),), "point"),
    "sender": (set_cells(H4, (2, None)), SLOW, (2,), (), "row"),
    "receiver": (set_cells(H4, (None, 2)), SLOW, (2,), (), "column"),
    "sender and receiver": (
        set_cells(H4, (2, None), (None, 2)),
        SLOW,
        (2,),
        (),
        "row",
    ),
    "sender and another's link": (
        set_cells(H4, (2, None), (0, 3)),
        SLOW,
        (2,),
        ((0, 3),),
        "row",
    ),
    "receiver and another's link": (
        set_cells(H4, (None, 0), (1, 2)),
        SLOW,
        (0,),
        ((1, 2),),
        "column",
    ),
    "sender of ten, two cells of it not measured": (
        set_cells(set_cells(healthy_delays(10), (4, None)), (4, 0), (4, 9), value=NAN),
        SLOW,
        (4,),
        (),
        "row",
    ),
    "two senders of ten": (
        set_cells(healthy_delays(10), (4, None), (7, None)),
        SLOW,
        (4, 7),
        (),
        "row",
    ),
    "a sender and a receiver of ten": (
        set_cells(healthy_delays(10), (4, None), (None, 7)),
        SLOW,
        (4, 7),
        (),
        "row",
    ),
    "two links of one sender of ten": (
        set_cells(healthy_delays(10), (4, 1), (4, 2)),
        SLOW,
        (),
        ((4, 1), (4, 2)),
        "point",
    ),
    "not measured": (
        set_cells(H4, (None, None), value=NAN),
        Kind.UNKNOWN,
        (),
        (),
        "none",
    ),
    "half not measured": (
        set_cells(set_cells(H4, (1, 2)), (0, None), (None, 0), value=NAN),
        SLOW,
        (),
        ((1, 2),),
        "point",
    ),
    "cut both ways": (
        set_cells(H4, (1, 2), (2, 1), value=INF),
        HANG,
        (),
        ((1, 2), (2, 1)),
        "point",
    ),
    "a host cut off": (
        set_cells(H4, (3, None), (None, 3), value=INF),
        HANG,
        (3,),
        (),
        "row",
    ),
    "cut and slow": (
        set_cells(set_cells(H4, (0, 1)), (2, 3), value=INF),
        HANG,
        (),
        ((0, 1), (2, 3)),
        "point",
    ),
    "all cut": (set_cells(H4, (None, None), value=INF), HANG, (), (), "all"),
    "one rank": (np.zeros((1, 1)), Kind.UNKNOWN, (), (), "none"),
    "two ranks": (healthy_delays(2, low=1e-3), HEALTHY, (), (), "none"),
    "two ranks, one way: row, column or link?": (
        set_cells(healthy_delays(2), (1, 0)),
        SLOW,
        (),
        ((1, 0),),
        "point",
    ),
    "two ranks, both slow, with nothing to compare": (
        set_cells(healthy_delays(2), (None, None)),
        HEALTHY,
        (),
        (),
        "none",
    ),
    "two ranks, cut": (
        set_cells(healthy_delays(2), (0, 1), value=INF),
        HANG,
        (),
        ((0, 1),),
        "point",
    ),
    "three ranks, sender": (
        set_cells(healthy_delays(3), (0, None)),
        SLOW,
        (0,),
        (),
        "row",
    ),
    "three ranks, both ways": (
        set_cells(healthy_delays(3), (0, 1), (1, 0)),
        SLOW,
        (),
        ((0, 1), (1, 0)),
        "point",
    ),
    "all the same": (np.full((5, 5), 1e-3), HEALTHY, (), (), "none"),
    "below the clock's resolution": (
        set_cells(set_cells(H4, (0, 1), (2, 1), value=0.0), (3, 0)),
        SLOW,
        (),
        ((3, 0),),
        "point",
    ),
    "all zero": (np.zeros((3, 3)), HEALTHY, (), (), "none"),
}


@pytest.mark.parametrize("name", MATRICES)
def test_matrices(name):
    delay, *expected = MATRICES[name]
    diagnosis = classify_matrix(delay)
    assert [*diagnosis[:4]] == expected, str(diagnosis)
    assert diagnosis.evidence and 0 <= diagnosis.confidence <= 1
    if diagnosis.kind in (SLOW, HANG):
        assert diagnosis.confidence >= 0.5


@pytest.mark.parametrize("axis", [0, 1])
def test_evidence_lists_both_row_and_column(axis):
    delay = set_cells(healthy_delays(10), (4, None), (None, 7))
    evidence = classify_matrix(delay.T if axis else delay).evidence
    assert ("row 7 and column 4" if axis else "row 4 and column 7") in evidence


def test_hang_is_attributed_to_unreachable_links():
    """From a fault injection run: one link was down, and another was 3x slower."""
    slower = set_cells(healthy_delays(4, low=1.9e-3, high=2.2e-3), (1, 2), value=6.6e-3)
    cut = set_cells(slower, (0, 3), (3, 0), value=INF)
    assert classify_matrix(cut).links == ((0, 3), (1, 2), (3, 0))
    assert classify_hang(cut, DetectConfig())[:3] == (HANG, (), ((0, 3), (3, 0)))
    assert classify_hang(slower, DetectConfig())[:3] == (HANG, (), ((1, 2),))
    assert classify_hang(slower, DetectConfig(link_ratio=1e6)).kind == HEALTHY
    assert (
        classify_hang(set_cells(H4, (None, None), value=INF), DetectConfig()).scope
        == "all"
    )
    assert classify_hang(H4, DetectConfig()).kind == HEALTHY


def two_hosts(first, second, inside=0.05):
    """Returns delays of two hosts, 20 times higher between than within them."""
    host = np.repeat([0, 1], [first, second])
    same = host[:, None] == host
    return np.where(same, inside, 1) * healthy_delays(
        len(host), low=0.8e-3, high=1.2e-3
    )


def test_topology_is_not_a_fault_and_baseline_cancels_it():
    assert "topology" in classify_matrix(two_hosts(14, 6)).evidence
    assert classify_matrix(two_hosts(14, 6)).kind == HEALTHY
    reference = two_hosts(4, 4)
    assert classify_matrix(reference).kind == HEALTHY
    now = reference * np.random.default_rng(1).uniform(0.8, 1.2, reference.shape)
    assert classify_matrix(now, baseline=reference).kind == HEALTHY
    # Slow for an intra-host link, though still faster than any inter-host link.
    now[1, 2] *= 10
    diagnosis = classify_matrix(now, baseline=reference)
    assert diagnosis.links == ((1, 2),) and diagnosis.scope == "point"
    cut = now.copy()
    cut[5, 0] = INF
    assert classify_matrix(cut).links == ((5, 0),)


def test_uniform_slowdown_needs_a_baseline():
    slow = 10 * H4
    assert classify_matrix(slow).kind == HEALTHY
    diagnosis = classify_matrix(slow, baseline=H4)
    assert (diagnosis.kind, diagnosis.scope, diagnosis.ranks) == (SLOW, "all", ())
    assert "10 times the baseline" in diagnosis.evidence
    assert classify_matrix(slow, baseline=1e-3).scope == "all"
    assert classify_matrix(set_cells(slow, (0, 1), value=INF), baseline=H4).kind == HANG
    unknown = set_cells(H4, (0, None), value=NAN)
    assert classify_matrix(H4, baseline=unknown).kind == HEALTHY


def test_invalid_matrices_are_rejected():
    with pytest.raises(ValueError, match="shape"):
        classify_matrix(np.zeros((2, 3)))
    with pytest.raises(ValueError, match="2->0 is negative"):
        classify_matrix(set_cells(H4, (2, 0), value=-1.0))
    with pytest.raises(ValueError, match="baseline"):
        classify_matrix(H4, baseline=np.ones((3, 3)))


@pytest.mark.slow
@pytest.mark.parametrize("n", [3, 4, 8, 32])
@pytest.mark.parametrize("sigma", [0.1, 0.35])
def test_noise_rarely_raises_an_alarm(n, sigma):
    """At the configured probability of 0.001, over 4 alarms in 1000 are unlikely."""
    rng = np.random.default_rng(n)
    delays = np.exp(sigma * rng.standard_normal((1000, n, n)))
    alarms = sum(classify_matrix(delay).kind != HEALTHY for delay in delays)
    assert alarms <= 4, alarms


@pytest.mark.parametrize("n", [4, 8, 32])
def test_a_link_of_ten_times_the_delay_is_found(n):
    rng = np.random.default_rng(n)
    hits = 0
    for _ in range(100):
        delay = np.exp(0.3 * rng.standard_normal((n, n)))
        i, j = rng.choice(n, 2, replace=False).tolist()
        delay[i, j] = 10 * np.exp(0.3 * rng.standard_normal())
        hits += classify_matrix(delay).links == ((i, j),)
    assert hits >= 90, hits


def test_fast_links_within_hosts_do_not_hide_a_slow_one_between():
    host = np.arange(32) // 8
    delay = np.where(host[:, None] == host, 0.05, 1) * healthy_delays(
        32, low=0.8, high=1.2
    )
    delay[3, 20] = 10.0
    assert classify_matrix(delay).links == ((3, 20),)


def test_row_wins_tie_with_column():
    bad = np.zeros((3, 3), bool)
    bad[[0, 0, 1], [1, 2, 2]] = True
    assert cover_faulty_cells(bad, ~np.eye(3, dtype=bool)) == ((0,), (), ((1, 2),))


cells = st.sampled_from([1.0, 1.3, 0.8, 1.1, 0.9, 1.2, 40.0, NAN, INF])
matrices = st.integers(2, 6).flatmap(
    lambda n: st.lists(
        st.lists(cells, min_size=n, max_size=n), min_size=n, max_size=n
    ).map(np.array)
)


@pytest.mark.slow
@given(delay=matrices, data=st.data())
def test_diagnosis_is_equivariant_to_rank_permutation(delay, data):
    order = data.draw(st.permutations(range(len(delay))))
    before, after = (
        classify_matrix(delay),
        classify_matrix(delay[np.ix_(order, order)]),
    )
    assert (before.kind, before.scope) == (after.kind, after.scope)
    assert tuple(sorted(order[i] for i in after.ranks)) == before.ranks
    links = sorted((order[i], order[j]) for i, j in after.links)
    assert tuple(links) == before.links


@pytest.mark.slow
@given(delay=matrices, scale=st.floats(1e-6, 1e6))
def test_diagnosis_is_scale_invariant(delay, scale):
    delay = delay * 1e-3
    one, other = classify_matrix(delay), classify_matrix(delay * scale)
    assert one[:4] == other[:4]
    np.testing.assert_allclose(one.confidence, other.confidence, atol=1e-6)
    with_baseline = classify_matrix(delay * scale, baseline=scale)
    assert with_baseline[:4] == classify_matrix(delay, baseline=1.0)[:4]


@pytest.mark.slow
@given(delay=matrices)
def test_diagonal_is_ignored(delay):
    other = delay.copy()
    np.fill_diagonal(other, 1e9)
    assert classify_matrix(delay) == classify_matrix(other)


@pytest.mark.slow
@given(bad=matrices)
def test_every_bad_cell_is_covered_once(bad):
    measured = ~np.isnan(bad)
    faulty = measured & (bad > 2)
    rows, columns, points = cover_faulty_cells(faulty, measured)
    marked = np.zeros_like(faulty)
    marked[list(rows)] = True
    marked[:, list(columns)] = True
    for point in points:
        assert not marked[point]
        marked[point] = True
    assert (marked | ~faulty).all()
    for i in rows:
        assert 2 <= faulty[i].sum()
    for j in columns:
        assert 2 <= faulty[:, j].sum()


@pytest.mark.campaign
@pytest.mark.slow
def test_4096_ranks():
    """CI runs smaller jobs, in `test_matrices`."""
    rng = np.random.default_rng(0)
    delay = np.exp(0.4 * rng.standard_normal((4096, 4096)))
    delay[77], delay[:, 3000], delay[12, 13] = 30.0, 50.0, 60.0
    delay[rng.random(delay.shape) < 0.1] = NAN
    delay[12, 13] = 60.0
    diagnosis = classify_matrix(delay)
    assert (diagnosis.kind, diagnosis.ranks, diagnosis.links) == (
        SLOW,
        (77, 3000),
        ((12, 13),),
    )
    assert classify_matrix(delay, DetectConfig(link_ratio=100.0)).kind == HEALTHY
