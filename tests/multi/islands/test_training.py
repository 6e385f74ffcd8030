"""Tests training jobs as islands that are killed, are slow, or miss the end."""

import contextlib
import dataclasses
import os
import shutil
import signal
import sys

import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.train import train
from jaxlab.training import load_trained
from tests.support import forked
from tests.support.runs import ROOT, losses, metrics, tiny, xla_flags
from tests.support.waiting import wait_until
from tests.training.support import cells

CONFIG = """
import dataclasses
import time
from pathlib import Path

from jaxlab.config import AdamW, Checkpoint, Evaluate, Island
from tests.support.runs import tiny


def slow_down(step, values):  # keeps each job running until the other has started
    time.sleep(0.05)


def config():
    return tiny(
        Path("."),
        steps=100_000,
        optimizer=AdamW(lr=3e-3, warmup=2, schedule="constant"),
        island=Island(rendezvous="islands"),
        evaluate=Evaluate(every=0),
        checkpoint=Checkpoint(every=50),
        loggers=("jsonl", slow_down),
    )
"""


def start_island(folder, name):
    """Starts an island, as a user would."""
    with open(folder / f"{name}.log", "a") as log:
        return forked.Popen(
            [sys.executable, ROOT / "scripts/train.py", "config.py"]
            + ["--out", name, "--island.name", name],
            cwd=folder,
            env=os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)},
            stdout=log,
            stderr=log,
        )


def count_exchanges(folder, name, after=0):
    """Counts an island's exchanges with a partner after step `after`."""
    if not (folder / name / "metrics.jsonl").exists():
        return 0
    rows = [row for step, row in metrics(folder / name).items() if step > after]
    return sum("island/distance" in row for row in rows)


def wait_for(condition, *processes):
    """Polls seldom, since a condition reads the islands' whole metrics."""
    wait_until(condition, running=processes, interval=0.2)


@pytest.mark.campaign
@pytest.mark.slow
def test_killed_island_rejoins_its_group(tmp_path):
    """CI runs `test_every_folder_ends_with_the_same_model`, with late islands.

    It kills one in `test_crash_during_a_transfer_delivers_nothing_of_it`.
    """
    (tmp_path / "config.py").write_text(CONFIG)
    one, two = start_island(tmp_path, "a"), start_island(tmp_path, "b")
    try:

        def has_saved():  # at any step: catching up skips some
            return any(x.name.isdigit() for x in tmp_path.glob("b/checkpoints/*"))

        wait_for(lambda: count_exchanges(tmp_path, "b") > 0 and has_saved(), one, two)
        two.kill()
        two.wait()
        step = max(metrics(tmp_path / "b"))
        two = start_island(tmp_path, "b")
        wait_for(lambda: count_exchanges(tmp_path, "b", step) > 0, one, two)
        for process in (one, two):
            process.send_signal(signal.SIGTERM)
        assert [p.wait(60) for p in (one, two)] == [143, 143]
    finally:
        for process in (one, two):
            process.kill()
            process.wait()
    for name in ("a", "b"):
        history = losses(tmp_path / name)
        assert sum(history[-10:]) < 0.8 * sum(history[:10])
    assert (tmp_path / "b.log").read_text().count("gossips with a") >= 2
    assert not list((tmp_path / "islands/members").iterdir())


PACED_ISLAND = """
import sys, time
from pathlib import Path
import optax
from jaxlab import config
from jaxlab.train import train

name, last_step = sys.argv[1], [0]

def pace(step, state, metrics):
    if name == "slow":
        found = optax.tree.get_all_with_path(state.opt_state, "count")
        assert step == state.step == found[-1][1]  # the schedule's
        Path("skipped" if step > last_step[0] + 1 else "started").touch()
        last_step[0] = step
        time.sleep(0.5)
    elif not Path("skipped").exists():
        time.sleep(0.05)

train(config.load(f"{name}.json", code=sys.argv[2]), print, pace)
"""


@pytest.mark.slow
def test_every_folder_ends_with_the_same_model(tmp_path):
    """A fast island joins a slow one, and a third returns after both have left."""
    base = tiny(
        tmp_path,
        model=cells.Blocks(),
        steps=800,
        log_every=100,
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=0, snapshot_seconds=0.0),
        loggers=("jsonl",),
    )
    env = os.environ | {"XLA_FLAGS": xla_flags(1), "PYTHONPATH": str(ROOT)}

    def make_run(name):
        island = config.Island(name, str(tmp_path / "group"))
        return dataclasses.replace(base, out=str(tmp_path / name), island=island)

    def start(name):
        config.save(make_run(name), tmp_path / f"{name}.json")
        command = [sys.executable, "-c", PACED_ISLAND, name, cells.__file__]
        process = stack.enter_context(forked.Popen(command, env=env, cwd=tmp_path))
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        slow = start("slow")
        wait_for((tmp_path / "started").exists, slow)
        (tmp_path / "late").mkdir()  # as if killed before its first checkpoint
        shutil.copy(tmp_path / "slow/lineage.json", tmp_path / "late")
        assert [start("fast").wait(500), slow.wait(200)] == [0, 0]
    late = train(make_run("late"), None)
    assert late.step == 800
    for name in ("fast", "slow", "late"):
        model = load_trained(tmp_path / name, cells.__file__)
        np.testing.assert_equal(*jax.device_get((model.params, late.params)))
