"""Cluster detection, with the environment variables that each launcher sets."""

import os
import re
import shlex
import subprocess
import sys
import types
from pathlib import Path

import pytest
import yaml
from jax._src.clusters import K8sCluster, cloud_tpu_cluster

from jaxlab.commands.supervise import AgentOptions, Options
from jaxlab.config import Distributed, MeshShape
from jaxlab.errors import UserError
from jaxlab.parallel import clusters, distributed
from jaxlab.parallel.clusters import Job
from jaxlab.system.flags import parse_options
from tests.parallel.support.clusters import LAUNCHERS, OPEN_MPI, TASK_A_NODE, recipe

GPUS = {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}

# `srun --nodes=2 --ntasks=5`, the last task.
TWO_TASKS_PER_NODE = TASK_A_NODE | {
    "SLURM_NTASKS": "5",
    "SLURM_PROCID": "4",
    "SLURM_LOCALID": "1",
    "SLURM_STEP_NUM_TASKS": "5",
    "SLURM_STEP_TASKS_PER_NODE": "3,2",
}
# The script of `sbatch --nodes=2 --ntasks-per-node=2`.
BATCH = {
    "SLURM_JOB_ID": "3",
    "SLURM_JOB_NODELIST": "n[0-1]",
    "SLURM_NTASKS": "4",
    "SLURM_NTASKS_PER_NODE": "2",
    "SLURM_PROCID": "0",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "0",
    "SLURM_TASKS_PER_NODE": "2(x2)",
}
# The shell of `salloc --ntasks=4`, where SLURM opens it on the node.
SHELL = BATCH | {
    "SLURM_STEP_ID": "4294967290",
    "SLURM_STEP_NODELIST": "n0",
    "SLURM_STEP_NUM_NODES": "1",
    "SLURM_STEP_NUM_TASKS": "1",
    "SLURM_STEP_TASKS_PER_NODE": "1",
}
OPEN_MPI_4 = OPEN_MPI | {
    "OMPI_MCA_orte_hnp_uri": "1361969152.0;tcp://127.0.0.1:55917",
    "PMIX_NAMESPACE": "1361969153",
}
OPEN_MPI_5 = OPEN_MPI | {
    "PMIX_NAMESPACE": "prterun-gpu-node-7-15610@1",
    "PMIX_SERVER_URI2": "prterun-gpu-node-7-15610@0.0;tcp4://127.0.0.1:59975",
    "PRTE_LAUNCHED": "1",
}
MPICH = {
    "MPI_LOCALNRANKS": "2",
    "MPI_LOCALRANKID": "1",
    "PMI_RANK": "1",
    "PMI_SIZE": "2",
}
GKE = {"TPU_WORKER_HOSTNAMES": "a.svc", "TPU_WORKER_ID": "0"}


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch):
    for name in list(os.environ):
        if name.startswith((*LAUNCHERS.split(), "CUDA_VISIBLE", "ROCR_VISIBLE")):
            monkeypatch.delenv(name)


@pytest.mark.parametrize(
    "variables, name, job, gpus",
    [
        (TASK_A_NODE | GPUS, "SLURM", Job(2), []),
        (TWO_TASKS_PER_NODE | GPUS, "SLURM", Job(5), [2, 3]),
        (TWO_TASKS_PER_NODE | {"CUDA_VISIBLE_DEVICES": "0"}, "SLURM", Job(5), []),
        (TWO_TASKS_PER_NODE, "SLURM", Job(5), [4, 5, 6, 7]),
        (BATCH | GPUS, "SLURM", Job(), []),
        (SHELL | GPUS, "SLURM", Job(), []),
        (OPEN_MPI_4 | GPUS, "Open MPI", Job(2), [2, 3]),
        (OPEN_MPI_5, "Open MPI", Job(2, 1, "gpu-node-7:64762"), [4, 5, 6, 7]),
        (TASK_A_NODE | OPEN_MPI_4 | GPUS, "Open MPI", Job(2), [2, 3]),
        (BATCH | MPICH | GPUS, "MPICH, Intel MPI", Job(2, method="mpi4py"), [2, 3]),
        (TWO_TASKS_PER_NODE | {"PMI_SIZE": "5"} | GPUS, "SLURM", Job(5), [2, 3]),
        (GKE, "Cloud TPU, GKE", Job(), []),
        (GKE | {"MEGASCALE_NUM_SLICES": "4"}, "Cloud TPU, GKE", Job(4), []),
        (GKE | {"TPU_WORKER_HOSTNAMES": "a,b"}, "Cloud TPU, GKE", Job(2), []),
        ({"JOB_COMPLETION_INDEX": "3"}, "Kubernetes", Job(None, 3), []),
        (TASK_A_NODE | {"RAY_JOB_ID": "02000000"} | GPUS, "Ray", Job(), []),
        ({}, "Cloud TPU, or none", Job(), []),
    ],
)
def test_cluster_is_detected_and_assigns_gpus(variables, name, job, gpus):
    """Ray and Open MPI take precedence over SLURM; the host has eight GPUs."""
    result = clusters.detect_cluster(variables)
    assert result.name == name and result.job(variables) == job
    assert clusters.assign_local_gpus(variables, installed=8) == gpus


