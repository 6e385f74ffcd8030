"""Tests the diagnoses of stragglers: false alarms, delay and attribution."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.health.detectors.baseline import init_baseline, update_baseline
from jaxlab.health.detectors.step_times.history import median_of_others
from jaxlab.health.detectors.straggler import init_slow, update_slow
from jaxlab.health.types import DetectConfig, Kind, RankSample, Window, align
from tests.support.cases import campaign, each_value_once

CFG = DetectConfig()
STEP = 0.25  # seconds
LOCAL, COMM = 0.15, 0.1
RANK = np.arange(4)


def make_window(local_tn, comm_t=None, first=0):
    """Returns steps that all ranks start together and finish after the last arrives."""
    comm_t = np.full(len(local_tn), COMM) if comm_t is None else comm_t
    end_t = local_tn.max(1) + comm_t
    wait_tn = end_t[:, None] - local_tn
    numbers = np.arange(first, first + len(local_tn))
    return Window(local_tn, wait_tn, wait_tn.min(1), end_t, numbers)


def noise(kind, rng, steps, n):
    """Returns float[steps, n]: seconds to add to the local time of healthy ranks."""
    z = 0.01 * rng.standard_normal((steps, n))
    if kind == "normal":
        return z
    if kind == "student":
        return 0.01 * rng.standard_t(2, (steps, n))
    if kind == "pareto":
        rare = rng.random((steps, n)) < 0.02
        return z + 0.05 * rare * rng.pareto(1.2, (steps, n))
    if kind == "correlated":  # over 3 s
        out = np.zeros((steps, n))
        for t in range(1, steps):
            out[t] = 0.92 * out[t - 1] + z[t]
        return 0.5 * out
    # Load bursts: on all ranks at once (2 s on average), or on one rank at a time.
    shared = kind == "shared bursts"
    for column in range(1 if shared else n):
        t = 0
        while (t := t + int(rng.exponential((60 if shared else 300) / STEP))) < steps:
            length = 1 + int(rng.exponential((2 if shared else 0.5) / STEP))
            burst = z[t : t + length] if shared else z[t : t + length, [column]]
            burst += 0.1 * rng.uniform(0.5, 1.5, burst.shape)
            t += length
    return z


NOISES = ("normal", "student", "pareto", "correlated", "shared bursts", "own bursts")


def healthy_local_times(kind, rng, steps, n):
    """Returns float[steps, n]: local times of hosts with different speeds."""
    hosts = LOCAL * rng.uniform(0.8, 1.0, n)
    return np.maximum(hosts + noise(kind, rng, steps, n), 0.001)


def run_detector(all_steps, cfg=CFG, chunk=4):
    """Streams small windows; returns (last step, diagnosis) pairs and the baseline."""
    state, baseline = init_slow(all_steps.local.shape[1], cfg), init_baseline(cfg)
    out = []
    for t in range(0, len(all_steps.step), chunk):
        chunk_window = Window(*(x[t : t + chunk] for x in all_steps))
        state, diagnosis = update_slow(state, chunk_window, baseline, cfg)
        baseline = update_baseline(baseline, chunk_window, diagnosis)
        out.append((min(t + chunk, len(all_steps.step)) - 1, diagnosis))
    return out, baseline


def alarms(diagnoses):
    """Returns the first diagnosis of each alarm."""
    bad = [d.kind in (Kind.NONCOMM_SLOW, Kind.COMM_SLOW) for _, d in diagnoses]
    return [
        entry
        for entry, now, before in zip(diagnoses, bad, [False, *bad], strict=False)
        if now and not before
    ]


def test_median_of_others_with_ties():
    x = np.array([[1.0, 1.0, 2.0, 2.0], [5.0, 5.0, 5.0, 0.0]])
    np.testing.assert_array_equal(median_of_others(x), [[2, 2, 1, 1], [5, 5, 5, 5]])


def local_times(n, **by):
    local = np.full((120, n), LOCAL)
    for rank, seconds in by.items():
        local[:, int(rank[1:])] += seconds
    return local


def run_long_steps(extra, steps, chunk=20, cfg=CFG):
    """Streams steps of 1 s on four ranks, plus `extra(t)` seconds, [steps, 4]."""
    local = 0.9 + extra(np.arange(steps)[:, None]) + np.zeros(4)
    local *= np.random.default_rng(0).normal(1, 0.01, local.shape)
    return run_detector(make_window(local), cfg, chunk)


@pytest.mark.parametrize("factor", [1.3, 8.0])
@pytest.mark.parametrize("onset", [0, 5, 100, 4000])
def test_straggler_is_named_within_20_steps_whenever_it_began(onset, factor):
    local = np.random.default_rng(0).normal(1, 0.02, (onset + 20, 8))
    local[onset:, 3] *= factor
    window = make_window(local)
    state, baseline = init_slow(8), init_baseline()
    for rows in slice(0, onset), slice(onset, None):
        part = Window(*(x[rows] for x in window))
        state, diagnosis = update_slow(state, part, baseline)
        assert diagnosis.ranks == (() if rows.stop is not None else (3,))
    np.testing.assert_allclose(state.speedup, (factor + COMM) / (1 + COMM), rtol=0.1)


@pytest.mark.parametrize("onset", [0, 5, 101, 400])
def test_straggler_with_short_steps_is_named_within_20_steps(onset):
    local = STEP * np.random.default_rng(0).normal(1, 0.02, (onset + 20, 8))
    local[onset:, 3] *= 1.3
    window = make_window(local, np.full(len(local), 0.01))
    [(step, alarm)] = alarms(run_detector(window, chunk=1)[0])
    assert step >= onset and alarm.ranks == (3,)


@pytest.mark.slow
@pytest.mark.parametrize("kind", NOISES)
@pytest.mark.parametrize("steps", [2_000, campaign(15_000)])
def test_noise_raises_no_alarm(kind, steps):
    local = healthy_local_times(kind, np.random.default_rng(7), steps, 8)
    diagnoses, baseline = run_detector(make_window(local), chunk=10)
    assert [str(d) for _, d in alarms(diagnoses)] == []
    np.testing.assert_allclose(baseline.step, np.median(make_window(local).step), 0.1)


def inject_slowdown(kind, what, slowdown, seed, n=8, steps=1200, at=800):
    """Injects a slowdown, as a fraction of a step; returns the alarms and victim."""
    rng = np.random.default_rng(seed)
    local, comm = healthy_local_times(kind, rng, steps, n), np.full(steps, COMM)
    victim = int(rng.integers(n))
    if what == "rank":
        # Relative to the slowest host, or no other rank would wait for it.
        local[at:, victim] += slowdown * STEP + LOCAL - np.median(local[:, victim])
    elif what == "all":
        local[at:] += slowdown * STEP
    else:
        comm[at:] += slowdown * STEP
    full = make_window(local, comm)
    diagnoses, _ = run_detector(full)
    clock = np.cumsum(full.step)
    return [(clock[t] - clock[at - 1], d) for t, d in alarms(diagnoses)], victim


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "what"),
    each_value_once(
        ["student", "normal", "pareto", "correlated"], ["rank", "communication", "all"]
    ),
)
@pytest.mark.parametrize("seeds", [1, campaign(4)])
def test_power(kind, what, seeds):
    """A 25 % slowdown is detected and attributed within 8 s (all ranks: 30 s)."""
    delays = []
    for seed in range(seeds):
        result, victim = inject_slowdown(kind, what, 0.25, seed)
        (delay, diagnosis), *_ = result
        ranks = (victim,) if what == "rank" else ()
        scope = {"rank": "rank", "all": "all"}.get(what, "none")
        expected_kind = Kind.COMM_SLOW if what == "communication" else Kind.NONCOMM_SLOW
        assert diagnosis[:4] == (expected_kind, ranks, (), scope), str(diagnosis)
        assert delay > 0 and diagnosis.confidence >= 0.5
        delays.append(delay)
    assert np.median(delays) < (30 if what == "all" else 8), delays


@pytest.mark.slow
def test_load_bursts_delay_but_do_not_prevent_alarm():
    result, victim = inject_slowdown("own bursts", "rank", 0.5, 3)
    assert result and result[0][1].ranks == (victim,) and 0 < result[0][0] < 60


def diagnose(window):
    """Returns the first alarm of a window that follows healthy steps, if any."""
    healthy = make_window(local_times(window.local.shape[1]), first=-120)
    both = Window(*map(np.concatenate, zip(healthy, window, strict=True)))
    diagnoses, _ = run_detector(both, chunk=10)
    return [*alarms(diagnoses), diagnoses[-1]][0][1]


@pytest.mark.parametrize(
    ("n", "by", "ranks", "scope"),
    [
        (1, {}, (), "none"),
        (1, {"r0": 0.1}, (), "all"),
        (2, {"r1": 0.1}, (1,), "rank"),
        (2, {"r0": 0.1, "r1": 0.1}, (), "all"),
        (2, {"r0": -0.1}, (), "none"),  # rank 1 is not slow: rank 0 is faster
        (3, {"r0": 0.15, "r2": 0.2}, (0, 2), "rank"),
        (4, {"r0": 0.15, "r2": 0.2}, (0, 2), "rank"),
        (4, {"r0": 0.05, "r2": 0.3}, (2,), "rank"),  # the job waits only for one
        (4, {"r0": 0.1, "r1": 0.1, "r2": 0.1}, (), "all"),
        (4, {"r0": 0.1, "r1": 0.1, "r2": 0.1, "r3": 0.1}, (), "all"),
        (4, {"r3": 0.02}, (), "none"),  # less than a tenth of a step
    ],
)
def test_slowdown_is_attributed_to_correct_ranks(n, by, ranks, scope):
    result = diagnose(make_window(local_times(n, **by)))
    assert (result.ranks, result.scope) == (ranks, scope), str(result)
    assert result.kind == (Kind.HEALTHY if scope == "none" else Kind.NONCOMM_SLOW)


def test_rank_that_becomes_late_at_no_cost_is_not_named():
    """As with asynchronous dispatch, when the ranks' host work gets out of phase."""
    measured = make_window(local_times(4))
    measured.local[:, 1] += 0.1
    measured.wait[:, 1] -= 0.1
    assert diagnose(measured).kind == Kind.HEALTHY
    assert diagnose(measured._replace(step=measured.step + 0.1)).ranks == (1,)


