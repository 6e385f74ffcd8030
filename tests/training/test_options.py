"""Follows every field of a run to its effect; `support/options.py` has the table.

Each row starts a job with and without its value, as `train` does, and compares what
the two would run. The step is lowered, but not compiled.
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import os
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

from jaxlab import checkpoint, config
from jaxlab.errors import UserError
from jaxlab.system import logs
from jaxlab.train import train
from jaxlab.training import restore, run_info
from jaxlab.training.fit.footprint import abstract_batch
from jaxlab.training.inputs import provenance
from jaxlab.training.loop import setup
from jaxlab.training.loop.input_pipeline import open_input_pipelines
from tests.support import ROOT
from tests.support.runs import read_rows, tiny
from tests.training.support.options import (
    CONTEXTS,
    MODES,
    PERMISSIONS,
    ROWS,
    Bigram,
    Elsewhere,
    Row,
)

CLASSES = [getattr(config, name) for name in config.__all__]
SECTIONS = {x.__name__: x for x in CLASSES if dataclasses.is_dataclass(x)}
PATHS = {
    "Run": "",
    "GPT": "model.",
    "Scales": "model.scales.",
    "RopeScaling": "model.rope_scaling.",
    "MeshShape": "mesh.",
    **dict.fromkeys(["AdamW", "Optax", "NoLoCo", "Gossip"], "optimizer."),
}
"""The other classes are under their own names, in lower case."""


def test_every_field_has_a_row():
    names = {
        f"{k}.{x.name}" for k, cls in SECTIONS.items() for x in dataclasses.fields(cls)
    }
    defaults = config.Run(island=config.Island())
    sections = {k for k, x in vars(defaults).items() if dataclasses.is_dataclass(x)}
    assert names - {f"Run.{name}" for name in sections} - {"GPT.scales"} == ROWS.keys()
    for name, row in ROWS.items():
        if isinstance(row, Elsewhere):
            assert (row.name or name.partition(".")[2]) in (ROOT / row.path).read_text()


def set_field(section, path, value):
    name, _, rest = path.partition(".")
    value = set_field(getattr(section, name), rest, value) if rest else value
    return dataclasses.replace(section, **{name: value})


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Has the corpora, and a stored run named `other`."""
    folder = tmp_path_factory.mktemp("options")
    records = [{"text": f"café {i} " * 20, "title": f"n {i} " * 40} for i in range(20)]
    pairs = [{"prompt": f"{i}?", "completion": "a" * (i % 20 + 1)} for i in range(99)]
    for name, rows in ("records", records), ("pairs", pairs):
        lines = (json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
        (folder / f"{name}.jsonl").write_text("".join(lines), encoding="utf-8")
    with contextlib.chdir(folder):
        store(make_run(folder, "plain", "other"), fill=0.5)
    return folder


@functools.cache
def make_run(folder, context, out):
    run = tiny(folder, out=out, model=Bigram(), health=config.Health(monitor=False))
    for path, value in CONTEXTS[context].items():
        run = set_field(run, path, value)
    return run


def store(run, fill=0.25):
    """Writes the folder of a run that has taken a step, without compiling anything."""
    with logs.forward_to(len), setup.open_job(run) as job:
        program = job.program
        state = jax.tree.map(
            lambda x: jax.device_put(
                np.full(x.shape, fill).astype(x.dtype), x.sharding
            ),
            restore.to_checkpoint(program, program.abstract),
        )
        checkpoint.save(job.checkpoints, 1, state, job.description)
        provenance.write_provenance(run.out, job.inputs)
        run_info.write_config(program.run, Path(run.out))
        job.tokens.tokenizer.save(Path(run.out, "tokenizer.json"))


@functools.cache
def make_baseline(folder, context, mode):
    """Returns a context's run: a new one, one from a stored run, or that run itself."""
    run = make_run(folder, context, f"stored-{context}")
    if mode != "new" and not os.path.exists(run.out):
        store(run)
    init = config.Init(run.out if mode == "init" else None)
    return run if mode == "resume" else dataclasses.replace(run, out="new", init=init)


_lowered = {}


def read_step(job, mode):
    """Returns the lowered step. The three modes mostly arrive at the same config."""
    run = job.program.run
    init = run.init if getattr(run.model, "experts", 0) else config.Init()
    key = repr(dataclasses.replace(run, out="", init=init, model_overrides=()))
    if key not in _lowered:
        batch = abstract_batch(job.program, job.tokens)
        _lowered[key] = job.program.step.lower(job.program.abstract, batch).as_text()
    return _lowered[key]


def read_batches(job, mode):
    with contextlib.ExitStack() as stack:
        batches, held_out = open_input_pipelines(job.program, job.tokens, 1, 0, stack)
        batches = [*itertools.islice(batches, 2), *held_out()]
        return [np.asarray(x).tolist() for x in jax.tree.leaves(batches)]


def read_weights(job, mode):
    weights = jax.tree.leaves(restore.initial_state(job.program).params)
    return [np.asarray(x).tolist() for x in weights]


READERS = {"step": read_step, "batches": read_batches, "weights": read_weights}


def read_output(run, mode):
    """Trains; returns the sample, the steps and tags of the metrics, and the files."""
    shutil.rmtree("copy", ignore_errors=True)
    if mode == "resume":
        shutil.copytree(run.out, "copy")
    lines = []
    train(dataclasses.replace(run, out="copy"), lines.append)
    rows = [(row["step"], sorted(row)) for row in read_rows(Path("copy/metrics.jsonl"))]
    names = [*os.listdir("copy"), *os.listdir("copy/checkpoints")]
    files = sorted(name.partition(".tfevents")[0] for name in names)
    return [x for x in lines if x.startswith("sample")], rows, files


def observe(run, mode, effect):
    """Returns what an effect is about, or the error that stops the run."""
    lines = []
    try:
        if effect == "output":
            return read_output(run, mode)
        with logs.forward_to(lines.append), setup.open_job(run) as job:
            if mode == "resume" or effect == "error":
                setup.restore_or_init(job)
            if effect in READERS:
                return READERS[effect](job, mode)
    except UserError as error:
        return error
    return [line for line in lines if line.startswith("warning")]


@functools.cache
def observe_baseline(folder, context, mode, effect):
    return observe(make_baseline(folder, context, mode), mode, effect)


@pytest.mark.slow
@pytest.mark.parametrize("name", [k for k, x in ROWS.items() if isinstance(x, Row)])
def test_field_has_its_effect(folder, monkeypatch, name):
    monkeypatch.chdir(folder)
    value, effects, context = ROWS[name]
    section, field = name.split(".")
    path = PATHS.get(section, f"{section.lower()}.") + field
    for mode, effect in zip(MODES, itertools.cycle(effects.split())):
        before = observe_baseline(folder, context, mode, effect)
        assert not isinstance(before, UserError), (mode, before)
        run = set_field(make_baseline(folder, context, mode), path, value)
        if mode == "init" and path.startswith("model."):  # as its flag would
            run = set_field(run, "model_overrides", (path.removeprefix("model."),))
        if mode == "resume" and (permission := PERMISSIONS.get(name)):
            assert permission.replace("_", "-") in str(observe(run, mode, "error"))
            run = set_field(run, permission, True)
        after = observe(run, mode, effect)
        is_error = isinstance(after, UserError)
        assert is_error == (effect == "error"), (mode, str(after)[:300])
        is_same = after == before  # outside the assertion, which would diff programs
        assert not is_same, f"it does not change the {effect} in the mode {mode}"
