"""`jaxlab doctor` on three simulated hosts."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest

from benchmarks.common.hosts import full_mesh
from benchmarks.common.namespaces import address
from tests.support import ROOT, runs

pytestmark = pytest.mark.slow


def run_doctor(hosts, *flags):
    """Starts it on each host; returns their exit codes, stdouts and stderrs."""
    environment = os.environ | {
        "JAX_PLATFORMS": "cpu",
        "XLA_FLAGS": runs.xla_flags(1),
        "JAX_COORDINATOR_ADDRESS": f"{address(0)}:7700",
        "JAX_NUM_PROCESSES": str(len(hosts.names)),
    }
    # The hosts share CPUs, so their matmul rates mean nothing.
    command = [sys.executable, "-m", "jaxlab", "doctor", "--min-rate", "0", *flags]
    processes = [
        subprocess.Popen(
            ["ip", "netns", "exec", name, *command],
            cwd=ROOT,
            env=environment | {"JAX_PROCESS_ID": str(rank)},
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        for rank, name in enumerate(hosts.names)
    ]
    try:
        return zip(*[runs.finish(process) for process in processes], strict=True)
    finally:
        for process in processes:
            process.kill()


def test_names_a_slow_link(links):
    # All links are limited, so that the load of this machine matters little.
    with full_mesh(3, mbit=40) as hosts:
        hosts.slow((1, 2), 4)
        codes, outputs, errors = run_doctor(hosts, "--json")
    assert codes == (1, 1, 1) and outputs[1:] == ("", ""), errors
    report = json.loads(outputs[0])
    outliers = [(x["kind"], x["ranks"]) for x in report["outliers"]]
    assert outliers == [("slow_link", [1, 2])], report
    assert np.nanargmax(np.array(report["delay_seconds"], float)) == 1 * 3 + 2
    assert [device["rank"] for device in report["devices"]] == [0, 1, 2]
    assert "error: 1 outlier(s); the first: the link from rank 1" in errors[0]


def test_names_a_dead_link(links):
    with full_mesh(3) as hosts:
        hosts.cut((1, 2))
        codes, outputs, errors = run_doctor(hosts, "--json")
    assert codes == (1, 1, 1), errors
    report = json.loads(outputs[0])
    outliers = [(x["kind"], x["ranks"]) for x in report["outliers"]]
    assert outliers == [("dead_link", [1, 2]), ("dead_link", [2, 1])]
    assert report["order"] is None


def test_ends_with_a_reason_if_the_coordinator_is_unreachable(links):
    with full_mesh(2) as hosts:
        hosts.cut((0, 1))
        codes, _, errors = run_doctor(hosts, "--timeout", "5")
    assert codes == (1, 1)
    assert all("cannot reach process 0" in text for text in errors), errors
