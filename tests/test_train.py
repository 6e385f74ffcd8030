"""The training loop: reproducibility across interruptions and meshes, and errors."""

import contextlib
import dataclasses
import json
import logging
import os
import queue
import re
import shutil
import signal
import time
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.checkpoint import manifest
from jaxlab.checkpoint.layout import list_committed
from jaxlab.config import Checkpoint, MeshShape
from jaxlab.core import step as core_step
from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times.step_log import read_times
from jaxlab.health.worker import Monitor
from jaxlab.strategies import base
from jaxlab.system import logs
from jaxlab.system.files import locked_folder
from jaxlab.train import train
from jaxlab.training import signals, trained
from jaxlab.training.loop import checkpointer, evaluator, progress, step_metrics
from jaxlab.training.metrics import Writer
from tests.core.support.pair import PAIR_FILE
from tests.support.cases import slow_after
from tests.support.runs import (
    finish,
    free_port,
    launch,
    launch_pair,
    losses,
    metrics,
    run_ranks,
    tiny,
    without_gloo_lines,
)
from tests.support.waiting import wait_until
from tests.training.support import cells
from tests.training.support.programs import tiny_pair

equal = chex.assert_trees_all_equal


def quiet(line):
    """Discards a log message."""


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """The config and final state of an uninterrupted run on 8 devices."""
    run = tiny(tmp_path_factory.mktemp("reference"))
    return run, jax.device_get(train(run, quiet))


@pytest.fixture
def finished(reference, tmp_path):
    """The config of a copy of the reference run."""
    out = shutil.copytree(reference[0].out, tmp_path / "run")
    return dataclasses.replace(reference[0], out=str(out))


def test_run_folder_has_config_metrics_and_checkpoints(reference):
    run, state = reference
    out, rows = Path(run.out), metrics(run.out)
    assert int(state.step) == 6 and sorted(rows)[-1] == 6
    assert {
        "config.json",
        "versions.json",
        "tokenizer.json",
        "metrics.jsonl",
        "checkpoints",
    } <= {p.name for p in out.iterdir()}
    expected = {
        "train/loss",
        "train/grad_norm",
        "train/param_norm",
        "train/learning_rate",
        "train/epoch",
        "train/loss_tokens",
        "train/token_accuracy",
        "time/step",
        "time/tokens_per_second",
        "time/mfu",
        "time/data",
        "time/compile",
        "time/checkpoint",
        "eval/loss",
    }
    assert expected <= rows[6].keys()
    assert rows[1]["time/compile"] > 0
    assert rows[6]["train/loss_tokens"] == run.batch_size * run.seq_len
    assert rows[1]["train/token_accuracy"] < rows[6]["train/token_accuracy"] < 1
    assert losses(out)[-1] < losses(out)[0]
    versions = json.loads((out / "versions.json").read_text())
    assert versions["jax"] == jax.__version__
    again = config.load(out / "config.json")
    assert dataclasses.replace(again, model=run.model) == run
    events = list(out.glob("events.out.tfevents.*"))
    assert len(events) == 1


def test_monitor_logs_every_step_and_its_loss(reference):
    times = read_times(Path(reference[0].out, "monitor"))
    assert times.steps.tolist() == [1, 2, 3, 4, 5, 6]
    logged = metrics(reference[0].out)[6]["train/loss"]
    assert times.loss[-1] == pytest.approx(logged, rel=1e-5)
    assert {"input", "device", "checkpoint", "evaluation"} <= times.causes.keys()


@pytest.mark.slow
def test_monitor_can_be_turned_off(finished):
    shutil.rmtree(Path(finished.out, "monitor"))
    shutil.rmtree(Path(finished.out, "checkpoints/6"))
    health = config.Health(monitor=False)
    state = train(dataclasses.replace(finished, health=health), quiet)
    assert int(state.step) == 6 and not Path(finished.out, "monitor").exists()


