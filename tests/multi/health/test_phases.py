"""Supervises a real job that hangs, or is only slow, in each phase.

The timeouts are the defaults, so the jobs run side by side, and mostly wait.
"""

import contextlib
import sys

import pytest

from tests.health.support.jobs import IGNORE_LOAD, TIMEOUT_S, Job
from tests.support import ROOT
from tests.support.waiting import wait_until

PROGRAM = ROOT / "tests/health/support/programs/phases.py"
PHASES = "start-up", "compilation", "evaluation", "checkpoint"

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def start_jobs(folder, mode):
    with contextlib.ExitStack() as stack:
        jobs = {}
        for phase in PHASES:
            (folder / phase).mkdir()
            command = [sys.executable, str(PROGRAM), phase, mode]
            options = "--sizes", "2", *IGNORE_LOAD.split()
            job = Job(folder / phase, *options, processes=2, command=command)
            stack.callback(job.stop)
            # Jobs that start together would learn a long start-up.
            job.wait((job.folder / "entered").exists, phase)
            jobs[phase] = job
        yield jobs


def test_hang_is_located_and_ended_in_each_phase(tmp_path):
    with start_jobs(tmp_path, "hang") as jobs:
        for phase, job in jobs.items():
            assert job.process.wait(2 * TIMEOUT_S) == 0, job.events()
            warning = job.events("overdue")[0]
            assert (warning["phase"], warning["ranks"]) == (phase, [1])
            assert "usually" in warning["text"]
            _, restart = job.events("restart")
            assert "NONCOMM_HANG rank 1" in restart["text"]
            assert f"in {phase}; in wait_for_loader" in restart["text"]


def test_slow_phase_is_reported_but_not_ended(tmp_path):
    with start_jobs(tmp_path, "slow") as jobs:
        for phase, job in jobs.items():
            # By the second warning, a hang would long have been diagnosed.
            wait_until(lambda job=job: len(job.events("overdue")) >= 2, interval=1.0)
            (job.folder / "release").touch()
            assert job.process.wait(TIMEOUT_S) == 0, job.events()
            assert len(job.events("restart")) == 1  # after the kill
            assert not [
                x for x in job.events("diagnosis") if f"in {phase}" in x["text"]
            ]
