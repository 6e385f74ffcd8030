"""Tests that known trainers' lines are read, and all others only with a pattern."""

import datetime
import re

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given, settings

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.sources import load_trace
from tests.support.cases import slow_after

EPOCH = 500
STEPS = 5 * EPOCH
FIRST_NAN = 2300


def print_run(template, evaluation=""):
    """Yields every tenth of steps of 0.5 s; every 250th takes 30 s longer."""
    seconds = 0.5 * np.random.default_rng(0).uniform(0.99, 1.01, STEPS)
    seconds[249::250] += 30
    yield "config: max_steps = 2500, warmup steps: 100, log every 10 steps"
    yield "Loading checkpoint shards:  50%|#####     | 1/2 [00:09<00:09,  9.0s/it]"
    for step in range(10, STEPS + 1, 10):
        clock = seconds[:step].sum()
        mean = seconds[step - 10 : step].mean()
        values = {
            "step": step,
            "epoch": (step - 1) // EPOCH + 1,
            "batch": (step - 1) % EPOCH + 1,
            "one": seconds[step - 1],
            "one_ms": 1e3 * seconds[step - 1],
            "mean": mean,
            "mean_ms": 1e3 * mean,
            "total": 10 * mean,
            "rate": 1 / mean,
            "clock": clock,
            "clock_ms": 1e3 * clock,
            "span": "{:02}:{:02}".format(*divmod(int(clock), 60)),
            "date": datetime.datetime(2025, 3, 1, 23, 50)
            + datetime.timedelta(0, clock),
            "loss": f"{3 - step / 2500:.4f}" if step < FIRST_NAN else "nan",
        }
        yield template.format(**values)
        if evaluation and step % EPOCH == 0:
            yield from (evaluation.format(i=i, **values) for i in range(1, 9))


TRAINERS = {
    "nanoGPT": (
        "iter {step}: loss {loss}, time {one_ms:.2f}ms, mfu 12.0%",
        "step {step}: train loss 9.0, val loss 9.1",
    ),
    "build-nanogpt": (
        "step {step:5d} | loss: {loss} | lr 6.0e-04 | norm: 0.3 | dt: {one_ms:.2f}ms | "
        "tok/sec: 1000.5",
        "validation loss: 9.0",
    ),
    "nanochat": (
        "step {step:05}/02500 (1.00%) | loss: {loss} | lrm: 1.00 | dt: {one_ms:.2f}ms "
        "| tok/sec: 1,000 | mfu: 48.1 | total time: 1.05m",
    ),
    "MaxText": (
        "I{date:%m%d %T.%f} 1401 metric_logger.py:179] completed step: {step}, "
        "seconds: {one:.3f}, TFLOP/s/device: 240.5, total_weights: 3000, loss: {loss}",
    ),
    "Megatron": (
        " [{date:%F %T}] iteration {step:8}/    2500 | consumed samples: 8 | elapsed "
        "time per iteration (ms): {mean_ms:.1f} | lm loss: {loss} | loss scale: 1.0 | "
        "number of nan iterations:   0 |",
        " validation loss at iteration {step} | lm loss value: 9.0E+00 |",
    ),
    "Megatron, whose timer leaves out checkpoints": (
        " [{date:%F %T}] iteration {step:8}/    2500 | elapsed time per iteration "
        "(ms): 500.0 | lm loss: {loss} |",
    ),
    "Megatron-DeepSpeed": (
        " iteration {step:8}/    2500 | consumed samples: 8 | elapsed time per "
        "iteration (s): {mean:.3f} | lm loss: {loss} | loss scale: 1.0 |",
    ),
    "torchtitan": (
        "[titan] {date} - root - INFO - \x1b[31mstep: {step:2}  \x1b[32mloss:  {loss}",
        "[titan] {date} - root - INFO - validate step: {i:2}  loss:  9.0",
    ),
    "tqdm": (
        " 10%|#         | {step}/2500 [{span}<10:00,  2.00it/s, loss={loss}]",
        "Validating:  10%|#         | {i}/8 [00:0{i}<00:01,  1.00it/s, loss=9]",
    ),
    "transformers": (
        " 10%|#         | {step}/2500 [{span}<10:00,  2.00it/s]\r"
        "{{'loss': {loss}, 'grad_norm': 1.0, 'epoch': 0.1}}",
        " 10%|#         | {i}/8 [00:0{i}<00:01,  1.00it/s]\x1b[A",
    ),
}
LABELS = ["[rank{}]:", "[default{}]:", "{:2}: ", "[1,{}]<stdout>:"]


