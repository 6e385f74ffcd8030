"""Reads the stacks of a rank's processes without disturbing them.

`py-spy` reads Python stacks from a process's memory, without pausing it. For any other
process, only the kernel's state is available.

With `kernel.yama.ptrace_scope` at 1, as on Ubuntu, `py-spy` needs a process's
permission to read its memory. The start-up hook grants it, with `PR_SET_PTRACER`. That
case is tested only with a mock.

`faulthandler` is not used, because its signal can crash a healthy program.
"""

import contextlib
import functools
import json
import os
import shutil
import subprocess
import sysconfig
import threading
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from jaxlab.system.process import DEAD_STATES, ProcStat, read_all_stats, read_state

STOPPED_STATES = ("T", "t")
"""States of a process that a signal or a debugger has stopped."""
MAX_PROCESSES = 12
"""Limit per rank."""
MAX_THREADS = 24
"""Limit per process."""
MAX_FRAMES = 48
"""Limit per thread."""
MAX_NAME_LENGTH = 200
MAX_ATTEMPTS = 20
"""Runs of `py-spy` per process. A read can fail if the stacks change during it, which
happens in about half of the runs if they change all the time."""
_TIMED_OUT = "py-spy did not finish in time"


class Frame(NamedTuple):
    """A stack frame."""

    function: str
    file: str
    line: int
    """0 in native code."""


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
    error: str = ""
    """The reason why its stacks cannot be read."""


def list_process_tree(
    pid: int, by_pid: Mapping[int, ProcStat] | None = None
) -> list[int]:
    """Returns a process, its descendants and its group, ordered by start time.

    `by_pid` is a result of `read_all_stats`, which several calls can share.
    """
    by_pid = read_all_stats() if by_pid is None else by_pid
    pids = {pid}
    for child in sorted(by_pid, key=lambda child: by_pid[child].started):
        if by_pid[child].parent in pids or by_pid[child].group == pid:
            pids.add(child)
    running = [p for p in pids if p in by_pid and by_pid[p].state not in DEAD_STATES]
    return sorted(running, key=lambda p: (by_pid[p].started, p))


def dump_stacks(
    workers: Mapping[int, int], seconds: float, native: bool = True
) -> dict[int, list[Process]]:
    """Returns the processes of each rank, with their stacks.

    Args:
        workers: each rank's pid.
        seconds: the time limit. Stacks that have not been read by then are omitted.
        native: whether to add native frames, which briefly pauses the processes.
    """
    deadline = time.monotonic() + seconds
    dumps: dict[int, list[Process]] = {rank: [] for rank in workers}
    program = find_py_spy()

    def read(rank: int, pid: int) -> None:
        pids = list_process_tree(pid)[:MAX_PROCESSES]
        processes = [_read_kernel_state(p) for p in pids]
        # Each entry keeps this error unless its stacks are read before the deadline.
        dumps[rank] = [process._replace(error=_TIMED_OUT) for process in processes]
        for i, process in enumerate(processes):
            dumps[rank][i] = _add_stacks(process, program, deadline)
        if native:
            for i, process in enumerate(dumps[rank]):
                dumps[rank][i] = _add_native_frames(process, program, deadline)

    readers = [
        threading.Thread(target=read, args=(rank, pid), daemon=True)
        for rank, pid in workers.items()
    ]
    for reader in readers:
        reader.start()
    for reader in readers:
        reader.join(max(deadline - time.monotonic(), 0))
    return {rank: list(dumps[rank]) for rank in dumps}  # copy: a reader may still run


def _read_kernel_state(pid: int) -> Process:
    name = _read_proc_file(pid, "comm")
    wait = _read_proc_file(pid, "wchan")
    return Process(pid, name, read_state(pid)[0], wait)


def _read_proc_file(pid: int, file: str) -> str:
    try:
        return Path(f"/proc/{pid}/{file}").read_text().strip()
    except OSError:
        return ""


@functools.cache
def find_py_spy() -> str | None:
    """Returns the path of `py-spy`, preferring the one in this Python's environment."""
    folders = (
        sysconfig.get_path("scripts"),
        *os.get_exec_path(),
        sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user")),
    )
    return shutil.which("py-spy", path=os.pathsep.join(folders))


def _add_stacks(process: Process, program: str | None, deadline: float) -> Process:
    """Returns a process with its threads, or with the reason why they are unknown."""
    if program is None:
        return process._replace(error="py-spy is not installed")
    reason = ""
    for _ in range(MAX_ATTEMPTS):
        try:
            output = _run_py_spy(program, process.pid, deadline)
            return process._replace(threads=_parse_threads(output, process.pid))
        except subprocess.TimeoutExpired:
            return process._replace(error=_TIMED_OUT)
        except (OSError, ValueError, KeyError, TypeError) as error:
            return process._replace(error=f"py-spy is unusable: {error!r}")
        except subprocess.CalledProcessError as error:
            reason = error.stderr.strip().partition("\n")[0].removeprefix("Error: ")
        if reason.startswith("Failed to find python version"):  # another program
            return process
        if reason.startswith(("Permission Denied", "Unsupported version")):
            break
    return process._replace(error=f"py-spy failed: {reason[:MAX_NAME_LENGTH]}")


def _add_native_frames(
    process: Process, program: str | None, deadline: float
) -> Process:
    """Returns a process with native frames in its stacks, if those can be read."""
    if program and process.threads and process.state not in STOPPED_STATES:
        with contextlib.suppress(subprocess.SubprocessError, OSError, ValueError):
            output = _run_py_spy(program, process.pid, deadline, "--native")
            threads = _parse_threads(output, process.pid, native=True)
            return process._replace(threads=threads or process.threads)
    return process


def _run_py_spy(
    program: str, pid: int, deadline: float, mode: str = "--nonblocking"
) -> str:
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise subprocess.TimeoutExpired(program, 0)
    return subprocess.check_output(
        [program, "dump", "--json", mode, "--pid", str(pid)],
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="replace",
        timeout=seconds,
    )


def _parse_threads(output: str, pid: int, native: bool = False) -> tuple[Thread, ...]:
    rows = json.loads(output)[::-1]  # oldest first
    rows.sort(key=lambda row: row["os_thread_id"] != pid)  # the main thread first
    threads = []
    for row in rows:
        # Functions are named as in a traceback, without their class. A frame that has
        # no line is native, or belongs to the interpreter.
        frames = [
            (frame["name"].rpartition(".")[2], frame["filename"], frame["line"])
            for frame in row["frames"]
            if frame["line"] or (native and not frame["name"].startswith("0x"))
        ]
        if not threads:
            threads.append(_make_thread("MainThread", frames))
        elif frames:
            threads.append(_make_thread(row["thread_name"] or "", frames))
    return tuple(threads[:MAX_THREADS])


def _make_thread(name: str, frames: Iterable[tuple[str, str, int]]) -> Thread:
    n = MAX_NAME_LENGTH
    stack = [Frame(function[:n], file[-n:], line) for function, file, line in frames]
    return Thread(name[:n], tuple(stack[:MAX_FRAMES]))