@pytest.mark.parametrize(("loading", "ranks"), [(1.0, ()), (0.5, (1,))])
def test_rank_that_is_ahead_but_loads_as_long_shows_no_straggler(loading, ranks):
    ahead = [RankSample(t, t, t, t + 1, loading=loading) for t in range(40)]
    behind = [RankSample(t, t, t + 1, t + 1, loading=1.0) for t in range(40)]
    assert run_detector(align([ahead, behind]))[0][-1][1].ranks == ranks


def test_slow_communication_is_not_confused_with_loaded_hosts():
    slow_links = make_window(local_times(4), np.full(120, 3 * COMM))
    assert diagnose(slow_links).kind == Kind.COMM_SLOW
    result = diagnose(make_window(2 * local_times(4), np.full(120, 2 * COMM)))
    assert (result.kind, result.scope) == (Kind.NONCOMM_SLOW, "all")


def test_rank_that_leaves_collective_late_is_not_flagged():
    """The others wait for it, but because of a link rather than its local work."""
    measured = make_window(local_times(4))
    measured.wait[:, [0, 1, 3]] += 0.2
    assert diagnose(measured).kind == Kind.HEALTHY


def test_tiny_local_time_does_not_excuse_slow_communication():
    """For an unsplit step, nearly all of the time counts as communication."""
    local = np.full((240, 4), 0.0003)
    local[120:] *= 20
    diagnoses, _ = run_detector(make_window(local, np.repeat([STEP, 3 * STEP], 120)))
    assert [d.kind for _, d in alarms(diagnoses)] == [Kind.COMM_SLOW]


