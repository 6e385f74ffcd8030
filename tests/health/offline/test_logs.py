"""Tests that one run gives the same finding from every kind of log."""

import datetime
import json

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given, settings
from tensorboard.summary import Writer

from jaxlab.commands.analyze import main
from jaxlab.errors import UserError
from jaxlab.health import find_anomalies
from jaxlab.health.offline.reading.sources import load_trace

START = 1.75e9


def simulate(interval, stall=100, step_seconds=1.0):
    """Yields the step, mean step time and clock; a stall follows every 500 steps."""
    seconds = step_seconds * np.random.default_rng(0).uniform(0.97, 1.03, 4000)
    seconds[500::500] += stall
    for step in range(interval, 4001, interval):
        yield step, seconds[step - interval : step].mean(), seconds[:step].sum()


def write_log(path, header, template, rows):
    lines = [header]
    for step, mean, clock in rows:
        date = datetime.datetime.fromtimestamp(START + clock, datetime.UTC)
        values = dict(step=step, s=mean, ms=1e3 * mean, clock=clock, unix=START + clock)
        values |= dict(date=date, unix_ms=int(1e3 * (START + clock)))
        values |= dict(days=45730 + clock / 86400)
        lines += [template.format(**values, span=datetime.timedelta(0, int(clock)))]
    path.write_text("\n".join(lines))
    return path


def check_stalls(times):
    [finding] = find_anomalies(times)
    assert "every 500 steps" in str(finding)
    assert finding.seconds_lost == pytest.approx(700, rel=0.02)


TITAN = (
    "[titan] {date:%F %T,%f} - root - INFO - \x1b[31mstep: {step:2}  \x1b[32mloss: 2"
)
LOGS = {
    "duration": ("Step time\nstep,step_seconds", "{step},{s}"),
    "ambiguous duration": ("iter;time", "{step};{s}"),
    "ambiguous clock": ("iter;time", "{step};{clock}"),
    "TensorBoard's CSV": ("Wall time,Step,Value", "{unix},{step},2"),
    "ISO 8601": ("Timestamp,Global Step", "{date},{step}"),
    "cumulative duration": ("step,duration", "{step},{clock}"),
    "dt as a date": ("step,dt", "{step},{date}"),
    "time_step as a counter": ("step,time_step,timestamp", "{step},{step},{unix}"),
    "spreadsheet": ("step,date", "{step},{days}"),
    "spreadsheet's stamps": ("step,timestamp", "{step},{days}"),
    "Unix ms": ("", '{{"step": {step}, "timestamp": {unix_ms}}}'),
    "W&B": ("", '{{"_step": 0, "train/global_step": {step}, "_timestamp": {unix}}}'),
    "nested": ("{}", '{{"step": {step}, "perf": {{"step_time_ms": {ms}}}}}'),
    "LLaMA-Factory": ("", '{{"current_steps": {step}, "elapsed_time": "{span}"}}'),
    "evaluations": ("", '{{"step": {step}}}\n{{"step": {step}, "dt": {s}}}'),
    "MaxText": ("{}", "completed step: {step}, seconds: {s:.3f}, loss: 2.000"),
    "Megatron": (
        "training ...",
        " [{date:%F %T}] iteration {step:8}/    4000 | consumed samples: 8 | elapsed "
        "time per iteration (ms): {ms:.1f} | lm loss: 2.0E+00 | loss scale: 1.0 |",
    ),
    "torchtitan": ("", f"[rank0]:{TITAN}\n[rank1]:{TITAN}"),
}


@pytest.mark.slow
@pytest.mark.parametrize("interval", [10, 250])
@pytest.mark.parametrize("name", LOGS)
def test_log_gives_the_period_and_the_time_lost(tmp_path, name, interval):
    path = write_log(tmp_path / "steps.jsonl", *LOGS[name], simulate(interval))
    check_stalls(load_trace(path).times)


@pytest.mark.slow
@pytest.mark.parametrize("step_seconds", [0.07, 1.4])
def test_whole_seconds_cause_no_finding(tmp_path, step_seconds):
    rows = simulate(1, 0, step_seconds)
    times = load_trace(write_log(tmp_path / "x", *LOGS["LLaMA-Factory"], rows)).times
    assert not find_anomalies(times)
    assert times.seconds.mean() == pytest.approx(step_seconds, rel=0.01)


