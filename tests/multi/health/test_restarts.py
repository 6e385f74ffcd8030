"""Tests when a program is restarted, and when it is not."""

import itertools
import os
import re
import signal
import sys

import pytest

from jaxlab.health.monitor_runtime.overview import decode_overview
from tests.health.support.jobs import (
    AT_ONCE,
    IDLE,
    IGNORE_LOAD,
    TIMEOUT_S,
    job,
    root_causes,
)

__all__ = ["job"]  # a fixture

FAILS_ONCE = """
import os, sys, threading, time
from pathlib import Path

if os.environ.get("JAX_PROCESS_ID") == "1" and not Path("failed").exists():
    threading.Thread(target=threading.Event().wait).start()  # keeps the process alive
    Path("failed").touch()
    raise ConnectionError("the bucket is busy")
while not Path("enough").exists():
    time.sleep(0.05)
"""
FAILS_AT_A_STEP = """
import os, sys, threading, time
import jax, numpy as np
from jax.experimental.multihost_utils import process_allgather
from jaxlab.health import monitor

jax.distributed.initialize()
with monitor() as health:
    for step in range(1, 100):
        if step == 10 and jax.process_index() == 1:
            sys.exit("error: a shard is damaged")
        with health.timed(step):
            process_allgather(np.ones(2))
"""
SLOW_UNTIL_RESTARTED = """
import time
from pathlib import Path
import jax
from jax.experimental.multihost_utils import sync_global_devices
from jaxlab.health import monitor

jax.distributed.initialize()
saved = Path("saved")
first = int(saved.read_text()) + 1 if saved.exists() else 1
with monitor("monitor", profile="never") as health:
    for step in range(first, 10**6 if first == 1 else first + 3):
        time.sleep(2.0 if jax.process_index() == 1 and step > 60 else 0.25)
        with health.timed(step):
            sync_global_devices("step")
        print(f"step {step}\\n", end="")
        if (is_stopping := health.should_save()) or step == 2:
            with health.pause("checkpoint"):
                saved.write_text(str(step))
        if is_stopping:
            break
"""
PLACES_BATCHES = """
import os, signal, sys, time
import jax, numpy as np
from jaxlab.health import start_monitor

if "JAXLAB_HEALTH_RESTART" in os.environ:
    sys.exit()
jax.distributed.initialize()
rows = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), "data"), jax.P("data"))
health = start_monitor()
train_step = health.wrap(jax.jit(lambda w, x: w + x.mean()))
fault = sys.argv[1] if jax.process_index() == 1 else ""
w = 0.0
try:
    for step in range(10**6):
        time.sleep(0.8 if fault == "slow" else 0.02)
        if fault == "hang" and step == 30:
            time.sleep(3600)
        if fault == "kill" and step == 30:
            os.kill(os.getpid(), signal.SIGKILL)
        x = jax.device_put(np.ones(jax.device_count(), "float32"), rows)
        w = jax.block_until_ready(train_step(w, x))
        with health.pause("checkpoint"):
            pass
except Exception:
    time.sleep(3)
    open("saved", "w").close()
    raise
"""
COMPILES = """
import os, signal, jax
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
jax.monitoring.register_event_listener(lambda event: print(event, flush=True))
jax.jit(lambda x: x + 1)(1.0)
if "JAXLAB_HEALTH_RESTART" not in os.environ:
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["slow", "hang"])
def test_rank_that_waits_in_device_put_is_not_blamed(fault, job):
    """The slow rank is so from the start, and the job saves in every step."""
    options = ["--recovery.evict-after", "0"] if fault == "slow" else AT_ONCE
    command = [sys.executable, "-c", PLACES_BATCHES, fault]
    supervised = job(*options, "--sizes", "2", processes=3, command=command)
    assert supervised.process.wait(TIMEOUT_S) == 0
    assert root_causes(supervised) == [(f"noncomm_{fault}", [1])]
    assert ("local:2" in supervised.events("start")[1]["text"]) == (fault == "slow")


@pytest.mark.slow
def test_exception_handler_saves_after_a_kill(job, tmp_path):
    command = [sys.executable, "-c", PLACES_BATCHES, "kill"]
    supervised = job(
        *IGNORE_LOAD.split(), "--grace", "120", processes=2, command=command
    )
    assert supervised.process.wait(TIMEOUT_S) == 0
    assert (tmp_path / "saved").exists()


@pytest.mark.slow
def test_restart_does_not_compile_again(job, monkeypatch):
    monkeypatch.delenv("JAX_COMPILATION_CACHE_DIR", raising=False)
    supervised = job(processes=1, command=[sys.executable, "-c", COMPILES])
    assert supervised.process.wait(TIMEOUT_S) == 0
    logs = [(supervised.health / f"logs/g{i}-r0.log").read_text() for i in (0, 1)]
    assert ["cache_hits" in log for log in logs] == [False, True]


@pytest.mark.slow
def test_slow_job_saves_before_its_restart(job):
    command = [sys.executable, "-c", SLOW_UNTIL_RESTARTED]
    supervised = job("--grace", "60", "--sizes", "1", "2", processes=2, command=command)
    assert supervised.process.wait(TIMEOUT_S) == 0
    assert root_causes(supervised) == [("noncomm_slow", [1])]
    logs = [(supervised.health / f"logs/g{i}-r0.log").read_text() for i in (0, 1)]
    steps = [*map(int, re.findall(r"^step (\d+)", "".join(logs), re.MULTILINE))]
    assert steps == [*range(1, len(steps) + 1)]
    assert "warning: rank 1 has been" not in logs[0]  # the supervisor has warned
    overview = decode_overview(
        (supervised.folder / "monitor/overview.npz").read_bytes()
    )
    ((_, downtime),) = overview.restarts
    assert downtime > 0 and overview.count == len(steps) - 2
    assert overview.notes[-1].message.startswith("restart 1 resumed at step ")


@pytest.mark.slow
def test_job_recovers_from_an_exception_and_sigstop(job, tmp_path):
    command = [sys.executable, "-c", FAILS_ONCE]
    supervised = job(*AT_ONCE, processes=2, command=command)
    os.kill(supervised.pids(1)[1], signal.SIGSTOP)
    assert len(supervised.pids(2)) == 2
    (tmp_path / "enough").touch()
    assert supervised.process.wait(TIMEOUT_S) == 0
    assert root_causes(supervised) == [("crash", [1]), ("frozen", [1])]
    text = supervised.events("diagnosis")[0]["text"]
    assert "exit code 1: ConnectionError: the bucket is busy" in text


@pytest.mark.slow
def test_error_that_repeats_at_the_same_step_ends_the_job(job):
    command = [sys.executable, "-c", FAILS_AT_A_STEP]
    supervised = job("--recovery.without-progress", "1", processes=2, command=command)
    assert supervised.process.wait(TIMEOUT_S) == 1
    assert root_causes(supervised) == [("crash", [1])] * 2
    (end,) = supervised.events("give_up")
    assert "always fails at step 9" in end["text"]
    assert "a shard is damaged" in end["text"]


@pytest.mark.slow
def test_stalled_rank_is_reported_then_evicted_then_readmitted(job):
    options = ["--recovery.evict-after", "3", "--recovery.readmit-after", "1"]
    options += ["--recovery.crashes", "1"]
    supervised = job(*options, "--sizes", "1", "4", processes=4, command=IDLE)
    os.kill(supervised.pids(0)[1], signal.SIGSTOP)
    assert len(supervised.pids(1)) == 1 and len(supervised.pids(2)) == 4
    events = [event["event"] for event in supervised.events()]
    assert supervised.events("test")[-1]["passed"]
    events = [name for name, _ in itertools.groupby(events)]
    assert events == "start diagnosis restart start test stop grow start".split()
    warning, cause = supervised.events("diagnosis")
    assert warning["ranks"] == cause["ranks"] == [1] and not warning["lines"]
