"""Tests the supervisor with real agents, workers and signals on one machine."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time

import chex
import psutil
import pytest

from jaxlab.health.supervisor.reporting.event_log import format_status
from jaxlab.system.process import DEAD_STATES, read_state
from jaxlab.training import trained
from tests.health.support import trainer
from tests.health.support.jobs import (
    AT_ONCE,
    IDLE,
    IGNORE_LOAD,
    TIMEOUT_S,
    WORKER,
    Job,
    environment,
    job,
    root_causes,
)
from tests.support import ROOT
from tests.support.waiting import wait_until

__all__ = ["job"]  # a fixture


def is_alive(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def wait_for_exit(pids):
    return wait_until(lambda: not any(map(is_alive, pids)))


@pytest.mark.slow
def test_successful_job_exits_with_zero(job):
    supervised = job(steps=20, processes=1)
    assert supervised.process.wait(TIMEOUT_S) == 0
    assert [e["event"] for e in supervised.events()] == ["start", "done"]
    assert (supervised.folder / "steps").read_text().splitlines()[-1] == "1 20"


@pytest.mark.slow
def test_crash_freeze_and_hang_are_diagnosed_and_survived(job):
    supervised = job(*AT_ONCE, processes=2)
    first = supervised.steps(0)
    os.kill(first[1], signal.SIGKILL)
    second = supervised.steps(1)
    assert wait_for_exit(first)
    os.kill(second[1], signal.SIGSTOP)
    third = supervised.steps(2)
    assert wait_for_exit(second) and len(third) == 2
    # Alive and sending heartbeats, but never arriving: JAX would wait forever.
    (supervised.folder / "stuck-1").touch()
    fourth = supervised.steps(3)
    assert wait_for_exit(third) and len(fourth) == 2
    diagnoses = root_causes(supervised)
    assert diagnoses == [("crash", [1]), ("frozen", [1]), ("noncomm_hang", [1])]
    # The event is written just after the status that shows the steps.
    supervised.wait(lambda: len(supervised.events("recovered")) == 3, "third recovery")
    recovered = supervised.events("recovered")
    assert all(e["reinit"] > 0 and e["isolation"] >= 0 for e in recovered)
    text = format_status(supervised.status(), time.time())
    assert "generation 3" in text and "evicted none" in text
    assert supervised.stop() == 130
    assert wait_for_exit(fourth) and supervised.status()["state"] == "stopped"


@pytest.mark.slow
def test_simultaneous_faults_on_two_hosts(job, tmp_path):
    (tmp_path / "hosts.txt").write_text("a 127.0.0.1\nb 127.0.0.1  # here as well\n")
    # Any prefix can start an agent; `env` runs it on this machine.
    launch = ["--hosts", str(tmp_path / "hosts.txt"), "--launch", "env HOST={host}"]
    delivered = tmp_path / "delivered"
    hook = f'{sys.executable} -c \'import sys; open(sys.argv[1], "a").write('
    hook += f"sys.stdin.read() + chr(10))' {delivered}"
    options = ["--nproc", "2", "--sizes", "2", "4", "--hook", hook]
    supervised = job(*launch, *options, command=IDLE)
    first = supervised.pids(0)
    assert [
        row["slot"] for row in supervised.status()["ranks"]
    ] == "a:0 a:1 b:0 b:1".split()
    os.kill(first[1], signal.SIGSTOP)
    os.kill(first[2], signal.SIGKILL)
    supervised.pids(1)
    assert wait_for_exit(first)
    assert root_causes(supervised) == [("crash", [2])]  # takes precedence
    assert supervised.stop() == 130
    kinds = [json.loads(line)["event"] for line in delivered.read_text().splitlines()]
    assert kinds[-3:] == ["diagnosis", "restart", "stopped"]


@pytest.mark.campaign
@pytest.mark.slow
def test_unsupervised_job_hangs_on_a_stuck_rank(tmp_path):
    """JAX issue 38503: heartbeats continue, so nothing terminates the job.

    It tests JAX. CI runs `test_crash_freeze_and_hang_are_diagnosed_and_survived`.
    """
    heartbeat = 2
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        coordinator = f"127.0.0.1:{probe.getsockname()[1]}"
    more = {"JAX_COORDINATOR_ADDRESS": coordinator, "JAX_NUM_PROCESSES": "2"}
    more["HEARTBEAT"] = str(heartbeat)
    workers = [
        subprocess.Popen(
            [sys.executable, str(WORKER), str(tmp_path), str(10**6)],
            env=environment(**more, JAX_PROCESS_ID=str(rank)),
        )
        for rank in range(2)
    ]
    steps = tmp_path / "steps"
    try:
        wait_until(steps.exists, running=workers)
        (tmp_path / "stuck-1").touch()
        wait_until(lambda: not (tmp_path / "stuck-1").exists(), running=workers)
        time.sleep(1)
        size = steps.stat().st_size
        time.sleep(4 * heartbeat)
        assert [worker.poll() for worker in workers] == [None, None]
        assert steps.stat().st_size == size
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()


@pytest.mark.slow
def test_trainer_resumes_identically_on_fewer_processes(job, tmp_path):
    """The result equals that of resuming the checkpoint with that process count."""
    run = tmp_path / "run"
    training = f"--out {run} --steps 150 --evaluate.batches 16"
    checkpoints = "--checkpoint.every 50 --checkpoint.keep-last 99"
    command = trainer.make_command(tmp_path, f"{training} {checkpoints}")
    # It declares checkpoints, so it is restarted early.
    options = f"{IGNORE_LOAD} --recovery.crashes 1".split()
    supervised = job(*options, processes=2, command=command)
    pids = supervised.pids(0)
    supervised.wait(
        (run / "checkpoints/50").exists, "checkpoint"
    )  # sooner than the status
    os.kill(pids[1], signal.SIGSTOP)
    assert supervised.process.wait(TIMEOUT_S) == 0
    assert root_causes(supervised) == [("frozen", [1])]
    log = (supervised.health / "logs/g1-r0.log").read_text()
    assert "1 process(es)" in log
    step = log.partition("restored from step ")[2].partition(",")[0]
    assert int(step) >= 50

    reference = tmp_path / "again"
    shutil.copytree(run, reference, ignore=shutil.ignore_patterns("lock", "events*"))
    for folder in (reference / "checkpoints").iterdir():
        if folder.name.isdigit() and int(folder.name) > int(step):
            shutil.rmtree(folder)
    command[command.index(str(run))] = str(reference)
    # The same global batch of 4, in micro-batches of the earlier per-process size.
    args = supervised.events("start")[1]["text"].partition(", with ")[2].split()
    assert args == ["--grad-accum-steps", "2"]
    command += args
    subprocess.check_output(command, env=environment())
    actual, expected = (
        trained.load_trained(folder, trainer.CODE_FILE) for folder in (run, reference)
    )
    assert actual.step == expected.step == 150
    chex.assert_trees_all_equal(actual.params, expected.params)


@pytest.mark.campaign
@pytest.mark.slow
def test_trainer_straggler_is_identified(tmp_path):
    """The supervisor learns a healthy step time, then one rank is throttled.

    Tries up to three times, since a busy machine can slow down any rank.

    CI runs `test_slow_job_saves_before_its_restart`, with a plain loop.
    """
    attempts = []
    for attempt in range(3):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        options = "--profile", "--recovery.evict-after", "0"
        supervised = Job(folder, *options, processes=2, command=small_trainer(folder))
        try:
            suspects = throttle_rank_one(supervised)
        finally:
            supervised.stop()
        if suspects == [[1]]:
            return
        attempts.append(supervised.events())
    raise AssertionError(attempts)


@pytest.mark.slow
def test_trainers_standby_resumes_from_an_automatic_snapshot(job, tmp_path):
    options = "--recovery.gain 1 --recovery.mtbf 1 --standby".split()
    command = trainer.make_command(tmp_path, "--steps 1000000 --checkpoint.every 10000")
    supervised = job(*options, processes=2, command=command)
    folder = tmp_path / "run/checkpoints/snapshots"
    supervised.wait(lambda: len([*folder.glob("*.snapshot")]) >= 2, "snapshot")
    ranks = supervised.pids(0)
    agent = psutil.Process(ranks[0]).parent()
    assert agent is not None

    def list_standbys(ranks):
        """Omits the agent's other child, its watchdog."""
        others = [child for child in agent.children() if child.pid not in ranks]
        return [child for child in others if "train" in child.cmdline()]

    supervised.wait(lambda: len(list_standbys(ranks)) == 2, "standbys")
    standbys = {child.pid for child in list_standbys(ranks)}
    os.kill(ranks[1], signal.SIGKILL)
    log = supervised.health / "logs/g1-r0.log"
    supervised.wait(lambda: "is newer than checkpoints" in log.read_text(), "restore")
    assert {*supervised.pids(1)} == standbys

    supervised.wait(lambda: len(list_standbys(standbys)) == 2, "new standbys")
    waiting = list_standbys(standbys)
    agent.kill()
    supervised.process.kill()  # it would wait for the agent to return
    for child in waiting:
        supervised.wait(lambda x=child: read_state(x.pid)[0] in DEAD_STATES, "exit")


