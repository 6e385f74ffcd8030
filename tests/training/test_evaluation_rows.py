"""An evaluation's rows depend on neither the size or layout of a step nor a resume."""

import contextlib
import dataclasses
import json
import math
import random
from pathlib import Path

import jax
import numpy as np
import pytest

from jaxlab import checkpoint, config, data
from jaxlab.errors import UserError
from jaxlab.training import restore, run_info
from jaxlab.training.inputs import provenance
from jaxlab.training.loop import evaluator, setup
from jaxlab.training.loop.input_pipeline import open_held_out
from tests.core.support.pair import Pair
from tests.support.runs import tiny

LENGTH = 8


def make_run(tmp_path, **changes):
    """Returns a run whose held-out sequences all differ."""
    rng = random.Random(0)
    validation = tmp_path / "held_out.txt"
    validation.write_text("".join(rng.choices("abcdefghijklmnop", k=150 * LENGTH + 3)))
    run = tiny(tmp_path, seq_len=LENGTH, health=config.Health(monitor=False))
    run = dataclasses.replace(run, evaluate=config.Evaluate(every=3, batches=2))
    options = dataclasses.replace(run.data, validation=str(validation))
    return dataclasses.replace(run, data=options, **changes)


def list_rows(batches):
    """Returns the inputs, targets and mask of each sequence that has a target."""
    rows = []
    for batch in batches:
        arrays = (np.asarray(x)[0].tolist() for x in batch[:3])
        rows += [row for row in zip(*arrays, strict=True) if any(row[2])]
    return rows


def sample_rows(tokens, count):
    """Returns the sample as one device without accumulation reads it, row by row."""
    rows = list_rows(
        data.eval_batches(tokens.eval, length=LENGTH, batch=1, limit=count)
    )
    assert len({tuple(row[0]) for row in rows}) == count
    return rows


@pytest.mark.seeds(0, 1, 2, 3)
def test_hosts_together_read_the_sample_in_batches_of_any_size(seed):
    rng = random.Random(seed)
    tokens = np.arange(rng.randrange(20, 900))
    hosts = rng.choice([1, 2, 4])
    batch = hosts * rng.randrange(1, 6)
    count = rng.randrange(1, 150)
    options = {"length": LENGTH, "spread": bool(seed % 2)}
    expected = list_rows(data.eval_batches(tokens, batch=1, limit=count, **options))
    assert len(expected) == min(count, math.ceil((len(tokens) - 1) / LENGTH))
    rows = []
    for local in np.arange(batch).reshape(hosts, -1):
        rows += list_rows(
            data.eval_batches(
                tokens, batch=batch, rows=local, max_sequences=count, **options
            )
        )
    assert sorted(rows) == expected


def draw_layout(rng):
    """Returns the settings that decide how a batch of 24 is computed."""
    axes = rng.sample(["replica", "data", "fsdp", "tensor", "stage"], rng.randrange(4))
    mesh = config.MeshShape(**{"data": 1} | dict.fromkeys(axes, 2))
    per_shard = 24 // (mesh.replica * mesh.data * mesh.fsdp)
    counts = [n for n in range(2, per_shard + 1) if per_shard % n == 0]
    if math.prod(mesh.axes().values()) < jax.device_count():
        # The run then takes the devices that a micro-batch can be sharded over.
        mesh = dataclasses.replace(mesh, data=-1)
    layout = {"batch_size": 24, "grad_accum_steps": rng.choice(counts), "mesh": mesh}
    if mesh.replica > 1:
        layout["optimizer"] = config.NoLoCo()
    return layout


def compute_loss(apply, params, rows):
    """Returns the loss of the rows by a plain loop on one device, in float64."""
    losses = []
    for inputs, targets, mask in rows:
        logits = np.asarray(apply(params, np.array([inputs]))[0], np.float64)
        log_probs = logits - np.log(np.exp(logits).sum(-1, keepdims=True))
        losses += [-log_probs[i, targets[i]] for i in range(LENGTH) if mask[i]]
    return np.mean(losses)


@pytest.mark.slow
@pytest.mark.seeds(0, 1, 5, 9)
def test_every_layout_logs_the_loss_of_a_plain_loop(tmp_path, seed):
    model = config.GPT(layers=2, width=16, heads=2, mlp=32, vocab=320, scan=True)
    run = make_run(tmp_path, model=model, **draw_layout(random.Random(seed)))
    with setup.open_job(run) as job:
        program = job.program
        state = restore.initial_state(program)
        batches = list(open_held_out(program, job.tokens, job.tokens)())
        result = evaluator.evaluate(program, job.tokens, batches, state)
        params = jax.device_get(program.weights(state))
    rows = sample_rows(job.tokens, 32)
    assert list_rows(batches) == rows
    apply = jax.jit(model.build(257).apply)
    expected = compute_loss(apply, params, rows)
    assert result.scores["eval/loss"] == pytest.approx(expected, abs=1e-5)


