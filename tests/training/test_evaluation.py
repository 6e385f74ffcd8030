"""Tests what a run evaluates, and that no evaluation can cost the run."""

import dataclasses
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

from jaxlab import config, data
from jaxlab.checkpoint import records
from jaxlab.checkpoint.layout import list_committed
from jaxlab.data.encode import DOCUMENT_START, IN_LOSS
from jaxlab.train import train
from jaxlab.training import build_program, saved_run
from jaxlab.training.inputs.held_out import describe_few_rows
from jaxlab.training.loop import evaluator, pending_evaluation
from tests.core.support.pair import Pair
from tests.strategies.support.gradients import make_batch
from tests.support.runs import metrics, tiny


def read_eval_losses(out):
    return {k: x["eval/loss"] for k, x in metrics(out).items() if "eval/loss" in x}


def make_run(tmp_path, **changes):
    run = tiny(tmp_path, model=Pair(), **changes)
    return dataclasses.replace(
        run,
        evaluate=dataclasses.replace(run.evaluate, every=2),
        checkpoint=dataclasses.replace(run.checkpoint, every=4),
    )


def copy_at_evaluations(monkeypatch, out):
    """Copies the run folder as each evaluation begins, as a kill would leave it."""
    evaluate = evaluator.evaluate

    def copy_and_evaluate(program, tokens, batches, state):
        if program.run.out == out:
            shutil.copytree(out, f"{out}-{int(state.step)}")
        return evaluate(program, tokens, batches, state)

    monkeypatch.setattr(evaluator, "evaluate", copy_and_evaluate)


def resume_copy(run, out):
    """Returns the steps that the run in `out` still takes."""
    steps = []
    train(dataclasses.replace(run, out=out), None, lambda step, *_: steps.append(step))
    return steps


@pytest.mark.slow
def test_kill_in_an_evaluation_loses_neither_a_step_nor_the_score(
    tmp_path, monkeypatch
):
    # It saves after steps 4 and 6, and evaluates after 2, 4 and 6. The monitor's thread
    # would change files while they are copied.
    run = make_run(tmp_path, health=config.Health(monitor=False))
    copy_at_evaluations(monkeypatch, run.out)
    train(run, None)
    expected = read_eval_losses(run.out)
    assert list_committed(Path(f"{run.out}-4/checkpoints")) == []  # it did not wait
    # Without this file, the kill came after the evaluation, during the checkpoint.
    shutil.copytree(f"{run.out}-4", f"{run.out}-late")
    Path(f"{run.out}-late", pending_evaluation.FILENAME).unlink()
    for name, step in (2, 2), (4, 4), ("late", 4), (6, 6):
        out = f"{run.out}-{name}"
        assert resume_copy(run, out) == list(range(step + 1, 7))
        assert read_eval_losses(out) == expected
        assert saved_run.find_best_step(saved_run.to_folder(out)) == 6
        for folder in out, run.out:
            stored = records.read_metrics(Path(folder, "checkpoints/4"))
            assert stored["eval/loss"] == pytest.approx(expected[4])


@pytest.mark.slow
def test_evaluation_that_always_kills_does_not_stop_the_training(tmp_path, monkeypatch):
    def kill(*_):
        raise SystemExit

    monkeypatch.setattr(evaluator, "evaluate", kill)
    run = make_run(tmp_path)
    for _ in range(6):  # each of the three evaluations is tried twice
        with pytest.raises(SystemExit):
            train(run, None)
    assert int(train(run, None).step) == 6
    assert list_committed(Path(run.out, "checkpoints")) == [4, 6]


@pytest.mark.slow
def test_fine_tune_of_a_mixture_logs_each_corpus_from_step_0(tmp_path):
    base = tiny(tmp_path, model=Pair(), steps=1)
    train(base, None)
    other = tmp_path / "digits.txt"
    other.write_text("0123456789" * 300)
    options = dataclasses.replace(base.data, mix=(f"{other}=0.5",))
    run = dataclasses.replace(
        base, out=str(tmp_path / "tuned"), init=config.Init(base.out), data=options
    )
    train(run, None)
    rows = metrics(run.out)
    assert rows[0]["eval/loss"] == pytest.approx(metrics(base.out)[1]["eval/loss"])
    for row in rows[0], rows[1]:
        assert (
            row["eval/loss/corpus"] == row["eval/loss"] != row["eval/loss/digits.txt"]
        )


@pytest.mark.parametrize(
    ("size", "steps", "warns"), [(9, 6, 1), (9, 2, 0), (999, 6, 0)]
)
def test_few_rows_that_rank_checkpoints_get_a_warning(size, steps, warns, tmp_path):
    flags = np.tile(np.uint8([DOCUMENT_START, IN_LOSS]), size)
    tokens = data.Tokens(
        flags, flags, data.byte_tokenizer(), {"flags": {"eval": flags}}
    )
    assert bool(describe_few_rows(tiny(tmp_path, steps=steps), tokens)) == warns


def test_one_program_of_an_evaluation_is_in_flight():
    mesh = config.MeshShape(replica=2, data=4)
    run = config.Run(model=Pair(), optimizer=config.NoLoCo(), mesh=mesh)
    program = build_program(run, 64)
    results = []

    def watch(function):
        def call(*arguments):
            assert all(x.is_ready() for x in jax.tree.leaves(results))
            results.append(function(*arguments))
            return results[-1]

        return call

    watched = program._replace(
        evaluate=watch(program.evaluate), evaluate_each=watch(program.evaluate_each)
    )
    with jax.set_mesh(program.mesh):
        state = program.init()
        batches = [make_batch(b=8, t=512)] * 8
        evaluator._compute_scores(watched, program.weights(state), batches, state)
    assert len(results) == 16
