"""Tests `monitor()` in jobs whose processes were started by hand."""

import json

import numpy as np
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from jaxlab.health.detectors.step_times.step_log import read_times
from tests.health.support.ranks import run_ranks

PROGRAM = """
import json, signal, sys, time
import jax
from benchmarks.health.attribution import build_step
from jaxlab.health import monitor

address, rank, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
jax.config.update("jax_num_cpu_devices", 1)
deadline = time.monotonic() + 120

def train(health, cause):
    step_fn, done = health.wrap(step), False
    while not done:
        with health.section("input"):
            time.sleep(0.2 * (cause == "input" and rank == 1))
        found = [x.ranks for x in health.findings if x.cause == cause and x.ranks]
        seconds = 0.2 * (cause == "device" and rank == 0)
        done = float(step_fn(seconds, bool(found) or time.monotonic() > deadline))
    return found

with monitor(folder) as health:
    jax.distributed.initialize(address, 2, rank)
    step = build_step()
    results = [train(health, "input")]
    if rank == 0:  # the other rank has left its monitor
        for number in range(1000, 1003):
            with health.timed(number):
                pass
with monitor(profile="start") as health:
    results.append(train(health, "device"))
    results.append(0)
    while not health.should_save():
        results[-1] += 1
        float(step(0.01, False))
        if rank == 1 and results[-1] == 3:
            signal.raise_signal(signal.SIGTERM)
    jax.distributed.shutdown()
print(json.dumps(results))
"""
LATE_RANK = """
import pathlib, sys, time
import jax
from jaxlab.health import monitor

address, rank, folder = sys.argv[1], int(sys.argv[2]), pathlib.Path(sys.argv[3])
with monitor():
    (folder / str(rank)).touch()
    while rank == 2 and len(list(folder.iterdir())) < 3:
        time.sleep(0.05)
    time.sleep(4 * (rank == 2))  # the others report while they wait for this one
    jax.distributed.initialize(address, 3, rank)
"""
HANGING_RANK = """
import sys, time
import jax
from benchmarks.health.attribution import build_step
from jaxlab.health import monitor
from jaxlab.health.monitor_runtime import reporter, watchdog

address, rank = sys.argv[1], int(sys.argv[2])
jax.config.update("jax_num_cpu_devices", 1)
jax.distributed.initialize(address, 3, rank)
step = build_step()
float(step(0.0, False))
watchdog.HANG_S, watchdog.CULPRIT_FIRST_S, watchdog.CLAIM_TIMEOUT_S = 4.0, 3.0, 60.0
client = watchdog.get_job()[0]

def claim_and_tell(*arguments):
    is_first = watchdog.claim_hang(*arguments)
    client.key_value_set(f"decided/{rank}", "yes", True)
    return is_first

def load():
    for other in range(3):
        client.blocking_key_value_get(f"decided/{other}", 200_000)

reporter.claim_hang = claim_and_tell
with monitor() as health:
    step_fn = health.wrap(step)
    for number in range(6):
        if rank == 1 and number == 4:
            load()
        float(step_fn(0.0, False))
"""
NO_PREEMPTION_SERVICE = """
import signal, sys
import jax
from jaxlab.health import monitor

address, rank = sys.argv[1], int(sys.argv[2])
jax.config.update("jax_enable_preemption_service", False)
jax.distributed.initialize(address, 2, rank)
jax.devices()
steps = 0
with monitor() as health:
    while not health.should_save():
        steps += 1
        if rank == 1 and steps == 3:
            signal.raise_signal(signal.SIGTERM)
print(steps)
"""
MEETS_IN_THE_LOADER = """
import itertools, sys, time
import jax, numpy as np
from jax.experimental.multihost_utils import process_allgather
from jaxlab.health import monitor

address, rank = sys.argv[1], int(sys.argv[2])
jax.distributed.initialize(address, 2, rank)

def load():
    for number in itertools.count():
        time.sleep(0.4 * rank)
        found = [x.ranks for x in health.findings if x.ranks and x.cause == "input"]
        if process_allgather(np.array(bool(found) or number > 200)).any():
            return print(found)
        yield 1.0

with monitor() as health:
    step = health.wrap(jax.jit(lambda x: x + 1))
    for batch in health.iterate(load()):
        float(step(batch))
"""


@pytest.mark.slow
def test_ranks_agree_on_sigterm_without_the_preemption_service(tmp_path):
    outputs = run_ranks(NO_PREEMPTION_SERVICE, 2, tmp_path)
    assert [out.splitlines()[-1] for out, _ in outputs] == ["3", "3"]


@pytest.mark.slow
def test_wait_in_a_host_collective_is_not_the_waiting_ranks_own(tmp_path):
    (out, errors), _ = run_ranks(MEETS_IN_THE_LOADER, 2, tmp_path)
    assert out.splitlines()[-1] == "[(1,)]", errors


@pytest.mark.slow
def test_hang_is_logged_only_by_the_rank_that_the_others_wait_for(tmp_path):
    logs = [errors for _, errors in run_ranks(HANGING_RANK, 3, tmp_path)]
    assert [x.count("has made no progress") for x in logs] == [0, 1, 0], logs
    assert "it waits in load " in logs[1]


@pytest.mark.slow
def test_monitor_leaves_a_connecting_client_alone(tmp_path):
    outputs = run_ranks(LATE_RANK, 3, tmp_path)
    assert not any("warning: " in errors for _, errors in outputs)


@pytest.mark.slow
def test_rank_0_names_the_rank_and_cause(tmp_path):
    (out, first), (other, second) = run_ranks(PROGRAM, 2, tmp_path)
    *named, saved_at = json.loads(out.splitlines()[-1])
    assert named == [[[1]], [[0]]], first
    assert saved_at == json.loads(other.splitlines()[-1])[-1] >= 3
    assert first.count("rank 1 has waited") == 1 and "warning: " not in second
    assert "monitor cannot" not in first
    times = read_times(tmp_path)
    assert times.steps[-1] == 1002 and np.isnan(times.own[-1]).tolist() == [False, True]
    peers = np.nansum(times.causes["peers"], axis=0)
    assert peers[0] > peers[1]
    tags = EventAccumulator(str(tmp_path)).Reload().Tags()["scalars"]
    assert {"monitor/input/rank_1", "monitor/peers/rank_0"} < set(tags)
