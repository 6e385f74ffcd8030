"""Runs a job whose processes are started by hand."""

import os
import socket
import subprocess
import sys

from tests.support import ROOT, forked

FOUR_RANKS = (ROOT / "tests/health/support/programs/four_ranks.py").read_text()


def run_ranks(program, count, folder):
    """Runs a job that must succeed; returns each rank's stdout and stderr."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    env = os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)}
    options = dict(env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    command = [sys.executable, "-c", program, address]
    ranks = [
        forked.Popen([*command, str(rank), str(folder)], **options)
        for rank in range(count)
    ]
    try:
        outputs = [process.communicate(timeout=300) for process in ranks]
    finally:
        for process in ranks:
            process.kill()
    assert [process.returncode for process in ranks] == [0] * count, outputs
    return outputs