def start(run, **changes):
    """Starts a run, and stores it as training would; returns the job and its rows."""
    with setup.open_job(dataclasses.replace(run, **changes)) as job:
        if job.inputs_before is None:
            state = restore.initial_state(job.program)
            checkpoint.save(job.checkpoints, 1, state, job.description)
        run_info.write_config(job.program.run, Path(run.out))
        provenance.write_provenance(run.out, job.inputs)
        return job, list_rows(open_held_out(job.program, job.tokens, job.tokens)())


@contextlib.contextmanager
def edit_json(path):
    value = json.loads(path.read_text())
    yield value
    path.write_text(json.dumps(value))


@dataclasses.dataclass(frozen=True)
class OwnRun(config.Run):
    """Only its own file can load this config from JSON."""


@pytest.mark.parametrize("batch_size", [8, 24, 64])
def test_new_runs_of_any_batch_size_read_the_same_rows(tmp_path, batch_size):
    job, rows = start(make_run(tmp_path, model=Pair(), batch_size=batch_size))
    assert rows == sample_rows(job.tokens, 32)


@pytest.mark.parametrize("batches", [6, 3, 5])
def test_resumed_run_of_0_9_keeps_its_rows_and_interval(tmp_path, batches):
    """Its 6 batches of 8 sequences are 3 in today's unit; 5 needs `allow_change`."""
    run = make_run(tmp_path, model=Pair(), batch_size=8)
    start(run)
    with edit_json(Path(run.out, "config.json")) as stored:
        stored["data"]["release"] = "0.9"
        stored["evaluate"] |= {"every": 40, "batches": 6}
    with edit_json(Path(run.out, "inputs.json")) as stored:
        stored["eval_sequences"] = 48
    job, rows = start(run, evaluate=config.Evaluate(batches=batches))
    assert rows == sample_rows(job.tokens, 48)
    assert job.program.run.evaluate.every == 40


def test_resumed_run_keeps_its_rows_until_it_asks_for_others(tmp_path):
    run = make_run(tmp_path, model=Pair(), batch_size=16)
    job, rows = start(run, grad_accum_steps=2)
    assert rows == sample_rows(job.tokens, 32)
    for batch_size in 24, 8, 16:
        assert start(run, batch_size=batch_size)[1] == rows
    larger = config.Evaluate(batches=3)
    with pytest.raises(UserError, match="--evaluate.batches 2, not 3; .*allow-change"):
        start(run, evaluate=larger)
    assert len(start(run, evaluate=larger, allow_change=True)[1]) == 48
    assert len(start(run, evaluate=larger)[1]) == 48
    unranked = config.Checkpoint(keep_best=0)
    assert start(run, checkpoint=unranked)[1] == rows


@pytest.mark.slow
@pytest.mark.parametrize("kind", [config.Run, OwnRun])
@pytest.mark.parametrize(("stored_batches", "count"), [(3, 24), (6, 48)])
def test_resumed_run_of_0_8_keeps_its_files_and_rows(
    tmp_path, kind, stored_batches, count
):
    run = make_run(tmp_path, model=Pair(), batch_size=16)
    run = kind(**{x.name: getattr(run, x.name) for x in dataclasses.fields(run)})
    began, _ = start(run, grad_accum_steps=2)
    out = Path(run.out)
    with edit_json(out / "config.json") as stored:
        del stored["data"]["release"]
        # With 6, that release has doubled the command's 3 with the micro-batches.
        stored["evaluate"]["batches"] = stored_batches
    with edit_json(out / "inputs.json") as stored:
        del stored["eval_sequences"]
        stored["format"] = 1
    Path(run.data.corpus, "chapter.adoc").write_text("0.8 has skipped this")

    evaluate = config.Evaluate(batches=3)
    for micro_batches in 1, 2, 1:
        job, rows = start(run, grad_accum_steps=micro_batches, evaluate=evaluate)
        assert job.program.run.data.release == "0.8"
        assert job.tokens.content_hash == began.tokens.content_hash
        assert rows == sample_rows(job.tokens, count)
