"""The H100 model agrees with published measurements, and states its error."""

import json
import subprocess
import sys

import pytest

from benchmarks.overlap import calibrate
from benchmarks.overlap.support.calibration import H100 as RATES
from benchmarks.overlap.support.cost_model import H100, V5E
from benchmarks.overlap.support.timeline import predict_time
from tests.overlap.support.traffic import MATMUL, make_module
from tests.rl.support.other_python import install_python
from tests.support import ROOT

RING = "source_target_pairs={{0,1},{1,2}}"
GROUP = "replica_groups=[1,8]<=[8]"
PEER = 'backend_config={"collectives_mode":"COLLECTIVES_PEER_MEMORY"}'


def predict(*lines, hardware=V5E):
    return predict_time(make_module(*lines), hardware)


def test_exposed_transfer_time():
    """2 MiB at 50 GB/s take 42.9 us including latency; the matmul takes 50 us."""
    start = (
        "  %s = (bf16[1024,1024], bf16[1024,1024]) collective-permute-start(%x), "
        "source_target_pairs={{0,1},{1,2}}\n"
    )
    done = "  %d = bf16[1024,1024] collective-permute-done(%s)\n"
    wire, matmul = 2**21 / 50e9 + 1e-6, 75000 / 1.5e9
    hidden, exposed = predict(start, MATMUL, done), predict(start, done, MATMUL)
    assert hidden.exposed_seconds == 0
    assert hidden.seconds == pytest.approx(matmul)
    assert exposed.exposed_seconds == pytest.approx(wire)
    assert exposed.seconds == pytest.approx(wire + matmul)
    # Transfers in the same direction share a link; opposite ones do not.
    second = (
        start.replace("%s ", "%s2 "),
        done.replace("%d", "%d2").replace("%s", "%s2"),
    )
    queued = predict(start, second[0], MATMUL, done, second[1])
    assert queued.exposed_seconds == pytest.approx(2 * wire - matmul)
    back = second[0].replace("{{0,1},{1,2}}", "{{1,0},{2,1}}")
    assert predict(start, back, MATMUL, done, second[1]).exposed_seconds == 0
    # The GPU compiler gives no cycle estimates: 2 x 1024^3 FLOPs, plus a launch.
    on_gpu = predict(MATMUL, hardware=H100).seconds
    assert on_gpu == pytest.approx(2 * 1024**3 / 252e12, rel=0.05)  # as XLA measured


def test_loop_takes_as_long_as_all_its_iterations():
    loop = """
  %t = (s32[], bf16[1024,1024], s32[]) tuple(%one, %x, %three)
  %w = (s32[], bf16[1024,1024], s32[]) while(%t), condition=%below, body=%round
"""
    once = predict(f"  %c = bf16[1024,1024] all-reduce(%x), {GROUP}\n")
    assert predict(loop) == pytest.approx([2 * seconds for seconds in once])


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
    report = predict(
        f"  %y = bf16[{kib},512] parameter(1)\n",
        f"  %c = bf16[8] {kind}(%y), {attributes}\n",
        hardware=H100,
    )
    assert report.seconds == pytest.approx(measured_us * 1e-6, rel=0.1)


def test_hidden_transfer_slows_the_matmuls():
    start = f"  %s = bf16[8] collective-permute-start(%x), {RING}\n"
    done = "  %d = bf16[8] collective-permute-done(%s)\n"
    programs = (start, done), (start, MATMUL, done), (start, done, MATMUL)
    alone, together, serial = (predict(*x, hardware=H100).seconds for x in programs)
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