@pytest.mark.slow
def test_loop_keeps_its_order_and_traces_the_step_once(
    reference, tmp_path, monkeypatch
):
    """Evaluations are every 3 steps and checkpoints every 2, of 6 steps."""
    events = []

    def record(owner, name, describe):
        original = getattr(owner, name)

        def wrapper(*arguments, **options):
            events.extend(describe(*arguments))
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, wrapper)

    def describe_scalars(writer, step, values):
        tags = {"train/loss": "log", "eval/loss": "eval"}
        return [f"{name} {step}" for tag, name in tags.items() if tag in values]

    record(Writer, "scalars", describe_scalars)
    record(checkpointer.Checkpointer, "save", lambda _, step, *rest: [f"save {step}"])
    chex.clear_trace_counter()
    traced_once = chex.assert_max_traces(core_step.train_step, n=1)
    monkeypatch.setattr(base, "train_step", traced_once)
    losses_seen = []

    def callback(step, state, step_values):
        events.append(f"step {step}")
        losses_seen.append(step_values["loss"])
        assert int(state.step) == step

    run = dataclasses.replace(reference[0], out=str(tmp_path / "run"))
    equal(jax.device_get(train(run, quiet, callback)), reference[1])
    assert [float(loss) for loss in losses_seen] == losses(run.out)
    assert ", ".join(events) == (
        "step 1, log 1, step 2, log 2, save 2, step 3, log 3, eval 3, "
        "step 4, log 4, save 4, step 5, log 5, step 6, log 6, save 6, eval 6"
    )


@pytest.mark.slow
def test_metrics_are_read_only_after_the_next_step_is_dispatched(tmp_path, monkeypatch):
    reads, to_host = [], step_metrics.to_host
    monkeypatch.setattr(
        step_metrics, "to_host", lambda x: reads.append(1) or to_host(x)
    )
    never = dict(evaluate=config.Evaluate(0, 1), checkpoint=Checkpoint(every=0))
    run = tiny_pair(tmp_path, **never)
    counts = []
    train(run, quiet, lambda *_: counts.append(len(reads)))
    assert counts == [0, 1, 2, 3, 4, 5] and len(reads) == 6


def test_custom_scalars_page_starts_with_both_losses(reference):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.plugins.custom_scalar import layout_pb2, metadata

    events = EventAccumulator(reference[0].out).Reload()
    (event,) = events.Tensors(metadata.CONFIG_SUMMARY_TAG)
    layout = layout_pb2.Layout.FromString(event.tensor_proto.string_val[0])
    monitored = EventAccumulator(f"{reference[0].out}/monitor").Reload()
    tags = events.Tags()["scalars"] + monitored.Tags()["scalars"]
    shown = [
        {tag for tag in tags if re.match(chart.multiline.tag[0], tag)}
        for category in layout.category
        for chart in category.chart
    ]
    assert shown[0] == {"train/loss", "eval/loss"} and all(shown)
    assert {"monitor/input", "monitor/device"} < shown[1]
    assert {"time/step"} in shown  # a mean, unlike the other times


def test_tensorboard_sorts_the_losses_and_the_step_time_first(reference):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    out = reference[0].out
    events = EventAccumulator(out).Reload()
    monitored = EventAccumulator(f"{out}/monitor").Reload().Tags()
    tags = sorted(events.Tags()["scalars"] + monitored["scalars"] + monitored["images"])
    for copy, tag in zip(tags, ["eval/loss", "train/loss", "time/step"], strict=False):
        assert copy != tag and events.Scalars(copy) == events.Scalars(tag)
        assert copy not in metrics(out)[6]


def test_progress_lines_are_throttled_by_time():
    lines, now = [], 0
    with logs.forward_to(lines.append), progress.throttle_progress(5.0, lambda: now):
        for now in range(1, 14):
            progress.log_progress(now, 13, 1.0, 1.0)
    assert [line.split()[1] for line in lines] == ["1/13:", "6/13:", "11/13:", "13/13:"]


def test_long_activity_is_logged_until_it_ends(monkeypatch):
    lines = queue.Queue()
    with logs.forward_to(lines.put), progress.throttle_progress(1000.0):
        monkeypatch.setattr(progress, "STATUS_DELAY_S", 1000.0)
        with progress.log_while_busy("quick"):
            pass
        monkeypatch.setattr(progress, "STATUS_DELAY_S", 0.0)
        monkeypatch.setattr(progress, "STATUS_INTERVAL_S", 0.01)
        with progress.log_while_busy("compiling"):
            for _ in range(2):
                assert re.fullmatch(
                    r"compiling \(\d+ s so far\)", lines.get(timeout=60)
                )


