"""Tests the summary of a run, and that its findings' costs add up."""

import json
import re

import numpy as np
import pytest

from jaxlab.commands.analyze import main
from jaxlab.errors import UserError
from jaxlab.health import StepTimes, find_anomalies
from jaxlab.health.detectors.step_times.step_log import append_times
from jaxlab.health.offline.analysis import findings as offline_findings
from jaxlab.health.offline.analysis.recurring import find_stalls
from tests.health.support.step_times import FAULTS, simulate

PATTERN = r"iter (?P<step>\d+).* time (?P<step_ms>[\d.]+)ms"
EPOCH_PATTERN = rf"epoch (?P<epoch>\d+) {PATTERN}"


def format_table(**columns):
    rows = zip(*columns.values(), strict=True)
    return [",".join(columns), *(",".join(map(str, row)) for row in rows)]


def locate(times):
    series, _ = find_stalls(times, 1)
    return [x.finding for x in offline_findings.locate_findings(times, series)]


def test_every_line_is_read_or_skipped_for_a_reason(report):
    lines = ["My run", "step,step_seconds", "1,2", "", "2,2", "2,2", "3,", "# end"]
    summary, _ = report([*lines, "step,step_seconds", "4,5"])
    assert (summary["lines"]["read"], summary["lines"]["skipped"]) == (3, 7)
    reasons = {
        x["reason"]: (x["count"], x["first"]) for x in summary["lines"]["reasons"]
    }
    assert reasons == {
        "in or above the header": (2, 1),
        "empty or comments": (2, 4),
        "repeating a step": (1, 6),
        "without a time": (1, 7),
        "repeating the header": (1, 9),
    }
    assert (summary["seconds"], summary["seconds_above_median"]) == (9, 3)


def test_torn_lines_of_a_step_log_are_counted(tmp_path, capsys):
    append_times(tmp_path, simulate())
    with open(tmp_path / "steps.jsonl", "a") as file:
        file.write('{"format":1,"steps":[1,')
    append_times(tmp_path, simulate())
    main([str(tmp_path)])
    text = capsys.readouterr().out
    assert "lines: 2 read, 1 skipped" in text and "restarts: 1" in text


@pytest.mark.parametrize(
    "header, line, flags",
    [
        ("epoch,iter,ms", "{},{},{}", ()),
        ("", "epoch {} iter {}: time {}ms", ("--pattern", EPOCH_PATTERN)),
    ],
)
def test_later_epochs_are_read(report, header, line, flags):
    lines = [
        line.format(epoch, i, 300 if epoch < 2 else 900)
        for epoch in range(5)
        for i in range(1, 301)
    ]
    summary, [finding] = report([header, *lines], *flags)
    assert (summary["steps"], summary["epochs"], summary["restarts"]) == (1500, 5, 0)
    assert (finding["kind"], finding["first_step"]) == ("slowdown", 601)
    assert finding["seconds_lost"] == pytest.approx(540)


def test_restart_from_an_earlier_epoch_is_no_new_epoch(report):
    epochs = [1, 2, 3, 2, 3, 4]
    lines = [f"epoch {e} iter {i} time 500ms" for e in epochs for i in range(1, 101)]
    summary, findings = report(lines, "--pattern", EPOCH_PATTERN)
    assert (summary["epochs"], summary["restarts"], findings) == (4, 1, [])
    assert (summary["repeated_steps"], summary["repeated_seconds"]) == (200, 100)


def test_restarts_from_the_start_are_all_read(report):
    lines = [f"iter {i} time 500ms" for end in (300, 280, 310) for i in range(end)]
    summary, _ = report(lines, "--pattern", PATTERN)
    assert (summary["steps"], summary["restarts"]) == (890, 2)


def test_unnamed_ranks_that_lag_are_read_once(report):
    steps = [j for i in range(0, 600, 20) for _ in range(4) for j in range(i, i + 20)]
    summary, _ = report(f"iter {i}: loss 2, time 500ms" for i in steps)
    assert (summary["steps"], summary["restarts"], summary["seconds"]) == (600, 0, 300)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags, total, lost",
    [
        ((), 230, 80),
        (("--pattern", PATTERN), 230, 80),
        (("--durations", "mean"), 950, 800),
        (("--durations", "total"), 95, 80),
    ],
)
def test_sampled_step_is_no_mean(report, flags, total, lost):
    line = "iter {}: loss 1.5, time {}.00ms, mfu 12.0%"
    lines = [line.format(i, 30 if i % 250 else 4030) for i in range(10, 5001, 10)]
    summary, [finding] = report(lines, *flags)
    assert summary["seconds"] == pytest.approx(total)
    assert finding["seconds_lost"] == pytest.approx(lost)
    assert flags[:1] == ("--durations",) or finding["first_step"] == 250


