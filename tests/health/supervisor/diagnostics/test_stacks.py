"""Tests that stacks are read correctly, and that the process does not notice."""

import contextlib
import json
import signal
import subprocess
import sys

import pytest

from jaxlab.health.supervisor.diagnostics import stack_report, stacks
from jaxlab.system.process import read_state
from tests.support.waiting import PATIENCE_S, wait_until

WAITS = """
import ctypes, json, threading, traceback
def describe():
    frames = traceback.extract_stack()[-2::-1]
    print(json.dumps([(f.name, f.filename, f.lineno) for f in frames]), flush=True)
def 读():
    yield describe(), ctypes.PyDLL(None).pause()  # holds the GIL; any signal ends it
class Loader:
    def __init__(self, wait):
        wait and list(读())
def déjà():
    for i in range(100):  # lets the interpreter specialize the call
        Loader(i == 99)
threading.Thread(target=threading.Event().wait, daemon=True).start()
déjà()
"""
WORKS = """
import ctypes, threading
def recurse(n):
    return recurse(n - 1) if n else sum(x for x in range(5))
def start_threads():
    while True:
        thread = threading.Thread(target=recurse, args=(30,))
        thread.start()
        thread.join()
threading.Thread(target=start_threads, daemon=True).start()
print(0, flush=True)
ctypes.CDLL(None).pause()
"""
DUMPS_FOUR_RANKS = """
import pathlib, sys, time
from jaxlab.health.supervisor.diagnostics import stacks
def delay_sysconfig(event, args):  # it is half initialized during this import
    if event == "import" and args[0].startswith("_sysconfigdata"):
        time.sleep(0.2)
sys.addaudithook(delay_sysconfig)
workers = {rank: int(sys.argv[1]) for rank in range(4)}
dumps = stacks.dump_stacks(workers, float(sys.argv[2]), native=False)
print([rank for rank, processes in dumps.items() if processes[0].threads])
"""


@contextlib.contextmanager
def running(text):
    """Yields a process that must survive, and the value that it prints first."""
    command = [sys.executable, "-c", text]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as process:
        try:
            assert process.stdout
            yield process, json.loads(process.stdout.readline())
            assert process.poll() is None
        finally:
            process.kill()


def diagnose(process, folder, native=False):
    workers = {3: process.pid}
    row = (
        3,
        stacks.dump_stacks(workers, PATIENCE_S, native=native)[3],
        ("", (), (), False),
        (0, 0, 0),
    )
    return stack_report.parse_response({"ranks": [row]})[3]


def dump(process, folder):
    return diagnose(process, folder).processes[0].threads


def test_stack_equals_pythons_own_even_in_a_stopped_process(tmp_path):
    with running(WAITS) as (process, frames):
        expected = stacks.Thread("MainThread", tuple(stacks.Frame(*f) for f in frames))
        wait_until(lambda: dump(process, tmp_path)[:1] == (expected,))
        process.send_signal(signal.SIGSTOP)
        wait_until(lambda: read_state(process.pid)[0] == "T")
        main, other = dump(process, tmp_path)
        assert main.stack[-len(frames) :] == expected.stack
        assert other.stack[-1].function == "_bootstrap"


def test_first_dump_of_an_agent_has_every_rank():
    with running("print(0, flush=True); input()") as (process, _):
        arguments = [str(process.pid), str(PATIENCE_S)]
        command = [sys.executable, "-c", DUMPS_FOUR_RANKS, *arguments]
        assert subprocess.check_output(command, text=True) == "[0, 1, 2, 3]\n"


@pytest.mark.slow
def test_dumps_neither_crash_nor_interrupt_a_busy_process(tmp_path):
    with running(WORKS) as (process, _):
        for _ in range(40):
            wait_until(lambda: dump(process, tmp_path), running=[process])


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (None, "no stacks: py-spy is not installed"),
        ("echo Permission Denied >&2; exit 1", "py-spy failed: Permission Denied"),
        ("echo nonsense", "no stacks: py-spy is unusable"),
        ('mkdir "$0.tried" && exit 1; exec "{real}" "$@"', "(<string>:"),
    ],
)
def test_failure_is_retried_or_explained(tmp_path, monkeypatch, script, expected):
    fake = tmp_path / "py-spy"
    fake.write_text(f"#!/bin/sh\n{script}\n".format(real=stacks.find_py_spy()))
    fake.chmod(0o755)
    monkeypatch.setattr(stacks, "find_py_spy", lambda: script and str(fake))
    with running("print(0, flush=True); input()") as (process, _):
        diagnostics = diagnose(process, tmp_path)
    assert expected in stack_report.format_rank_location(diagnostics)


@pytest.mark.slow
def test_native_frames_are_optional(tmp_path):
    def has_native_frame(native):
        threads = diagnose(process, tmp_path, native).processes[0].threads
        return any(not frame.line for thread in threads for frame in thread.stack)

    with running("print(0, flush=True); input()") as (process, _):
        wait_until(lambda: has_native_frame(True))
        assert not has_native_frame(False)


def test_other_program_has_no_stacks(tmp_path):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        (cat,) = diagnose(process, tmp_path).processes
    assert (cat.threads, cat.error) == ((), "")


def test_pdb_is_recognized(tmp_path):
    with running("import pdb; print(0, flush=True); pdb.set_trace()") as (process, _):
        wait_until(lambda: stack_report.is_in_debugger(diagnose(process, tmp_path)))
