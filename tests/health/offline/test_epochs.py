"""Tests that counters, durations and losses are checked against epochs and clocks."""

import pytest

from tests.health.support.time_stamps import stamp


def test_slow_samples_that_the_clock_denies_are_no_slowdown(report):
    lines = [
        f"{stamp(50 * i)} iter {50 * i}: loss 2, time {1300 if i % 20 > 9 else 700}ms"
        for i in range(100)
    ]
    summary, findings = report(lines)
    assert (summary["median_seconds"], findings) == (1, [])


def test_each_launch_has_its_own_interval(report):
    rows = [f"{i},2" for n in (1, 10, 50) for i in range(n, 30 * n + 1, n)]
    summary, _ = report(["step,step_time", *rows])
    assert (summary["launches"], summary["steps"]) == (3, 1830)
    assert summary["seconds"] == 3660


@pytest.mark.parametrize(("third", "first_nan"), [("1.0", None), ("nan", 50)])
def test_buffered_losses_are_all_checked(report, third, first_nan):
    lines = [f" 5%|#  | {i}/50 [{i:02}:00<10:00, 60.0s/it]" for i in range(1, 51)]
    lines += [f"{{'loss': {x}}}" for x in ("3.0", "2.0", third, "0.5")]
    summary, _ = report(lines)
    assert summary["first_nonfinite_loss_step"] == first_nan


@pytest.mark.parametrize(("last", "epochs", "launches"), [(50, 3, 1), (20, None, 3)])
def test_only_a_finished_bar_is_an_epoch(report, last, epochs, launches):
    bars = [f" 5%|#  | {i}/50 [{i:02}:00<10:00, 60.0s/it]" for i in range(last + 1)]
    summary, findings = report(bars * 3)
    assert (summary["epochs"], summary["launches"], findings) == (epochs, launches, [])


def test_bar_that_is_drawn_twice_a_step_keeps_its_clock(report):
    bar = " 5%|#  | {}/100 [00:{:02}<10:00, 2.0it/s, loss=2]"
    lines = [bar.format(i, (i + j) // 2) for i in range(101) for j in (0, 1)]
    assert report(lines)[0]["seconds"] == 50


def test_steps_that_a_jump_skips_are_not_counted(report):
    rows = [f"{i},1" for i in (*range(10, 101, 10), *range(5010, 5101, 10))]
    assert report(["step,step_time", *rows])[0]["seconds"] == 200


def test_four_evenly_spaced_stalls_recur_in_a_short_log(report):
    rows = [f"{i},{2 if i % 80 == 0 else 1}" for i in range(10, 390, 10)]
    [series] = report(["step,step_time", *rows])[0]["recurring_stalls"]
    assert (series["period"], series["count"]) == (80, 4)


def test_duration_may_be_minutes_and_seconds(report):
    lines = [f"pass {i} lasted 2:05" for i in range(4)]
    pattern = r"pass (?P<epoch>\d+) lasted (?P<duration>[\d:]+)"
    assert report(lines, "--pattern", pattern)[0]["seconds"] == 500