@pytest.mark.slow
@settings(max_examples=25)
@given(seed=st.integers(0, 2**32 - 1), n=st.integers(1, 6), size=st.floats(0, 2))
def test_common_delay_never_flags_a_single_rank(seed, n, size):
    rng = np.random.default_rng(seed)
    local = LOCAL + noise("normal", rng, 400, n)
    local[200:] += size * rng.random((200, 1)) * rng.integers(0, 2, (200, 1))
    for _, result in run_detector(make_window(local), chunk=40)[0]:
        assert result.ranks == () and result.kind != Kind.COMM_SLOW, str(result)


@pytest.mark.slow
@settings(max_examples=25)
@given(
    seed=st.integers(0, 2**32 - 1),
    n=st.integers(2, 6),
    victims=st.sets(st.integers(0, 5), max_size=3),
)
def test_diagnosis_is_equivariant_to_rank_permutation(seed, n, victims):
    rng = np.random.default_rng(seed)
    local = healthy_local_times("student", rng, 300, n)
    local[200:, sorted(victims & set(range(n)))] += 0.15
    order = rng.permutation(n)
    before, now = (
        run_detector(make_window(x), chunk=100)[0][-1][1]
        for x in (local, local[:, order])
    )
    assert (before.kind, before.scope) == (now.kind, now.scope)
    assert tuple(sorted(order[list(now.ranks)].tolist())) == before.ranks
    np.testing.assert_allclose(before.confidence, now.confidence)


