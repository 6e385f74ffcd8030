"""Tests the straggler detector: statistics, false alarms, power and attribution."""

import doctest
import importlib
import math

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given, settings

from jaxlab.health.detectors import straggler
from jaxlab.health.detectors.baseline import (
    init_baseline,
    step_statistics,
    update_baseline,
)
from jaxlab.health.detectors.step_times.history import median_of_others
from jaxlab.health.detectors.straggler import (
    alarm_limit,
    detect_slow,
    init_slow,
    update_slow,
)
from jaxlab.health.types import DetectConfig, Kind, Window
from tests.support.cases import campaign, campaign_except, each_value_once

CFG = DetectConfig()
STEP = 0.25  # seconds; so a block has two steps
LOCAL, COMM = 0.15, 0.1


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


def make_baseline(n, cfg=CFG, local=None):
    local = np.full((600, n), LOCAL) if local is None else local
    return update_baseline(init_baseline(cfg), make_window(local))


@pytest.mark.parametrize("n", [1, 2, 3, 4, 7])
def test_statistics_match_reference(n):
    rng = np.random.default_rng(n)
    measured = make_window(rng.random((9, n)), rng.random(9))
    if n > 4:
        measured.local[:, 1] = measured.wait[:, 1] = np.nan  # absent
    rows = step_statistics(measured)
    assert rows.shape == (9, 3 * n + 3)

    def others(x, r, upper=False):
        rest = sorted(float(v) for i, v in enumerate(x) if i != r and v == v)
        middle = len(rest) // 2 if upper else (len(rest) - 1) // 2
        return rest[middle] if rest and x[r] == x[r] else math.nan

    for t in range(9):
        for r in range(n):
            local, wait = measured.local[t], measured.wait[t]
            expected = [
                local[r],
                local[r] - others(local, r),
                others(wait, r, upper=True) - wait[r],
            ]
            np.testing.assert_allclose(rows[t, [r, n + r, 2 * n + r]], expected)
        np.testing.assert_allclose(rows[t, -3], np.nanmedian(measured.local[t]))
    np.testing.assert_array_equal(rows[:, -2:].T, [measured.pure_comm, measured.step])


def test_median_of_others_with_ties():
    x = np.array([[1.0, 1.0, 2.0, 2.0], [5.0, 5.0, 5.0, 0.0]])
    np.testing.assert_array_equal(median_of_others(x), [[2, 2, 1, 1], [5, 5, 5, 5]])


def test_evidence_is_the_shiryaev_roberts_sum():
    """Compares with the explicit sum of e-value products over all change points."""
    cfg = DetectConfig(false_alarms_per_hour=1e-6)
    baseline = make_baseline(4, cfg)
    anomalous = [0, 0, 1, 1, 0, 1, 1, 1, 1, 0, 1]
    local = np.full((2 * len(anomalous), 4), LOCAL)
    local[:, 2] += 0.1 * np.repeat(anomalous, 2)
    state, chain, before = init_slow(4, cfg), 0, 0
    e = []
    for t, now in enumerate(anomalous):
        part = make_window(local[2 * t : 2 * t + 2], first=1000 + 2 * t)
        state, _ = update_slow(state, part, baseline, cfg)
        p = cfg.persistence if before else cfg.chance
        e.append(0.2 + 0.8 * now / p)
        before, chain = now, chain + 1
        expected = sum(math.prod(e[j:]) for j in range(chain))
        np.testing.assert_allclose(state.log_evidence[2], math.log(expected))
    assert state.run[2] == 9  # blocks since the first anomalous one


@pytest.fixture
def sequential_test_alone(monkeypatch):
    """Turns off the alarms for time lost: the noise of these tests costs much time."""
    monkeypatch.setattr(straggler, "_FINDINGS_INTERVAL_S", math.inf)
    monkeypatch.setattr(straggler, "_COSTLY_S", math.inf)


