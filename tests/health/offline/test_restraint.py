"""Tests that a report claims no more than its log shows."""

import sys

import numpy as np
import pytest
from tensorboard.summary import Writer

from jaxlab.commands.analyze import main
from jaxlab.errors import UserError
from jaxlab.health.offline.reading.sources import load_trace
from tests.health.support.time_stamps import stamp


@pytest.mark.parametrize("launches", [2, 8])
def test_launches_are_not_compared(report, launches):
    rows = [f"{500 * i},{10 + 40 * n}" for n in range(launches) for i in range(1, 11)]
    summary, findings = report(["step,step_ms", *rows])
    assert (summary["launches"], summary["repeated_steps"]) == (launches, 0)
    assert (summary["seconds_above_median"], findings) == (0, [])


def test_break_between_launches_is_no_stall(report):
    starts = (0, 900, 9000)
    lines = [f"{stamp(t + 2 * i)} iter {i} loss 2" for t in starts for i in range(50)]
    summary, findings = report(lines, "--pattern", r"iter (?P<step>\d+)")
    assert (summary["launches"], summary["epochs"], findings) == (3, None, [])
    assert summary["seconds"] == 3 * 98


def test_each_launch_has_its_own_findings(report):
    lines = [
        f"iter {i}: loss {5 - i / 200:.3f}, time {1 + (launch and i > 300)}000ms"
        for launch in range(2)
        for i in range(1, 601)
    ]
    summary, [finding] = report(lines)
    assert (summary["launches"], finding["first_step"]) == (2, 301)
    assert finding["message"].startswith("in launch 2, ")


def test_startup_is_no_part_of_a_series(report):
    ms = {0: 200_000} | dict.fromkeys(range(200, 2001, 200), 20_100)
    lines = [f"iter {i}: loss 1, time {ms.get(i, 100)}ms" for i in range(0, 2001, 10)]
    summary, [finding] = report(lines)
    assert summary["other_stalls"]["longest_step"] == 0
    assert (finding["first_step"], finding["seconds_lost"]) == (200, 200)


@pytest.mark.parametrize("fast", [0, 30])
def test_one_row_is_no_baseline(report, fast):
    rows = [f"{50 * (i + 1)},{0.5 if i == fast else 0.8}" for i in range(90)]
    assert report(["step,step_time", *rows])[1] == []


def test_first_and_last_step_of_each_epoch_give_no_slowdown_or_false_period(report):
    line = "Train: {} [{}/400] Loss: 1.0 (1.0) Time: {}s (0.2s)"
    lines = []
    for epoch in range(100):
        lines.append(line.format(epoch, 0, 0.29 if epoch % 3 else 0.31))
        lines.append(line.format(epoch, 399, 0.38 if epoch == 70 else 0.2))
    pattern = r"(?P<epoch>\d+) \[(?P<step>\d+)/.*Time: (?P<step_seconds>[\d.]+)"
    summary, findings = report(lines, "--pattern", pattern)
    assert ([x["period"] for x in summary["recurring_stalls"]], findings) == ([400], [])


def test_period_counts_the_steps_of_a_missing_row(report):
    steps = [i for i in range(10, 800, 10) if i != 250]
    rows = [f"{i},{3 if i % 100 == 0 else 1}" for i in steps]
    [series] = report(["step,step_time", *rows])[0]["recurring_stalls"]
    assert (series["period"], series["count"]) == (100, 7)


def test_stalls_far_above_the_clocks_resolution_are_not_joined(report):
    stalls = 15 * (np.random.default_rng(1).random(80) < 0.3)
    clock = np.cumsum(3.4 + stalls).astype(int)
    rows = [f"{4 * i},{t}" for i, t in enumerate(clock)]
    summary, findings = report(["step,runtime", *rows])
    assert summary["median_seconds"] == pytest.approx(0.85, rel=0.2)
    assert summary["seconds_above_median"] == pytest.approx(stalls.sum(), rel=0.1)
    assert [x["kind"] for x in findings] == ["stall"]


def test_epochs_are_timed_by_their_training_lines(report):
    lines = []
    for i in range(1, 31):
        lines += [f"{stamp(400 * i)} Epoch {i}/50 begins"] * (i < 30)
        lines += [f"{stamp(400 * i + 390)} Epoch {i} val | loss nan"]
        lines += [f"{stamp(400 * i + 395)} Epoch {i} train | loss 2.0"]
    pattern = r"Epoch (?P<epoch>\d+) train . loss (?P<loss>\S+)"
    summary, findings = report(lines, "--pattern", pattern)
    assert (summary["seconds"], summary["losses"], findings) == (29 * 400, 30, [])


def test_loss_is_read_although_another_tag_is_the_clock(tmp_path):
    writer = Writer(str(tmp_path))
    for step in range(1, 41):
        writer.add_scalar("tokens", step, step, wall_time=1e9 + 1.5 * step)
        writer.add_scalar("Loss/val", 9, step, wall_time=1e9 + 1.5 * step)
        if step % 2 == 0:
            loss = 2 if step < 30 else np.nan
            writer.add_scalar(
                "Loss/train", loss, step, wall_time=1e9 + 1.5 * step + 0.1
            )
    writer.close()
    assert load_trace(tmp_path).losses == (20, 30)


def test_bar_numbers_the_steps_of_loss_dictionaries(report):
    lines = []
    for i in range(10, 501, 10):
        lines += [f" 5%|#  | {i}/500 [{i // 10:02}:00<10:00, 6.00s/it]"]
        lines += [f"{stamp(6 * i)} INFO {{'loss': {9 / i:.3f}, 'epoch': {i / 500}}}"]
    summary, findings = report([*lines, "{'train_runtime': 3000, 'train_loss': 0.5}"])
    assert (summary["steps"], summary["median_seconds"]) == (490, 6)
    assert (summary["losses"], findings) == (50, [])


def test_throughput_gives_relative_times(report, tmp_path, capsys):
    rows = [f"{i},{100 if i == 40 else 4000}" for i in range(1, 101)]
    summary, _ = report(["step,tokens_per_sec", *rows])
    assert summary["relative"] and summary["other_stalls"]["longest_step"] == 40
    main([str(tmp_path / "train.log")])
    assert "the longest 39.0 median steps at step 40" in capsys.readouterr().out


def test_plot_without_matplotlib_is_rejected_before_reading(monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    with pytest.raises(UserError, match="--plot needs matplotlib"):
        main(["missing.log", "--plot", "steps.png"])


def test_conflict_with_the_clock_gets_one_note_with_the_option_that_decides(report):
    lines = ["step,step_time,runtime", *(f"{i},1,{2.5 * i}" for i in range(1, 41))]
    summary, _ = report(lines)
    assert summary["median_seconds"] == 2.5
    assert sum("pass --durations" in x for x in summary["notes"]) == 1
    assert report(lines, "--durations", "mean")[0]["median_seconds"] == 1


def test_interleaved_jobs_are_rejected_with_the_option_that_selects_one(report):
    lines = []
    for i in range(1, 41):
        lines.append(f"a: iter {2 * i + 9}: loss 2, time 1000ms")
        lines.append(f"b: iter {2 * i}: loss 2, time 3000ms")
    with pytest.raises(UserError, match="several jobs.*--pattern"):
        report(lines)
    pattern = r"b: iter (?P<step>\d+).* time (?P<step_ms>\d+)"
    assert report(lines, "--pattern", pattern)[0]["median_seconds"] == 3
