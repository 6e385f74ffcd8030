"""A run of any length logs curves that show how it went, at a small cost."""

import dataclasses
import math
import random
from pathlib import Path

import jax
import numpy as np
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.plugins.hparams import metadata

from jaxlab import config, data, training
from jaxlab.train import train
from jaxlab.training.inputs.held_out import plan_evaluations
from jaxlab.training.loop import evaluator
from tests.support.runs import read_rows, tiny
from tests.training.support.programs import tiny_blocks


def read_curve(run, tag):
    rows = read_rows(Path(run.out, "metrics.jsonl"))
    points = [(row["step"], row[tag]) for row in rows if tag in row]
    assert len(dict(points)) == len(points)
    return dict(points)


@pytest.mark.seeds(0, 1)
def test_any_run_gets_ten_points_for_a_tenth_of_its_work(seed):
    rng = random.Random(seed)
    for _ in range(500):
        run = config.Run(
            steps=round(10 ** rng.uniform(1.7, 5)),
            batch_size=rng.choice([1, 8, 64]),
            checkpoint=config.Checkpoint(every=rng.choice([0, 7, 100, 500])),
        )
        sequences = round(10 ** rng.uniform(0, 4))
        ids = np.broadcast_to(np.uint8(0), sequences * run.seq_len)
        tokens = data.Tokens(ids, ids, data.byte_tokenizer(), {})
        every, curve_every, curve_batches = plan_evaluations(run, tokens, 1024)
        batches = math.ceil(min(sequences, 1024) / run.batch_size)
        points = run.steps // curve_every if curve_every else 0
        assert max(points, run.steps // every) >= 8
        assert every % (run.checkpoint.every or 1) == 0
        read = run.steps // every * batches + points * (curve_batches or batches)
        assert read / 3 <= run.steps / 10  # a forward pass is a third of a step


@pytest.mark.parametrize("max_sequences", [None, 40])
def test_points_read_all_parts_of_the_evaluated_sequences(max_sequences):
    def list_starts(**options):
        options |= {"length": 10, "batch": 4, "max_sequences": max_sequences}
        batches = data.eval_batches(np.arange(1001), **options)
        return [start for x in batches for start in x.inputs_abt[0, :, 0].tolist()]

    evaluated = list_starts()
    quarters = [
        evaluated.index(x) * 4 // len(evaluated) for x in list_starts(subsample=4)
    ]
    assert quarters == [0, 1, 2, 3]
    assert list_starts(subsample=200) == evaluated


@pytest.mark.slow
def test_training_loss_is_the_mean_since_the_last_point(tmp_path):
    losses = {}
    run = tiny_blocks(tmp_path, steps=10, log_every=4)
    train(run, None, lambda step, _, x: losses.update({step: float(x["loss"].mean())}))
    spans = {1: [1], 4: [2, 3, 4], 8: [5, 6, 7, 8], 10: [9, 10]}
    means = {k: np.mean([losses[step] for step in span]) for k, span in spans.items()}
    assert read_curve(run, "train/loss") == pytest.approx(means)


@pytest.mark.slow
def test_points_on_all_rows_equal_those_of_evaluations(tmp_path):
    run = tiny_blocks(tmp_path, steps=100, evaluate=config.Evaluate(batches=1))
    run = dataclasses.replace(run, checkpoint=config.Checkpoint())
    explicit = dataclasses.replace(
        run, out=str(tmp_path / "explicit"), evaluate=config.Evaluate(10, batches=1)
    )
    train(run, None)
    train(explicit, None)
    assert read_curve(run, "eval/loss") == read_curve(explicit, "eval/loss")
    assert list(read_curve(run, "eval/loss")) == list(range(10, 101, 10))
    assert not read_curve(run, "eval/quick_loss")


@pytest.mark.slow
def test_short_fine_tune_has_a_curve_and_ends_on_all_held_out_data(tmp_path):
    base = tiny(tmp_path, out=str(tmp_path / "base"))
    train(base, None)
    evaluate = config.load("finetune_hf").evaluate
    run = tiny(tmp_path, steps=50, init=config.Init(base.out), evaluate=evaluate)
    train(run, None)
    assert list(read_curve(run, "eval/quick_loss")) == list(range(0, 51, 5))
    curve = read_curve(run, "eval/loss")
    assert list(curve) == [0, 50]
    assert read_curve(run, "eval/quick_loss")[50] == curve[50]
    loss, _, _ = training.held_out_loss(training.load_trained(run.out), run.data.corpus)
    assert curve[50] == pytest.approx(loss, abs=1e-5)


@pytest.mark.slow
def test_point_that_ends_the_process_loses_no_work(tmp_path, monkeypatch):
    def die(*_):
        raise SystemExit

    run = tiny_blocks(tmp_path, steps=12, evaluate=config.Evaluate())
    run = dataclasses.replace(run, checkpoint=config.Checkpoint())
    steps = []
    with monkeypatch.context() as patch:
        patch.setattr(evaluator, "evaluate", die)
        for _ in range(2):
            with pytest.raises(SystemExit):
                train(run, None, lambda step, *_: steps.append(step))
    train(run, None, lambda step, *_: steps.append(step))
    assert steps == list(range(1, 13))


@pytest.mark.slow
def test_first_point_may_share_its_step_with_a_snapshot(tmp_path):
    checkpoint = config.Checkpoint(snapshot_seconds=1e-6)
    run = tiny_blocks(
        tmp_path, steps=7, evaluate=config.Evaluate(), checkpoint=checkpoint
    )
    lines = []
    train(run, lines.append)
    assert list(read_curve(run, "eval/quick_loss")) == [5, 7]
    assert not [line for line in lines if "snapshot" in line]


@pytest.mark.slow
def test_hparams_begin_with_batch_size_learning_rate_and_model_size(tmp_path):
    run = tiny(tmp_path)
    train(run, None)
    contents = EventAccumulator(run.out).Reload().PluginTagToContent("hparams")
    content = contents[metadata.SESSION_START_INFO_TAG]
    settings = metadata.parse_session_start_info_plugin_data(content).hparams
    first = [settings[name].number_value for name in sorted(settings)[:3]]
    weights = training.load_trained(run.out).params
    count = sum(x.size for x in jax.tree.leaves(weights))
    assert first == [8, 1e-2, count]
    assert "out" not in settings  # it differs between all runs, so it would come first