@pytest.mark.slow
@pytest.mark.usefixtures("sequential_test_alone")
def test_false_alarm_rate_at_boundary_of_null_hypothesis():
    """The hardest healthy case: anomalies at exactly the assumed probabilities."""
    cfg = DetectConfig(false_alarms_per_hour=20.0, block=0.5)
    rng = np.random.default_rng(0)
    n, steps = 3, 4000  # one step a block
    anomalous = np.zeros((steps, n), bool)
    for t in range(1, steps):
        p = np.where(anomalous[t - 1], cfg.persistence, cfg.chance)
        anomalous[t] = rng.random(n) < p
    baseline = make_baseline(n, cfg, np.full((400, n), 0.4))
    local = 0.4 + 0.2 * anomalous
    state, starts, was_alarm, seconds = init_slow(n, cfg), 0, False, 0.0
    for t in range(steps):
        part = make_window(local[t : t + 1], first=1000 + t)
        seconds += part.step[0]
        state, result = update_slow(state, part, baseline, cfg)
        now = result.kind == Kind.NONCOMM_SLOW
        starts, was_alarm = starts + (now and not was_alarm), now
    allowed = cfg.false_alarms_per_hour * seconds / 3600
    assert 0 < starts <= allowed, (starts, allowed)


@pytest.mark.slow
@pytest.mark.usefixtures("sequential_test_alone")
def test_false_alarm_rate_with_long_steps():
    """As above, but each run of anomalous blocks is one long step."""
    cfg = DetectConfig(false_alarms_per_hour=20.0, block=0.5)
    rng = np.random.default_rng(1)
    runs = np.zeros((4000, 3), int)
    where = rng.random(runs.shape) < cfg.chance
    runs[where] = rng.geometric(1 - cfg.persistence, where.sum())
    baseline = make_baseline(3, cfg, np.full((400, 3), 0.4))
    diagnoses, state, seconds = [], init_slow(3, cfg), 0.0
    for t, run in enumerate(runs):
        part = make_window(0.4 + 0.5 * run[None], first=1000 + t)
        seconds += part.step[0]
        state, result = update_slow(state, part, baseline, cfg)
        diagnoses.append((t, result))
    assert runs.max() >= 4
    allowed = cfg.false_alarms_per_hour * seconds / 3600
    assert 0 < len(alarms(diagnoses)) <= allowed


@pytest.mark.slow
@pytest.mark.parametrize("n, steps", [(2, 2), (4, 2), (64, 3), (4096, 3)])
def test_severe_slowdown_is_detected_after_a_few_steps_but_not_one(n, steps):
    baseline, state = make_baseline(n, local=np.full((60, n), LOCAL)), init_slow(n)
    seen = []
    for t in range(steps):
        long = np.full((1, n), LOCAL)
        long[:, 1] += 1000.0 if t == 0 else 3.0
        state, result = update_slow(state, make_window(long, first=1000 + t), baseline)
        seen.append(result[:2])
    assert seen == [(Kind.HEALTHY, ())] * (steps - 1) + [(Kind.NONCOMM_SLOW, (1,))]


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    campaign_except(
        sorted(NOISES), "correlated", "pareto", "own bursts", "shared bursts"
    ),
)
@pytest.mark.parametrize("steps", [2_000, campaign(15_000)])
def test_false_alarms_are_at_most_the_stated_rate(kind, steps):
    cfg = DetectConfig(false_alarms_per_hour=4.0)
    rng = np.random.default_rng(7)
    full = make_window(healthy_local_times(kind, rng, steps, 8))
    hours = full.step.sum() / 3600
    diagnoses, baseline = run_detector(full, cfg, chunk=10)
    result = alarms(diagnoses)
    assert len(result) <= cfg.false_alarms_per_hour * hours, [str(d) for _, d in result]
    assert hours > steps / 15_000 and baseline.center is not None
    np.testing.assert_allclose(baseline.step, np.median(full.step), rtol=0.05)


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


def diagnose_window(local_tn, comm_t=None, n=4):
    """Diagnoses a window against a noise-free baseline."""
    baseline = make_baseline(n)
    return detect_slow(make_window(local_tn, comm_t, first=1000), baseline)


def local_times(n, **by):
    local = np.full((120, n), LOCAL)
    for rank, seconds in by.items():
        local[:, int(rank[1:])] += seconds
    return local


