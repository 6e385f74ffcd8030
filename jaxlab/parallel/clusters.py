"""Detects the cluster or launcher that started this process, and assigns its GPUs.

`CLUSTERS` reads the environment variables that the launchers set;
`tests/parallel/test_clusters.py` has samples of them.
"""

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

from jaxlab.parallel import _compat

Env = Mapping[str, str]


class Job(NamedTuple):
    """This process's job, as far as the cluster reports it."""

    processes: int | None = 1
    """Number of processes; None if the cluster does not report it."""
    index: int | None = None
    """This process's rank; None: JAX detects it."""
    coordinator: str | None = None
    """HOST:PORT of process 0; None: JAX detects it."""
    method: str | None = None
    """`cluster_detection_method` of `jax.distributed.initialize`; None: automatic."""


class Cluster(NamedTuple):
    """One kind of cluster or launcher."""

    name: str
    variables: tuple[str, ...]
    """Environment variables, any of which shows that it started this process."""
    job: Callable[[Env], Job]
    """Detects the job; may query the cluster's API."""
    host: Callable[[Env], tuple[int, int]] = lambda env: (0, 1)
    """Returns the local rank, and how many processes share this host's GPUs."""


def _read_int(env: Env, name: str, default: int) -> int:
    return int(env.get(name) or default)


def _local_rank_reader(
    rank_var: str, size_var: str
) -> Callable[[Env], tuple[int, int]]:
    return lambda env: (_read_int(env, rank_var, 0), _read_int(env, size_var, 1))


def _open_mpi(env: Env) -> Job:
    """Detects an Open MPI job; JAX itself detects only version 4.

    From version 5 on, the job name has mpirun's host, where process 0 must run in
    either version.
    """
    processes = _read_int(env, "OMPI_COMM_WORLD_SIZE", 1)
    name = re.match(r"prte\w*-(.+)-(\d+)@", env.get("PMIX_NAMESPACE", ""))
    if name is None:
        return Job(processes)
    address = f"{name[1]}:{61440 + int(name[2]) % 4096}"
    return Job(processes, _read_int(env, "OMPI_COMM_WORLD_RANK", 0), address)


def _mpich(env: Env) -> Job:
    """Detects an MPICH job; no variable has the coordinator, so MPI broadcasts it."""
    return Job(_read_int(env, "PMI_SIZE", 1), method="mpi4py")


def _slurm(env: Env) -> Job:
    """Detects a SLURM job, whose processes `srun` starts as one job step.

    An `sbatch` script runs alone, as does the shell of `salloc`, which is a step of one
    task. There SLURM_NTASKS is only the size of the allocation.
    """
    if "SLURM_JOB_ID" in env and "SLURM_STEP_NODELIST" not in env:
        return Job()
    tasks = _read_int(env, "SLURM_NTASKS", 1)
    return Job(_read_int(env, "SLURM_STEP_NUM_TASKS", tasks))


def _slurm_host(env: Env) -> tuple[int, int]:
    """Parses the tasks per node, which are listed as in `4(x2),3`."""
    tasks = _slurm(env).processes or 1
    nodes = _read_int(env, "SLURM_STEP_NUM_NODES", 1)
    listed = env.get("SLURM_STEP_TASKS_PER_NODE") or f"{-(-tasks // nodes)}(x{nodes})"
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", listed)
    counts = [int(count) for count, times in groups for _ in range(int(times or 1))]
    return _read_int(env, "SLURM_LOCALID", 0), counts[_read_int(env, "SLURM_NODEID", 0)]


def _gke_tpu(env: Env) -> Job:
    """Detects a GKE TPU job from the listed hosts of its slice."""
    hosts = env.get("TPU_PROCESS_ADDRESSES") or env.get("TPU_WORKER_HOSTNAMES", "")
    return Job(len(hosts.split(",")) * _read_int(env, "MEGASCALE_NUM_SLICES", 1))


def _kubernetes(env: Env) -> Job:
    """Detects an indexed Kubernetes job, which numbers even a single pod."""
    return Job(_compat.kubernetes_pods(), _read_int(env, "JOB_COMPLETION_INDEX", 0))


CLUSTERS = (
    Cluster("Ray", ("RAY_JOB_ID", "RAY_JOB_CONFIG_JSON_ENV_VAR"), lambda env: Job()),
    Cluster(
        "Open MPI",
        ("OMPI_COMM_WORLD_SIZE",),
        _open_mpi,
        _local_rank_reader("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ),
    Cluster(
        "MPICH, Intel MPI",
        ("MPI_LOCALNRANKS",),
        _mpich,
        _local_rank_reader("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    ),
    Cluster("SLURM", ("SLURM_JOB_ID", "SLURM_NTASKS"), _slurm, _slurm_host),
    Cluster(
        "unknown to JAX", ("PMI_SIZE",), lambda env: Job(_read_int(env, "PMI_SIZE", 1))
    ),
    Cluster(
        "Cloud TPU, GKE", ("TPU_PROCESS_ADDRESSES", "TPU_WORKER_HOSTNAMES"), _gke_tpu
    ),
    Cluster("Kubernetes", ("JOB_COMPLETION_INDEX",), _kubernetes),
    Cluster("Cloud TPU, or none", (), lambda env: Job(_compat.tpu_hosts())),
)
"""The first match wins, because launchers run inside clusters."""


def detect_cluster(env: Env) -> Cluster:
    """Returns the cluster that started this process."""
    for cluster in CLUSTERS:
        if any(name in env for name in cluster.variables):
            return cluster
    return CLUSTERS[-1]


def _count_gpus_per_task(env: Env) -> int:
    """Counts the GPUs that each SLURM task has requested; 0 if there is no request.

    The variables are lists such as `a100:2` and `cpu=4,gres/gpu:a100=2`. Older versions
    of SLURM write colons instead of the slash and the equals signs.
    """
    resources = env.get("SLURM_TRES_PER_TASK", "").split(",")
    requests = [x for x in resources if re.match(r"(gres[/:])?gpu\b", x)]
    requests = requests or env.get("SLURM_GPUS_PER_TASK", "0").split(",")
    counts = (re.split("[:=]", request)[-1] for request in requests)
    return sum(int(count) if count.isdecimal() else 1 for count in counts)


def assign_local_gpus(env: Env, installed: int) -> list[int]:
    """Returns the indices of the visible GPUs that this process uses; []: all.

    The processes of a host divide the visible GPUs evenly. If the launcher already
    shows each process only its own (`srun --gpus-per-task` or `--tres-per-task`), it
    uses all of them. `installed` is the number of GPUs on the host, or 0 if unknown.
    """
    local_rank, processes = detect_cluster(env).host(env)
    if processes == 1:
        return []
    names = "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
    lists = [env[name].split(",") for name in names if name in env]
    visible = len(lists[0]) if lists else installed
    if not visible:
        return [local_rank]  # JAX's default: one GPU a process
    if visible < processes or visible == _count_gpus_per_task(env):
        return []
    per_process = visible // processes
    return [*range(local_rank * per_process, (local_rank + 1) * per_process)]
