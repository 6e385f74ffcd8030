"""Resuming with another batch size or number of steps."""

import dataclasses
import json

import numpy as np
import pytest

from jaxlab import config, data
from jaxlab.train import train
from jaxlab.training import resume, run_info
from tests.core.support.pair import Pair
from tests.support.runs import metrics, tiny
from tests.training.support.programs import tiny_pair


def test_changed_batch_size_neither_skips_nor_repeats_data(tmp_path):
    tokens = np.arange(4 * 400 + 1, dtype=np.uint16)  # an epoch: 400 sequences of 4
    seen, start = [], 0
    for batch, steps in (4, 20), (8, 5), (20, 2), (4, 60):
        run = config.Run(out=str(tmp_path), batch_size=batch)
        offset = resume.stream_offset(run, start)
        batches = data.train_batches(
            tokens, length=4, batch=batch, seed=0, offset=offset
        )
        for step in range(start, start + steps):
            seen += batches[step].inputs_abt[0, :, 0].tolist()
        start += steps
    assert len(seen) == 400 and set(seen) == {*range(0, 1600, 4)}
    # Resuming from an earlier checkpoint discards the later segments.
    assert (
        resume.stream_offset(config.Run(out=str(tmp_path), batch_size=8), 22)
        == 96 - 176
    )
    segments = json.loads((tmp_path / resume.BATCHES_FILE).read_text())
    assert segments == [[0, 4], [20, 8]]


def test_epoch_that_changed_its_batch_size_is_extended_where_it_ended(tmp_path):
    run = config.Run(out=str(tmp_path), batch_size=5, steps=20)
    resume.stream_offset(run, 0, total=100)
    # 15 sequences in three steps, 80 in ten more, and 5 in the last.
    run = dataclasses.replace(run, batch_size=8, steps=14)
    resume.stream_offset(run, 3, total=100)
    assert 14 * 8 + resume.stream_offset(run, 14) == 100


def test_older_run_takes_its_batch_size_from_its_config(tmp_path):
    run = config.Run(out=str(tmp_path), batch_size=4)
    config.save(run, tmp_path / "config.json")
    assert resume.stream_offset(dataclasses.replace(run, batch_size=8), 10) == 40 - 80


def test_logged_schedule_of_a_user_may_be_plain_python():
    class Halving(config.AdamW):
        def learning_rate(self, steps):
            return lambda step: 1.0 if step < 5 else 0.5

    metric = run_info.make_lr_metric(config.Run(optimizer=Halving()))
    assert metric(6) == {"train/learning_rate": 0.5}


@pytest.mark.parametrize(("steps", "is_jump"), [(55, True), (101, False), (1000, True)])
def test_learning_rate_may_jump_in_either_direction(tmp_path, steps, is_jump):
    optimizer = config.AdamW(warmup=0, schedule="cosine", end_factor=0.0)
    run = config.Run(out=str(tmp_path), steps=100, optimizer=optimizer)
    config.save(run, tmp_path / "config.json")
    message = resume.describe_lr_jump(dataclasses.replace(run, steps=steps), 50)
    assert (message is not None) == is_jump


@pytest.mark.slow
def test_learning_rate_jump_is_logged(tmp_path):
    run = tiny(tmp_path, model=Pair())
    lines = []
    train(run, lines.append)
    train(dataclasses.replace(run, steps=12), lines.append)
    (line,) = [line for line in lines if line.startswith("learning rate")]
    rates = [row["train/learning_rate"] for row in metrics(run.out).values()]
    old, new = rates[5:7]
    assert f"{old:.3g} until step 6, {new:.3g} from" in line and new > 1.5 * old
    assert resume.describe_lr_jump(dataclasses.replace(run, steps=12), 12) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "error",
    [
        OSError(28, "full"),
        ValueError("closed"),
    ],
)
def test_failing_log_sink_does_not_stop_training(error, tmp_path):
    def say(line):
        raise error

    run = tiny_pair(tmp_path, steps=2)
    train(run, say)
    assert (tmp_path / "run/checkpoints/2").is_dir()


def test_switch_between_steps_and_epochs_reports_another_order(tmp_path):
    run = tiny(tmp_path, out=str(tmp_path), seq_len=17)  # leaves a partial sequence
    tokens = data.load(run.data.corpus, "bytes", cache=run.data.cache)
    config.save(run, tmp_path / "config.json")
    assert resume.describe_new_order(dataclasses.replace(run, steps=9), tokens) is None
    message = resume.describe_new_order(dataclasses.replace(run, epochs=1.0), tokens)
    assert message.startswith("--epochs was None so far")
