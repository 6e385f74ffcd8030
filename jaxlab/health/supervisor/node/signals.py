"""Chooses which processes of a rank receive a request to stop, and by which signal.

The rank's program gets the request first. A wrapper script, a `tee` and the data
loaders must outlive the program, or it could not save. The start-up hook reports to the
agent which processes are the program, and which handlers they have.
"""

import contextlib
import os
import signal
import stat
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import psutil

from jaxlab.system.process import DEAD_STATES, read_state


class Handlers(NamedTuple):
    """The handlers that a Python program has set itself."""

    sigterm: bool
    """Also true if it polls JAX's handler, which otherwise only swallows the signal."""
    sigint: bool


def list_processes(leader: int) -> list[int]:
    """Returns a worker's live processes, parents first."""
    with contextlib.suppress(psutil.Error):
        children = psutil.Process(leader).children(recursive=True)
        pids = [leader, *(child.pid for child in children)]
        return [pid for pid in pids if read_state(pid)[0] not in DEAD_STATES]
    return []


def find_programs(leader: int, registered: Collection[int]) -> list[int]:
    """Returns the pids of the processes that are a worker's training program.

    `leader` is the worker's first process, and `registered` has the pids that the
    start-up hook has reported as the program. If none of those is alive, the result is
    the leader itself or, if the leader is a shell, the commands that it runs.
    """
    pids = [pid for pid in list_processes(leader) if pid in registered]
    pids = pids or _skip_shells(leader)
    # Ranks have no stdin, so a process that reads a pipe is most likely a log's filter.
    return [pid for pid in pids if not _reads_pipe(pid)] or pids


def choose_signal(pid: int, received: int, handlers: Handlers | None) -> int:
    """Returns the signal that was `received`, or SIGTERM if only that is handled.

    Args:
        pid: the process that is to stop.
        received: the signal that the supervisor or the agent has received.
        handlers: those of a Python program; None for any other.
    """
    is_handled = _has_signal(pid, "SigCgt", received)
    handles_sigterm = _has_signal(pid, "SigCgt", signal.SIGTERM)
    if handlers is not None:
        handles_sigterm = handles_sigterm and handlers.sigterm
        if received == signal.SIGINT:  # Python catches it in any case
            is_handled = handlers.sigint
    if is_handled:
        return received
    # A shell starts its background commands with SIGINT ignored.
    if handles_sigterm or _has_signal(pid, "SigIgn", received):
        return signal.SIGTERM
    return received


def send_signal(pid: int, number: int) -> None:
    """Signals a process, or the group -`pid`, unless it is gone or another user's."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _skip_shells(pid: int) -> list[int]:
    """Returns a process, or the commands of a shell that would not forward a signal."""
    with contextlib.suppress(psutil.Error, OSError):
        is_shell = Path(f"/proc/{pid}/comm").read_text().strip().endswith("sh")
        if is_shell and not _has_signal(pid, "SigCgt", signal.SIGTERM):
            children = psutil.Process(pid).children()
            live = [c.pid for c in children if read_state(c.pid)[0] not in DEAD_STATES]
            return [p for child in live for p in _skip_shells(child)] or [pid]
    return [pid]


def _reads_pipe(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return stat.S_ISFIFO(os.stat(f"/proc/{pid}/fd/0").st_mode)
    return False


def _has_signal(pid: int, mask_name: str, number: int) -> bool:
    """Returns whether a mask of /proc/PID/status, such as "SigCgt", has a signal."""
    with contextlib.suppress(OSError, IndexError, ValueError):
        status = Path(f"/proc/{pid}/status").read_text()
        mask = int(status.partition(f"{mask_name}:")[2].split()[0], 16)
        return bool(mask >> (number - 1) & 1)
    return False
