"""Tests that work beside the steps, such as precompilation, names no straggler."""

import math
from typing import Any

import pytest

from benchmarks.health.support.simulated import Cluster, Fault, Program, supervise
from jaxlab.health.messages import Pauses


class BusyCluster(Cluster):
    """A cluster whose ranks do background work until a given time."""

    busy_until = math.inf

    def advance(self) -> dict[str, dict[str, Any]]:
        pauses = Pauses(name="", launches=0, lengths={}, has_saved=False)
        pauses["is_busy"] = self.now < self.busy_until
        return {host: x | {"pauses": pauses} for host, x in super().advance().items()}


def run_job(fault: Fault, busy_until: float) -> BusyCluster:
    job = BusyCluster(Program(steps=200), [fault])
    job.busy_until = busy_until
    supervise(job)
    return job


@pytest.mark.slow
@pytest.mark.parametrize(("busy_until", "is_named"), [(0.0, True), (60.0, False)])
def test_rank_that_is_slow_by_background_work_is_not_named(busy_until, is_named):
    job = run_job(Fault("slow", 1, 0.5, until=55.0), busy_until)
    assert bool(job.select("diagnosis")) == is_named


def test_rank_that_stays_slow_is_named_afterwards():
    job = run_job(Fault("slow", 1, 0.5), busy_until=60.0)
    diagnosis = job.select("diagnosis")[0]
    assert diagnosis["kind"] == "noncomm_slow" and 60.0 < diagnosis["time"] < 80.0


@pytest.mark.slow
def test_hang_is_found_as_soon_during_background_work():
    times = [
        run_job(Fault("hang", 30), busy_until).select("diagnosis")[0]["time"]
        for busy_until in (0.0, math.inf)
    ]
    assert times[0] == times[1]
