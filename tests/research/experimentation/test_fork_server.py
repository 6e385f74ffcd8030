"""Tests that runs started by the fork server behave like ordinary ones."""

import json
import sys

import pytest

from jaxlab.research.experimentation import fork_server, runner
from jaxlab.research.experimentation.fingerprint import CHECKOUT
from jaxlab.system import package
from tests.support.waiting import wait_until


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
def test_forked_runs_report_status_and_outlive_the_server(tmp_path):
    executor = runner.LocalExecutor()
    executor.sharing = True
    good = make_run_folder(tmp_path / "runs/good", "gpt_tiny", "--dry-run")
    bad = make_run_folder(tmp_path / "runs/bad", "gpt_tiny", "--stepz", "3")
    late = make_run_folder(tmp_path / "runs/late", "gpt_tiny", "--dry-run", wall=0.0)
    for folder in (good, bad, late):
        executor.start(folder)
        assert executor.running(folder)
    wait_until(lambda: not any(map(executor.running, (good, bad, late))))
    executor.close()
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


def test_only_the_builtin_trainer_is_forked():
    assert fork_server.can_fork([*package.jaxlab_command("train"), "run.json"])
    assert not fork_server.can_fork([sys.executable, "-u", "mine.py", "run.json"])
    assert not fork_server.can_fork(["env", *package.jaxlab_command("train")])