@pytest.mark.parametrize(
    ("n", "by", "ranks", "scope"),
    [
        (1, {}, (), "none"),
        (1, {"r0": 0.1}, (), "all"),
        (2, {"r1": 0.1}, (1,), "rank"),
        (2, {"r0": 0.1, "r1": 0.1}, (), "all"),
        (2, {"r0": -0.1}, (), "none"),  # rank 1 is not slow: rank 0 is faster
        (3, {"r0": 0.1, "r2": 0.2}, (0, 2), "rank"),
        (4, {"r0": 0.1, "r2": 0.2}, (0, 2), "rank"),
        (4, {"r0": 0.1, "r1": 0.1, "r2": 0.1}, (), "all"),
        (4, {"r0": 0.1, "r1": 0.1, "r2": 0.1, "r3": 0.1}, (), "all"),
        (4, {"r3": 0.02}, (), "none"),  # less than a tenth of a step
    ],
)
def test_slowdown_is_attributed_to_correct_ranks(n, by, ranks, scope):
    result = diagnose_window(local_times(n, **by), n=n)
    assert (result.ranks, result.scope) == (ranks, scope), str(result)
    assert result.kind == (Kind.HEALTHY if scope == "none" else Kind.NONCOMM_SLOW)


def test_evidence_includes_measurements():
    result = diagnose_window(local_times(4, r2=0.1))
    assert str(result).startswith("NONCOMM_SLOW rank 2 (88%): local work takes 100 ms ")
    assert "40% of a step of 250 ms" in result.evidence
    np.testing.assert_allclose(result.confidence, 1 - 0.5 * 25 / 100)


def test_slow_rank_that_nobody_waits_for_is_not_flagged():
    """The rank has more local work, but starts earlier and so arrives on time."""
    measured = make_window(local_times(4, r2=0.1), first=1000)
    measured = measured._replace(
        wait=np.full((120, 4), COMM), pure_comm=np.full(120, COMM)
    )
    assert detect_slow(measured, make_baseline(4)).kind == Kind.HEALTHY


def test_out_of_phase_rank_is_not_flagged():
    """All ranks sleep during an asynchronously dispatched step, one later than the
    rest.

    The others are already asleep when the previous step ends, so less of their sleep
    counts as local time; the step time is unchanged.
    """
    measured = make_window(np.full((120, 4), LOCAL), first=1000)
    measured.local[:, 1] += 0.1
    measured.wait[:, 1] -= 0.1
    assert detect_slow(measured, make_baseline(4)).kind == Kind.HEALTHY
    longer = measured._replace(step=measured.step + 0.1)
    assert detect_slow(longer, make_baseline(4)).ranks == (1,)


def test_rank_that_leaves_collective_late_is_not_flagged():
    """The others wait for it, but because of a link rather than its local work."""
    measured = make_window(np.full((120, 4), LOCAL), first=1000)
    measured.wait[:, [0, 1, 3]] += 0.2
    assert detect_slow(measured, make_baseline(4)).kind == Kind.HEALTHY


def test_slow_communication_is_not_confused_with_loaded_hosts():
    assert (
        diagnose_window(local_times(4), np.full(120, 3 * COMM)).kind == Kind.COMM_SLOW
    )
    loaded = local_times(4, r0=LOCAL, r1=LOCAL, r2=LOCAL, r3=LOCAL)  # all at half speed
    result = diagnose_window(loaded, np.full(120, 2 * COMM))
    assert (result.kind, result.scope) == (Kind.NONCOMM_SLOW, "all")
    slight = diagnose_window(1.1 * local_times(4), np.full(120, 1.3 * COMM))
    assert slight.kind == Kind.HEALTHY


def test_tiny_local_time_does_not_excuse_slow_communication():
    """For an unsplit step, nearly all of the time counts as communication."""
    local = np.full((600, 4), 0.0003)
    baseline = update_baseline(init_baseline(), make_window(local, np.full(600, STEP)))
    slow = make_window(20 * local[:120], np.full(120, 3 * STEP), first=1000)
    assert detect_slow(slow, baseline).kind == Kind.COMM_SLOW


def unhealthy_diagnoses(local_tn, comm_t):
    """Streams steps against a clean baseline; returns the unhealthy diagnoses."""
    baseline, state, result = make_baseline(4), init_slow(4), []
    full = make_window(local_tn, comm_t, first=1000)
    for t in range(len(full.step)):
        part = Window(*(x[t : t + 1] for x in full))
        state, diagnosis = update_slow(state, part, baseline)
        result.append(diagnosis)
    return [d for d in result if d.kind != Kind.HEALTHY]


@pytest.mark.slow
def test_common_slowdown_is_not_reported_as_communication():
    """Evidence for slow communication grows faster, but all hosts are slow."""
    local = local_times(4, r0=0.1, r1=0.1, r2=0.1, r3=0.1)
    slow = unhealthy_diagnoses(local, np.full(120, 4 * COMM))
    assert slow and {d[:4:3] for d in slow} == {(Kind.NONCOMM_SLOW, "all")}


