"""Tests the snapshots of a supervised run, on a controlled clock."""

import json

import numpy as np
import pytest

from jaxlab import config
from jaxlab.health.protocol import MTBF_ENV
from jaxlab.training import resume
from jaxlab.training.inputs import provenance
from jaxlab.training.loop.snapshot_schedule import SnapshotSchedule, read_mtbf
from tests.core.support.pair import PAIR_FILE
from tests.support import runs
from tests.training.support.programs import tiny_pair


def snapshot_times(mtbf, cost, checkpoint_every=10**6, is_writing=False):
    """Returns when snapshots begin in 2000 steps of half a second."""
    now, times = 0.0, []
    schedule = SnapshotSchedule(mtbf, cost, lambda: now)
    for step in range(1, 2000):
        now += 0.5
        if step % checkpoint_every == 0:
            schedule.record_save()
        elif schedule.count_step() and schedule.agree(is_writing):
            times.append(now)
            now += cost
            schedule.record_save()
    return times


@pytest.mark.parametrize(
    ("mtbf", "cost", "seconds"), [(10_000.0, 0.5, 100), (60.0, 2.0, 200)]
)
def test_interval_is_youngs_unless_that_takes_over_one_percent(mtbf, cost, seconds):
    gaps = np.diff(snapshot_times(mtbf, cost)) - cost
    assert seconds <= gaps.min() <= gaps.max() <= seconds + 1


def test_no_snapshot_between_frequent_checkpoints_or_during_a_write():
    assert not snapshot_times(10_000.0, 0.5, checkpoint_every=150)
    assert not snapshot_times(10_000.0, 0.5, is_writing=True)


def test_snapshots_are_off_without_a_finite_estimate(monkeypatch):
    assert read_mtbf() == 0
    for text, seconds in ("inf", 0), ("60.0", 60):
        monkeypatch.setenv(MTBF_ENV, text)
        assert read_mtbf() == seconds


def test_run_with_only_an_automatic_snapshot_counts_as_resumed(tmp_path):
    run, folder = config.Run(out=str(tmp_path)), tmp_path / "checkpoints/snapshots"
    (tmp_path / "config.json").write_text(json.dumps(config.to_json(run)))
    folder.mkdir(parents=True)
    assert not (resume.load_resumed_config(run) or provenance.read_provenance(run.out))
    (folder / "5-0of1.snapshot").touch()
    assert resume.load_resumed_config(run) and provenance.read_provenance(run.out)


SLOW_DISK = """
import sys, time
from jaxlab.checkpoint.snapshot import Snapshots
from jaxlab.cli import run_command

port, rank, *arguments = sys.argv[1:]
if rank == "1":
    Snapshots._prune = lambda self: time.sleep(0.5)
    Snapshots.is_leader = True
flags = f"coordinator=127.0.0.1:{port}", "processes=2", f"index={rank}"
run_command(["train", *arguments, *(f"--distributed.{flag}" for flag in flags)])
"""


@pytest.mark.slow
def test_processes_agree_on_snapshots_although_one_writes_slowly(tmp_path):
    options = config.Checkpoint(every=100, snapshot_seconds=1e-4)
    run = tiny_pair(tmp_path, steps=12, checkpoint=options)
    config.save(run, tmp_path / "a.json")
    arguments = tmp_path / "a.json", "--code", PAIR_FILE
    for code, _, stderr in runs.run_ranks(SLOW_DISK, 2, *arguments):
        assert code == 0, stderr
    assert len(runs.losses(tmp_path / "run")) == 12