def test_rows_written_in_bursts_cause_no_finding(tmp_path):
    rows = [(t + 1, 0, t // 50 * 50 + t * 1e-5) for t in range(1000)]
    times = load_trace(write_log(tmp_path / "x", *LOGS["W&B"], rows)).times
    np.testing.assert_allclose(times.seconds, 1, rtol=1e-3)


def test_restart_is_skipped_and_reported(tmp_path):
    rows = [(10, 0, 5.5), (20, 0, 10.5), (10, 0, 900.5), (20, 0, 905.5)]
    trace = load_trace(write_log(tmp_path / "x", *LOGS["ISO 8601"], rows))
    assert trace.times.seconds.tolist() == [0.5] * 20
    assert any("goes back" in note for note in trace.notes)


def test_tokens_as_steps_are_not_expanded(tmp_path):
    rows = [(t * 10**12, 0, 2.5 * t) for t in range(10)]
    trace = load_trace(write_log(tmp_path / "x", *LOGS["W&B"], rows))
    np.testing.assert_allclose(trace.times.seconds, [2.5] * 9)


def test_event_files_are_read_by_wall_time(tmp_path):
    def write(folder, rows):
        writer = Writer(str(tmp_path / folder))
        for step, _, clock in rows:
            writer.add_scalar("loss vs samples", 1, 8 * step, wall_time=START + clock)
            writer.add_scalar("lm loss", 2, step, wall_time=START + clock)
        writer.close()

    rows = list(simulate(50))
    for folder, part in ("train", rows[40:]), ("train", rows[:40]), ("eval", rows[:3]):
        write(folder, part)
    times = load_trace(tmp_path).times
    check_stalls(times)
    assert np.nanmean(times.loss) == 2
    write("other", rows[:3])
    with pytest.raises(UserError, match="2 runs; name one"):
        load_trace(tmp_path)


@pytest.mark.parametrize("more", ["", r" took (?P<ms>[\d.]+)", r".*at (?P<time>\S+)"])
def test_pattern_reads_other_logs(tmp_path, capsys, more):
    line = "00:00:00 it {step} took {ms} at {clock}" if more else "{date} it {step}"
    path = write_log(tmp_path / "x", "", line, simulate(50))
    main([str(path), "--pattern", r"it (?P<step>\d+)" + more])
    assert "every 500 steps" in capsys.readouterr().out


@pytest.mark.parametrize(
    "text, pattern, message",
    [
        ("step,loss\n1,2", None, "has no step times"),
        ('{"step": 1}\n{"step": 2}', None, "has no step times"),
        (
            '{"log_history": [{"step": 1}, {"step": 2, "runtime": 3}]}',
            None,
            "no step t",
        ),
        ("step,timestamp\n1,01/02/2025 10:00", None, "line 2: .* ISO 8601"),
        ("step,ts" + "\n5,1.5\n9,2.5" * 20, None, "several jobs"),
        ("time_step,reward\n1,2\n2,2", None, "has no step times"),
        ("it 1", None, "pass --pattern"),
        ("it 1", "(", "no regular expression"),
        ("it 1", "it", "has no step times"),
        ("it 1", "x(?P<step>1)", "no line"),
    ],
)
def test_unusable_log_is_rejected(tmp_path, text, pattern, message):
    (tmp_path / "x").write_text(text)
    with pytest.raises(UserError, match=message):
        load_trace(tmp_path / "x", pattern)


VALUES = st.integers(0, 30) | st.floats() | st.none() | st.text("01:-", max_size=8)
KEYS = st.sampled_from(["step", "time", "dt", "ts", "loss"])


@pytest.mark.slow
@settings(max_examples=150)
@given(st.lists(st.dictionaries(KEYS, VALUES, min_size=2), min_size=1, max_size=6))
def test_any_records_give_valid_times_or_a_user_error(tmp_path_factory, records):
    path = tmp_path_factory.getbasetemp() / "any.jsonl"
    path.write_text("\n".join(map(json.dumps, records)))
    try:
        times = load_trace(path).times
    except UserError as error:
        assert "\n" not in str(error)
    else:
        assert (times.seconds > 0).all()
        assert (times.steps >= 0).all()