@pytest.mark.slow
def test_trainer_that_exits_with_143_is_restarted_as_stopped(job, tmp_path):
    command = trainer.make_command(tmp_path, "--steps 1000000 --checkpoint.every 20")
    supervised = job("--grace", "120", processes=2, command=command)
    supervised.wait(lambda: [*tmp_path.glob("run/checkpoints/*0")], "checkpoint")
    os.kill(supervised.pids(0)[1], signal.SIGTERM)
    supervised.pids(1)
    log = supervised.health / "logs/g1-r0.log"
    supervised.wait(lambda: "tokens/s" in log.read_text(), "step")
    supervised.process.terminate()
    assert supervised.process.wait(TIMEOUT_S) == 130
    assert "restored from step" in log.read_text()
    assert "stopped by SIGTERM" in log.read_text()
    events = [x["event"] for x in supervised.events()]
    assert events.count("stop") == 2 and "diagnosis" not in events, events


def small_trainer(folder):
    sizes = "--model.layers 1 --model.width 64 --model.heads 2 --model.mlp 256"
    numbers = "--batch-size 8 --seq-len 64 --steps 1000000 --evaluate.every 0"
    command = [sys.executable, str(ROOT / "scripts/train.py")]
    command += [str(ROOT / "configs/gpt_tiny.py"), "--out", str(folder / "run")]
    return command + f"{sizes} {numbers} --checkpoint.every 10000".split()


