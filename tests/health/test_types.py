"""Tests the alignment of samples, and the formatting of diagnoses."""

import math

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given

from jaxlab.health.types import (
    DetectConfig,
    Diagnosis,
    Kind,
    Phase,
    RankSample,
    align,
    nanmedian,
)


@pytest.mark.parametrize(
    "field", ["stall_min", "link_false_alarms", "link_ratio", "min_slowdown"]
)
def test_invalid_thresholds_are_rejected(field):
    invalid = {"link_false_alarms": 0.95, "link_ratio": 1.0}.get(field, 0.0)
    with pytest.raises(ValueError, match=field):
        DetectConfig(**{field: invalid})


def test_diagnosis_formats_as_one_line():
    diagnosis = Diagnosis(Kind.COMM_SLOW, (2,), ((0, 1),), "row", "25 ms", 0.9)
    assert (
        str(diagnosis) == "COMM_SLOW row of rank 2, link 0->1 (90%): 25 ms"
        and str(Diagnosis(Kind.HEALTHY, evidence="fine", confidence=1.0))
        == "HEALTHY (100%): fine"
        and str(Diagnosis(Kind.COMM_SLOW, scope="all", evidence="x", confidence=0.5))
        == "COMM_SLOW everywhere (50%): x"
    )


def reference_align(logs):
    """Aligns complete logs with plain loops: step -> (local, wait, comm, step time)."""
    rows = {}
    for rank, log in enumerate(logs):
        before = -math.inf
        for number, start, enter, leave, phase, paused, _ in log:
            begin = max(start, before)
            arrive = max(enter, begin)
            before = leave
            if phase == Phase.STEP and enter >= start and leave >= arrive:
                paused_part = min(paused, leave - arrive)
                cell = (
                    arrive - begin + paused_part,
                    leave - arrive - paused_part,
                    leave - arrive,
                )
                rows.setdefault(number, {})[rank] = cell
    out = {}
    for number, cells in sorted(rows.items()):
        if len(cells) == len(logs):
            local, wait, inside = np.array([cells[r] for r in range(len(logs))]).T
            out[number] = (local, wait, min(inside), np.median(local + wait))
    return out


def random_logs(rng, n, steps, first=3):
    """Returns logs with independent clocks, pauses, overlaps and missing tails."""
    logs = []
    for _ in range(n):
        clock, log = 1e5 * rng.random(), []
        for number in range(first, first + steps - int(rng.integers(3))):
            start = clock + rng.choice([0.0, 0.3, -0.02])
            enter = start + rng.exponential(0.03)
            clock = max(enter, clock) + rng.exponential(0.02)
            phase = Phase.STEP if rng.random() < 0.9 else Phase.OTHER
            paused = rng.choice([0.0, 0.01])
            log.append(RankSample(number, start, enter, clock, phase, paused))
        logs.append(log)
    return logs


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2, 5])
def test_align_matches_reference(n):
    rng = np.random.default_rng(n)
    for _ in range(20):
        logs = random_logs(rng, n, 20)
        window, expected = align(logs), reference_align(logs)
        assert window.number is not None
        assert window.number.tolist() == list(expected)
        for t, (local, wait, pure, step) in enumerate(expected.values()):
            np.testing.assert_allclose(window.local[t], local, rtol=1e-12)
            np.testing.assert_allclose(window.wait[t], wait, rtol=1e-12)
            np.testing.assert_allclose(window.pure_comm[t], pure, rtol=1e-12)
            np.testing.assert_allclose(window.step[t], step, rtol=1e-12)


def test_align_ignores_clock_offsets_and_invalid_samples():
    log = [RankSample(t, 10.0 * t, 10.0 * t + 3, 10.0 * t + 5) for t in range(8)]
    other = [RankSample(t, a + 77, b + 77, c + 77, *d) for t, a, b, c, *d in log[2:]]
    other[1] = RankSample(3, 5.0, 4.0, 6.0)  # enters before it starts
    other[2] = RankSample(4, 1.0, math.nan, 6.0)
    other.append(RankSample(5, 0.0, 7.0, 9.0))  # recorded again: the last counts
    other[-1] = other[-1]._replace(t_start=200.0, t_enter=207.0, t_exit=209.0)
    window = align({0: log, 2: other})
    assert window.number is not None
    assert window.number.tolist() == [2, 5, 6, 7]
    assert window.local.shape == (4, 3)
    np.testing.assert_array_equal(window.local[:, 0], [3, 3, 3, 3])
    np.testing.assert_array_equal(window.local[:, 2], [3, 7, 3, 3])
    assert np.isnan(window.local[:, 1]).all() and np.isnan(window.wait[:, 1]).all()
    np.testing.assert_array_equal(window.pure_comm, [2, 2, 2, 2])
    np.testing.assert_array_equal(window.step, [5, 7, 5, 5])


