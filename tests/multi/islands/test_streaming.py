"""Tests training jobs of one and of several processes that use streaming gossip."""

import contextlib
import os
import signal
import subprocess
import sys

import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.training import load_trained
from tests.islands.support.wide import VOCABULARY, WIDE_FILE
from tests.support.runs import ROOT, losses, metrics, tiny, xla_flags
from tests.support.waiting import PATIENCE_S, wait_until

PROGRAM = """
import dataclasses, os, sys, time
from pathlib import Path
from jaxlab import config
from jaxlab.train import train
from tests.islands.support.wide import Wide

def hold_back(step, state, metrics):  # until the test has seen enough
    if (step > 80 or Path(f"{name}.late").exists()) and not Path("enough").exists():
        time.sleep(0.2 if Path("connected").exists() else 1.2)  # a start takes long

name = sys.argv[1]
Path(f"{name}{os.environ.get('JAX_PROCESS_ID', 0)}.pid").write_text(str(os.getpid()))
flags = ["--out", name, "--island.name", name, *sys.argv[2:]]
run = config.parse(["run.json", *flags])
train(dataclasses.replace(run, model=Wide()), print, hold_back)
"""


@pytest.fixture
def start(tmp_path):
    """Returns a function that starts an island, as a user would."""
    run = tiny(
        tmp_path,
        steps=300,
        seq_len=8,
        batch_size=4,
        ema=0.9,
        optimizer=config.AdamW(lr=5e-3, b1=0.3, warmup=2),
        island=config.Island(rendezvous="group"),
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=60),
        loggers=("jsonl",),
    )
    config.save(run, tmp_path / "run.json")
    (tmp_path / "program.py").write_text(PROGRAM)

    def start_island(name, *flags, processes=0):
        supervise = [sys.executable, "-m", "jaxlab", "supervise"]
        supervise += ["--local", str(processes), "--health", f"{name}.health", "--"]
        command = [sys.executable, "-u", "program.py", name, *flags]
        env = {"XLA_FLAGS": xla_flags(1), "PYTHONPATH": str(ROOT)}
        with open(tmp_path / f"{name}.log", "a") as log:
            process = subprocess.Popen(
                [*supervise, *command] if processes else command,
                cwd=tmp_path,
                env=os.environ | env,
                stdout=log,
                stderr=log,
            )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    with contextlib.ExitStack() as stack:
        yield start_island


def read_logs(folder):
    return "\n".join(path.read_text() for path in sorted(folder.glob("*.log")))


def read_latest(folder, tag):
    """Returns the latest value of one of an island's metrics, or 0."""
    rows = metrics(folder).values() if (folder / "metrics.jsonl").exists() else []
    return next((row[tag] for row in reversed(list(rows)) if tag in row), 0)


def wait_for(folder, condition, *processes):
    wait_until(
        condition, running=processes, explain=lambda: read_logs(folder), interval=0.3
    )


def finish_with_one_model(folder, *processes):
    (folder / "enough").touch()
    codes = [process.wait(PATIENCE_S) for process in processes]
    assert codes == [0] * len(processes), read_logs(folder)
    a, b = (
        jax.device_get(load_trained(folder / name, WIDE_FILE).params) for name in "ab"
    )
    np.testing.assert_equal(a, b)
    for name in "ab":
        assert np.mean(losses(folder / name)[-5:]) < 0.5 * np.log(VOCABULARY)


@pytest.mark.campaign
@pytest.mark.slow
def test_late_island_adopts_the_model_and_both_end_with_the_same(tmp_path, start):
    """CI simulates this, in `test_outdated_island_does_not_set_the_others_back`.

    A real island adopts in `test_diverged_island_recovers_with_a_fresh_momentum`.
    """
    a = start("a")
    wait_for(tmp_path, lambda: read_latest(tmp_path / "a", "step") > 80, a)
    (tmp_path / "b.late").touch()
    b = start("b")
    wait_for(tmp_path, lambda: read_latest(tmp_path / "b", "island/distance"), a, b)
    assert read_latest(tmp_path / "b", "island/adoptions") == 1
    assert read_latest(tmp_path / "a", "island/adoptions") == 0
    assert read_latest(tmp_path / "b", "island/link_mbit_received/a") > 0
    finish_with_one_model(tmp_path, a, b)
    assert not list((tmp_path / "group/members").iterdir())


@pytest.mark.slow
def test_islands_of_two_processes_with_different_meshes_survive_a_kill(tmp_path, start):
    a = start("a", "--mesh.fsdp", "2", "--mesh.data", "1", processes=2)
    b = start("b", "--mesh.tensor", "2", "--mesh.data", "1", processes=2)

    def count(name, tag):
        return read_latest(tmp_path / name, f"island/{tag}")

    wait_for(tmp_path, lambda: count("a", "distance") and count("b", "distance"), a, b)
    wait_for(tmp_path, lambda: read_latest(tmp_path / "b", "step") > 80, a, b)
    os.kill(int((tmp_path / "b1.pid").read_text()), signal.SIGKILL)
    log = tmp_path / "b.log"
    wait_for(tmp_path, lambda: log.read_text().count("gossips with a") > 1, a, b)
    (tmp_path / "connected").touch()
    wait_for(tmp_path, lambda: count("a", "restarts") + count("b", "restarts"), a, b)
    exchanges = count("a", "rounds") - count("a", "alone")
    wait_for(
        tmp_path, lambda: count("a", "rounds") - count("a", "alone") > exchanges, a, b
    )
    assert (tmp_path / "a.log").read_text().count("step 1/300") == 1  # undisturbed
    finish_with_one_model(tmp_path, a, b)


OWN_LOOP = """
import os, sys, time
from pathlib import Path
import jax, numpy as np
from jax.experimental.multihost_utils import process_allgather
from jaxlab import islands

name, target = sys.argv[1], float(sys.argv[2])
if "JAX_PROCESS_ID" in os.environ:
    jax.distributed.initialize()
mesh = jax.make_mesh((jax.device_count(),), ("x",))
sharding = jax.NamedSharding(mesh, jax.P("x"))
params = jax.jit(lambda: jax.numpy.ones((512, 256)), out_shardings=sharding)()
train_step = jax.jit(lambda w: w + 0.02 * (target - w), donate_argnums=0)
island = islands.join(params, steps=600, name=name, rendezvous="group")
for step in island:
    params = island.sync(train_step(params))
    if island.metrics().get("island/rounds", 0) > 16:
        Path(f"{name}.exchanged").touch()
    if "island/distance" in island.metrics():
        Path("connected").touch()
    if not Path("enough").exists():
        time.sleep(0.1 if Path("connected").exists() else 0.6)
np.save(f"{name}{jax.process_index()}.npy", process_allgather(params, tiled=True))
"""


@pytest.mark.slow
def test_own_loop_of_two_processes_is_one_island(tmp_path, start):
    (tmp_path / "program.py").write_text(OWN_LOOP)
    a = start("a", "2", processes=2)
    b = start("b", "4")
    wait_for(tmp_path, lambda: len(list(tmp_path.glob("*.exchanged"))) == 2, a, b)
    (tmp_path / "enough").touch()
    assert [x.wait(PATIENCE_S) for x in (a, b)] == [0, 0], read_logs(tmp_path)
    first, *others = (np.load(tmp_path / f"{x}.npy") for x in ("a0", "a1", "b0"))
    assert 1.9 < first.mean() < 4.1
    for weights in others:
        np.testing.assert_array_equal(weights, first)