@pytest.mark.slow
def test_slow_steps_are_logged_between_log_steps(finished, monkeypatch):
    monkeypatch.setattr(step_metrics, "MAX_SILENCE_S", 0.0)
    shutil.rmtree(f"{finished.out}/checkpoints/6")
    lines = []
    train(dataclasses.replace(finished, log_every=100), lines.append)
    assert any(line.startswith("step 5/6: loss") for line in lines)
    assert 5 not in metrics(finished.out)


@pytest.mark.slow
def test_without_say_messages_reach_logging_handlers(reference, caplog, capsys):
    with caplog.at_level(logging.INFO, "jaxlab"):
        train(reference[0], None)
    (record,) = [r for r in caplog.records if "raise --steps" in r.getMessage()]
    assert (record.name, record.rank) == ("jaxlab.train", 0)
    assert capsys.readouterr().out == ""


@pytest.mark.slow
def test_saved_config_reproduces_the_run(reference, tmp_path):
    run, state = reference
    again = config.load(Path(run.out) / "config.json")
    other = train(dataclasses.replace(again, out=str(tmp_path / "again")), quiet)
    equal(jax.device_get(other), state)
    assert losses(tmp_path / "again") == losses(run.out)


@pytest.mark.parametrize(
    ("first", "number"), slow_after(1, [(2, signal.SIGTERM), (3, signal.SIGINT)])
)
def test_resumed_run_is_bit_equal(reference, tmp_path, first, number):
    run, state = reference
    run = dataclasses.replace(run, out=str(tmp_path / "run"))

    lines = []

    # The schedule depends on `steps`, so a signal interrupts the run instead.
    def interrupt(line):
        lines.append(line)
        if line.startswith(f"step {first}/") and "tokens/s" in line:
            os.kill(os.getpid(), number)

    with pytest.raises(UserError, match=f"stopped by {number.name} after") as caught:
        train(run, interrupt)
    assert caught.value.exit_code == 128 + number
    step = trained.load_trained(run.out).step
    assert first <= step < 6 and f"after step {step};" in str(caught.value)
    resumed = train(run, lines.append)
    assert any(f"restored from step {step}" in line for line in lines)
    equal(jax.device_get(resumed), state)
    assert losses(run.out) == losses(reference[0].out)


def test_exit_code_of_a_stopped_run_can_be_anything_but_0(monkeypatch):
    assert signals.Stopped(["SIGHUP"], "step 1").exit_code == 129
    assert signals.Stopped([], "step 1").exit_code == 143  # JAX has taken the signal
    monkeypatch.setenv(signals.EXIT_CODE_ENV, "75")
    assert signals.Stopped(["SIGTERM"], "step 1").exit_code == 75
    for code in "0", "256", "x":
        monkeypatch.setenv(signals.EXIT_CODE_ENV, code)
        with pytest.raises(UserError, match="must be 1 to 255"):
            signals.read_exit_code()


@pytest.mark.slow
def test_preempted_run_fails_until_its_last_step(finished):
    for step in 4, 6:
        shutil.rmtree(f"{finished.out}/checkpoints/{step}")

    def preempt(step, *_):
        if step in (3, 5):  # takes effect after the next one
            signal.raise_signal(signal.SIGTERM)

    with pytest.raises(UserError, match="stopped by SIGTERM after step 4") as caught:
        train(finished, quiet, preempt)
    assert caught.value.exit_code == 143
    assert Path(finished.out, "checkpoints/4").is_dir()
    assert int(train(finished, quiet, preempt).step) == 6


@pytest.mark.slow
def test_finished_run_can_be_extended(tmp_path):
    run = tiny_pair(tmp_path)
    train(dataclasses.replace(run, steps=4), quiet)
    lines = []
    train(dataclasses.replace(run, steps=4), lines.append)
    assert any("raise --steps" in line for line in lines)
    longer = train(run, quiet)
    uninterrupted = train(dataclasses.replace(run, out=str(tmp_path / "whole")), quiet)
    equal(jax.device_get(longer), jax.device_get(uninterrupted))


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.parametrize(
    "shape",
    [
        MeshShape(fsdp=4, tensor=2),
        MeshShape(replica=2, data=2, fsdp=1, tensor=2),
        MeshShape(fsdp=8),
        MeshShape(fsdp=2, tensor=2),
    ],
    ids=str,
)
def test_every_mesh_gives_the_same_curve(reference, tmp_path, shape):
    """CI compares the curves of the first two meshes in the next two tests."""
    run = dataclasses.replace(reference[0], out=str(tmp_path / "run"), mesh=shape)
    train(run, quiet)
    np.testing.assert_allclose(losses(run.out), losses(reference[0].out), rtol=2e-5)