def test_early_dispatch_does_not_count_as_local_time():
    """Local time starts when the previous collective ends."""
    log = [RankSample(0, 0.0, 1.0, 5.0), RankSample(1, 2.0, 6.0, 8.0)]
    window = align([log])
    np.testing.assert_array_equal(window.local[:, 0], [1, 1])
    np.testing.assert_array_equal(window.wait[:, 0], [4, 2])


def test_pauses_inside_collective_count_as_local_time():
    """Other ranks wait for them too; they are capped at the time in the collective."""
    log = [RankSample(0, 0, 1, 5), RankSample(1, 5, 6, 10), RankSample(2, 10, 11, 15)]
    pauses = 3.0, 0.0, 9.0
    paused_part = [s._replace(paused=p) for s, p in zip(log, pauses, strict=True)]
    window = align(
        [
            log,
            paused_part,
            [*paused_part[:1], paused_part[1]._replace(paused=-1.0), paused_part[2]],
        ]
    )
    assert window.number is not None and window.number.tolist() == [0, 2]
    np.testing.assert_array_equal(window.local, [[1, 4, 4], [1, 5, 5]])
    np.testing.assert_array_equal(window.wait, [[4, 1, 1], [4, 0, 0]])
    np.testing.assert_array_equal(window.step, [5, 5])
    np.testing.assert_array_equal(window.pure_comm, [4, 4])


def test_align_handles_empty_input():
    empty = align([[], []])
    assert empty.local.shape == (0, 2) and empty.step.shape == (0,)
    disjoint = align([[RankSample(1, 0, 1, 2)], [RankSample(2, 0, 1, 2)]])
    assert len(disjoint.pure_comm) == 0
    with pytest.raises(ValueError, match="no rank"):
        align([])


@pytest.mark.slow
def test_align_4096_ranks():
    clocks = np.random.default_rng(0).random(4096) * 1e6
    log = [(t, 0.1 * t, 0.1 * t + 0.06, 0.1 * t + 0.1) for t in range(32)]
    logs = [
        [RankSample(t, c + a, c + b, c + d) for t, a, b, d in log]
        for c in clocks.tolist()
    ]
    window = align(logs)
    assert window.local.shape == (32, 4096)
    np.testing.assert_allclose(window.local, 0.06, atol=1e-8)
    np.testing.assert_allclose(window.step, 0.1, atol=1e-8)


@pytest.mark.slow
@given(
    st.lists(
        st.lists(st.floats(-5, 5) | st.just(math.nan), min_size=3, max_size=3),
        min_size=1,
        max_size=7,
    )
)
def test_nanmedian_matches_numpy(rows):
    x = np.array(rows)
    for axis in (0, 1):
        lines = x.T if axis == 0 else x
        expected = [
            np.median(known) if len(known := line[~np.isnan(line)]) else np.nan
            for line in lines
        ]
        np.testing.assert_allclose(nanmedian(x, axis), expected)


@pytest.mark.parametrize(
    "first, second", [((0, 12), (0, 12)), ((0, 12), (3, 8)), ((3, 9), (5, 8))]
)
def test_align_keeps_epochs_apart(first, second):
    """One rank's log may start or end in another epoch than the other's."""
    log = [RankSample(t % 5, 20.0 * t, 21.0 * t, 20.0 * t + 15) for t in range(12)]
    window, steps = align([log[slice(*first)], log[slice(*second)]]), np.arange(*second)
    np.testing.assert_array_equal(window.number, steps % 5)
    np.testing.assert_array_equal(window.local, np.stack([steps, steps], 1))
