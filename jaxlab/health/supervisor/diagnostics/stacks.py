"""Reads the stacks of a rank's processes without disturbing them.

Python stacks come from a process's memory (`python_memory`). If `py-spy` is installed,
it adds native frames and reads other versions of Python. For any other process, only
the kernel's state is available.
"""

import contextlib
import functools
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.health.supervisor.diagnostics.python_memory import Frame, read_stacks
from jaxlab.system.process import DEAD_STATES, read_all_stats, read_state

STOPPED_STATES = ("T", "t")
"""States of a process that a signal or a debugger has stopped."""
MAX_PROCESSES = 12
"""Limit per rank."""
MAX_THREADS = 24
"""Limit per process."""
MAX_FRAMES = 48
"""Limit per thread."""
MAX_NAME_LENGTH = 200


class Thread(NamedTuple):
    """A thread of a Python program."""

    name: str
    stack: tuple[Frame, ...]
    """Innermost call first."""


class Process(NamedTuple):
    """A process's kernel state and thread stacks."""

    pid: int
    name: str
    state: str
    """The state letter that `ps` shows."""
    wait: str
    """The kernel function in which its main thread sleeps (wchan)."""
    threads: tuple[Thread, ...] = ()
    """Main thread first; empty if the process is not Python or cannot be read."""


def list_process_tree(pid: int) -> list[int]:
    """Returns a process, its descendants and its group, ordered by start time."""
    by_pid = read_all_stats()
    pids = {pid}
    for child in sorted(by_pid, key=lambda child: by_pid[child].started):
        if by_pid[child].parent in pids or by_pid[child].group == pid:
            pids.add(child)
    running = [p for p in pids if p in by_pid and by_pid[p].state not in DEAD_STATES]
    return sorted(running, key=lambda p: (by_pid[p].started, p))


def dump_stacks(
    workers: Mapping[int, tuple[int, Path]], seconds: float, native: bool = True
) -> dict[int, list[Process]]:
    """Reads the stacks of all processes of some ranks, given by pid and status file.

    Whatever has not been read after `seconds` is omitted. `native` adds native frames
    if `py-spy` is installed, which pauses the processes; turn it off for a healthy job.
    """
    deadline = time.monotonic() + seconds
    dumps: dict[int, list[Process]] = {rank: [] for rank in workers}

    def read(rank: int, pid: int) -> None:
        processes = dumps[rank]
        pids = list_process_tree(pid)[:MAX_PROCESSES]
        processes += [_read_kernel_state(p) for p in pids]
        for i, process in enumerate(processes):
            threads = _read_python_threads(process.pid)
            threads = threads or _dump_with_py_spy(process, deadline)
            processes[i] = process._replace(threads=threads)

    def read_native(processes: list[Process], i: int) -> None:
        threads = _dump_with_py_spy(processes[i], deadline, native=True)
        processes[i] = processes[i]._replace(threads=threads or processes[i].threads)

    _run_in_threads(read, [(r, pid) for r, (pid, _) in workers.items()], deadline)
    by_stack: dict[tuple[Frame, ...], tuple[list[Process], int]] = {}
    for processes in dumps.values():
        for i, process in enumerate(processes):
            if process.threads and process.state not in STOPPED_STATES:
                by_stack.setdefault(process.threads[0].stack, (processes, i))
    # Native stacks are slow to read, so read one process per distinct Python stack.
    if native:
        _run_in_threads(read_native, [*by_stack.values()], deadline)
    return {rank: list(dumps[rank]) for rank in dumps}  # copy: a reader may still run


def _run_in_threads(
    call: Callable[..., None], arguments: Sequence[tuple], deadline: float
) -> None:
    threads = [threading.Thread(target=call, args=a, daemon=True) for a in arguments]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))


def _read_kernel_state(pid: int) -> Process:
    values = []
    for file in ("comm", "wchan"):
        try:
            values.append(Path(f"/proc/{pid}/{file}").read_text().strip())
        except OSError:
            values.append("")
    return Process(pid, values[0], read_state(pid)[0], values[1])


@functools.cache
def find_py_spy() -> str | None:
    """Returns the path of `py-spy`, from PATH or next to this interpreter."""
    beside = str(Path(sys.executable).parent)
    return shutil.which("py-spy") or shutil.which("py-spy", path=beside)


def _dump_with_py_spy(
    process: Process, deadline: float, native: bool = False
) -> tuple[Thread, ...]:
    """Reads stacks with `py-spy`; returns () on failure.

    `native` takes most of a second and briefly pauses the process. Without it, stopped
    processes can be read too.
    """
    program = find_py_spy()
    if program is None:
        return ()
    mode = "--native" if native else "--nonblocking"
    command = [program, "dump", "--json", mode, "--pid", str(process.pid)]
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        threads = json.loads(_run_until(command, deadline))
        threads.sort(key=lambda thread: thread["os_thread_id"] != process.pid)
        return tuple(
            _make_thread(
                thread["thread_name"] or "",
                ((f["name"], f["filename"], f["line"]) for f in thread["frames"]),
            )
            for thread in threads[:MAX_THREADS]
        )
    return ()


def _run_until(command: list[str], deadline: float) -> bytes:
    """Returns a command's stdout, or b"" on timeout."""
    devnull = subprocess.DEVNULL
    process = subprocess.Popen(
        command, stdin=devnull, stdout=subprocess.PIPE, stderr=devnull
    )
    try:
        return process.communicate(timeout=max(deadline - time.monotonic(), 0.01))[0]
    except subprocess.TimeoutExpired:
        process.kill()  # do not wait: it may be stuck in the kernel as well
        return b""


def _make_thread(name: str, frames: Iterable[tuple[str, str, int]]) -> Thread:
    n = MAX_NAME_LENGTH
    stack = [Frame(function[:n], file[-n:], line) for function, file, line in frames]
    named = [frame for frame in stack if not frame.function.startswith("0x")]
    return Thread(name[:n], tuple(named[:MAX_FRAMES]))


def _read_python_threads(pid: int) -> tuple[Thread, ...]:
    return tuple(
        _make_thread("" if i else "MainThread", stack)
        for i, stack in enumerate(read_stacks(pid, MAX_THREADS, MAX_FRAMES))
    )