@pytest.mark.slow
def test_accumulation_on_another_mesh_gives_the_same_curve(reference, tmp_path):
    out, mesh = str(tmp_path / "run"), MeshShape(fsdp=4, tensor=2)
    train(
        dataclasses.replace(reference[0], out=out, mesh=mesh, grad_accum_steps=2), quiet
    )
    np.testing.assert_allclose(losses(out), losses(reference[0].out), rtol=2e-5)


@pytest.mark.slow
def test_resumes_onto_another_mesh(reference, finished):
    shutil.rmtree(f"{finished.out}/checkpoints/6")
    lines, mesh = [], MeshShape(replica=2, data=2, fsdp=1, tensor=2)
    train(dataclasses.replace(finished, mesh=mesh), lines.append)
    assert any("restored from step 4" in line for line in lines)
    expected = losses(reference[0].out)
    np.testing.assert_allclose(losses(finished.out), expected, rtol=2e-5)


@pytest.mark.slow
def test_two_processes_give_the_same_curve(reference, tmp_path):
    alone = reference[0]
    pair = dataclasses.replace(
        alone, out=str(tmp_path / "pair"), mesh=MeshShape(fsdp=2)
    )
    results = [finish(p) for p in launch_pair(pair)]
    assert [code for code, *_ in results] == [0, 0], results
    assert results[0][1].startswith("starting") and "4 x cpu" in results[0][1]
    assert without_gloo_lines(results[1][1]) == []  # only process 0 logs
    np.testing.assert_allclose(losses(pair.out), losses(alone.out), rtol=2e-5)
    scores = [metrics(run.out)[6]["eval/loss"] for run in (alone, pair)]
    np.testing.assert_allclose(*scores, rtol=2e-5)  # over all processes' examples
    assert len(list(Path(pair.out).glob("events.*"))) == 1


def wait_for_step(run, step):
    """Waits until a started run has logged a step."""
    path = Path(run.out) / "metrics.jsonl"
    wait_until(path.exists, interval=0.01)
    wait_until(lambda: f'"step": {step}' in path.read_text(), interval=0.01)


@pytest.fixture(scope="module")
def uninterrupted_run(tmp_path_factory):
    """A run of 400 steps that nothing interrupts."""
    run = tiny(
        tmp_path_factory.mktemp("undisturbed"),
        steps=400,
        log_every=5,
        evaluate=config.Evaluate(every=30, batches=2),
        checkpoint=Checkpoint(every=40),
    )
    code, output, error = finish(launch(run))
    assert code == 0, error
    assert output.startswith("starting") and "1 x cpu" in output
    return run


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM, signal.SIGINT])
@pytest.mark.campaign
def test_signalled_run_resumes_to_the_same_weights(tmp_path, uninterrupted_run, number):
    """CI runs `test_resumed_run_is_bit_equal`, and test_snapshot.py a kill."""
    run = dataclasses.replace(uninterrupted_run, out=str(tmp_path / "run"))
    process = launch(run)
    wait_for_step(run, 85)
    process.send_signal(number)
    code, output, error = finish(process)
    if number == signal.SIGKILL:
        assert code == -signal.SIGKILL
    else:
        assert code == 128 + number, error
        assert f"stopped by {number.name}" in error and error.count("\n") == 1
    code, output, error = finish(launch(run))
    assert code == 0, error
    assert "restored from step" in output
    ours, theirs = (
        trained.load_trained(run.out),
        trained.load_trained(uninterrupted_run.out),
    )
    assert ours.step == theirs.step == 400
    equal(ours.params, theirs.params)
    assert losses(run.out) == losses(uninterrupted_run.out)


