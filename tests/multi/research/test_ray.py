"""Tests the Ray executor on a local cluster: one run finishes, one is cancelled."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.waiting import wait_until

TRAINER = """
import json, pathlib, sys, time
folder = pathlib.Path(sys.argv[sys.argv.index("--out") + 1])
folder.joinpath("metrics.jsonl").write_text(json.dumps({"step": 3}) + "\\n")
time.sleep(float(sys.argv[1]))
"""
LIMITS = {"wall": 60.0, "cpu": 60.0, "memory": 2**30, "disk": 2**20}


def run(folder):
    """Runs in a subprocess, because Ray emits thread and socket warnings."""
    from jaxlab.research.experimentation.ray_executor import RayExecutor

    folder = Path(folder)
    for name, seconds in (("ends", "0"), ("is-ended", "600")):
        (folder / name).mkdir()
        command = [sys.executable, str(folder / "trainer.py"), seconds]
        spec = {
            "command": [*command, "--out", str(folder / name)],
            "cwd": str(folder),
            "config": {"steps": 3},
            "limits": LIMITS,
            "run_id": name,
            "spec_hash": "",
            "code_hash": "",
            "env": {},
        }
        (folder / name / "spec.json").write_text(json.dumps(spec))
    finishing, cancelled = folder / "ends", folder / "is-ended"
    ray = RayExecutor({"run_cpus": 0.1})
    assert not ray.running(finishing)
    ray.start(finishing)
    ray.start(cancelled)
    wait_until(lambda: (finishing / "result.json").exists())
    wait_until(lambda: (cancelled / "metrics.jsonl").exists())
    wait_until(lambda: not ray.running(finishing))
    # A second driver finds the run by name.
    assert RayExecutor({}).running(cancelled)
    RayExecutor({}).end(cancelled)
    wait_until(lambda: (cancelled / "result.json").exists())
    assert not ray.running(cancelled)


@pytest.mark.slow
@pytest.mark.requires("ray")
def test_second_driver_finds_and_cancels_a_run(tmp_path):
    (tmp_path / "trainer.py").write_text(TRAINER)
    process = subprocess.run(
        [sys.executable, "-c", f"from {__name__} import run; run({str(tmp_path)!r})"],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    assert process.returncode == 0, process.stdout
    results = [
        json.loads((tmp_path / name / "result.json").read_text())
        for name in ("ends", "is-ended")
    ]
    assert [r["status"] for r in results] == ["done", "cancelled"]
    assert results[0]["rows"] == 1
