"""Precompilation for smaller jobs, and the flags of an elastic restart."""

import dataclasses
import json
import socket
from pathlib import Path

import jax
import pytest

from jaxlab.config import Checkpoint, Evaluate, MeshShape, Run
from jaxlab.errors import ConfigError
from jaxlab.health.measurement.pause_file import read_pauses
from jaxlab.training.elastic import feasible_meshes, same_batch_flags
from jaxlab.training.inputs.checks import check_batch_size
from tests.core.support.pair import PAIR_FILE, Pair
from tests.support.runs import finish, launch, tiny


def entries(tmp_path):
    """Lists the entries of the compilation cache."""
    return sorted(p.name for p in (tmp_path / "xla").glob("*-cache"))


@pytest.mark.slow
def test_smaller_job_finds_its_step_in_the_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("JAX_COMPILATION_CACHE_DIR", str(tmp_path / "xla"))
    monkeypatch.setenv("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
    monkeypatch.setenv("JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES", "0")
    final_eval, final_checkpoint = Evaluate(every=0, batches=1), Checkpoint(every=0)
    run = tiny(tmp_path, steps=30, evaluate=final_eval, checkpoint=final_checkpoint)
    run = dataclasses.replace(run, model=Pair())
    fallback_flags = ["--grad-accum-steps", "2"]
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    monkeypatch.setenv("JAXLAB_HEALTH_SMALLER", json.dumps({1: fallback_flags}))
    pair = []
    for i in range(2):
        monkeypatch.setenv("JAXLAB_HEALTH_BOARD", str(tmp_path / f"{i}.board"))
        settings = [("coordinator", address), ("processes", "2"), ("index", str(i))]
        flags = [w for key, value in settings for w in (f"--distributed.{key}", value)]
        pair.append(launch(run, "--code", PAIR_FILE, *flags, devices=1))
    results = [finish(process) for process in pair]
    assert [code for code, *_ in results] == [0, 0], results
    # Only rank 0 has compiled for long, but both have declared the work, and its end.
    for i in range(2):
        assert read_pauses(tmp_path / f"{i}.board")["is_busy"] is False
    before = entries(tmp_path)
    monkeypatch.delenv("JAXLAB_HEALTH_BOARD")
    single_run = dataclasses.replace(run, out=str(tmp_path / "alone"))
    code, output, error = finish(
        launch(single_run, "--code", PAIR_FILE, *fallback_flags)
    )
    assert code == 0, error
    names = [name.rpartition("-")[0].rpartition("-")[0] for name in entries(tmp_path)]
    steps = [name for name in names if "train_step" in name]
    # One for the fallback, and one for the pair, or earlier for each process.
    assert len(steps) == (2 if jax.__version_info__ >= (0, 12, 2) else 3), names
    new = {name for name in entries(tmp_path) if name not in before}
    assert not [name for name in new if "train_step" in name]
    assert Path(single_run.out, "config.json").exists() and "restored" not in output


@pytest.mark.parametrize(
    ("shape", "batch", "accumulate", "processes", "left", "words"),
    [
        ({}, 16, 1, 4, 2, "--grad-accum-steps 2"),
        ({}, 16, 1, 4, 4, ""),
        ({}, 24, 1, 4, 3, "--grad-accum-steps 2"),
        ({}, 12, 1, 4, 1, "--grad-accum-steps 4"),
        ({"tensor": 2}, 8, 1, 4, 2, "--grad-accum-steps 2"),
        ({"replica": 2}, 8, 1, 4, 2, "--grad-accum-steps 2"),
    ],
)
def test_fewer_devices_keep_the_global_and_per_device_batch(
    tmp_path, shape, batch, accumulate, processes, left, words
):
    run = Run(batch_size=batch, grad_accum_steps=accumulate, mesh=MeshShape(**shape))
    allowed = feasible_meshes(run, processes)
    now = allowed[left]
    flags = same_batch_flags(run, allowed[processes], now)
    assert flags == words.split()
    if flags:
        changed = dataclasses.replace(run, grad_accum_steps=int(flags[1]))
        check_batch_size(changed, now)
        with pytest.raises(ConfigError):
            check_batch_size(dataclasses.replace(run, grad_accum_steps=5), now)


def test_feasible_process_counts_divide_the_batch():
    assert sorted(feasible_meshes(Run(batch_size=16), 4)) == [1, 2, 4]
    assert sorted(feasible_meshes(Run(batch_size=24), 4)) == [1, 2, 3, 4]
    assert sorted(feasible_meshes(Run(batch_size=16, mesh=MeshShape(fsdp=2)), 4)) == [
        2,
        4,
    ]
    assert sorted(feasible_meshes(Run(mesh=MeshShape(data=4)), 4)) == [1, 2, 4]
    assert sorted(feasible_meshes(Run(mesh=MeshShape(data=8)), 4)) == [1, 2, 4]
    with pytest.raises(ConfigError, match="needs 2 devices, and there are 4"):
        feasible_meshes(Run(mesh=MeshShape(data=2)), 4)
    with pytest.raises(ConfigError, match="16 is not a multiple of"):
        feasible_meshes(Run(batch_size=16), 3)
