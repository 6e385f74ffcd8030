"""Tests what the start-up hook tells the agent, and that programs do not notice it."""

import contextlib
import os
import subprocess
import sys

import pytest

from jaxlab.health.supervisor.node import agent
from jaxlab.health.supervisor.node.in_worker import sitecustomize as hook
from tests.health.support.jobs import TIMEOUT_S, environment
from tests.support.waiting import wait_until

OBSERVES = """
import inspect, multiprocessing, pickle, signal, sys, threading
def save(number, frame):
    pass
def load(set_handler, is_fork):
    set_handler(signal.SIGTERM, save)
    signal.raise_signal(signal.SIGTERM)
    if not is_fork:
        print(type(sys.exit), type(sys.modules["_signal"].signal))
    sys.exit(3)
class Command:
    exit = sys.exit
if __name__ == "__main__":
    for function in signal.signal, signal.getsignal, sys.exit, threading._shutdown:
        print(pickle.dumps(function), inspect.signature(function), function.__doc__)
    print(sys.exit, signal.signal(signalnum=signal.SIGTERM, handler=save))
    print(signal.getsignal(signal.SIGTERM) is save)
    print(signal.signal(signal.SIGTERM, save) is save)
    for arguments in (), (2,), (1, 2):
        try:
            Command().exit(*arguments)
        except (SystemExit, TypeError) as error:
            print(pickle.dumps(error))
    fork, spawn = map(multiprocessing.get_context, ["fork", "spawn"])
    for child in (
        fork.Process(target=signal.raise_signal, args=(signal.SIGTERM,)),
        fork.Process(target=load, args=(signal.signal, True)),
        spawn.Process(target=load, args=(signal.signal, False)),
    ):
        child.start()
        child.join()
        print(child.exitcode)
"""
STUCK_THREAD = "threading.Thread(target=threading.Event().wait).start()\n"
STUCK_POOL = """
from concurrent.futures import ThreadPoolExecutor
ThreadPoolExecutor().submit(threading.Event().wait)
"""
CATCHES_EXIT = "try:\n    sys.exit(2)\nexcept SystemExit:\n    "
LAUNCHES = """
import subprocess
if not sys.argv[1:]:
    subprocess.run([sys.executable, __file__, "child"])
    sys.exit()
import jax
def main():
    jax.distributed.initialize()
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.raise_signal(signal.SIGTERM)
    check = "import sys; assert 'PatchingFinder' not in str(sys.meta_path)"
    subprocess.run([sys.executable, "-c", check], check=True)
    return 3
sys.exit(main())
"""
MONITORS = """
import multiprocessing, os, subprocess
from jaxlab.health import monitor
from jaxlab.health.measurement.status_file import read_status_file
def work(*methods):
    with monitor():
        for method in methods:
            child = multiprocessing.get_context(method).Process(target=work)
            child.start()
            child.join()
            assert child.exitcode == 0
        writer = read_status_file(os.environ["JAXLAB_HEALTH_BOARD"]).pid
        assert (writer == os.getpid()) == bool(methods)
if __name__ == "__main__":
    if not sys.argv[1:]:  # first as a launcher of two programs, then as the program
        for method in "spawn", "forkserver":
            subprocess.run([sys.executable, __file__, method], check=True)
    work(*sys.argv[1:] or ["fork"])
"""


@contextlib.contextmanager
def start(text, folder):
    """Yields a worker that runs `program.py`, as an agent starts it."""
    (folder / "program.py").write_text("import atexit, signal, sys, threading\n" + text)
    body = {"command": [sys.executable, "program.py"], "folder": str(folder)}
    body |= {"generation": 0, "env": environment(JAX_NUM_PROCESSES="1")}
    worker = agent.start_worker(body, {"rank": 0, "env": {}}, folder, folder)
    try:
        yield worker
    finally:
        worker.kill()


def run(text, folder):
    """Returns the output of a program that must succeed, and its markers' suffixes."""
    with start(text, folder) as worker:
        code = worker.process.wait(TIMEOUT_S)
        assert worker.log_thread
        worker.log_thread.join(TIMEOUT_S)
        output = worker.log.read().decode()
    assert code == 0, output
    markers = {path.suffix for path in folder.glob(f"{worker.board.name}.*")}
    markers.remove(hook.PROGRAM_SUFFIX)
    return output, markers


def test_program_and_its_children_behave_as_alone(tmp_path):
    output, markers = run(OBSERVES, tmp_path)
    command = [sys.executable, "-u", "program.py"]
    assert output == subprocess.check_output(command, cwd=tmp_path, text=True)
    assert markers == {hook.LISTENS_SUFFIX}


