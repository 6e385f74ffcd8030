"""Tests that `benchmarks.training.h100_step` runs as documented, without a GPU."""

import json
import os
import subprocess
import sys

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.requires("jax_cuda13_plugin")
def test_compiles_although_no_platform_is_chosen():
    environment = dict(os.environ)
    environment.pop("JAX_PLATFORMS", None)
    command = [sys.executable, "-m", "benchmarks.training.h100_step"]
    result = subprocess.run(
        [*command, "--gpus", "8", "--options", "default"],
        capture_output=True,
        text=True,
        timeout=600,
        cwd=ROOT,
        env=environment,
    )
    assert result.returncode == 0, result.stderr
    (row,) = json.loads(result.stdout)["cases"]
    # The float32 weights and Adam's two moments, sharded over the eight GPUs.
    assert row["state_gib"] == pytest.approx(8.03e9 * 3 * 4 / 8 / 2**30, abs=0.1)
