"""Tests re-executing a script with tuned malloc settings."""

import json
import os
import subprocess
import sys

import pytest

from jaxlab.system import allocator

PROGRAM = """
import json, os, sys
with open(sys.argv[1], "a") as log:
    log.write("started\\n")
from jaxlab.system import allocator
allocator.tune()
print(json.dumps({
    "pid": os.getpid(),
    "argv": sys.argv,
    "optimize": sys.flags.optimize,
    "dev_mode": sys.flags.dev_mode,
    "executable": sys.executable,
    "tunables": os.environ.get("GLIBC_TUNABLES"),
    "jax": "jax" in sys.modules,
}))
"""


def start(tmp_path, *options, **environment):
    """Runs the program; returns its report and how many times it started."""
    script, log = tmp_path / "program.py", tmp_path / "log"
    script.write_text(PROGRAM)
    log.write_text("")
    excluded = ("GLIBC_TUNABLES", allocator.MODE_ENV, "JAX_PLATFORMS")
    inherited = {k: v for k, v in os.environ.items() if k not in excluded}
    process = subprocess.Popen(
        [sys.executable, *options, str(script), str(log), "two words", "--x=:"],
        env={**inherited, "PYTHONPATH": os.getcwd(), **environment},
        stdout=subprocess.PIPE,
    )
    out, _ = process.communicate(timeout=600)
    assert process.returncode == 0
    report = json.loads(out)
    assert report["argv"] == [str(script), str(log), "two words", "--x=:"]
    assert report["pid"] == process.pid
    assert report["executable"] == sys.executable
    assert not report["jax"]
    return report, log.read_text().count("started")


glibc = pytest.mark.skipif(not allocator._has_glibc(), reason="needs Linux with glibc")


@pytest.mark.slow
@glibc
def test_reexecutes_once_with_same_arguments_and_options(tmp_path):
    report, starts = start(tmp_path, "-O", "-X", "dev", JAX_PLATFORMS="cpu")
    assert starts == 2
    assert report["optimize"] == 1
    assert report["dev_mode"]
    items = dict(item.split("=") for item in report["tunables"].split(":"))
    assert items == allocator.TUNABLES


@glibc
def test_user_tunables_take_precedence(tmp_path):
    user_tunables = "glibc.malloc.top_pad=65536:glibc.malloc.check=0"
    report, starts = start(tmp_path, JAX_PLATFORMS="cpu", GLIBC_TUNABLES=user_tunables)
    assert starts == 2
    items = dict(item.split("=") for item in report["tunables"].split(":"))
    assert items == allocator.TUNABLES | {
        "glibc.malloc.top_pad": "65536",
        "glibc.malloc.check": "0",
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "environment",
    [
        {"JAX_PLATFORMS": "cpu", allocator.MODE_ENV: "default"},
        {"JAX_PLATFORMS": "cpu", allocator.MODE_ENV: "tuned"},
        {"JAX_PLATFORMS": "cuda,cpu"},
        {"JAX_PLATFORMS": "tpu"},
    ],
    ids=["switched off", "already done", "gpu", "tpu"],
)
def test_does_not_reexecute_when_disabled_or_on_accelerators(tmp_path, environment):
    report, starts = start(tmp_path, **environment)
    assert starts == 1
    assert report["tunables"] is None


def test_accelerator_is_detected_by_its_device_file(tmp_path, monkeypatch):
    monkeypatch.setattr(
        allocator, "ACCELERATOR_DEVICE_FILES", (f"{tmp_path}/nvidia[0-9]*",)
    )
    assert allocator.is_cpu_only({})
    (tmp_path / "nvidia0").touch()
    assert not allocator.is_cpu_only({})
    assert allocator.is_cpu_only({"JAX_PLATFORMS": "cpu"})


PAGE_FAULTS = """
import resource, sys
import numpy as np

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    np.ones(64 << 20, np.uint8)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

faults()
print(faults())
"""


@pytest.mark.slow
@glibc
def test_freed_memory_is_reused_without_page_faults():
    def second_allocation(environment):
        command = [sys.executable, "-c", PAGE_FAULTS]
        return int(subprocess.check_output(command, env=environment, timeout=600))

    untuned = {k: v for k, v in os.environ.items() if k != "GLIBC_TUNABLES"}
    untuned.pop(allocator.MODE_ENV, None)
    settings = allocator.tuned_environment(untuned)
    assert settings is not None
    assert second_allocation(settings) < 100


STEPS = """
from jaxlab.system import allocator
allocator.tune()
import resource, jax
from jaxlab.parallel import distributed, mesh_config
distributed.start_processes(mesh_config.Distributed(), mesh_config.MeshShape())
step = jax.jit(lambda x: jax.numpy.tanh(x @ x.T) @ x)  # a 256 MB temporary
x = jax.numpy.ones((8192, 8)).block_until_ready()
for _ in range(12):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    step(x).block_until_ready()
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.slow
@glibc
def test_later_steps_cause_few_page_faults():
    output = subprocess.check_output([sys.executable, "-c", STEPS], timeout=600)
    assert min(map(int, output.split())) < 64  # out of 128 huge pages


FRAGMENTING = """
from jaxlab.system import allocator
allocator.tune()
import re, pathlib, numpy as np
SIZE, held = 128 << 20, []

def step():
    block = np.ones(SIZE, np.uint8)
    held.append(np.empty(SIZE, np.uint8))  # placed after the block; never touched

step = allocator.limit_heap_growth(step, SIZE)
for _ in range(6):
    step()
    held.append(np.empty(SIZE * 3 // 4, np.uint8))  # takes most of the free block
    held[-1].resize(1000, refcheck=False)
    print(re.search(r"VmHWM:(.*)kB", pathlib.Path("/proc/self/status").read_text())[1])
"""


@pytest.mark.slow
@glibc
def test_fragmented_block_releases_its_pages():
    output = subprocess.check_output([sys.executable, "-c", FRAGMENTING], timeout=600)
    first, *_, last = map(int, output.split())
    assert last - first < 100_000  # kB: less than another block
