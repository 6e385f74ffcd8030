"""Tests that stacks are read correctly, and that the process does not notice."""

import argparse
import contextlib
import inspect
import json
import signal
import subprocess
import sys

import pytest

from jaxlab.health.supervisor.diagnostics import python_memory, stacks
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


@pytest.fixture(autouse=True)
def without_py_spy(monkeypatch):
    monkeypatch.setattr(stacks, "find_py_spy", lambda: None)


@contextlib.contextmanager
def running(text):
    """Yields a process that must survive, and the value that it prints first."""
    command = [sys.executable, "-c", text]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout
            yield process, json.loads(process.stdout.readline())
            assert process.poll() is None
        finally:
            process.kill()


def dump(process, folder, **options):
    workers = {3: (process.pid, folder / "status")}
    return stacks.dump_stacks(workers, PATIENCE_S, **options)[3][0].threads


def test_stack_equals_pythons_own_even_in_a_stopped_process(tmp_path):
    with running(WAITS) as (process, frames):
        expected = stacks.Thread("MainThread", tuple(stacks.Frame(*f) for f in frames))
        wait_until(lambda: dump(process, tmp_path)[:1] == (expected,))
        process.send_signal(signal.SIGSTOP)
        wait_until(lambda: read_state(process.pid)[0] == "T")
        main, other = dump(process, tmp_path)
        assert main.stack[-len(frames) :] == expected.stack
        assert other.stack[-1].function == "_bootstrap"


def test_dumps_neither_crash_nor_interrupt_a_busy_process(tmp_path):
    with running(WORKS) as (process, _):
        for _ in range(40):
            wait_until(lambda: dump(process, tmp_path), running=[process])


def test_native_pass_is_optional(tmp_path, monkeypatch):
    passes = []

    def record(process, deadline, native=False):
        passes.append(native)
        return ()

    monkeypatch.setattr(stacks, "_dump_with_py_spy", record)
    with running(WAITS) as (process, _):
        wait_until(lambda: dump(process, tmp_path, native=False))
        assert not any(passes)
        wait_until(lambda: dump(process, tmp_path))
        assert any(passes)


def test_other_program_has_no_stacks(tmp_path):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        assert dump(process, tmp_path) == ()
    assert python_memory.read_stacks(process.pid, 1, 1) == []


def test_lines_equal_pythons_own():
    for _, function in inspect.getmembers(argparse.ArgumentParser, inspect.isfunction):
        code = function.__code__
        starts = {line: start for start, _, line in code.co_lines() if line}
        table = code.co_linetable
        for line, start in starts.items():
            assert python_memory.find_line(table, code.co_firstlineno, start) == line