def check_run(summary, findings, has_whole_seconds=False):
    [stalls] = summary["recurring_stalls"]
    # Whole seconds leave the stalls' steps uncertain.
    assert stalls["period"] == pytest.approx(250, abs=10 * has_whole_seconds)
    assert stalls["seconds"] == pytest.approx(300, rel=0.1)
    assert summary["steps"] == pytest.approx(STEPS, abs=10)
    assert summary["seconds"] == pytest.approx(1550, rel=0.01)
    assert summary["median_seconds"] == pytest.approx(0.5, rel=0.02)
    assert summary["first_nonfinite_loss_step"] == FIRST_NAN
    assert summary["restarts"] == 0
    assert sorted(x["kind"] for x in findings) == ["loss_spike", "periodic_stall"]


@pytest.mark.parametrize("name", TRAINERS)
def test_stalls_and_divergence_are_read(report, name):
    has_whole_seconds = name in ("tqdm", "transformers") or "timer" in name
    check_run(*report(print_run(*TRAINERS[name])), has_whole_seconds)


@pytest.mark.parametrize("label", slow_after(1, LABELS))
@pytest.mark.parametrize("name", TRAINERS)
def test_launchers_labels_change_nothing(report, name, label):
    lines = "\n".join(print_run(*TRAINERS[name])).splitlines()
    expected, expected_findings = report(lines)
    # A launcher forwards each rank's output in pieces.
    pieces = [lines[i : i + 70] for i in range(0, len(lines), 70)]
    summary, findings = report(
        label.format(rank) + x for piece in pieces for rank in (0, 1) for x in piece
    )
    assert findings == expected_findings
    assert summary | {"lines": 0, "notes": 0} == expected | {"lines": 0, "notes": 0}


@pytest.mark.parametrize("prefix", [*LABELS, "(Worker pid=1{}) ", "0: [default{}]:"])
def test_labeled_bar_needs_no_title_or_loss(report, prefix):
    bar = "{:3}%|#  | {}/100 [{:02}:00<10:00, 60.0s/it]"
    lines = [prefix.format(0) + bar.format(i, i, i) for i in range(100)]
    summary, findings = report(lines)
    assert (summary["steps"], summary["median_seconds"], findings) == (99, 60, [])


