"""Launches, inspects and terminates detached process groups.

A process is identified by its pid and start time, so a restarted parent can find its
processes again without mistaking a reused pid for one of them.
"""

import contextlib
import ctypes
import dataclasses
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

DEAD_STATES = ("", "Z", "X", "x")
"""State letters of a process that has exited."""
_SYS_PIDFD_OPEN = 434  # on x86-64 and aarch64, from Linux 5.3


@dataclasses.dataclass(frozen=True)
class Process:
    """A launched process; the leader of its process group and session."""

    pid: int
    started: int
    """Start time in clock ticks after boot, from /proc."""


class ProcStat(NamedTuple):
    """Fields of /proc/PID/stat."""

    state: str
    """The state letter that `ps` shows."""
    parent: int
    group: int
    started: int
    """Start time in clock ticks after boot."""


def launch(
    command: Sequence[str], log: Path, cwd: Path, env: Mapping[str, str]
) -> Process:
    """Starts a command in a new session and appends its output to `log`.

    The process inherits no file descriptors and no variables besides `env`, and
    outlives the caller. Store the result to find it again.
    """
    with open(log, "ab") as out:
        child = subprocess.Popen(
            list(command),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            cwd=cwd,
            env=dict(env),
            start_new_session=True,
        )
    child.returncode = 0  # detached: avoids a ResourceWarning when `child` is collected
    return Process(child.pid, read_state(child.pid)[1])


def is_alive(process: Process) -> bool:
    """Returns whether the process is running; reaps it if it is our child."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(process.pid, os.WNOHANG)
    state, started = read_state(process.pid)
    return state not in DEAD_STATES and started == process.started


def terminate_groups(*processes: Process, patience: float = 0.7) -> None:
    """Sends process groups SIGTERM, then SIGKILL after `patience` seconds."""
    remaining = [*processes]
    for signum, timeout in ((signal.SIGTERM, patience), (signal.SIGKILL, 5.0)):
        remaining = [p for p in remaining if is_alive(p) or _has_orphans(p)]
        for process in remaining:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signum)
        deadline = time.monotonic() + timeout
        while remaining and time.monotonic() < deadline:
            time.sleep(0.02)
            remaining = [p for p in remaining if is_alive(p) or _has_orphans(p)]


def _has_orphans(process: Process) -> bool:
    """Returns whether the leader has exited while other members of its group run.

    The kernel does not reuse a pid while a group has that id, so a leader with a
    different start time means that the old group is gone too.
    """
    return read_state(process.pid)[0] in DEAD_STATES and any(
        stat.group == process.pid and stat.state not in DEAD_STATES
        for stat in read_all_stats().values()
    )


def _read_stat(path: Path) -> ProcStat:
    fields = path.read_text().rpartition(")")[2].split()  # the name may contain spaces
    return ProcStat(fields[0], int(fields[1]), int(fields[2]), int(fields[19]))


def read_all_stats() -> dict[int, ProcStat]:
    """Returns the stat of every process on this host by pid; empty without /proc."""
    by_pid = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError, ValueError, IndexError):  # it just exited
            by_pid[int(path.parent.name)] = _read_stat(path)
    return by_pid


def cpu_time(pid: int) -> float:
    """Returns CPU seconds plus the main thread's run-queue wait; 0 if unknown."""
    import psutil  # the environments use this module without it

    seconds = 0.0
    with contextlib.suppress(psutil.Error, OSError, ValueError, IndexError):
        times = psutil.Process(pid).cpu_times()
        seconds += times.user + times.system
        seconds += int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    return seconds


def read_state(pid: int, proc: Path = Path("/proc")) -> tuple[str, int]:
    """Returns a process's state letter and start time; ("", 0) if it does not exist.

    Without /proc (not on Linux), returns ("R", 0) for any existing process.
    """
    try:
        stat = _read_stat(proc / f"{pid}/stat")
        return stat.state, stat.started
    except PermissionError:
        pass  # /proc may hide other users' processes
    except FileNotFoundError, ProcessLookupError:
        if (proc / "self/stat").exists():
            return "", 0
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return "", 0
    except PermissionError:
        pass  # it exists and belongs to another user
    return "R", 0


def open_pidfd(pid: int) -> int | None:
    """Returns a descriptor that is readable once a process exits; None if unsupported.

    Pythons that were built for an old glibc, as conda's are, lack `os.pidfd_open`.
    """
    if sys.platform != "linux":
        return None
    descriptor = ctypes.CDLL(None).syscall(_SYS_PIDFD_OPEN, pid, 0)
    return descriptor if descriptor >= 0 else None
