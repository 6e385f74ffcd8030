"""A crashed xdist worker neither ends the other tests nor hangs the run."""

import subprocess
import sys

import pytest

from tests.support import ROOT

FILES = {
    "a": "def test_1(): pass\ndef test_2(): pass",
    "b": "def test_1(): pass",
    "c": "def test_1(): pass",
    "dies": """
import os, pathlib
def test_once():
    here = pathlib.Path(__file__).with_name("died")
    if not here.exists():
        here.touch()
        os._exit(1)
def test_after(): pass
""",
    "e": "def test_1(): pass",
    "f": "def test_1(): pass",
}


@pytest.mark.slow
def test_all_tests_run_after_a_worker_crash(tmp_path):
    for name, text in FILES.items():
        (tmp_path / f"test_{name}.py").write_text(text)
    (tmp_path / "pytest.ini").touch()
    command = "-m pytest -p tests.support.schedule -n 1 --dist=loadfile"
    command += " --max-worker-restart=2"
    # In its default folder, pytest would spend minutes deleting earlier runs' files.
    folders = "--basetemp", tmp_path / "temp", "--rootdir", tmp_path, tmp_path
    done = subprocess.run(
        [sys.executable, *command.split(), *folders],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 1
    assert "1 failed, 8 passed" in done.stdout
