"""Programs are compiled during start-up, once, and train as they otherwise would."""

import dataclasses
import gc
import threading

import jax
import pytest

from jaxlab import config
from jaxlab.commands import train as command
from jaxlab.data.token_files import job
from jaxlab.errors import ConfigError
from jaxlab.parallel import cpu_dispatch
from jaxlab.train import train
from jaxlab.training.loop.setup import open_job
from tests.support import runs
from tests.support.cases import campaign

FILLED_VOCAB = 270  # the corpus has enough words for these merges
CONSTANT_LR = config.Optax("sgd", lr=0.5, schedule="constant", warmup=0)


@pytest.fixture
def compilations(monkeypatch):
    """Enables early compilation; lists each one's name, and if a thread made it."""
    monkeypatch.setattr(cpu_dispatch, "is_synchronous", lambda: True)
    monkeypatch.setattr(job, "_LARGE_TEXT_CHARACTERS", 1)
    calls = []

    def record(event, seconds, fun_name="", **_):
        if event.endswith("backend_compile_duration"):
            is_early = threading.current_thread() is not threading.main_thread()
            calls.append((fun_name, is_early))

    jax.monitoring.register_event_duration_secs_listener(record)
    yield calls
    jax.monitoring.unregister_event_duration_listener(record)


def make_run(folder, vocab, **fields):
    run = runs.tiny(folder, steps=2, optimizer=CONSTANT_LR, **fields)
    return dataclasses.replace(
        run,
        model=dataclasses.replace(run.model, vocab=None),
        data=dataclasses.replace(run.data, tokenizer=f"bpe:{vocab}"),
    )


def list_steps(compilations):
    return [is_early for name, is_early in compilations if "train_step" in name]


@pytest.mark.slow
@pytest.mark.parametrize(("vocab", "count"), [campaign(FILLED_VOCAB, 1), (1000, 2)])
def test_guessed_vocabulary_changes_no_loss(
    tmp_path, compilations, monkeypatch, vocab, count
):
    early = make_run(tmp_path / "early", vocab, batch_size=1)
    train(early, None)
    assert list_steps(compilations) == [True] * count  # a wrong guess is discarded

    monkeypatch.setattr(cpu_dispatch, "is_synchronous", lambda: False)
    late = make_run(tmp_path / "late", vocab, batch_size=1)
    train(late, None)
    assert list_steps(compilations)[count:] == [False]
    assert runs.losses(early.out) == runs.losses(late.out)


@pytest.mark.slow
def test_resumed_run_compiles_early_unless_it_has_finished(tmp_path, compilations):
    run = make_run(tmp_path, FILLED_VOCAB, batch_size=1)
    train(run, None)
    assert list_steps(compilations) == [True]
    compilations.clear()
    train(run, None)
    assert list_steps(compilations) == []
    train(dataclasses.replace(run, steps=3), None)
    assert list_steps(compilations) == [True]


def test_error_of_the_guess_is_raised_by_the_real_build(tmp_path, compilations):
    run = make_run(tmp_path, FILLED_VOCAB, grad_accum_steps=3)
    with pytest.raises(ConfigError, match="3"), open_job(run):
        pass
    assert list_steps(compilations) == []


def test_command_collects_garbage_as_usual_from_the_first_step(tmp_path, monkeypatch):
    usual = gc.get_threshold()
    thresholds = []

    def observe(run, callback):
        thresholds.append(gc.get_threshold())
        callback(1, None, {})
        thresholds.append(gc.get_threshold())

    monkeypatch.setattr("jaxlab.train.train", observe)
    command.main(["gpt_tiny", "--out", str(tmp_path)])
    assert thresholds == [(command.STARTUP_GC_THRESHOLD, *usual[1:]), usual]