@pytest.mark.slow
def test_stopping_run_reports_saving_until_the_checkpoint_is_on_disk(
    tmp_path, monkeypatch
):
    """Otherwise a supervisor would kill it in the middle of the write."""
    run, write, on_disk = tiny_pair(tmp_path), manifest.write_manifest, []

    class Watched(Monitor):
        def step(self, step):
            if step == 3:
                signal.raise_signal(signal.SIGTERM)

        @contextlib.contextmanager
        def pause(self, name):
            yield
            on_disk.append((name, Path(run.out, "checkpoints/3").exists()))

    monkeypatch.setattr(
        manifest, "write_manifest", lambda *a: time.sleep(1) or write(*a)
    )
    monkeypatch.setattr(
        "jaxlab.training.loop.setup.monitor",
        lambda logdir: contextlib.nullcontext(Watched()),
    )
    with pytest.raises(UserError, match="after step 3;"):
        train(run, quiet)
    assert on_disk[-1] == ("checkpoint", True)


@pytest.mark.slow
def test_a_signal_to_one_of_two_processes_stops_and_saves_both(tmp_path):
    never = Checkpoint(every=0)
    run = tiny_pair(tmp_path, steps=100_000, log_every=5, checkpoint=never)
    address = f"--distributed.coordinator=127.0.0.1:{free_port()}"
    flags = "--code", PAIR_FILE, address, "--distributed.processes=2"
    pair = [launch(run, *flags, f"--distributed.index={i}") for i in range(2)]
    wait_for_step(run, 20)
    pair[1].send_signal(signal.SIGTERM)
    results = [finish(p) for p in pair]
    assert [code for code, *_ in results] == [143, 143], results
    assert "stopped by SIGTERM" in results[0][2]
    assert 20 <= trained.load_trained(run.out, PAIR_FILE).step < 100_000


@pytest.mark.slow
def test_nonfinite_loss_stops_with_the_last_good_state_saved(tmp_path):
    bad = config.AdamW(lr=1e30, warmup=0, clip=None, schedule="constant")
    rarely = Checkpoint(every=100)
    run = tiny(tmp_path, model=cells.Blocks(), optimizer=bad, checkpoint=rarely)
    with pytest.raises(UserError, match=r"step \d+ is not finite") as caught:
        train(run, quiet)
    step = int(str(caught.value).split("step ")[1].split()[0])
    loaded = trained.load_trained(run.out, cells.__file__)
    assert loaded.step == step - 1
    assert all(
        np.isfinite(x).all() for x in jax.tree.leaves(jax.device_get(loaded.params))
    )


@pytest.mark.slow
def test_nonfinite_loss_can_be_skipped(tmp_path):
    bad = config.AdamW(lr=1e30, warmup=0, clip=None, schedule="constant")
    run = tiny(tmp_path, model=cells.Blocks(), optimizer=bad, on_nonfinite="skip")
    state = train(run, quiet)
    assert int(state.step) == 6 and int(state.skipped) > 0
    assert metrics(run.out)[6]["train/skipped"] == int(state.skipped)


@pytest.mark.slow
def test_second_process_in_a_run_folder_is_rejected(tmp_path):
    run = tiny(tmp_path)
    with locked_folder(run.out):
        code, _, error = finish(launch(run))
    assert code == 1
    assert error.count("\n") == 1 and f"pid {os.getpid()}" in error


def test_unwritable_run_folder_is_reported(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match="cannot write the run folder.*--out"):
        train(tiny(tmp_path, out=str(tmp_path / "file" / "run")), quiet)


def test_indivisible_mesh_is_rejected_before_compilation(tmp_path):
    with pytest.raises(ConfigError, match="model.heads 2 .* mesh.tensor 4"):
        train(tiny(tmp_path, mesh=MeshShape(tensor=4)), quiet)


@pytest.mark.slow
def test_sequence_longer_than_the_corpus_is_rejected(tmp_path):
    with pytest.raises(UserError, match="1000000"):
        train(tiny(tmp_path, seq_len=1_000_000), quiet)


@pytest.mark.slow
def test_changed_model_or_tokenizer_is_rejected_by_field(finished, tmp_path):
    run = finished
    wider = dataclasses.replace(
        run, steps=6, model=dataclasses.replace(run.model, mlp=64)
    )
    before = sorted(p.name for p in (tmp_path / "run/checkpoints").iterdir())
    with pytest.raises(UserError, match="model.mlp.*64.*32"):
        train(wider, quiet)
    bpe = dataclasses.replace(run.data, tokenizer="bpe:300")
    with pytest.raises(UserError, match="model.tokenizer"):
        train(dataclasses.replace(run, steps=6, data=bpe), quiet)
    assert before == sorted(p.name for p in (tmp_path / "run/checkpoints").iterdir())


