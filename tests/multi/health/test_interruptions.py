"""Tests jobs that are suspended, lose their file server, or are stopped in a save."""

import os
import signal
import sys
import time

import psutil
import pytest

from jaxlab.health.supervisor.membership import HOST_TIMEOUT_S
from tests.health.support.jobs import TIMEOUT_S, job
from tests.support.cases import campaign
from tests.support.waiting import wait_until

__all__ = ["job"]  # a fixture

pytestmark = pytest.mark.slow

PRINTS_MUCH = """
import pathlib, time
print("x" * 10**6)
pathlib.Path("printed").touch()
while not pathlib.Path("enough").exists():
    time.sleep(0.05)
"""
SAVES_WITH_ORBAX = """
import contextlib, os, pathlib, signal, sys, threading, time

if "JAXLAB_HEALTH_RESTART" in os.environ:
    sys.exit()
if os.environ.get("JAX_PROCESS_ID") == "1":
    time.sleep(3600)
import numpy as np
import orbax.checkpoint as ocp
from jaxlab.health import start_monitor

class SlowStorage(ocp.StandardCheckpointHandler):
    async def async_save(self, directory, *args, **kwargs):
        self.directory = directory
        return [*await super().async_save(directory, *args, **kwargs), self]

    def result(self, timeout=None):  # runs in orbax's background thread
        with open(self.directory / "more", "wb", buffering=0) as file:
            for part in range(50):
                file.write(bytes(2**17))
                time.sleep(0.1)
                if part == 10:
                    pathlib.Path("saving").touch()

@ocp.args.register_with_handler(SlowStorage, for_save=True)
class Save(ocp.args.StandardSave): ...

@ocp.args.register_with_handler(SlowStorage, for_restore=True)
class Restore(ocp.args.StandardRestore): ...

health = start_monitor() if sys.argv[1] in ("both", "agent") else None

def stop(*_):
    with health.pause("checkpoint") if health else contextlib.nullcontext():
        saver.wait_until_finished()
    sys.exit()

signal.signal(signal.SIGTERM, stop)
saver = ocp.AsyncCheckpointer(SlowStorage())
saver.save(os.path.abspath("checkpoint"), args=Save({"w": np.arange(9)}))
if sys.argv[1] == "peer":
    stop()
while sys.argv[1] != "error" or not os.path.exists("saving"):
    time.sleep(0.05)
# orbax cannot commit once Python has shut its executors down.
threading._register_atexit(saver.wait_until_finished)
raise ValueError("a corrupt batch")
"""


@pytest.mark.parametrize("event", ["both", "peer", *map(campaign, ["agent", "error"])])
def test_asynchronous_save_is_completed(event, job, tmp_path):
    """The save is declared on a stop, and has only the grace period after a crash."""
    options = ["--grace", "120"] if event in ("peer", "error") else []
    command = [sys.executable, "-c", SAVES_WITH_ORBAX, event]
    supervised = job(*options, processes=2 if event == "peer" else 1, command=command)
    pids = supervised.pids(0)
    wait_until((tmp_path / "saving").exists, running=[supervised.process])
    if event in ("agent", "both"):
        os.kill(psutil.Process(pids[0]).ppid(), signal.SIGTERM)
    if event == "both":
        supervised.process.terminate()
    if event == "peer":
        os.kill(pids[1], signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(pids[0]))
    assert [path.name for path in tmp_path.glob("checkpoint*")] == ["checkpoint"]
    if event != "agent":
        assert supervised.process.wait(TIMEOUT_S) in (0, 130)


def test_job_outlasts_a_stalled_log_file_and_a_suspension(job, tmp_path):
    log = tmp_path / "health/logs/g0-r0.log"
    log.parent.mkdir(parents=True)
    os.mkfifo(log)  # opening it blocks until it has a reader
    command = [sys.executable, "-c", PRINTS_MUCH]
    supervised = job("--patience", "5", processes=1, command=command)
    wait_until((tmp_path / "printed").exists, running=[supervised.process])
    supervisor = psutil.Process(supervised.process.pid)
    rank = psutil.Process(supervised.pids(0)[0])
    processes = supervisor, psutil.Process(rank.ppid()), rank
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    time.sleep(HOST_TIMEOUT_S + 1)
    for process in processes:
        process.send_signal(signal.SIGCONT)
        time.sleep(0.2)
    with open(log) as file:
        assert file.readline() == "x" * 10**6 + "\n"
    (tmp_path / "enough").touch()
    assert supervised.process.wait(TIMEOUT_S) == 0
    assert [event["event"] for event in supervised.events()] == ["start", "done"]
