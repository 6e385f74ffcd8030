"""Tests when the documented SLURM script and JobSet stop, restart and save."""

import contextlib
import os
import re
import signal
import subprocess
import sys

import pytest
import yaml

from tests.health.support.jobs import environment
from tests.parallel.support.clusters import recipe
from tests.support.waiting import PATIENCE_S, wait_until

SCRIPT = recipe("reference/schedulers.md", "job.sh")
JOBSET = yaml.safe_load(recipe("reference/schedulers.md", "train.yaml"))["spec"]
JOBS = {job["name"]: job["template"]["spec"] for job in JOBSET["replicatedJobs"]}
SAVE_S = 600
"""Seconds by which a save may outlast `--grace`."""
((WARNING, WARNING_S),) = re.findall(r"--signal=B:(\w+)@(\d+)", SCRIPT)
SAVES = "trap 'sleep 0.1; exit 130' {0}; kill -{0} {1}; while sleep 0.02; do :; done"
STAND_INS = {
    "jaxlab": f'exec {sys.executable} -m jaxlab "$@"',
    "scontrol": "echo $SLURM_JOB_NODELIST",
    "hostname": "echo 127.0.0.1",
    "srun": """
        while [ "${1#--}" != "$1" ]; do
            case $1 in --nodelist=*) export SLURMD_NODENAME=${1#*=};; esac
            shift
        done
        SLURM_PROCID=0 SLURM_NTASKS=1 SLURM_STEP_NODELIST=$SLURMD_NODENAME exec "$@"
    """,
}
PROGRAM = """
import os, pathlib, signal, sys, time
name = "{SLURM_JOB_ID}-{SLURMD_NODENAME}-{SLURM_PROCID}-of-{SLURM_NTASKS}"
name = name.format(**os.environ)
save = pathlib.Path(f"{name}.saved").touch
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(save()))
pathlib.Path(f"{name}.running").touch()
time.sleep(3600)
"""


@pytest.mark.parametrize(
    ("supervisor", "code"),
    [
        ("exit 0", 0),
        ("exit 1", 1),
        ("exit 2", 2),
        (SAVES.format(WARNING, "$PPID"), 130),
        (SAVES.format("TERM", "$PPID $$"), 130),  # scancel
        ("kill -KILL $$", 137),
    ],
)
def test_script_requeues_only_a_killed_supervisor(tmp_path, supervisor, code):
    programs = {"jaxlab": supervisor, "scontrol": 'echo "$@"', "hostname": ""}
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    run = subprocess.run(
        ["bash", "-c", SCRIPT],
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert run.returncode == code
    assert ("requeue 7" in run.stdout) == (code == 128 + signal.SIGKILL)
    assert {path.name for path in tmp_path.iterdir()} == {*programs}  # none to share


@pytest.mark.slow
def test_two_jobs_from_one_folder_number_their_ranks_and_get_the_warning(tmp_path):
    for name, text in STAND_INS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "train.py").write_text(PROGRAM)
    script = SCRIPT.replace("jaxlab train gpt_124m", f"{sys.executable} train.py")
    script = script.replace("--nproc 4", "--nproc 2")
    nodes = {"7": "127.0.0.2", "8": "127.0.0.3"}
    names = {f"{job}-{nodes[job]}-{rank}-of-2" for job in nodes for rank in (0, 1)}
    with contextlib.ExitStack() as stack:
        jobs = []
        for job, node in nodes.items():
            env = environment(PATH=f"{tmp_path}:{os.environ['PATH']}")
            env |= {"SLURM_JOB_ID": job, "SLURM_JOB_NODELIST": node}
            command = ["bash", "-c", script]
            jobs.append(
                subprocess.Popen(command, env=env, cwd=tmp_path, start_new_session=True)
            )
            stack.callback(stop_job, jobs[-1])
        wait_until(lambda: len([*tmp_path.glob("*.running")]) == len(names))
        for job in jobs:
            job.send_signal(signal.Signals[f"SIG{WARNING}"])
        assert [job.wait(PATIENCE_S) for job in jobs] == [130, 130]
    assert {path.stem for path in tmp_path.glob("*.saved")} == names


def stop_job(job):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(job.pid, signal.SIGTERM)
    job.wait(PATIENCE_S)


def test_schedulers_wait_for_a_save():
    limits = {SCRIPT: int(WARNING_S)}
    for job in JOBS.values():
        pod = job["template"]["spec"]
        command = pod["containers"][0]["command"][-1]
        limits[command] = pod["terminationGracePeriodSeconds"]
    for command, limit in limits.items():
        (grace,) = re.findall(r"--grace (\d+)", command)
        assert limit > int(grace) + SAVE_S


def test_jobset_ends_with_its_supervisor_unless_that_is_disrupted():
    job = JOBS["supervisor"]
    disrupted, failed = job["podFailurePolicy"]["rules"]
    assert (disrupted["action"], failed["action"]) == ("Ignore", "FailJob")
    assert disrupted["onPodConditions"][0]["type"] == "DisruptionTarget"
    codes = failed["onExitCodes"]
    assert (codes["operator"], codes["values"]) == ("In", [1, 2])
    assert job["template"]["spec"]["restartPolicy"] == "Never"
    assert job["backoffLimit"] > 0
    assert JOBSET["failurePolicy"]["maxRestarts"] == 0
    assert JOBSET["successPolicy"]["targetReplicatedJobs"] == ["supervisor"]


def test_ranks_have_shared_memory():
    pod = JOBS["agents"]["template"]["spec"]
    names = {x["mountPath"]: x["name"] for x in pod["containers"][0]["volumeMounts"]}
    volume = {"name": names["/dev/shm"], "emptyDir": {"medium": "Memory"}}
    assert volume in pod["volumes"]
