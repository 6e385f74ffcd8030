"""Runs the island benchmarks in network namespaces, with faults and slow links."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.runs import ROOT


def run_benchmark(name, *arguments):
    command = [sys.executable, "-m", f"benchmarks.islands.{name}", *arguments]
    process = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.mark.campaign
@pytest.mark.slow
def test_islands_learn_despite_joins_kills_freezes_and_partitions(links):
    """CI simulates these faults, in `test_group_is_whole_again_after_random_faults`.

    It kills real islands in `test_streaming.py` and `test_islands.py`.
    """
    options = "--islands 2 --steps 100 --faults 4 --every 5 --seeds 0 --no-undisturbed"
    report = run_benchmark("chaos", *options.split())
    assert report["faults"] == dict(add=1, kill=1, freeze=1, cut=1)
    losses = report["chaos"][0]["loss"]
    assert len(losses) >= 2 and max(losses) < 3.5  # from 5.8


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/dev/net/tun"), reason="needs a TUN device")
def test_streaming_islands_learn_on_delayed_links_beside_diloco(links):
    """CI simulates this, in `test_islands_use_their_links_and_bypass_a_slow_one`."""
    options = "--steps 80 --seeds 0 --cases".split()
    streaming, diloco = run_benchmark("streaming", *options, "one slow link")["rows"]
    (run,) = streaming["runs"]
    assert run["same_loss"] and run["first_island"]["island/rounds"] > 0
    assert max(streaming["loss"], diloco["loss"]) < 4.0  # from 5.6