def test_lasting_straggler_does_not_hide_slow_communication():
    comm = np.repeat([COMM, 4 * COMM], 120)
    window = make_window(np.concatenate([local_times(4, r0=0.1)] * 2), comm)
    assert Kind.COMM_SLOW in {d.kind for _, d in run_detector(window)[0]}


@pytest.mark.slow
def test_detector_recovers_and_detects_next_fault():
    local = np.concatenate(
        [local_times(4)] * 6
        + [
            local_times(4, r1=0.1),
            local_times(4),
            local_times(4, r3=0.1),
            local_times(4),
        ]
    )
    diagnoses, _ = run_detector(make_window(local))
    result = alarms(diagnoses)
    assert [d.ranks for _, d in result] == [(1,), (3,)]
    assert diagnoses[-1][1].kind == Kind.HEALTHY


@pytest.mark.slow
@pytest.mark.parametrize(
    "extra, steps, ranks, words",
    [
        (lambda t: t / 1000, 700, (), "gradually"),
        (lambda t: (RANK == 2) * t / 1000, 700, (2,), "rank 2"),
        (lambda t: 5.0 * (RANK == 2) * (t > 100) * (t % 10 == 0), 400, (), "rank 2"),
        (lambda t: 1.0 * (RANK == t % 4) * (t > 100), 300, (), "taken turns"),
    ],
    ids=["drift", "one rank drifts", "periodic stall", "moving straggler"],
)
def test_time_lost_raises_one_alarm(extra, steps, ranks, words):
    """Only a steady straggler is named, so only that can be evicted."""
    diagnoses, _ = run_long_steps(extra, steps)
    [(_, alarm)] = alarms(diagnoses)
    assert alarm.ranks == ranks and words in alarm.evidence
    assert diagnoses[-1][1].ranks == ranks
    assert (diagnoses[-1][1].kind == Kind.HEALTHY) == (not ranks)


def test_level_shift_becomes_the_baseline():
    diagnoses, baseline = run_long_steps(lambda t: 0.5 * (t // 100), 300, chunk=4)
    assert [(t // 100, d.scope) for t, d in alarms(diagnoses)] == [
        (1, "all"),
        (2, "all"),
    ]
    assert diagnoses[-1][1].kind == Kind.HEALTHY
    np.testing.assert_allclose(baseline.step, 2.0, rtol=0.03)  # the slowest of four


@pytest.mark.slow
def test_slowdown_that_comes_back_is_diagnosed_again():
    def extra(t):
        return 1.0 * ((100 <= t) & (t < 300) | (t >= 320))

    diagnoses, _ = run_long_steps(extra, 360, chunk=4)
    assert [t // 100 for t, _ in alarms(diagnoses)] == [1, 3]


@pytest.mark.slow
@pytest.mark.parametrize("epoch, chunk", [(150, 4), (10, 10), (3, 7)])
def test_step_numbers_may_restart(epoch, chunk):
    local = healthy_local_times("normal", np.random.default_rng(0), 240, 4)
    local[170:, 1] += 0.3
    window = make_window(local)
    diagnoses, _ = run_detector(
        window._replace(number=window.number % epoch), CFG, chunk
    )
    assert [d.ranks for _, d in alarms(diagnoses)] == [(1,)]


def test_windows_may_overlap_and_come_in_any_size():
    full = make_window(healthy_local_times("normal", np.random.default_rng(0), 60, 4))
    for size, stride in ((1, 1), (7, 7), (9, 4), (30, 10)):
        state = init_slow(4)
        for t in range(0, 60, stride):
            part = Window(*(x[t : t + size] for x in full))
            state, _ = update_slow(state, part, init_baseline())
        assert state.findings.count == 60


def test_ranks_without_samples_are_ignored():
    measured = make_window(local_times(5, r1=0.1))
    measured.local[:, 3] = measured.wait[:, 3] = np.nan
    assert diagnose(measured).ranks == (1,)


def test_baseline_ignores_the_steps_of_a_straggler():
    local = np.concatenate([local_times(4), *[local_times(4, r1=0.5)] * 2])
    np.testing.assert_allclose(run_detector(make_window(local))[1].step, STEP)


@pytest.mark.slow
def test_scales_to_4096_ranks():
    local = np.full((60, 4096), LOCAL)
    local[:, [3, 2222]] += 0.1
    assert run_detector(make_window(local), chunk=60)[0][-1][1].ranks == (3, 2222)
