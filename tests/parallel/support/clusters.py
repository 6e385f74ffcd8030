"""Cluster launchers: their variables, documented recipes and test programs."""

import json
import os
import sys

from tests.support import ROOT
from tests.support.markdown import blocks

LAUNCHERS = "SLURM OMPI PMI MPI_ TPU MEGASCALE JAX_NUM JAX_LOCAL RAY JOB_ KUBERNETES"
# SLURM 22.05.8: `srun --nodes=2 --ntasks-per-node=1`, the second task.
TASK_A_NODE = {
    "SLURM_JOB_ID": "1",
    "SLURM_NTASKS": "2",
    "SLURM_NTASKS_PER_NODE": "1",
    "SLURM_PROCID": "1",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "1",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "n[0-1]",
    "SLURM_STEP_NUM_NODES": "2",
    "SLURM_STEP_NUM_TASKS": "2",
    "SLURM_STEP_TASKS_PER_NODE": "1(x2)",
}
# `mpirun -n 2`, the second process.
OPEN_MPI = {
    "OMPI_COMM_WORLD_SIZE": "2",
    "OMPI_COMM_WORLD_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
}


def recipe(page: str, title: str) -> str:
    """Returns the code block with that title."""
    result = blocks((ROOT / "docs" / page).read_text())
    (text,) = [code for info, _, code in result if f'title="{title}"' in info]
    return text + "\n"


JOIN = """
import os
import jax
from jax._src import xla_bridge
from jaxlab.config import Distributed, MeshShape
from jaxlab.parallel.distributed import resolve_distributed, start_processes
start_processes(resolve_distributed(Distributed()), MeshShape())
gpus = xla_bridge.CUDA_VISIBLE_DEVICES.value  # needs no real GPU
# One write: unbuffered, a print's pieces mix with those of the other process.
os.write(1, f"{jax.process_index()} of {jax.process_count()} takes {gpus}\\n".encode())
"""
MONITOR = """
import time
import jax
from benchmarks.health.attribution import build_step
from jaxlab.health import monitor
jax.distributed.initialize()
deadline = time.monotonic() + 120
with monitor(profile="never") as health:
    step_fn, found = health.wrap(build_step()), []
    while not step_fn(0.0, bool(found) or time.monotonic() > deadline):
        with health.section("input"):
            time.sleep(0.2 * jax.process_index())
        found = [x.ranks for x in health.findings if x.cause == "input"]
if found:
    print("waiting for data:", *found[0])
"""
# The processes share CPUs, so their matmul rates mean nothing.
DOCTOR = [sys.executable, "-m", "jaxlab", "doctor", "--json", "--min-rate", "0"]
# The default payload takes less time than one wait for a busy CPU, which would make its
# direction an outlier. This one takes tens of milliseconds.
DOCTOR += ["--payload-kib", "32768"]


def check_health_tools(launch):
    """Runs the monitor and the doctor through a function that starts two processes."""
    assert launch(sys.executable, "-c", MONITOR).endswith("waiting for data: 1\n")
    report = json.loads(launch(*DOCTOR))
    assert [device["rank"] for device in report["devices"]] == [0, 1]


def environment():
    """Returns the environment without any launcher's variables."""
    prefixes = (*LAUNCHERS.split(), "XLA_FLAGS", "JAX_COORD", "JAX_PROCESS")
    kept = {k: v for k, v in os.environ.items() if not k.startswith(prefixes)}
    return kept | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)}