def test_per_task_gpus_are_not_divided_again():
    bound = {"CUDA_VISIBLE_DEVICES": "0,1", "SLURM_GPUS_PER_TASK": "a100:2"}
    assert clusters.assign_local_gpus(TWO_TASKS_PER_NODE | bound, 8) == []
    unbound = GPUS | {"SLURM_GPUS_PER_TASK": "2"}  # with --gpu-bind=none
    assert clusters.assign_local_gpus(TWO_TASKS_PER_NODE | unbound, 8) == [2, 3]
    assert clusters.assign_local_gpus(TWO_TASKS_PER_NODE, installed=0) == [1]


@pytest.mark.parametrize(
    "resources, gpus",
    [
        ("gres/gpu:2", []),
        ("cpu=8,gres/gpu=2", []),
        ("cpu:8,gres:gpu:a100:2", []),
        ("gres/gpu:a100=1,gres/gpu:h100=1", []),
        ("cpu=2,gres/gpumem=2", [1]),
    ],
)
def test_tres_per_task_gives_a_task_all_its_gpus(resources, gpus):
    bound = {"CUDA_VISIBLE_DEVICES": "0,1", "SLURM_TRES_PER_TASK": resources}
    assert clusters.assign_local_gpus(TWO_TASKS_PER_NODE | bound, 8) == gpus


# JAX calls `re.split` in a way that Python 3.13 warns of.
@pytest.mark.filterwarnings("ignore:'maxsplit':DeprecationWarning")
@pytest.mark.parametrize("hosts", [1, 4])
def test_tpu_host_count_comes_from_the_metadata(monkeypatch, hosts):
    """A function stands in for the metadata server that JAX queries."""
    metadata = {
        "agent-worker-number": "0",
        "tpu-env": "ACCELERATOR_TYPE: 'v4-32'\n",
        "worker-network-endpoints": ",".join(f"w:{i}:10.0.0.{i}" for i in range(hosts)),
    }
    monkeypatch.delenv("TPU_SKIP_MDS_QUERY", raising=False)
    monkeypatch.setattr(cloud_tpu_cluster, "running_in_cloud_tpu_vm", True)
    monkeypatch.setattr(cloud_tpu_cluster, "get_metadata", lambda k: (metadata[k], 200))
    assert distributed._detect_job().processes == hosts

    def refuse(key):
        raise ConnectionError(key)

    monkeypatch.setattr(cloud_tpu_cluster, "get_metadata", refuse)
    assert distributed._detect_job().processes == 1


def start():
    distributed.start_processes(Distributed(), MeshShape())


def test_kubernetes_job_of_unknown_size(monkeypatch):
    """Every pod reports what is missing, and none trains alone."""
    monkeypatch.setitem(sys.modules, "kubernetes", None)  # as after pip install jaxlab
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("JOB_COMPLETION_INDEX", "0")
    with pytest.raises(UserError, match="pod 0 .* cannot find the others"):
        start()
    monkeypatch.setenv("JOB_COMPLETION_INDEX", "1")
    with pytest.raises(UserError, match="pod 1 .* cannot find the others"):
        start()
    monkeypatch.setenv("JAX_NUM_PROCESSES", "1")
    start()