@pytest.mark.parametrize(
    "listen",
    [
        "signal.signal(15, lambda *_: sys.exit(0))",
        "signal.signal(15, print)\n"
        "signal.signal(15, signal.signal(15, signal.SIG_IGN))",
        "import asyncio; (loop := asyncio.new_event_loop()).add_signal_handler(15, id)",
    ],
    ids=["plain", "restored", "asyncio"],
)
def test_agent_learns_of_a_stop_request(listen, tmp_path):
    _, markers = run(f"{listen}\nsignal.raise_signal(signal.SIGTERM)", tmp_path)
    assert markers == {hook.LISTENS_SUFFIX, hook.STOP_SUFFIX}


@pytest.mark.parametrize(
    ("text", "code"),
    [
        pytest.param(STUCK_POOL + "1 / 0", 1, id="exception"),
        pytest.param(STUCK_POOL + "with open(__file__): sys.exit(3)", 3, id="exit"),
        pytest.param(STUCK_POOL + "sys.excepthook = print; 1 / 0", 1, id="own hook"),
        pytest.param(STUCK_THREAD + CATCHES_EXIT + "raise", 2, id="raised again"),
        pytest.param(STUCK_THREAD + CATCHES_EXIT + "sys.exit(4)", 4, id="second exit"),
    ],
)
def test_agent_learns_of_a_failure_while_a_thread_lives_on(text, code, tmp_path):
    with start(text, tmp_path) as worker:
        assert wait_until(worker.exit_code) == code
        assert worker.process.poll() is None


@pytest.mark.parametrize(
    "text",
    [
        CATCHES_EXIT + "sys.exit(0)",
        CATCHES_EXIT + "raise SystemExit",
        "atexit.register(sys.exit, 2)",
        "sys.excepthook = lambda *_: sys.exit(0)\n1 / 0",
    ],
)
def test_success_is_no_failure(text, tmp_path):
    assert run(text, tmp_path)[1] == set()


@pytest.mark.slow
def test_launchers_child_becomes_the_program_by_joining(tmp_path):
    output, markers = run(LAUNCHES, tmp_path)
    assert hook.STOP_SUFFIX in markers, output
    (failure,) = tmp_path.glob(f"*{hook.FAILED_SUFFIX}")
    assert failure.read_text().endswith(" 3"), output
    (program,) = tmp_path.glob(f"*{hook.PROGRAM_SUFFIX}")
    assert program.read_text().split() == failure.read_text().split()[:1]


@pytest.mark.slow
def test_program_is_told_that_jax_has_replaced_its_handler(tmp_path):
    text = "import jax; signal.signal(15, print); jax.distributed.initialize()"
    output, markers = run(text, tmp_path)
    assert "handler of SIGTERM" in output and hook.LISTENS_SUFFIX not in markers
    assert {hook.JAX_SUFFIX, hook.JOINED_SUFFIX} <= markers


@pytest.mark.slow
def test_childs_monitor_leaves_the_status_file_to_the_program(tmp_path):
    run(MONITORS, tmp_path)


@pytest.mark.parametrize(
    ("method", "listens"), [("save", 0), ("reached_preemption", 1)]
)
def test_poll_of_orbax_alone_is_no_handler_of_the_program(method, listens, tmp_path):
    text = f"""
import runpy, types
Notifier = runpy.run_path({hook.__file__!r})["PreemptionNotifier"]
manager = Notifier(types.SimpleNamespace(reached_sync_point=bool))
exec(compile("def {method}(): manager.reached_sync_point(1)", "/orbax/x.py", "exec"))
{method}()
"""
    markers = run(text, tmp_path)[1]
    assert markers == ({hook.LISTENS_SUFFIX, hook.STOP_SUFFIX} if listens else set())


def test_only_the_agent_is_allowed_to_read_stacks(tmp_path):
    """Records the calls, since a test cannot turn Yama on."""
    (tmp_path / "scope").write_text("1\n")
    text = f"""
import ctypes, os, runpy
class Library:
    def __init__(self, name):
        self.prctl = lambda option, pid, *_: print(option.to_bytes(4), pid.value)
ctypes.CDLL = Library
allow = runpy.run_path({hook.__file__!r})["allow_stack_reading"]
allow.__globals__["YAMA_SCOPE"] = "scope"
def fork():
    if os.fork():
        os.wait()
        sys.exit()
fork()  # as below a launcher
allow()
fork()
"""
    output, _ = run(text, tmp_path)
    assert output.splitlines() == 2 * [f"b'Yama' {os.getpid()}"]