@pytest.mark.slow
def test_corrupt_latest_checkpoint_is_reported_and_skipped(reference, finished):
    run = finished
    newest = Path(run.out) / "checkpoints" / "6"
    victim = max(newest.rglob("*"), key=lambda p: p.stat().st_size * p.is_file())
    victim.write_bytes(victim.read_bytes()[: victim.stat().st_size // 2])
    lines = []
    state = train(run, lines.append)
    assert any(victim.name in line for line in lines)
    assert any("restored from step 4" in line for line in lines)
    equal(jax.device_get(state), reference[1])


@pytest.mark.slow
def test_all_checkpoints_corrupt_is_an_error(finished):
    run = finished
    for path in (Path(run.out) / "checkpoints").rglob("*"):
        if path.is_file():
            path.write_bytes(b"")
    with pytest.raises(UserError):
        train(run, quiet)


@pytest.fixture(scope="module")
def with_extras(tmp_path_factory):
    """The config and final state of a run with an EMA, a profile and a sample."""
    run = tiny(
        tmp_path_factory.mktemp("extras"),
        steps=8,
        batch_size=1,  # one device
        ema=0.5,
        profile=True,
        sample=config.Sample(prompt="def ", tokens=5),
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=Checkpoint(every=0),
    )
    # A cached program would bring the names that it was first compiled with.
    option = "jax_compilation_cache_include_metadata_in_key"
    jax.config.update(option, True)
    try:
        return run, train(run, quiet)
    finally:
        jax.config.update(option, False)


@pytest.mark.slow
def test_ema_weights_are_evaluated_and_restored(with_extras):
    run, state = with_extras
    loaded = trained.load_trained(run.out)
    equal(jax.device_get(loaded.params), jax.device_get(state.ema))


@pytest.mark.slow
def test_profile_names_the_steps_and_the_layers(with_extras):
    (path,) = Path(with_extras[0].out).glob("profile/*/*/steps_5-8/*.xplane.pb")
    for name in (b"step_num", b"/attention/", b"/mlp/", b"/optimizer/"):
        assert name in path.read_bytes(), name


@pytest.mark.slow
def test_sample_is_logged(with_extras):
    run = with_extras[0]
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(run.out)
    events.Reload()
    (event,) = events.Tensors("sample")
    assert "def " in event.tensor_proto.string_val[0].decode()


@pytest.mark.slow
@pytest.mark.parametrize("function", ["mean_loss", "generate_sample"])
def test_a_failing_evaluation_is_reported_after_a_save(
    reference, tmp_path, monkeypatch, function
):
    def fail(*arguments):
        raise MemoryError("out of memory")

    run, warnings = tiny(tmp_path), []
    folder = Path(run.out, "checkpoints")
    monkeypatch.setattr(evaluator, function, fail)
    monkeypatch.setattr(
        "jaxlab.train.logger.warning",
        lambda text: warnings.append((text, max(list_committed(folder)))),
    )
    equal(jax.device_get(train(run, quiet)), reference[1])
    assert [step for _, step in warnings] == [3, 6]
    assert "failed (MemoryError: out of memory)" in warnings[0][0]
    assert ("eval/loss" in metrics(run.out)[6]) == (function == "generate_sample")


FAILING_EVALUATION = """
import sys
from jaxlab.commands import train
from jaxlab.training.loop import evaluator

port, rank, *arguments = sys.argv[1:]
evaluator.mean_loss = lambda sums: 1 / 0
flags = f"coordinator=127.0.0.1:{port}", "processes=2", f"index={rank}"
train.main([*arguments, *(f"--distributed.{flag}" for flag in flags)])
"""


@pytest.mark.slow
def test_two_processes_save_after_a_failing_evaluation(tmp_path):
    run = tiny_pair(tmp_path)
    config.save(run, tmp_path / "run.json")
    arguments = tmp_path / "run.json", "--code", PAIR_FILE
    results = run_ranks(FAILING_EVALUATION, 2, *arguments)
    assert [code for code, _, _ in results] == [0, 0], results
    assert "step 3 is saved, but the evaluation failed" in results[0][2]
    assert max(list_committed(Path(run.out, "checkpoints"))) == 6
