"""Tests that counters, durations and losses are checked against epochs and clocks."""

import numpy as np
import pytest

from tests.health.support.time_stamps import stamp


def has_note(summary, text):
    return any(text in note for note in summary["notes"])


def print_epochs(counts, total, ending):
    for epoch in range(1, 5):
        for count in counts:
            yield f"Epoch {epoch} [{count}/{total}] loss 1.0 batch time 0.5"
        yield ending.format(epoch)


def test_stated_epoch_time_shows_a_counter_of_samples(report):
    lines = print_epochs(range(32, 6400, 640), 6400, "Epoch {} finished in 103s")
    summary, _ = report(lines)
    assert (summary["steps"], summary["seconds"]) == (781, 390.5)
    assert has_note(summary, "samples in batches of 32")


@pytest.mark.parametrize(
    ("counts", "ending", "note"),
    [
        (range(32, 6400, 640), "saved", "may count samples"),
        (range(1, 6400, 640), "Epoch {} took 100s", "in doubt"),
    ],
)
def test_doubtful_counter_is_noted(report, counts, ending, note):
    assert has_note(report(print_epochs(counts, 6400, ending))[0], note)


def test_counter_that_fits_the_stated_time_is_kept(report):
    summary, _ = report(print_epochs(range(20, 201, 20), 200, "Epoch {} took 110s"))
    assert summary["steps"] == 800 and not has_note(summary, "states")


def test_each_launch_has_its_own_epoch_length(report):
    lines = []
    clock = 0
    for length, epochs in ((500, 2), (80, 30)):
        for epoch in range(epochs):
            for i in range(0, length, 50):
                lines += [f"{stamp(clock + i)} Epoch: [{epoch}][{i}] Loss 2.0"]
            clock += length
        clock += 900
    summary, findings = report(lines)
    assert (summary["launches"], summary["median_seconds"], findings) == (2, 1, [])
    assert summary["steps"] == summary["seconds"] == 950 + 29 * 80 + 50


def test_slow_samples_that_the_clock_denies_are_no_slowdown(report):
    lines = [
        f"{stamp(50 * i)} iter {50 * i} loss 2 time {1.3 if i % 20 > 9 else 0.7}s"
        for i in range(100)
    ]
    summary, findings = report(lines)
    assert (summary["median_seconds"], findings) == (1, [])


def test_each_launch_has_its_own_interval(report):
    rows = [f"{i},2" for n in (1, 10, 50) for i in range(n, 30 * n + 1, n)]
    summary, _ = report(["step,step_time", *rows])
    assert (summary["launches"], summary["steps"]) == (3, 1830)
    assert summary["seconds"] == 3660


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False])
def test_running_means_are_told_from_single_steps(report, is_running):
    rng = np.random.default_rng(0)
    seconds = rng.uniform(0.19, 0.21, (8, 401))
    seconds[:, 0] = 6
    losses = rng.uniform(0.9, 1.1, seconds.shape)
    losses[5, 0] = 2
    logged = np.stack([seconds, losses])
    if is_running:
        logged = logged.cumsum(2) / np.arange(1, 402)
    lines = [
        "Epoch {} Iter {}/401 Time {:.3f} Loss {:.4f}".format(e, i, *logged[:, e, i])
        for e in range(8)
        for i in range(0, 401, 10)
    ]
    summary, findings = report(lines)
    assert summary["seconds"] == pytest.approx(seconds.sum(), rel=0.01)
    assert has_note(summary, "running mean") == is_running
    assert not (is_running and findings)


@pytest.mark.parametrize(("third", "first_nan"), [("1.0", None), ("nan", 50)])
def test_buffered_losses_are_all_checked(report, third, first_nan):
    lines = [f" 5%|#  | {i}/50 [{i:02}:00<10:00, 60.0s/it]" for i in range(1, 51)]
    lines += [f"{{'loss': {x}}}" for x in ("3.0", "2.0", third, "0.5")]
    summary, _ = report(lines)
    assert (summary["losses"], summary["first_nonfinite_loss_step"]) == (4, first_nan)
    assert has_note(summary, "3 losses have no step")


def test_bar_above_the_first_heading_is_an_epoch(report):
    bar = "500/500 [=====] - 50s 100ms/step - loss: 1.0"
    summary, _ = report([bar, "Epoch 2/3", bar, "Epoch 3/3", bar])
    assert (summary["epochs"], summary["seconds"]) == (3, pytest.approx(150))


def test_four_evenly_spaced_stalls_recur_in_a_short_log(report):
    rows = [f"{i},{2 if i % 80 == 0 else 1}" for i in range(10, 390, 10)]
    [series] = report(["step,step_time", *rows])[0]["recurring_stalls"]
    assert (series["period"], series["count"]) == (80, 4)


def test_finished_bars_give_the_epochs_times(report):
    lines = []
    for epoch, time in enumerate(("1:10", "58.5s", "1:00"), 1):
        lines += [f"  {epoch}/3  1.5G  0.9  320: 40% ━━── 20/50 0.8it/s 25.0s<35.0s"]
        lines += [f"  {epoch}/3  1.5G  0.9  320: 100% ━━━━ 50/50 0.8it/s {time}"]
        lines += ["  Class  Images: 100% ━━━━ 9/9 1.0it/s 9.0s"]
    summary, _ = report(lines)
    assert (summary["steps"], summary["seconds"]) == (150, pytest.approx(188.5))


def test_duration_may_be_minutes_and_seconds(report):
    lines = [f"pass {i} lasted 2:05" for i in range(4)]
    pattern = r"pass (?P<epoch>\d+) lasted (?P<duration>[\d:]+)"
    assert report(lines, "--pattern", pattern)[0]["seconds"] == 500


def test_epoch_times_are_read_among_lines_without_times(report):
    lines = []
    for epoch in range(5):
        lines += [f"Epoch[{epoch}] Batch [{i}] acc=0.5" for i in range(10, 99, 10)]
        lines += [f"Epoch[{epoch}] Time cost=12.5"]
    summary, _ = report(lines)
    assert (summary["unit"], summary["seconds"]) == ("epoch", 62.5)


def test_fast_first_epochs_and_a_partial_loss_are_noted(report):
    rows = [f"{i},{20 if i < 3 else 30},1.0,2.0" for i in range(63)]
    summary, _ = report(["epoch,epoch_time,train/a_loss,train/b_loss", *rows])
    assert has_note(summary, "from 20 s in the first 3 to a median of 30 s")
    assert has_note(summary, "train_a_loss is read") and summary["losses"] == 63
