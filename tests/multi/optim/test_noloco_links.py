"""Tests one outer exchange between processes in separate network namespaces.

It checks the bytes sent, agreement with the simulation and cleanup, but not timing.
"""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.multi.namespaces import interrupt
from tests.support.cases import campaign

GOSSIP = ("gossip", "gossip_bfloat16", "gossip_int8")


def command(*options):
    return [sys.executable, "-m", "benchmarks.noloco.links", *options]


@pytest.mark.campaign
@pytest.mark.slow
def test_exchange_matches_the_simulation_and_the_byte_count(links):
    """16 MiB of parameters: 4 MiB of int8.

    CI runs `test_two_processes_match_the_reference_resume_and_report_a_ruin`, and
    counts the bytes in `test_exchange_bytes_matches_the_hlo`.
    """
    # Three rounds, because on a busy machine TCP may retransmit a lot in one.
    shape = ("--processes", "4", "--rates", "1000", "--sizes", "16", "--rounds", "3")
    result = subprocess.run(
        command(*shape, "--slow-rate", "0"), capture_output=True, text=True, timeout=600
    )
    assert result.returncode == 0, result.stderr[-2000:]
    job = json.loads(result.stdout)["jobs"]["4"]
    errors = job["apart_from_simulation"]
    assert [errors[arm] for arm in GOSSIP] == [0, 0, 0]  # bit for bit
    assert errors["all_reduce"] < 1e-5  # a different summation order
    rows = {row["arm"]: row for row in job["links"]}
    for arm in (*GOSSIP, "all_reduce"):
        median, least, _ = rows[arm]["bytes_interface"]
        assert rows[arm]["bytes_computed"] <= least, arm
        assert median < 1.1 * rows[arm]["bytes_computed"], arm
    sent = {arm: rows[arm]["bytes_computed"] for arm in rows}
    assert sent["gossip"] == 2 * sent["gossip_bfloat16"] == 16 * 2**20
    assert 4 * 2**20 < sent["gossip_int8"] < 1.01 * 4 * 2**20
    assert sent["all_reduce"] == 24 * 2**20


@pytest.mark.slow
@pytest.mark.parametrize("number", [campaign(signal.SIGINT), signal.SIGTERM])
def test_interrupted_run_cleans_up(links, number):
    # The job is running once it logs "compiled", and would take minutes.
    shape = ("--processes", "2", "--slow-rate", "0", "--rates", "8", "--sizes", "1")
    interrupt(command(*shape), number, "compiled")


@pytest.mark.slow
def test_missing_iproute2_gives_a_one_line_error():
    result = subprocess.run(
        command("--processes", "2"),
        capture_output=True,
        text=True,
        timeout=600,
        env={**os.environ, "PATH": "/nonexistent"},
    )
    assert result.returncode != 0 and not result.stdout
    assert result.stderr.splitlines() == [
        "error: ip is not installed (package iproute2)"
    ]