def test_clock_shows_that_a_column_is_sampled(report):
    seconds = np.where(np.arange(1, 2001) % 250, 0.1, 9.1)
    rows = slice(9, None, 10)
    columns = {"step": range(10, 2001, 10), "step_time": seconds[rows]}
    summary, _ = report(format_table(**columns, timestamp=seconds.cumsum()[rows]))
    assert summary["seconds"] == pytest.approx(seconds[10:].sum())  # from the first row
    summary, _ = report(format_table(**columns))
    assert any("--durations" in note for note in summary["notes"])


def test_durations_without_durations_is_rejected(report):
    with pytest.raises(UserError, match="--durations mean does not apply"):
        report(["step,timestamp", "1,1", "2,2"], "--durations", "mean")


@pytest.mark.slow
@pytest.mark.parametrize("spelling", ["nan", "NaN", "-nan", "inf", "-Infinity"])
@pytest.mark.parametrize(
    "header, line",
    [
        ("", "completed step: {}, seconds: 0.427, total_weights: 30000, loss: {}"),
        ("step,step_seconds,loss", "{},0.427,{}"),
        ("", '{{"step": {}, "step_seconds": 0.427, "loss": "{}"}}'),
    ],
)
def test_first_nonfinite_loss_is_reported(report, header, line, spelling):
    lines = [line.format(i, 9 - i / 100 if i < 200 else spelling) for i in range(600)]
    summary, [finding] = report([header, *lines])
    assert summary["first_nonfinite_loss_step"] == finding["first_step"] == 200
    assert finding["seconds_lost"] == pytest.approx(400 * 0.427)


def test_nan_in_json_is_no_missing_value(report):
    losses = [2.0, None, 2.0, float("nan")]
    rows = [{"step": i, "dt": 1, "loss": x} for i, x in enumerate(losses)]
    for lines in (map(json.dumps, rows), [json.dumps(rows, indent=1)]):
        summary, _ = report(lines)
        assert (summary["losses"], summary["first_nonfinite_loss_step"]) == (3, 3)


def test_nan_between_logged_losses_is_no_divergence(report):
    loss = np.where(np.arange(100) % 10, np.nan, 2.0)
    summary, findings = report(format_table(step_seconds=[1] * 100, loss=loss))
    assert (summary["first_nonfinite_loss_step"], findings) == (None, [])


@pytest.mark.parametrize("period", [2, 5, 64])
def test_stall_that_takes_half_of_the_run_is_a_finding(report, period):
    seconds = np.where(np.arange(1, 1281) % period, 0.4, 0.4 + 0.45 * period)
    summary, [finding] = report(format_table(step_seconds=seconds))
    assert summary["recurring_stalls"][0]["period"] == period
    assert f"every {period} steps" in finding["message"]
    assert finding["seconds_lost"] == pytest.approx(0.53 * summary["seconds"], rel=0.01)


def test_stalls_below_the_thresholds_are_in_the_summary(report):
    seconds = np.where(np.arange(3000) % 300 == 299, 2.0, 1.0)
    seconds[1000] = 6
    summary, findings = report(format_table(step_seconds=seconds))
    [series] = summary["recurring_stalls"]
    assert (series["period"], series["count"], series["seconds"]) == (300, 10, 10)
    assert (summary["other_stalls"]["longest_step"], findings) == (1000, [])
    assert summary["seconds_above_median"] == 15


def add_noise(rng, count):
    """Returns steps of about 1 s, of which one in 25 stalls for about 3 s."""
    stalls = (rng.random(count) < 0.04) * rng.exponential(3, count)
    return rng.lognormal(0, 0.15, count) + stalls


@pytest.mark.slow
@pytest.mark.seeds(0, 1, 2)
@pytest.mark.parametrize("period, length", [(5, 3), (37, 10), (200, 50)])
def test_period_is_found_under_noise(seed, period, length):
    rng = np.random.default_rng(seed)
    seconds = add_noise(rng, 4000)
    planted = np.arange(period, 4000, period)
    planted = planted[rng.random(len(planted)) < 0.95]
    seconds[planted] += length * rng.uniform(0.8, 1.2, len(planted))
    times = StepTimes(np.arange(4000), seconds)
    series, _ = find_stalls(times, 1)
    assert series[0].period == period
    assert series[0].lost.sum() == pytest.approx(length * len(planted), rel=0.15)
    assert any(f"every {period} steps" in str(x) for x in locate(times))


@pytest.mark.seeds(0, 1, 2)
def test_period_of_the_clock_is_found(seed):
    rng = np.random.default_rng(seed)
    seconds = add_noise(rng, 6000)
    seconds[np.cumsum(rng.integers(290, 311, 19))] += 60
    series, _ = find_stalls(StepTimes(np.arange(6000), seconds), 1)
    assert series[0].period == pytest.approx(300, abs=5)


