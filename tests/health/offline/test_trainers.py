"""Tests that the lines of common trainers are read without a pattern."""

import datetime

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given, settings

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.sources import load_trace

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
    "modded-nanogpt": (
        "step:{step}/2500 train_loss:{loss} train_time:{clock_ms:.0f}ms step_avg:5ms",
        "step:{step}/2500 val_loss:9.0 train_time:{clock_ms:.0f}ms step_avg:5ms",
    ),
    "nanochat": (
        "step {step:05}/02500 (1.00%) | loss: {loss} | lrm: 1.00 | dt: {one_ms:.2f}ms "
        "| tok/sec: 1,000 | mfu: 48.1 | total time: 1.05m",
    ),
    "llm.c": (
        "step {step:4}/2500 | loss {loss} (+0.1z)| norm 1.0 (+0.2z)| lr 1.0e-04 | "
        "{one_ms:.2f} ms | 50.0% bf16 MFU | 1000 tok/s",
        "val loss 9.0",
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
    "NeMo": (
        "Training epoch 0, iteration {step}/2499 | lr: 1e-4 | global_step: {step} | "
        "reduced_train_loss: {loss} | train_step_timing in s: {one:.3f}",
    ),
    "torchtitan": (
        "[rank0]:[titan] {date} - root - INFO - step: {step:2}  loss: {loss}  tps: 6"
        "\n[rank1]:[titan] {date} - root - INFO - step: {step:2}  loss: {loss}",
        "[rank0]:[titan] {date} - root - INFO - validate step: {i}  loss: 9.0",
    ),
    "timm": (
        "Train: {epoch} [{batch:4}/500 ( 10%)]  Loss: {loss} (9.0)  Time: {one:.3f}s, "
        "512.0/s  (0.9s, 300.0/s)  LR: 1.0e-03  Data: 0.010 (0.020)",
        "Test: [{i:4}/8]  Time: 3.0 (3.0)  Loss: 9.0 (9.0)  Acc@1: 1.0 (1.0)",
    ),
    "Swin": (
        "[{date:%F %T} swin](main.py 221): INFO Train: [{epoch}/5][{batch}/500]\teta "
        "0:10:00 lr 0.001\ttime {one:.4f} (0.9)\tloss {loss} (9.0)\tmem 9000MB",
    ),
    "torchvision": (
        "Epoch: [{epoch}]  [{batch:4}/500]  eta: 0:10:00  lr: 0.1  loss: {loss} (9.0)  "
        "time: {mean:.4f}  data: 0.0002  max mem: 9000",
        "Test:  [ {i}/8]  eta: 0:00:10  loss: 9.0 (9.0)  time: 3.0  data: 2.0",
    ),
    "PyTorch's ImageNet example": (
        "Epoch: [{epoch}][{batch:3}/500]\tTime {one:6.3f} ( 0.900)\tData  0.001 ( 0.02)"
        "\tLoss {loss} (9.0e+00)\tAcc@1   1.00 (  1.00)",
    ),
    "PyTorch's language model": (
        "| epoch {epoch:3} | {batch:5}/  500 batches | lr 20.00 | ms/batch "
        "{mean_ms:.2f} | loss {loss} | ppl 9.0",
        "| end of epoch {epoch:3} | time: 310.0s | valid loss 9.0",
    ),
    "mmengine": (
        "{date:%m/%d %T} - mmengine - INFO - Epoch(train)  [{epoch}][{batch:3}/500]  "
        "eta: 0:18:23  time: {mean:.4f}  data_time: 0.007  loss_cls: 9  loss: {loss}",
        "{date:%m/%d %T} - mmengine - INFO - Epoch(val) [{epoch}][{i}/8]  time: 3.0",
    ),
    "detectron2, whose time is the whole run's mean": (
        "[{date:%m/%d %T} d2.utils.events]:  eta: 0:01:51  iter: {step}  total_loss: "
        "{loss}  loss_cls: 9.0  time: 0.5012  data_time: 0.0048  lr: 4.9e-06",
    ),
    "fairseq": (
        "{date:%F %T.%f} | INFO | train_inner | epoch {epoch:03}: {batch:6} / 500 "
        "loss={loss}, ups=2, num_updates={step}, train_wall=5, wall={clock:.0f}",
        "{date:%F %T.%f} | INFO | valid | epoch {epoch:03} | loss 9 | num_updates 1",
    ),
    "LitGPT": (
        "Epoch {epoch} | iter {step} step {step} | loss train: {loss}, val: n/a | iter "
        "time: {one_ms:.2f} ms (step)",
    ),
    "TensorFlow": (
        "INFO:tensorflow:global step {step}: loss = {loss} ({mean} sec/step)",
    ),
    "a rate": ("step={step} val loss=9.0 loss={loss} {rate:.4f} it/s",),
    "a total and a clock": ("{date} step {step:,} loss {loss} time {total:.2f}s",),
    "transformers": (
        " 10%|#         | {step}/2500 [{span}<10:00,  2.00it/s]\r"
        "{{'loss': {loss}, 'grad_norm': 1.0, 'epoch': 0.1}}",
        " 10%|#         | {i}/8 [00:0{i}<00:01,  1.00it/s]\x1b[A",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TRAINERS)
def test_stalls_and_divergence_are_read(report, name):
    summary, findings = report(print_run(*TRAINERS[name]))
    [stalls] = summary["recurring_stalls"]
    # Whole seconds leave the stalls' steps uncertain.
    assert stalls["period"] == pytest.approx(250, abs=10 * (name == "transformers"))
    assert stalls["seconds"] == pytest.approx(300, rel=0.1)
    assert summary["steps"] == pytest.approx(STEPS, abs=10)
    assert summary["seconds"] == pytest.approx(1550, rel=0.01)
    assert summary["median_seconds"] == pytest.approx(0.5, rel=0.02)
    assert summary["first_nonfinite_loss_step"] == FIRST_NAN
    assert summary["restarts"] == 0
    assert sorted(x["kind"] for x in findings) == ["loss_spike", "periodic_stall"]


def test_megatron_counts_nan_iterations_instead_of_their_loss(report):
    line = "iteration {}/ 99 | elapsed time per iteration (ms): 900.0 | {}"
    healthy = "lm loss: 2.0E+00 | number of nan iterations:   0 |"
    diverged = "loss scale: 1.0 | number of nan iterations:   1 |"
    lines = [line.format(i, healthy if i < 60 else diverged) for i in range(1, 100)]
    assert report(lines)[0]["first_nonfinite_loss_step"] == 60


def test_one_line_an_epoch_times_a_step_and_not_the_epoch(report):
    line = "Train: [{}/30][0/8]\teta 0:00:04\ttime 0.5 (0.5)\tloss\xa00.9 (0.9)"
    summary, _ = report(line.format(epoch) for epoch in range(30))
    assert (summary["unit"], summary["steps"]) == ("step", 29 * 8 + 1)
    assert summary["losses"] == 30


def test_bar_without_a_total_is_read_below_words_like_a_header(report):
    bars = [f"{i}it [{i:02}:00, 60.00s/it]" for i in range(31)]
    summary, _ = report(["Answer:", "step, date", "other, words", "more, words", *bars])
    assert (summary["steps"], summary["seconds"]) == (30, 1800)


def test_few_steps_are_found_among_much_other_output(report):
    lines = [f"[W 1/8] retrying connection {i % 7}" for i in range(30_000)]
    lines[7::1000] = [f"step {i} loss 2.0 dt 0.5s" for i in range(30)]
    summary, _ = report(lines)
    assert (summary["lines"]["read"], summary["seconds"]) == (30, 15)


@pytest.mark.slow
@pytest.mark.parametrize("bar", ["[==========] - {}s", "━━━━━━━━━━ {}s", "- {}s -"])
def test_keras_epochs_are_read_from_their_last_line(report, bar):
    lines = []
    for epoch in range(1, 21):
        ms = 200 if epoch <= 10 else 300
        lines += [f"Epoch {epoch}/20"]
        lines += [f"{i:3}/100 {bar.format(9)} ETA: 9s - loss: 9.0" for i in range(99)]
        lines += [f"100/100 {bar.format(ms // 10)} {ms}ms/step - loss: 2 - val_loss: 3"]
    lines += [f"7/7 {bar.format(1)} 90ms/step - loss: 2.0"]
    summary, [finding] = report(lines)
    assert (summary["steps"], summary["epochs"]) == (2000, 20)
    assert (finding["kind"], finding["first_step"]) == ("slowdown", 1001)
    assert finding["seconds_lost"] == pytest.approx(100)


def test_keras_epoch_time_is_used_where_it_has_more_digits(report):
    lines = ["38/38 ━━━━ 0s 5s/step - loss: 2", "38/38 ━━━━ 205s 5s/step - loss: 2"]
    summary, _ = report(x for i in range(1, 5) for x in (f"Epoch {i}/4", *lines))
    assert summary["seconds"] == pytest.approx(4 * 205)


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


@pytest.mark.parametrize(
    "header, line",
    [
        ("", "Epoch {}/40 - train loss: 0.5 - val loss: 0.6 - time: 1m {}s"),
        ("epoch,train_loss,epoch_time", "{},0.5,0:01:{:02}"),
    ],
)
def test_rows_of_epochs_are_named_so(report, header, line):
    summary, _ = report([header, *(line.format(i, 10 + i % 2) for i in range(1, 41))])
    assert (summary["unit"], summary["steps"]) == ("epoch", 40)
    assert summary["seconds"] == 40 * 70.5


@pytest.mark.parametrize(
    "line, message",
    [
        ("step {}: loss 2.0, eta 0:10:00", "no row|no step times"),
        ("{{'loss': 2.0, 'epoch': 0.{}}}", r"no step times.*it has .*loss"),
        ("Downloading:  5%|#  | {0}/99 [00:{0:02}<00:10,  1.0it/s]", "no step times"),
        ("2025-01-01 10:00:{0:02} step:{0}K loss:0.5", "'10K', which is no whole"),
    ],
)
def test_log_without_times_is_rejected_for_its_reason(report, line, message):
    with pytest.raises(UserError, match=message):
        report(line.format(i) for i in range(10, 50))


WORDS = st.sampled_from(
    "step,iter:,Epoch,loss=,time,dt:,ms,s/it,[,],/,|,val,data_time,nan,inf,1e999,0,1,2,"
    "30,0.5,1:02,10:00:01,2025-13-01 10:00:00,\r,\x1b[1m,\b,é,%|,<,rank,1e-320".split(
        ","
    )
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(st.lists(WORDS, max_size=5), min_size=1, max_size=6), st.booleans())
def test_any_lines_give_valid_times_or_a_user_error(tmp_path_factory, lines, is_dense):
    path = tmp_path_factory.getbasetemp() / "any.log"
    words = [("" if is_dense else " ").join(line) for line in lines]
    path.write_text("\n".join(f"{x} step {i} time {x}" for i, x in enumerate(words)))
    try:
        trace = load_trace(path)
    except UserError as error:
        assert "\n" not in str(error)
    else:
        seconds = trace.times.seconds
        assert np.isfinite(seconds).all() and (seconds > 0).all()
        assert trace.lines.read > 0
