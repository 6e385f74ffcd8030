"""Tests the worker's measurements of a program, and the status that it reports."""

import json
import os
from pathlib import Path

import pytest

from jaxlab.research.experimentation import runner, worker
from jaxlab.research.experimentation.fingerprint import CHECKOUT
from jaxlab.system import package
from tests.support.waiting import wait_until


def test_disk_usage_survives_a_folder_that_is_renamed_meanwhile(tmp_path, monkeypatch):
    (tmp_path / "weights").write_bytes(bytes(100_000))
    pending = tmp_path / "400.tmp"
    pending.mkdir()
    scandir = os.scandir

    def finish_checkpoint_first(path):
        if Path(path) == pending:
            pending.rename(tmp_path / "400")
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", finish_checkpoint_first)
        assert worker._disk_usage(tmp_path) >= 100_000
    assert not pending.exists()


def make_run_folder(folder, *args, wall=120.0):
    """Creates a run folder whose trainer gets these arguments."""
    folder.mkdir(parents=True)
    limits = {"wall": wall, "cpu": 100.0, "memory": 64e9, "disk": 1e9}
    spec = {
        "run_id": folder.name,
        **dict.fromkeys(("spec_hash", "code_hash"), "x"),
        "config": {},
        "command": [*package.jaxlab_command("train"), *args],
        "cwd": str(CHECKOUT),
        "limits": limits,
        "env": {},
    }
    (folder / "spec.json").write_text(json.dumps(spec))
    return folder


@pytest.mark.slow
def test_runs_of_the_trainer_report_their_status(tmp_path):
    executor = runner.LocalExecutor()
    good = make_run_folder(tmp_path / "runs/good", "gpt_tiny", "--dry-run")
    bad = make_run_folder(tmp_path / "runs/bad", "gpt_tiny", "--stepz", "3")
    late = make_run_folder(tmp_path / "runs/late", "gpt_tiny", "--dry-run", wall=0.0)
    for folder in (good, bad, late):
        executor.start(folder)
        assert executor.running(folder)
    wait_until(lambda: not any(map(executor.running, (good, bad, late))))
    results = {
        f.name: json.loads((f / "result.json").read_text()) for f in (good, bad, late)
    }
    assert {name: r["status"] for name, r in results.items()} == {
        "good": "done",
        "bad": "failed",
        "late": "timeout",
    }
    assert results["bad"]["rc"] == 2 and "--stepz" in results["bad"]["reason"]
    log = (good / "stdout.log").read_text()
    assert json.loads(log[log.index("{") :])["config"]["type"] == "Run"
    assert not any(map(executor.running, (good, bad, late)))