def test_burst_probabilities_are_learned_and_pooled():
    baseline, state = make_baseline(4), init_slow(4)
    run = make_window(local_times(4, r0=0.3)[:6])._replace(number=None)
    other = make_window(local_times(4, r1=0.3)[:6])._replace(number=None)
    quiet = make_window(local_times(4)[:20])._replace(number=None)
    fresh = update_slow(state, other, baseline)[0]
    for part in (run, quiet) * 8:
        state, result = update_slow(state, part, baseline)
        assert result.kind == Kind.HEALTHY
    # Bursts learned from rank 0 now count as less surprising on rank 1.
    assert update_slow(state, other, baseline)[0].log_evidence[1] < (
        fresh.log_evidence[1] - 2
    )


@pytest.mark.slow
def test_straggler_takes_precedence_over_slow_communication():
    local = local_times(4, r1=0.1)
    local[10:12] = LOCAL  # the evidence for the communication is ahead
    slow = unhealthy_diagnoses(local, np.full(120, 2 * COMM))
    assert slow and {d[:2] for d in slow} == {(Kind.NONCOMM_SLOW, (1,))}
    assert "communication has slowed down too" in slow[-1].evidence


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
def test_always_slow_rank_raises_no_alarm():
    local = local_times(4, r2=0.1)
    diagnoses, _ = run_detector(make_window(np.concatenate([local] * 4)))
    assert not alarms(diagnoses)


def test_diagnosis_is_unknown_during_warmup():
    diagnoses, baseline = run_detector(make_window(local_times(4)[:30]))
    assert {d.kind for _, d in diagnoses} == {Kind.UNKNOWN}
    assert (
        "15 of 20 blocks"
        in update_slow(init_slow(4), make_window(local_times(4)[:1]), baseline)[
            1
        ].evidence
    )
    np.testing.assert_allclose(baseline.step, STEP)
    assert baseline.center is None
    one = update_baseline(init_baseline(), make_window(local_times(4)[:1]))
    np.testing.assert_allclose(one.step, STEP)


def test_baseline_ignores_unhealthy_windows():
    baseline = make_baseline(4)
    bad = make_window(local_times(4, r1=0.5), first=1000)
    alarm = detect_slow(bad, baseline)
    assert alarm.kind == Kind.NONCOMM_SLOW
    frozen = update_baseline(baseline, bad, alarm)
    assert frozen.history is baseline.history and frozen.last == 1119
    suspected = alarm._replace(kind=Kind.HEALTHY, confidence=0.4)
    assert update_baseline(baseline, bad, suspected).seen == baseline.seen
    doubtful = alarm._replace(kind=Kind.HEALTHY, confidence=0.9)
    held_back = update_baseline(baseline, bad, doubtful)
    assert held_back.history is baseline.history
    # Held-back blocks are added if the evidence fades, and dropped on an alarm.
    one = make_window(local_times(4)[:2], first=1120)
    healthy_again = doubtful._replace(confidence=1.0)
    assert update_baseline(held_back, one, healthy_again).seen > baseline.seen + 60
    assert update_baseline(held_back, one, alarm).doubted is None


@pytest.mark.slow
def test_young_baseline_does_not_absorb_a_fault():
    """As in a job that has just started on a loaded machine."""
    for seed in (3, 4, 8, 14):
        rng = np.random.default_rng(seed)
        comm = np.maximum(0.08 + 0.025 * rng.standard_t(3, 400), 0.02)
        comm[200:] += 0.095
        local = np.full((400, 4), 0.001)
        result = alarms(run_detector(make_window(local, comm))[0])
        assert [d.kind for _, d in result[:1]] == [Kind.COMM_SLOW], seed


def run_long_steps(extra, steps, chunk=20, cfg=CFG):
    """Streams steps of 1 s on four ranks, plus `extra(t)` seconds, [steps, 4]."""
    local = 0.9 + extra(np.arange(steps)[:, None]) + np.zeros(4)
    local *= np.random.default_rng(0).normal(1, 0.01, local.shape)
    return run_detector(make_window(local), cfg, chunk)


