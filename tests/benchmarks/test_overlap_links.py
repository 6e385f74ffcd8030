"""The benchmark on limited links compares the ring with XLA's fastest program."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from benchmarks.overlap import links


def test_only_the_fastest_baseline_is_timed_to_the_end():
    workers = mock.Mock(links.Workers, time={"off": 3.0, "plain": 2.0, "ring": 1.0}.get)
    times, best = links.time_rounds(workers, ["off", "plain"], ["ring"], 5)
    assert best == "plain"
    assert times == {"off": [3.0] * 3, "plain": [2.0] * 5, "ring": [1.0] * 5}


def test_each_moment_of_a_profile_counts_once():
    spans = {
        "transfers": [[2, 6]],
        "matmuls": [[0, 3], [5, 8]],
        "copies": [[7, 9], [12, 13]],
    }
    summary = links.summarize_profile(spans)
    assert summary["in_transfers_ms"] == 4
    assert summary["link_idle_ms"] == {"matmuls": 4, "copies": 2, "nothing": 3}


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() > 0 or not shutil.which("tc"), reason="needs root, tc")
def test_two_processes_send_one_block_and_compute_the_same():
    """CI counts the permutes in `test_rings_use_only_permutes_in_both_passes`."""
    flags = "--cases gather --processes 2 --rounds 1 --factors".split()
    output = subprocess.check_output(
        [sys.executable, "-m", links.__name__, *flags],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"XLA_FLAGS": "", "JAX_NUM_CPU_DEVICES": "1"},
    )
    case = json.loads(output)["cases"]["gather"]
    assert case["error"] < 1e-5 and case["sent_bytes"] == pytest.approx(2**21, rel=0.1)
    assert len(case["profiles"]["overlap"]["matmuls"]) == 2
