"""Runs jobs under the supervisor and reads their events."""

import contextlib
import json
import os
import signal
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.runs import read_rows
from tests.support.waiting import PATIENCE_S, wait_until

WORKER = ROOT / "tests/multi/health/worker.py"
TIMEOUT_S = 300.0  # seconds; these waits take one or two on an idle machine
IGNORE_LOAD = "--recovery.gain 1 --recovery.settle 4 --recovery.mtbf inf"
"""Detects with the default thresholds, but only warns of what a busy machine causes.

Nor does the machine's speed decide whether there is a snapshot to resume from.
"""
AT_ONCE = ("--recovery.evict-after", "0", *IGNORE_LOAD.split())
IDLE = ["sleep", "3600"]
"""A worker for the tests in which only its process matters."""


def environment(**more):
    """Returns the environment of a supervised job."""
    return os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)} | more


class Job:
    """A supervised job in a folder."""

    def __init__(
        self, folder, *options, steps=10**6, processes=3, command=None, setup=""
    ):
        """`setup` is Python code that the supervisor runs first."""
        self.folder, self.health = folder, folder / "health"
        worker = command or [sys.executable, str(WORKER), str(folder), str(steps)]
        script = [sys.executable, "-m", "jaxlab", "supervise"]
        if setup:
            main = "import runpy; runpy.run_module('jaxlab', run_name='__main__')"
            script[1:3] = "-c", f"{setup}\n{main}"
        # JAX catches SIGTERM, so these workers do not exit on it.
        flags = ["--health", str(self.health), "--grace", "1"]
        if "--hosts" not in options:
            flags += ["--local", str(processes)]
        self.command = [*script, *flags, *options, "--", *worker]
        self.start()

    def start(self):
        self.process = subprocess.Popen(
            self.command,
            env=environment(),
            cwd=self.folder,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )

    def events(self, kind=None):
        with contextlib.suppress(FileNotFoundError):
            rows = read_rows(self.health / "events.jsonl")
            return [r for r in rows if kind is None or r["event"] == kind]
        return []

    def status(self):
        return json.loads((self.health / "status.json").read_text())

    def wait(self, done, description):
        def check():
            # The job may not have written the file, row or field yet.
            with contextlib.suppress(FileNotFoundError, IndexError, KeyError):
                return done()

        wait_until(
            check, explain=lambda: f"no {description}: {self.events()}", interval=0.05
        )

    def steps(self, generation):
        """Waits until a generation has done some steps; returns its workers' pids."""

        def stepping():
            status = self.status()
            same = status["generation"] == generation
            return same and all(row["step"] > 5 for row in status["ranks"])

        self.wait(stepping, f"steps of generation {generation}")
        return [row["pid"] for row in self.status()["ranks"]]

    def pids(self, generation):
        """Waits until a generation has been launched; returns its workers' pids."""

        def launched():
            status = self.status()
            same = status["generation"] == generation
            return same and all(row["pid"] for row in status["ranks"])

        self.wait(launched, f"processes of generation {generation}")
        return [row["pid"] for row in self.status()["ranks"]]

    def stop(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(PATIENCE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)


@pytest.fixture
def job(tmp_path):
    jobs = []

    def make(*options, **more):
        jobs.append(Job(tmp_path, *options, **more))
        return jobs[-1]

    yield make
    for supervised in jobs:
        supervised.stop()


def root_causes(supervised):
    """Returns the kind and ranks of each diagnosis that is more than a warning."""
    events = supervised.events("diagnosis")
    return [(event["kind"], event["ranks"]) for event in events if event["lines"]]