def throttle_rank_one(supervised):
    """Pauses rank 1 most of the time; returns the ranks of each located diagnosis."""
    wait_until(lambda: supervised.events("learned") or supervised.events("restart"))
    pids = [row["pid"] for row in supervised.status()["ranks"]]
    ended = threading.Event()

    def throttle():
        while len(pids) == 2 and not ended.wait(0.03):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pids[1], signal.SIGSTOP)
                ended.wait(0.25)
                os.kill(pids[1], signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        wait_until(lambda: supervised.events("restart"), explain=supervised.events)
    finally:
        ended.set()
        thread.join()
    return [e["ranks"] for e in supervised.events("diagnosis") if e["ranks"]]


@pytest.mark.slow
def test_restarted_supervisor_adopts_the_workers(job):
    supervised = job(processes=2)
    workers = supervised.steps(0)
    supervised.process.kill()
    supervised.process.wait()
    before = supervised.status()["ranks"][0]["step"]
    supervised.start()
    supervised.wait(lambda: supervised.events("takeover"), "takeover")
    supervised.wait(
        lambda: supervised.status()["ranks"][0]["step"] > before + 20, "further steps"
    )
    assert [row["pid"] for row in supervised.status()["ranks"]] == workers
    assert len(supervised.events("start")) == 1
    os.kill(workers[0], signal.SIGKILL)
    supervised.pids(1)


@pytest.mark.slow
def test_killed_supervisor_leaves_no_orphans(job):
    supervised = job("--patience", "5", command=IDLE)
    workers = supervised.pids(0)
    agent = parent_pid(workers[0])
    supervised.process.kill()
    assert wait_for_exit([*workers, agent])


@pytest.mark.slow
def test_killed_agent_leaves_no_orphans_and_is_replaced(job):
    supervised = job(command=IDLE)
    workers = supervised.pids(0)
    os.kill(parent_pid(workers[0]), signal.SIGKILL)
    assert wait_for_exit(workers)
    supervised.pids(1)
    assert [e["event"] for e in supervised.events()][1:3] == ["lost", "diagnosis"]


def parent_pid(pid):
    return psutil.Process(pid).ppid()


@pytest.mark.slow
def test_program_that_cannot_start_ends_the_job(job):
    supervised = job(processes=1, command=[sys.executable, "-c", "import numpyy"])
    assert supervised.process.wait(TIMEOUT_S) == 1
    assert len(supervised.events("restart")) == 3
    assert "exit code 1" in supervised.events("give_up")[0]["text"]
