"""Supervises a real job that hangs, or is only slow, in each phase.

The phases' timeouts are shorter than the defaults. The jobs mostly wait, so they run
together. `tests/health/supervisor/test_guarantee.py` simulates every phase and sign.
"""

import contextlib
import json
import sys

import pytest

from jaxlab.health.supervisor import history
from tests.health.support.jobs import IGNORE_LOAD, TIMEOUT_S, Job
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.waiting import wait_until

PROGRAM = ROOT / "tests/health/support/programs/phases.py"
PHASES = {"hang": ("compilation", "checkpoint"), "slow": ("evaluation",)}
MORE_PHASES = {
    "hang": ("start-up", "evaluation"),
    "slow": ("compilation", "checkpoint"),
}
"""Each slow phase shows another sign of progress."""
SHORTEN_TIMEOUTS = """
from jaxlab.health.supervisor import deadline, stall
deadline.MIN_WARNING_S /= 2
deadline.MIN_S /= 3
stall.TRANSFER_WINDOW_S /= 2
"""

pytestmark = pytest.mark.slow


def make_command(phase, mode):
    return [sys.executable, str(PROGRAM), phase, mode]


def start_job(stack, folder, command):
    options = "--sizes", "2", *IGNORE_LOAD.split()
    job = Job(folder, *options, processes=2, command=command, setup=SHORTEN_TIMEOUTS)
    stack.callback(job.stop)
    return job


@pytest.fixture(scope="module")
def lengths(tmp_path_factory):
    """The lengths of the phases, as the supervisor of a healthy job stores them."""
    command = make_command("none", "hang")
    with contextlib.ExitStack() as stack:
        job = start_job(stack, tmp_path_factory.mktemp("healthy"), command)
        assert job.process.wait(TIMEOUT_S) == 0, job.events()
    return history.load_longest(job.health, command)


@pytest.fixture(
    scope="module", params=[PHASES, campaign(MORE_PHASES)], ids=["usual", "more"]
)
def jobs(request, tmp_path_factory, lengths):
    """Yields the jobs by mode and phase, each with a rank that stays in that phase."""
    with contextlib.ExitStack() as stack:
        jobs = {mode: {} for mode in request.param}
        for mode, phases in request.param.items():
            for phase in phases:
                folder = tmp_path_factory.mktemp(f"{mode}-{phase}")
                command = make_command(phase, mode)
                stored = json.dumps(history.to_json(lengths, command))
                (folder / "health").mkdir()
                (folder / "health" / history.HISTORY_FILE).write_text(stored)
                job = start_job(stack, folder, command)
                stack.callback((folder / "release").touch)  # a stop waits for saves
                # Jobs that start together could be overdue in their start-up.
                job.wait((folder / "entered").exists, phase)
                jobs[mode][phase] = job
        yield jobs


def test_slow_phase_is_reported_but_not_ended(jobs):
    for phase, job in jobs["slow"].items():
        # By the second warning, a hang would long have been diagnosed.
        wait_until(lambda job=job: len(job.events("overdue")) >= 2, interval=1.0)
        (job.folder / "release").touch()
        assert job.process.wait(TIMEOUT_S) == 0, job.events()
        assert not job.events("restart")
        assert not [x for x in job.events("diagnosis") if f"in {phase}" in x["text"]]


def test_hang_is_located_and_ended_in_each_phase(jobs):
    for phase, job in jobs["hang"].items():
        assert job.process.wait(2 * TIMEOUT_S) == 0, job.events()
        warning = job.events("overdue")[0]
        assert (warning["phase"], warning["ranks"]) == (phase, [1])
        assert "at most" in warning["text"]
        [restart] = job.events("restart")
        assert "NONCOMM_HANG rank 1" in restart["text"]
        assert f"in {phase}; in wait_for_loader" in restart["text"]