RANK = np.arange(4)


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
    cfg = DetectConfig(history=20, history_stride=1)  # a baseline that follows drift
    diagnoses, _ = run_long_steps(extra, steps, cfg=cfg)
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
def test_baseline_returns_when_a_slowdown_ends():
    def extra(t):
        return 1.0 * ((100 <= t) & (t < 300) | (t >= 312))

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
    rng = np.random.default_rng(0)
    baseline = make_baseline(4)
    full = make_window(healthy_local_times("normal", rng, 60, 4), first=1000)
    once, _ = update_slow(init_slow(4), full, baseline)
    for size, stride in ((1, 1), (7, 7), (9, 4), (30, 10)):
        state = init_slow(4)
        for t in range(0, 60, stride):
            part = Window(*(x[t : t + size] for x in full))
            state, _ = update_slow(state, part, baseline)
        assert state.findings.count == 60
        for one, other in zip(once[:-2], state[:-2], strict=True):
            np.testing.assert_allclose(one, other)


def test_changed_rank_count_is_rejected():
    with pytest.raises(ValueError, match="new baseline"):
        detect_slow(make_window(local_times(3)), make_baseline(4))
    with pytest.raises(ValueError, match="3 ranks, the state 4"):
        update_slow(init_slow(4), make_window(local_times(3)), make_baseline(4))
    with pytest.raises(ValueError, match="new baseline"):
        update_baseline(make_baseline(4), make_window(local_times(3)))


def test_ranks_without_samples_are_ignored():
    local = local_times(5, r1=0.1)
    measured = make_window(local, first=1000)
    reference = make_window(local_times(5))
    for w in (measured, reference):
        w.local[:, 3] = w.wait[:, 3] = np.nan
    result = detect_slow(measured, update_baseline(init_baseline(), reference))
    assert result.ranks == (1,)


@pytest.mark.slow
@settings(max_examples=25)
@given(
    seed=st.integers(0, 2**32 - 1),
    n=st.integers(1, 6),
    kind=st.sampled_from(NOISES),
    size=st.floats(0, 2),
)
def test_common_delay_never_flags_a_single_rank(seed, n, kind, size):
    rng = np.random.default_rng(seed)
    hosts = LOCAL * rng.uniform(0.8, 1, n)
    reference = np.maximum(hosts + noise("normal", rng, 400, n), 0.001)
    common = size * rng.random((200, 1)) * rng.integers(0, 2, (200, 1))
    later = np.maximum(hosts + noise("normal", rng, 200, n), 0.001) + common
    baseline = make_baseline(n, local=reference)
    result = detect_slow(make_window(later, first=1000), baseline)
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
    local = healthy_local_times("student", rng, 700, n)
    for victim in victims & set(range(n)):
        local[600:, victim] += 0.15
    order = rng.permutation(n)

    def diagnose(local):
        return detect_slow(
            make_window(local[600:], first=1000), make_baseline(n, local=local[:600])
        )

    before, now = diagnose(local), diagnose(local[:, order])
    assert (before.kind, before.scope) == (now.kind, now.scope)
    assert tuple(sorted(order[list(now.ranks)].tolist())) == before.ranks
    np.testing.assert_allclose(before.confidence, now.confidence)


@pytest.mark.slow
def test_scales_to_4096_ranks():
    """A rank's statistics do not depend on the number of similar ranks."""
    rng = np.random.default_rng(0)
    measured = make_window(healthy_local_times("normal", rng, 32, 4096))
    rows = step_statistics(measured)
    for rank in (0, 1, 2000, 4095):
        rest = np.delete(measured.local, rank, axis=1)
        expected = measured.local[:, rank] - np.sort(rest, axis=1)[:, (4095 - 1) // 2]
        np.testing.assert_allclose(rows[:, 4096 + rank], expected)
    assert alarm_limit(4096, CFG) == pytest.approx(math.log(4098 * 7200 / 0.05))
    cfg = DetectConfig()
    baseline = make_baseline(4096, local=np.full((60, 4096), LOCAL))
    slow = np.full((60, 4096), LOCAL)
    slow[:, [3, 2222]] += 0.1
    result = detect_slow(make_window(slow, first=1000), baseline, cfg)
    assert (result.kind, result.ranks) == (Kind.NONCOMM_SLOW, (3, 2222))


def test_plain_form_of_the_docstring():
    module = importlib.import_module("jaxlab.health.detectors.straggler")
    (example,) = doctest.DocTestFinder(recurse=False).find(module, globs={})
    result = doctest.DocTestRunner().run(example)
    assert result.attempted and not result.failed
