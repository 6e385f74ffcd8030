"""Supervises the programs in `tests/health/support/programs`, which lack jaxlab."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time

import psutil
import pytest

from tests.support import ROOT
from tests.support.waiting import wait_until

PROGRAMS = ROOT / "tests/health/support/programs"
TIMEOUT_S = 150.0  # seconds; these waits take a few on an idle machine
MAXTEXT = "maxtext_like/train.py", str(PROGRAMS / "maxtext_like/base.yml")
ENDLESS = {
    "flax": (1, "flax_mnist.py", ".", "1000"),
    "maxtext": (2, *MAXTEXT, "run_name=a", "base_output_directory=.", "steps=99999"),
    "own": (2, "own_address.py", "0", "2", "99999"),
    "torch": (2, "torch_loader.py", ".", "9999"),
    "compile": (2, "long_compile.py", "2", "9999"),
    "chatty": (2, "chatty.py", "9999"),
}
RESUMABLE = {"flax", "maxtext", "torch"}
"""Programs that resume from their own checkpoints."""
SURVIVAL_OPTIONS = {"flax": ("--timeout", "60")}
STILL_SAVING = "600 s more; a second signal kills it"
EXPECTED = {
    signal.SIGKILL: "CRASH rank {rank}, SIGKILL",
    signal.SIGSTOP: "FROZEN rank {rank}, stopped by a signal",
}


class Job:
    def __init__(self, folder, count, script, *args, options=()):
        self.folder, self.count = folder, count
        command = [sys.executable, "-m", "jaxlab", "supervise", "--local", str(count)]
        # JAX catches SIGTERM even if the program has no handler.
        command += ["--health", "health", "--grace", "1", *options]
        command += ["--recovery.evict-after", "0", "--"]
        with open(folder / "log", "wb") as log:
            self.process = subprocess.Popen(
                [*command, sys.executable, PROGRAMS / script, *args],
                env=os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)},
                cwd=folder,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def output(self):
        return (self.folder / "log").read_text(errors="replace")

    def steps(self, min_generation=0):
        """Waits for some steps of every rank in generation `min_generation` or later.

        Returns:
            The generation and its first step.
        """

        def check():
            logs = self.folder.glob("health/logs/g*-r*.log")
            number = max((int(log.name[1:].split("-")[0]) for log in logs), default=-1)
            logs = self.folder.glob(f"health/logs/g{number}-r*.log")
            text = [path.read_text(errors="replace") for path in logs]
            steps = [re.findall(r"step:? (\d+)", entry) for entry in text]
            ready = number >= min_generation and all(len(entry) > 6 for entry in steps)
            return (number, int(steps[0][0])) if ready and steps else None

        return self.wait_for(check)

    def assert_continues(self):
        before = self.output().count("step")
        self.wait_for(lambda: self.output().count("step") > before + 3)
        assert "[restart]" not in self.output()

    def pid(self, rank, generation):
        def check():
            with contextlib.suppress(OSError, ValueError, LookupError):
                status = json.loads((self.folder / "health/status.json").read_text())
                row = status["ranks"][rank]
                return row["pid"] if status["generation"] == generation else None

        return self.wait_for(check)

    def stop(self):
        """Sends a second signal if the supervisor reports that it waits for a save."""
        self.process.terminate()

        def has_answered():
            return self.process.poll() is not None or STILL_SAVING in self.output()

        wait_until(has_answered, explain=lambda: self.output()[-3000:], interval=0.2)
        self.process.terminate()
        self.process.wait(60)

    def wait_for(self, check):
        return wait_until(
            check,
            running=[self.process],
            explain=lambda: self.output()[-3000:],
            interval=0.2,  # each check reads whole logs
        )


@pytest.fixture
def job(tmp_path):
    jobs = []

    def start(*args, **more):
        jobs.append(Job(tmp_path, *args, **more))
        return jobs[-1]

    yield start
    for started in jobs:
        started.stop()


def assert_survives(job, name, *faults):
    running = job(*ENDLESS[name], options=SURVIVAL_OPTIONS.get(name, ()))
    generation, _ = running.steps()
    for signum in faults:
        rank = running.count - 1
        os.kill(running.pid(rank, generation), signum)
        generation, after = running.steps(generation + 1)
        kind, evidence = EXPECTED[signum].format(rank=rank).split(", ")
        line = next(line for line in running.output().splitlines() if kind in line)
        assert evidence in line
        assert after > 0 if name in RESUMABLE else after == 0
    running.process.terminate()
    assert running.process.wait(TIMEOUT_S) == 130
    assert "[stopped]" in running.output()


@pytest.mark.slow
def test_killed_and_stopped_ranks_are_identified_and_the_job_restarts(job):
    assert_survives(job, "maxtext", signal.SIGKILL, signal.SIGSTOP)


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.requires("torch")
@pytest.mark.parametrize("name", [name for name in ENDLESS if name != "maxtext"])
def test_every_program_survives_consecutive_faults(job, name):
    """CI runs `test_killed_and_stopped_ranks_are_identified_and_the_job_restarts`."""
    assert_survives(job, name, signal.SIGKILL, signal.SIGSTOP)


QUOTAS = pytest.mark.skipif(
    not os.access("/sys/fs/cgroup/cpu", os.W_OK), reason="no quotas"
)


def assert_straggler_detected(job, name, options=(), healthy=0.0):
    from benchmarks.common.faults import throttle

    sizes = map(str, range(1, ENDLESS[name][0] + 1))
    running = job(*ENDLESS[name], options=("--sizes", *sizes, *options))
    generation, _ = running.steps()
    rank = running.count - 1
    time.sleep(healthy)
    with throttle(running.pid(rank, generation), 0.02):
        running.wait_for(lambda: f"NONCOMM_SLOW rank {rank}" in running.output())
        if rank:
            running.wait_for(lambda: "[restart] without local:1" in running.output())
            assert "of its usual progress" in running.output()
    if rank:
        running.steps(generation + 1)
    else:  # no other slot can replace it
        running.assert_continues()


@pytest.mark.slow
@QUOTAS
def test_throttled_rank_is_evicted(job):
    assert_straggler_detected(job, "maxtext", ("--detect.slow-unreported", "15"))


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.requires("torch")
@QUOTAS
@pytest.mark.parametrize("name", ENDLESS)
def test_throttled_rank_is_identified_in_every_program(job, name):
    """CI runs `test_throttled_rank_is_evicted`."""
    # Independent ranks reveal their speed only through their output, so the healthy
    # period must outweigh the silent start-up.
    is_independent = name in ("torch", "compile", "chatty")
    assert_straggler_detected(job, name, healthy=70.0 * is_independent)


@pytest.mark.slow
def test_stop_reports_endless_saves_and_a_second_signal_ends_them(job):
    running = job(1, "always_saving.py")
    pid = running.pid(0, running.steps()[0])
    running.process.terminate()
    running.wait_for(lambda: STILL_SAVING in running.output())
    running.process.terminate()
    assert running.process.wait(TIMEOUT_S) == 130
    assert running.output().count(STILL_SAVING) == 1
    wait_until(lambda: not psutil.pid_exists(pid))


@pytest.mark.slow
def test_fully_stopped_job_is_reported_and_awaited(job):
    running = job(1, "chatty.py", "9999")
    pid = running.pid(0, running.steps()[0])
    os.kill(pid, signal.SIGSTOP)
    running.wait_for(lambda: "stopped by a signal" in running.output())
    os.kill(pid, signal.SIGCONT)
    running.assert_continues()


@pytest.mark.campaign
@pytest.mark.slow
def test_silent_program_is_not_a_hang(job):
    """CI runs silent programs in `test_outcome_is_the_same_as_without_a_supervisor`."""
    running = job(2, "silent.py", "2")
    assert running.process.wait(TIMEOUT_S) == 0
    events = re.findall(r"\[(\w+)\]", running.output())
    assert events == ["start", "done"]


@pytest.mark.campaign
@pytest.mark.slow
def test_program_error_is_reported_and_ends_the_job(job):
    """CI runs `test_program_that_cannot_start_ends_the_job`."""
    running = job(2, "typo.py")
    assert running.process.wait(TIMEOUT_S) == 1
    assert "has no attribute 'numpyy'" in running.output()
    assert "3 restarts without" in running.output() and "[give_up]" in running.output()


@pytest.mark.slow
def test_hang_is_detected_without_instrumentation(job):
    options = ("--timeout", "40")
    running = job(2, "hangs_once.py", options=options)
    assert running.process.wait(TIMEOUT_S) == 0
    assert "NONCOMM_HANG rank 1" in running.output()
    assert "in load (" in running.output() and "hangs_once.py:" in running.output()
