"""The H100 model agrees with published measurements, and states its error."""

import json
import subprocess
import sys

import pytest

from benchmarks.overlap import calibrate
from jaxlab.overlap.analysis.calibration import H100 as RATES
from jaxlab.overlap.analysis.cost_model import H100
from tests.overlap.support.traffic import MATMUL, analyze
from tests.rl.support.other_python import install_python
from tests.support import ROOT

RING = "source_target_pairs={{0,1},{1,2}}"
GROUP = "replica_groups=[1,8]<=[8]"
PEER = 'backend_config={"collectives_mode":"COLLECTIVES_PEER_MEMORY"}'


@pytest.mark.parametrize(
    ("kind", "attributes", "kib", "measured_us"),
    [  # from XLA's table, but for the copy engine's 370 GB/s
        ("collective-permute", RING, 16, 13),
        ("collective-permute", RING, 2**14, 238),
        ("collective-permute", RING, 2**17, 929),
        ("collective-permute", RING, 2**20, 3706),
        ("collective-permute", f"{RING}, {PEER}", 2**18, 725),
        ("all-gather", GROUP, 2**14, 390),
        ("reduce-scatter", GROUP, 2**17, 412),
        ("reduce-scatter", "replica_groups=[4,2]<=[8]", 2**17, 406),
        ("all-reduce", GROUP, 2**17, 670),
        ("all-to-all", GROUP, 2**17, 413),
    ],
)
def test_rate_depends_on_kind_size_and_transport(kind, attributes, kib, measured_us):
    report = analyze(
        f"  %y = bf16[{kib},512] parameter(1)\n",
        f"  %c = bf16[8] {kind}(%y), {attributes}\n",
        hardware=H100,
    )
    assert report.seconds == pytest.approx(measured_us * 1e-6, rel=0.1)
    assert f"model error {RATES.error:.0%}" in str(report)


def test_hidden_transfer_slows_the_matmuls():
    start = f"  %s = bf16[8] collective-permute-start(%x), {RING}\n"
    done = "  %d = bf16[8] collective-permute-done(%s)\n"
    programs = (start, done), (start, MATMUL, done), (start, done, MATMUL)
    alone, together, serial = (
        analyze(*x, hardware=H100).seconds or 0 for x in programs
    )
    assert alone < together < serial


def test_stated_error_is_that_on_held_out_timings():
    error = calibrate.compare(calibrate.list_held_out())["mean_error"]
    assert round(error, 2) == RATES.error <= 0.15


@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
def test_constants_are_the_fits_to_xlas_tables():
    """The fits are to the tables of jax 0.10.2; later releases have only some."""
    requirements = "jax[cuda13-local]==0.10.2", "chex", "lazy-loader", "rich", "tyro"
    python = install_python(*requirements, name=sys.executable)
    command = [python, "-m", "benchmarks.overlap.calibrate"]
    fits = json.loads(subprocess.check_output(command, cwd=ROOT))["fits"]
    lines = {f"{kind} on {n}": line for kind, n, line in RATES.collectives}
    lines["small permute"], lines["large permute"] = RATES.default.lines
    for name, line in (lines | {"matmul": RATES.matmul}).items():
        expected = line.latency * 1e6, line.efficiency
        assert tuple(fits[name].values()) == pytest.approx(expected, rel=0.03), name
