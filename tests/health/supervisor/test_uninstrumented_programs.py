"""Tests `jaxlab supervise` on programs that do not import jaxlab."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading

import pytest

from jaxlab.health import protocol
from jaxlab.health.supervisor import dumps
from jaxlab.health.supervisor.node import agent
from jaxlab.health.supervisor.reporting.terminal import open_terminal, share_terminal
from jaxlab.system import process_tree
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.waiting import wait_until

TIMEOUT_S = 300.0  # seconds; these waits take one or two on an idle machine
SAVES = """
import os, signal, sys, time
from pathlib import Path
def save(number, frame):
    Path(f"saved-{os.environ.get('JAX_PROCESS_ID', 0)}").touch()
    sys.exit(0)
signal.signal(signal.SIGTERM, save)
print("step 1", os.getpid())  # deliberately not flushed
while not Path("enough").exists():
    time.sleep(0.05)
print("finished")
"""


def wait_for_pids(folder):
    """Waits until both ranks have printed a line that ends in their pid."""
    logs = [folder / f"health/logs/g0-r{rank}.log" for rank in range(2)]
    wait_until(lambda: all(x.exists() and x.read_text().endswith("\n") for x in logs))
    return [int(x.read_text().split()[-1]) for x in logs]


def environment():
    return os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)}


@pytest.fixture
def supervised(tmp_path):
    """Yields a function that supervises a script; it returns the log and process."""
    started = []

    def start(text, *options, prefix=(sys.executable,)):
        (tmp_path / "train.py").write_text(text)
        command = [sys.executable, "-m", "jaxlab", "supervise", *options]
        command += ["--health", "health", "--", *prefix, "train.py"]
        log = tmp_path / "log"
        with open(log, "w") as out:
            started.append(
                subprocess.Popen(
                    command,
                    env=environment(),
                    cwd=tmp_path,
                    stdout=out,
                    stderr=subprocess.STDOUT,
                )
            )
        return log, started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.fixture(params=["shell", campaign("python")])
def prefix(request, tmp_path):
    """The launcher of the script; a shell does not forward signals."""
    (tmp_path / "run.sh").write_text(f"{sys.executable} $1\nexit $?\n")
    return (sys.executable,) if request.param == "python" else ("sh", "run.sh")


@pytest.mark.slow
def test_sigterm_to_the_supervisor_lets_workers_save(supervised, tmp_path, prefix):
    log, process = supervised(SAVES, "--local", "2", prefix=prefix)
    wait_until(lambda: "step 1" in log.read_text())
    wait_until(lambda: "step 1" in (tmp_path / "health/logs/g0-r1.log").read_text())
    process.send_signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) == 130
    assert (tmp_path / "saved-0").exists() and (tmp_path / "saved-1").exists()
    text = log.read_text()
    assert "[stopped]" in text and "[done]" not in text


@pytest.mark.slow
def test_ranks_that_train_without_joining_end_the_job(supervised):
    program = (
        "import time\n"
        "from jaxlab.health import start_monitor\n"
        "train_step = start_monitor().wrap(time.sleep)\n"
        "while True:\n"
        "    train_step(0.05)\n"
    )
    log, process = supervised(program, "--local", "2")
    assert process.wait(TIMEOUT_S) == 1
    assert "no rank has called jax.distributed.initialize()" in log.read_text()


@pytest.mark.slow
def test_ctrl_c_reaches_the_ranks(supervised, tmp_path):
    program = (
        "import os, pathlib, time\n"
        "rank = os.environ['JAX_PROCESS_ID']\n"
        "try:\n"
        "    pathlib.Path('started-' + rank).touch()\n"
        "    while True:\n"
        "        time.sleep(0.05)\n"
        "except KeyboardInterrupt:\n"
        "    pathlib.Path('saved-' + rank).touch()\n"
    )
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # if ignored
    try:
        _, process = supervised(program, "--local", "2")
    finally:
        signal.signal(signal.SIGINT, previous)
    wait_until(lambda: len([*tmp_path.glob("started-*")]) == 2)
    process.send_signal(signal.SIGINT)
    assert process.wait(TIMEOUT_S) == 130
    assert (tmp_path / "saved-0").exists() and (tmp_path / "saved-1").exists()


@pytest.mark.slow
def test_job_restarts_after_sigterm_to_a_worker(supervised, tmp_path, prefix):
    log, process = supervised(SAVES, "--local", "1", prefix=prefix)
    wait_until(lambda: "step 1" in log.read_text())
    pid = int(log.read_text().partition("step 1 ")[2].split()[0])
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: log.read_text().count("step 1") == 2)
    assert "rank 0 was asked to stop" in log.read_text()
    (tmp_path / "enough").touch()
    assert process.wait(TIMEOUT_S) == 0
    assert "finished\n" in log.read_text() and "[done]" in log.read_text()


@pytest.mark.slow
def test_watch_mode_never_restarts_and_returns_the_jobs_exit_code(supervised, tmp_path):
    program = (
        "import os, sys, time\n"
        "def work():\n"
        "    while not os.path.exists('enough'):\n"
        "        time.sleep(0.05)\n"
        "print('pid', os.getpid(), flush=True)\n"
        "work()\n"
        "if os.environ['JAX_PROCESS_ID'] == '1':\n"
        "    print('no more data')\n"
        "    sys.exit(3)\n"
    )
    log, process = supervised(program, "--local", "2", "--watch")
    pid = wait_for_pids(tmp_path)[1]
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: "FROZEN rank 1" in log.read_text())
    os.kill(pid, signal.SIGCONT)
    now = dumps.request_dump(tmp_path / "health", TIMEOUT_S)
    assert "ranks 0-1: work (train.py:4)" in now
    (tmp_path / "enough").touch()
    assert process.wait(TIMEOUT_S) == 3
    text = log.read_text()
    assert "rank 1 is dead on local, exit code 3: no more data" in text
    assert "[restart]" not in text


@pytest.mark.slow
def test_drained_host_exits_nonzero_and_the_job_continues(supervised, tmp_path):
    """Kubernetes restarts a failed pod, but not a completed one."""
    (tmp_path / "hosts").write_text("a 127.0.0.1\nb 127.0.0.1\n")
    flags = "--hosts", "hosts", "--launch", "", "--sizes", "1", "2"
    log, process = supervised(SAVES, *flags)
    keys = tmp_path / "health/agent.key"
    wait_until(keys.exists)
    command = [sys.executable, "-m", "jaxlab", "supervise", "agent", "--keys", keys]
    command += ["--folder", tmp_path / "health", "--host"]
    with contextlib.ExitStack() as stack:
        a, b = (
            stack.enter_context(subprocess.Popen([*command, name], env=environment()))
            for name in "ab"
        )
        stack.callback(process.kill)
        wait_for_pids(tmp_path)
        b.send_signal(signal.SIGTERM)
        assert b.wait(TIMEOUT_S) == 1
        wait_until(lambda: "generation 1: 1 process on a:0" in log.read_text())
        assert (tmp_path / "saved-0").exists() and (tmp_path / "saved-1").exists()
        (tmp_path / "enough").touch()
        assert (process.wait(TIMEOUT_S), a.wait(TIMEOUT_S)) == (0, 0)


@pytest.mark.slow
def test_distributed_initialize_joins_the_job(supervised, request):
    """Even if its arguments were written for another launcher."""
    closed = socket.socket()  # bound but not listening: refuses connections
    request.addfinalizer(closed.close)
    closed.bind(("127.0.0.1", 0))
    wrong = f"127.0.0.1:{closed.getsockname()[1]}", 8, 7
    arguments = f"*({wrong} if os.environ['JAX_PROCESS_ID'] == '1' else ())"
    log, process = supervised(
        "import os, jax\n"
        f"jax.distributed.initialize({arguments})\n"
        "from jax.experimental.multihost_utils import process_allgather\n"
        "print('found', process_allgather(jax.process_index()).tolist())\n",
        "--local",
        "2",
    )
    assert process.wait(TIMEOUT_S) == 0, log.read_text()
    assert "found [0, 1]" in log.read_text()


@pytest.mark.slow
def test_descendants_die_when_the_agent_is_killed(tmp_path):
    program = (
        "import subprocess, sys\n"
        "from jaxlab.health import protocol\n"
        "from jaxlab.health.supervisor.node import agent\n"
        "from jaxlab.system import process_tree\n"
        "folder = sys.argv[1]\n"
        "with process_tree.watchdog(agent._env_marker(folder)):\n"
        "    env = {protocol.STATUS_FILE_ENV: folder + '/g0-r0.board'}\n"
        "    subprocess.Popen(['sleep', '600'], env=env, start_new_session=True)\n"
        "    print('started', flush=True)\n"
        "    sys.stdin.read()\n"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes) as process:
        assert process.stdout and process.stdout.readline() == b"started\n"
        # Popen returns before the kernel has set up the child's environment.
        marked = wait_until(
            lambda: process_tree.find_marked(agent._env_marker(tmp_path))
        )
        assert len(marked) == 1
        process.kill()
    wait_until(lambda: not process_tree.find_marked(agent._env_marker(tmp_path)))


def test_full_disk_does_not_crash_a_worker(tmp_path):
    (tmp_path / "g0-r0.log").symlink_to("/dev/full")
    text = "for i in range(9): print('a line')\nopen('done', 'w')"
    body = {"command": [sys.executable, "-c", text], "folder": str(tmp_path)}
    body |= {"generation": 0, "env": {"JAX_NUM_PROCESSES": "1"}}
    worker = agent.start_worker(body, {"rank": 0, "env": {}}, tmp_path, tmp_path)
    with contextlib.closing(worker.log):
        assert worker.process.wait(TIMEOUT_S) == 0
    assert (tmp_path / "done").exists()


def test_supervisors_line_does_not_continue_a_progress_bar():
    texts = []
    show, log = share_terminal(texts.append)
    show("\r3/9")
    log("[restart]")
    log("[start]")
    assert "".join(texts) == "\r3/9\n[restart]\n[start]\n"


def test_stalled_terminal_does_not_block():
    written, unblocked = [], threading.Event()

    def write(text):
        unblocked.wait()
        written.append(text)

    with open_terminal(write) as show:
        for number in range(5000):
            show(str(number))
        assert not written
        unblocked.set()
    assert written[:3] == ["0", "1", "2"]


def test_shadowed_sitecustomize_still_runs(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('mine')")
    folder = ROOT / "jaxlab/health/supervisor/node/in_worker"
    for paths, expected in ((f"{folder}:{tmp_path}", "mine\n"), (str(folder), "")):
        command = [sys.executable, "-c", "import sys, sitecustomize; print(sys.path)"]
        env = {
            "PYTHONPATH": paths,
            protocol.STATUS_FILE_ENV: str(tmp_path / "board"),
            "JAX_NUM_PROCESSES": "1",
        }
        output = subprocess.check_output(command, env=env, text=True)
        assert output.startswith(expected) and "in_worker" not in output
