"""Tests that a rank has the variables that `srun` would give it."""

import pytest
from jax._src.clusters.slurm_cluster import SlurmCluster

from jaxlab.health.supervisor.node.rank_process import make_invocation
from jaxlab.health.supervisor.node.slurm import format_counts, renumber_task


def read_variables(text):
    return {f"SLURM_{k}": v for k, v in (x.split("=") for x in text.split())}


# These are from SLURM 22.05, for a job on two nodes.
BATCH = read_variables(
    "JOB_ID=7 JOB_NUM_NODES=2 JOB_NODELIST=n[1-2] PROCID=0 LOCALID=0 NODEID=0 GTIDS=0 "
    "NNODES=2 NTASKS=2 NPROCS=2 NTASKS_PER_NODE=1 TASKS_PER_NODE=1(x2) TASK_PID=99"
) | {"SLURMD_NODENAME": "n2"}
AGENT = BATCH | read_variables(
    "NNODES=1 NTASKS=1 NPROCS=1 TASKS_PER_NODE=1 STEP_NODELIST=n2 STEP_NUM_NODES=1 "
    "STEP_NUM_TASKS=1 STEP_TASKS_PER_NODE=1"
)
LAST_OF_FOUR = AGENT | read_variables(
    "PROCID=3 LOCALID=1 NODEID=1 GTIDS=2,3 NNODES=2 NTASKS=4 NPROCS=4 "
    "NTASKS_PER_NODE=2 TASKS_PER_NODE=2(x2) STEP_NODELIST=n1,n2 STEP_NUM_NODES=2 "
    "STEP_NUM_TASKS=4 STEP_TASKS_PER_NODE=2(x2)"
)


def make_start(hosts, host):
    workers = [{"rank": r, "env": {}} for r, name in enumerate(hosts) if name == host]
    env = {"JAX_NUM_PROCESSES": str(len(hosts))}
    return dict(command=[], folder="", env=env, workers=workers, hosts=hosts)


def test_rank_has_the_variables_of_a_task(monkeypatch):
    for name, value in AGENT.items():
        monkeypatch.setenv(name, value)
    body = make_start(["n1", "n1", "n2", "n2"], "n2")
    env = make_invocation(body, body["workers"][1]).env
    expected = LAST_OF_FOUR | {"SLURM_TASK_PID": None}
    assert {name: env.get(name) for name in expected} == expected

    monkeypatch.setattr("os.environ", env)
    assert SlurmCluster.is_env_present()
    assert (SlurmCluster.get_process_id(), SlurmCluster.get_process_count()) == (3, 4)
    assert SlurmCluster.get_local_process_id() == 1
    assert SlurmCluster.get_coordinator_address(None, "5") == "n1:5"


def test_ranks_are_numbered_after_an_eviction():
    env = renumber_task(AGENT, make_start(["n2", "n1", "n2"], "n2"), 2)
    expected = "PROCID=2 NTASKS=3 LOCALID=1 NODEID=0 GTIDS=0,2 TASKS_PER_NODE=2,1"
    assert read_variables(expected).items() <= env.items()


def test_local_ranks_of_a_batch_script_are_numbered():
    env = renumber_task(BATCH, make_start(["local"] * 3, "local"), 2)
    expected = "PROCID=2 NTASKS=3 LOCALID=2 NNODES=1 JOB_NUM_NODES=2"
    assert read_variables(expected).items() <= env.items()
    assert not [name for name in env if "STEP" in name]


def test_unknown_nodes_are_not_stale():
    body = make_start(["n1", "n2"], "n2")
    del body["hosts"]
    env = renumber_task(AGENT, body, 1)
    assert env["SLURM_PROCID"] == "1"
    assert not {"SLURM_NODEID", "SLURM_NNODES", "SLURM_STEP_NODELIST"} & env.keys()


@pytest.mark.parametrize("env", [{"HOME": "/"}, LAST_OF_FOUR], ids=["none", "sweep"])
def test_other_environments_are_unchanged(env):
    assert renumber_task(env, make_start(["local"], "local"), 0) == env


def test_format_counts():
    assert format_counts([2, 2, 2, 1]) == "2(x3),1"  # the example of srun(1)