def test_kubernetes_job_size_from_the_api(monkeypatch):
    """Objects stand in for the responses that JAX gets from the Kubernetes API."""
    package = types.ModuleType("kubernetes")
    package.__spec__ = types.SimpleNamespace()
    package.config = types.SimpleNamespace(load_incluster_config=lambda: None)
    errors = types.SimpleNamespace(ApiException=OSError)
    package.client = types.SimpleNamespace(
        CoreV1Api=object, BatchV1Api=object, exceptions=errors
    )
    monkeypatch.setitem(sys.modules, "kubernetes", package)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("JOB_COMPLETION_INDEX", "0")

    def job(pods):
        return types.SimpleNamespace(spec=types.SimpleNamespace(parallelism=pods))

    monkeypatch.setattr(K8sCluster, "_job", lambda: job(1))
    assert distributed._detect_job().processes == 1
    start()
    monkeypatch.setattr(K8sCluster, "_job", lambda: job(3))
    result = clusters.detect_cluster(os.environ)
    assert result.job(os.environ) == Job(3, 0)

    def forbidden():
        raise RuntimeError("Kubernetes API Error: 403 - Forbidden")

    monkeypatch.setattr(K8sCluster, "_job", forbidden)
    with pytest.raises(UserError, match="pod 0 .* cannot find the others"):
        start()


# ------------------------------------------------------------------ recipes in docs/


@pytest.mark.parametrize(
    "page, title", [("reference/schedulers.md", "job.sh"), ("sharding.md", "train.sh")]
)
def test_batch_scripts_are_valid_bash(page, title):
    script = recipe(page, title)
    assert script.startswith("#!/bin/bash\n#SBATCH ")
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)


def test_recipes_use_valid_supervisor_flags():
    manifest = yaml.safe_load(recipe("reference/schedulers.md", "train.yaml"))
    jobs = {
        job["name"]: job["template"]["spec"]
        for job in manifest["spec"]["replicatedJobs"]
    }
    (supervisor,), (agent,) = (
        jobs[name]["template"]["spec"]["containers"]
        for name in ("supervisor", "agents")
    )
    script = recipe("reference/schedulers.md", "job.sh").replace("\\\n", " ")
    batch_line = "exec " + script[script.index("jaxlab ") : script.index(" &\n")]
    batch_line = batch_line.replace("<(scontrol show hostnames)", "hosts.txt")
    for line in (supervisor["command"][-1], batch_line):
        argv = shlex.split(re.sub(r"\$\(.*?\)", "10.0.0.1", line))
        assert argv[:3] == ["exec", "jaxlab", "supervise"]
        options = parse_options(Options, argv[3 : argv.index("--")], "supervise")
        assert options.hosts == "hosts.txt" and options.nproc == 4
    argv = shlex.split(agent["command"][-1])
    assert argv[:4] == ["exec", "jaxlab", "supervise", "agent"]
    parsed = parse_options(AgentOptions, argv[4:], "agent")
    health = Path("runs/gpt_124m/health")
    assert parsed.slots == agent["resources"]["limits"]["nvidia.com/gpu"] == 4
    assert Path(parsed.folder) == health == Path(parsed.keys).parent


def test_documented_kubernetes_pods_find_each_other(monkeypatch):
    service, job = yaml.safe_load_all(recipe("sharding.md", "train.yaml"))
    spec, name = job["spec"], job["metadata"]["name"]
    pod = spec["template"]["spec"]
    assert service["spec"]["selector"] == {"job-name": name}
    assert spec["completionMode"] == "Indexed"
    (container,) = pod["containers"]
    variables = {row["name"]: row.get("value", "2") for row in container["env"]}
    for key, value in variables.items():
        monkeypatch.setenv(key, value)
    parsed = distributed.resolve_distributed(Distributed())
    first = f"{name}-0.{pod['subdomain']}"
    assert pod["subdomain"] == service["metadata"]["name"]
    assert parsed == Distributed(f"{first}:1234", spec["completions"], 2)
    assert spec["parallelism"] == spec["completions"]