OTHERS = {
    "modded-nanogpt": (
        r"step:(?P<step>\d+)/\d+ train_loss:(?P<loss>\S+) train_time:(?P<time>\S+)",
        "step:{step}/2500 train_loss:{loss} train_time:{clock_ms:.0f}ms step_avg:5ms",
        "step:{step}/2500 val_loss:9.0 train_time:{clock_ms:.0f}ms step_avg:5ms",
    ),
    "llm.c": (
        r"step +(?P<step>\d+).* loss (?P<loss>\S+) .* (?P<step_ms>\S+) ms",
        "step {step:4}/2500 | loss {loss} (+0.1z)| norm 1.0 (+0.2z)| lr 1.0e-04 | "
        "{one_ms:.2f} ms | 50.0% bf16 MFU | 1000 tok/s",
    ),
    "timm": (
        r"Train: (?P<epoch>\d+) \[ *(?P<step>\d+)/.*Loss: (?P<loss>\S+) .*"
        r"Time: (?P<step_seconds>[\d.]+)",
        "Train: {epoch} [{batch:4}/500 ( 10%)]  Loss: {loss} (9.0)  Time: {one:.3f}s, "
        "512.0/s  (0.9s, 300.0/s)  LR: 1.0e-03  Data: 0.010 (0.020)",
        "Test: [{i:4}/8]  Time: 3.0 (3.0)  Loss: 9.0 (9.0)  Acc@1: 1.0 (1.0)",
    ),
    "detectron2, whose time is the whole run's mean": (
        r"iter: (?P<step>\d+)  total_loss: (?P<loss>\S+)",
        "[{date:%m/%d %T.%f} d2.utils.events]:  eta: 0:01:51  iter: {step}  total_loss:"
        " {loss}  loss_cls: 9.0  time: 0.5012  data_time: 0.0048  lr: 4.9e-06",
    ),
    "a rate": (
        r"step=(?P<step>\d+).* loss=(?P<loss>\S+) (?P<it_per_s>\S+) it/s",
        "step={step} val loss=9.0 loss={loss} {rate:.4f} it/s",
    ),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_trainers_need_a_pattern(report, name):
    pattern, *templates = OTHERS[name]
    with pytest.raises(UserError, match="no lines of a known trainer.*--pattern"):
        report(print_run(*templates))
    check_run(*report(print_run(*templates), "--pattern", pattern))


@pytest.mark.parametrize("title", ["", "Generating train split: "])
def test_bar_before_an_unknown_trainer_is_not_training(report, title):
    bars = [f"{title}{i:3}%|#  | {i}/99 [00:{i:02}<00:10, 1.0it/s]" for i in range(50)]
    with pytest.raises(UserError, match="no lines of a known trainer"):
        report([*bars, *print_run(*OTHERS["timm"][1:])])


def test_pattern_in_the_error_reads_the_line_in_the_error(report):
    with pytest.raises(UserError) as error:
        report(["hello"])
    line, pattern = re.findall("'(.*?)'", str(error.value))
    assert report([line], "--pattern", pattern)[0]["seconds"] == 0.31


def test_megatron_counts_nan_iterations_instead_of_their_loss(report):
    line = "iteration {}/ 99 | elapsed time per iteration (ms): 900.0 | {}"
    healthy = "lm loss: 2.0E+00 | number of nan iterations:   0 |"
    diverged = "loss scale: 1.0 | number of nan iterations:   1 |"
    lines = [line.format(i, healthy if i < 60 else diverged) for i in range(1, 100)]
    assert report(lines)[0]["first_nonfinite_loss_step"] == 60


def test_bar_without_a_total_is_read_below_words_like_a_header(report):
    bars = [f"{i}it [{i:02}:00, 60.00s/it]" for i in range(31)]
    summary, _ = report(["Answer:", "step, date", "other, words", "more, words", *bars])
    assert (summary["steps"], summary["seconds"]) == (30, 1800)


def test_few_steps_are_found_among_much_other_output(report):
    lines = [f"[W 1/8] retrying connection {i % 7}" for i in range(30_000)]
    lines[7::1000] = [f"iter {i}: loss 2.0, time 500ms" for i in range(30)]
    summary, _ = report(lines)
    assert (summary["lines"]["read"], summary["seconds"]) == (30, 15)


def test_lightning_bars_start_their_clock_in_each_epoch(report):
    lines = []
    for epoch in range(4):
        for step in range(101):
            span = "{:02}:{:02}".format(*divmod(step * (1 if epoch < 2 else 2), 60))
            lines += [f"Epoch {epoch}:  5%|#  | {step}/100 [{span}<00:10, loss=0.5]"]
        lines += ["Validation DataLoader 0:  50%|#  | 5/10 [00:09<00:09,  1.0it/s]"]
    summary, [finding] = report(lines)
    assert (summary["epochs"], summary["restarts"]) == (4, 0)
    assert summary["seconds"] == pytest.approx(600, rel=0.01)
    assert finding["kind"] == "slowdown"


def test_rows_of_epochs_are_named_so(report):
    rows = [f"{i},0.5,0:01:{10 + i % 2}" for i in range(1, 41)]
    summary, _ = report(["epoch,train_loss,epoch_time", *rows])
    assert (summary["unit"], summary["steps"]) == ("epoch", 40)
    assert summary["seconds"] == 40 * 70.5


@pytest.mark.parametrize(
    "line, message",
    [
        ("step {}: loss 2.0, eta 0:10:00", "no row|no step times"),
        ("{{'loss': 2.0, 'epoch': 0.{}}}", "no step times"),
        ("Downloading:  5%|#  | {0}/99 [00:{0:02}<00:10,  1.0it/s]", "no step times"),
        ("2025-01-01 10:00:{0:02} step:{0}K loss:0.5", "no step times"),
    ],
)
def test_log_without_times_is_rejected_for_its_reason(report, line, message):
    with pytest.raises(UserError, match=message):
        report(line.format(i) for i in range(10, 50))


WORDS = st.sampled_from(
    "step,iter 1: loss 2,0/9 [00:01<,Epoch,loss=,time,dt:,"
    "ms,s/it,[,],/,|,val,data_time,nan,inf,1e999,0,1,2,"
    "30,0.5,1:02,10:00:01,2025-13-01 10:00:00,\r,\x1b[1m,\b,é,%|,<,rank,1e-320".split(
        ","
    )
)


FORMS = st.sampled_from(
    ["{1} iter {0}: loss 2, time 5ms {1}", "{1} {0}/9 [00:0{0}<{1}", "{1}\n{0} {1}"]
)


@settings(max_examples=100, deadline=None)
@given(st.lists(st.lists(WORDS, max_size=5), max_size=6), FORMS, st.booleans())
def test_any_lines_give_valid_times_or_a_user_error(
    tmp_path_factory, lines, line, is_dense
):
    path = tmp_path_factory.getbasetemp() / "any.log"
    words = [("" if is_dense else " ").join(x) for x in lines]
    path.write_text("\n".join(line.format(i, x) for i, x in enumerate(words)))
    try:
        trace = load_trace(path)
    except UserError as error:
        assert "\n" not in str(error)
    else:
        seconds = trace.times.seconds
        assert np.isfinite(seconds).all() and (seconds > 0).all()
        assert trace.lines.read > 0
