"""A program's last metric is read whole, or its run fails."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.research.experimentation import metric_parsers
from jaxlab.research.experimentation.metric_parsers import UnreadableMetricError


def read_last(text, kind="output", metric="loss"):
    records = metric_parsers.parse_records(text, kind, metric)
    return [record[metric] for record in records if metric in record][-1]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("json", '{"loss": 0.5, "test": {"acc": 1}, "name": "x", "ok": true}'),
        ("jsonl", '{"loss": 0.9}\n{"loss": 0.5, "test/acc": 1}\n'),
        ("csv", "loss, test/acc, name\n0.9, 0, a\n0.5, 1, b\n"),
        ("output", "start 12:30\nepoch 1: loss=0.9\nloss: 0.5, test/acc = 1.\n"),
        ("output", 'so\n{"loss": 0.5, "test": {"acc": 1}}\n'),
        ("output", "INFO {'loss': np.float64(0.5), 'test': {'acc': tensor(1.)}}"),
    ],
)
def test_metric_formats_are_parsed(kind, text):
    last = metric_parsers.parse_records(text, kind)[-1]
    assert {k: float(v) for k, v in last.items() if k != "step"} == {
        "loss": 0.5,
        "test/acc": 1.0,
    }


def test_a_source_line_in_a_logs_prefix_is_no_metric():
    text = "I0101 00:44:45.06 1398 train.py:31] {'loss': 0.5}"
    assert metric_parsers.parse_records(text, "output") == [{"step": 1, "loss": 0.5}]


def test_non_finite_metrics_become_strings():
    text = "loss=nan\nloss=-inf\nloss=1e-3\nloss=tensor(nan)\nloss=info"
    records = metric_parsers.parse_records(text, "output")
    assert [row["loss"] for row in records] == ["NaN", "-Infinity", 0.001, "NaN"]
    with pytest.raises(ValueError, match="Expecting"):
        metric_parsers.parse_records("{", "json")


LINES = [
    *("loss={}", "  loss: {}", "Test: loss: {}, Accuracy: 9871/10000 (99%)"),
    *("\x1b[1mloss\x1b[0m: \x1b[32m{}\x1b[0m", "{{'loss': {}, 'epoch': 1.0}}"),
    *("\r 9%|█| 9/99 [00:01<00:09, 9.1it/s, loss=7]\r99%|█| [9it/s, loss={}]",),
    *("INFO loss = {}.", "(loss={})", "loss={},acc=0.5", "net=mlp loss={}"),
    *("loss: {} ± 0.1", "loss: {} - 2s/epoch", "loss={} k=5"),
    *("loss: {}...done", "loss: {}\ntrain loss: 7", '  "loss": {},', "loss={} s=1"),
    *("loss: {}\nSaved loss=0.25.ckpt", "loss: {}\nStopped on loss: patience is over"),
    *("loss: {} | 100 steps", "loss: {} / acc: 0.5", "loss: {} hours_left: 3"),
]
FORMS = [
    *("{!r}", "{:.17e}", "{:_}", "{:,.8f}", "np.float64({!r})", "[{!r}]", "{!r}%"),
    *("tensor({!r}, device='cuda:0')", "Array({!r}, dtype=float32)", "{!r} tokens/s"),
]


@pytest.mark.slow
@pytest.mark.parametrize("line", LINES)
@settings(max_examples=20)
@given(
    value=st.integers(-(10**9), 10**9).map(lambda n: n / 256),
    form=st.sampled_from(FORMS),
    minus=st.sampled_from("-−"),
)
def test_printed_value_is_read_in_any_form_and_place(line, value, form, minus):
    text = line.format(form.format(value).replace("-", minus))
    assert read_last(f"loss: 123\n{text}") == value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "metric", "value"),
    [
        ("throughput: 12,345.0", "throughput", 12345),
        ("speed: 999.5\nspeed: 12,345", "speed", 12345),
        ("loss: 0,25", "loss", 0.25),
        ("loss: 1.234", "loss", 1.234),
        ("  RMSE: 0.79\n  MAE: 0.6", "rmse", 0.79),
        ("loss: 1\nLoss: 2", "loss", 1),
        ("Test accuracy: 97.1%\nTrain accuracy: 99%", "Test accuracy", 97.1),
        ("Test Accuracy (%): 97.1", "test_accuracy_(%)", 97.1),
        ("Average loss: 0.03, Accuracy: 9871/10000 (99%)", "Average loss", 0.03),
        ("Acc@1: 76.1 Acc@5: 92", "Acc@1", 76.1),
        ("step 5: train loss 1.9, val loss 2.0", "val loss", 2),
        ("│   test_acc    │   0.98   │", "test_acc", 0.98),
        ("loss: 0.3\nbest loss 0.2", "loss", 0.3),
        ("{'Test Loss': 0.3}", "test_loss", 0.3),
        ("{'loss': 0.3, 'model': <Net>}", "loss", 0.3),
        ("loss: None\nloss: 0.3", "loss", 0.3),
    ],
)
def test_printed_metric_is_found(text, metric, value):
    assert read_last(text, metric=metric) == value


@pytest.mark.parametrize(
    "value",
    [
        *(
            "1,234",
            "12 345",
            "0.3,0.4",
            "0.3/0.4",
            "0.3 / 0.4",
            "1:23",
            "0.3-0.4",
            "5m",
        ),
        *("1.2 x 10^-3", "1.2×10⁻³", "1.2 e-3", "0.3 -> 0.2", "1.2 million", "12 k"),
        *("1m30s", "1h 20m", "1 min 30 s", "[0.3, 0.4]", "tensor([1., 2.])", "<0.001"),
        *("None", "N/A", "", "-", "0.3.1", "0.3abc", "(0.3)"),
        *("900 ms", "1.2s", "12.3k", "9871/10000", "12\u202f345,5"),
        *("<tf.Tensor: numpy=0.3>", "tensor([1.,", "[0.3,"),
    ],
)
def test_unreadable_last_value_is_never_replaced_by_an_earlier_one(value):
    with pytest.raises(UnreadableMetricError, match="^its .*loss.*; write [^\n]*$"):
        read_last(f"loss: 7\nloss: {value}")


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        ("csv", "epoch;loss\n1;0,5\n2;0,25", 0.25),
        ("csv", "loss\n0,5\n0,25", 0.25),
        ("csv", 'epoch,loss\n1,0.5\n2,"1,234"', 1234),
        ("csv", "epoch;loss\n1;0,5\n2;1.234", 1234),
        ("csv", "Results\n\nEpoch\t Loss \n1\t−2.5%\nEpoch\tLoss", -2.5),
        ("csv", "step,train,loss\n1,9,\n1,,0.5\n2,8,", 0.5),
        ("csv", "step,loss,test\n1,0.5,\n1,,0.9", 0.5),
        ("jsonl", '{"loss": null}\n{"loss": "0,5"}\n{"loss": null}', 0.5),
        ("json", '{"loss": [0.5]}', 0.5),
    ],
)
def test_metric_in_a_file_is_read(kind, text, value):
    assert read_last(text, kind) == value


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("csv", "epoch,loss\n1,7\n2,0,25"),
        ("csv", "epoch,loss,\n1,7,\n2,0,25"),
        ("csv", "epoch,loss\n1,7\n2,"),
        ("csv", "epoch,loss\n1,7\n2"),
        ("csv", "epoch,loss\n1,7\n2,#DIV/0!"),
        ("csv", "epoch;loss\n1;7\n2;1,234"),
        ("csv", "loss,loss\n1,2"),
        ("jsonl", '{"loss": 7}\n{"loss": null}'),
        ("jsonl", '{"loss": 7}\n{"loss": true}'),
        ("jsonl", '{"loss": 7}\n{"loss": [1, 2]}'),
    ],
)
def test_unreadable_metric_in_a_file_fails(tmp_path, kind, text):
    path = tmp_path / f"metrics.{kind}"
    path.write_text(text)
    error = metric_parsers.convert_metrics(path, kind, 0, tmp_path / "out", "loss")
    assert error.startswith("its last loss is ")
    assert not (tmp_path / "out").exists()


def test_counters_keep_their_count(tmp_path):
    log = tmp_path / "stdout.log"
    log.write_text("epoch: 3/10 step: 1,200 tokens: 1.5e6 " + json.dumps({"iter": 4}))
    budget = metric_parsers.read_budget({}, {log: "output"})
    assert budget == {"epoch": 3, "step": 1200, "tokens": 1.5e6, "iter": 4}


def test_a_longer_name_is_not_the_metric(tmp_path):
    (log := tmp_path / "stdout.log").write_text("val loss: 3\ntrain loss: 0.1\n")
    metric_parsers.convert_metrics(log, "output", 0, tmp_path / "out", "loss")
    status = metric_parsers.classify_metrics(tmp_path / "out", "loss")
    assert status == ("failed", "it wrote no 'loss'; it has train loss, val loss")