@pytest.mark.slow
@pytest.mark.seeds(*range(10))
def test_noise_has_no_period(seed):
    rng = np.random.default_rng(seed)
    for count in (100, 1000, 5000):
        assert not find_stalls(StepTimes(np.arange(count), add_noise(rng, count)), 1)[0]


@pytest.mark.parametrize("name", ["data_time", "data_ms", "train/dataloader_time"])
def test_data_time_explains_a_slowdown(report, name):
    wait = np.where(np.arange(600) < 200, 0.0, 0.5)
    columns = {name: wait * (1e3 if "ms" in name else 1)}
    summary, [finding] = report(format_table(step_time=0.5 + wait, **columns))
    assert (finding["kind"], finding["first_step"]) == ("input_stall", 200)
    assert finding["seconds_lost"] == summary["seconds_by_cause"]["input"] == 200


def test_wait_that_exceeds_the_duration_is_added_to_it(report):
    summary, _ = report(format_table(step_time=[1] * 20, data_time=[3] * 20))
    assert (summary["seconds"], summary["seconds_by_cause"]["input"]) == (80, 60)


def test_drift_after_a_slowdown_counts_once():
    seconds = np.concatenate([np.ones(500), np.full(300, 2), np.linspace(2, 3, 1200)])
    findings = locate(StepTimes(np.arange(2000), seconds))
    assert sorted(x.kind for x in findings) == ["drift", "slowdown"]
    lost = sum(x.seconds_lost for x in findings)
    assert lost == pytest.approx((seconds - 1).sum(), rel=0.02)


def test_end_of_a_brief_dip_is_no_slowdown():
    seconds = np.full(1000, 2.4)
    seconds[230:280] = 2.0
    times = StepTimes(np.arange(1000), seconds)
    assert find_anomalies(times) and not locate(times)


def test_two_stragglers_at_once_delay_the_job_once():
    own = np.ones((1000, 8))
    own[100:, 2] += 1.0
    own[700:, 5] += 0.6
    findings = locate(StepTimes(np.arange(1000), own.max(1), own))
    assert [x.ranks for x in findings] == [(2,), (5,)]
    assert sum(x.seconds_lost for x in findings) == pytest.approx(900)


@pytest.mark.seeds(*range(6), 13, 19)
def test_costs_of_any_faults_add_up_to_no_more_than_was_lost(seed):
    rng = np.random.default_rng(seed)
    step = np.arange(3000)
    start = rng.integers(100, 2000, 4)
    wait = rng.uniform(0.5, 1) * (step >= start[0])
    slowdown = rng.uniform(0.5, 1) * (step >= start[1])
    stalls = 30 * ((step >= start[2]) & (step % 50 == 0))
    seconds = rng.uniform(0.99, 1.01, 3000) + wait + slowdown + stalls
    loss = np.where(step < start[3], 2.0, np.inf)
    findings = locate(StepTimes(step, seconds, None, {"input": wait[:, None]}, loss))
    of_time = sum(x.seconds_lost for x in findings if x.kind != "loss_spike")
    assert 0.98 * (wait + stalls).sum() <= of_time <= 1.01 * (seconds - 1).sum()
    useful = start[3]
    assert sum(x.seconds_lost for x in findings) <= 1.01 * seconds.sum() - useful


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_single_fault_keeps_the_detectors_verdict(fault, monkeypatch):
    monkeypatch.setattr(offline_findings, "_CHUNK", 64)
    times = simulate(**FAULTS[fault][0])
    expected = find_anomalies(times)
    findings = locate(times)
    assert [x[:4] for x in findings] == [x[:4] for x in expected]
    costs = [x.seconds_lost for x in expected]
    assert [x.seconds_lost for x in findings] == pytest.approx(costs)


def test_merged_steps_of_a_long_run_keep_the_slowdown(monkeypatch):
    monkeypatch.setattr(offline_findings, "MAX_ROWS", 500)
    step = np.arange(4000)
    [finding] = locate(StepTimes(step, np.where(step < 3003, 1.0, 2.0)))
    assert finding.first_step == pytest.approx(3003, abs=8)
    assert finding.seconds_lost == pytest.approx(997, rel=0.01)


@pytest.mark.slow
def test_plot_marks_the_findings(report, tmp_path):
    step = np.arange(3000)
    loss = np.where(step < 2500, 2, np.nan)
    lines = format_table(step_seconds=1 + (step > 1000), loss=loss)
    report(lines, "--plot", str(tmp_path / "steps.svg"))
    labels = re.findall("<!-- (.*) -->", (tmp_path / "steps.svg").read_text())
    assert {"1. slowdown, 33 min", "2. loss_spike, 500 s", "NaN or infinite"} <= {
        *labels
    }
    with pytest.raises(UserError, match="--plot steps.txt must end in .png"):
        report(lines, "--plot", "steps.txt")
