"""Gives each rank the variables that it would have as a task of `srun`.

An agent is the only task of its job step, or runs in the batch script. Its ranks would
all inherit task id 0, and so load the same data. The variables are those of "OUTPUT
ENVIRONMENT VARIABLES" in srun(1). Those of the allocation, SLURM_JOB_*, stay valid.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from jaxlab.health import messages

LOCAL_HOST = "local"
"""The name of the only host with `--local`."""
NODE_VARIABLES = (
    *("SLURM_NODEID", "SLURM_NNODES", "SLURM_TASKS_PER_NODE"),
    *("SLURM_STEP_NODELIST", "SLURM_STEP_NUM_NODES", "SLURM_STEP_TASKS_PER_NODE"),
)


def renumber_task(
    env: Mapping[str, str], body: messages.Start, rank: int
) -> dict[str, str]:
    """Returns an agent's environment with the task variables of one of its ranks."""
    if "SLURM_PROCID" not in env:
        return dict(env)
    count = int(body["env"].get("JAX_NUM_PROCESSES", 1))
    local_ranks = sorted({rank, *(int(x["rank"]) for x in body.get("workers", ()))})
    hosts = body.get("hosts", [])
    is_one_of_several = env.get("SLURM_STEP_NUM_TASKS", "1") != "1"
    if is_one_of_several and set(hosts) == {LOCAL_HOST}:
        # Each task runs a job of its own, which may select its settings by the task id.
        return dict(env)
    if len(local_ranks) == count:
        hosts = [env.get("SLURMD_NODENAME", "localhost")] * count
    values = {
        "SLURM_PROCID": str(rank),
        "SLURM_LOCALID": str(local_ranks.index(rank)),
        "SLURM_GTIDS": ",".join(map(str, local_ranks)),
        "SLURM_NTASKS": str(count),
        "SLURM_NPROCS": str(count),
        "SLURM_STEP_NUM_TASKS": str(count),
        **_describe_nodes(hosts, rank),
    }
    if "SLURM_NTASKS_PER_NODE" in env:
        values["SLURM_NTASKS_PER_NODE"] = str(len(local_ranks))
    if "SLURM_STEP_NODELIST" not in env:  # a batch script is no step
        values = {k: v for k, v in values.items() if not k.startswith("SLURM_STEP_")}
    # A variable whose value is unknown is removed, so that no program trusts it.
    stale = "SLURM_TASK_PID", *NODE_VARIABLES
    return {k: v for k, v in env.items() if k not in stale} | values


def _describe_nodes(hosts: Sequence[str], rank: int) -> dict[str, str]:
    """Returns `NODE_VARIABLES`, given each rank's host; rank 0's is the first node."""
    if not hosts:
        return {}
    counts = Counter(hosts)
    tasks_per_node = format_counts(counts.values())
    return {
        "SLURM_NODEID": str(list(counts).index(hosts[rank])),
        "SLURM_NNODES": str(len(counts)),
        "SLURM_TASKS_PER_NODE": tasks_per_node,
        "SLURM_STEP_NODELIST": ",".join(counts),
        "SLURM_STEP_NUM_NODES": str(len(counts)),
        "SLURM_STEP_TASKS_PER_NODE": tasks_per_node,
    }


def format_counts(counts: Iterable[int]) -> str:
    """Returns SLURM's notation for a number per node, such as `2(x3),1`."""
    parts = []
    for count, group in itertools.groupby(counts):
        repeats = len(list(group))
        parts.append(f"{count}(x{repeats})" if repeats > 1 else str(count))
    return ",".join(parts)
