"""Kills all descendants of a process, including those in their own sessions.

Descendants are found in /proc by a marker in their inherited environment or, for forks
that never exec, by an inherited pipe. A watchdog process does the killing, so that it
also happens if the parent is killed. The watchdog runs this file with `python -I -S`,
so only the standard library may be imported here.
"""

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

OWNER_ENV = "JAXLAB_PROGRAM_OF"
"""Environment variable that marks processes started inside `kill_children_on_exit`."""


def find_marked(marker: str, pipe: str = "") -> list[int]:
    """Returns the pids that have an environment entry starting with `marker`.

    Also returns those that hold `pipe` open, which is named as in /proc/PID/fd.
    """
    pids = []
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # another user's, or it just exited
            if b"\0" + marker.encode() in b"\0" + (folder / "environ").read_bytes() or (
                pipe and pipe in map(os.readlink, (folder / "fd").iterdir())
            ):
                pids.append(int(folder.name))
    return pids


def kill_marked(
    marker: str,
    timeout: float = 2.0,
    grace: float = 0.0,
    pipe: str = "",
    exclude: tuple[int, ...] = (),
) -> None:
    """Kills the processes of `find_marked` until none is left, since they may fork.

    Sends SIGTERM during the first `grace` seconds, then SIGKILL for up to `timeout`
    seconds. The pids in `exclude` are spared.
    """
    start = time.monotonic()
    signaled = set()
    while remaining := set(find_marked(marker, pipe)) - {*exclude}:
        elapsed = time.monotonic() - start
        if elapsed > grace + timeout:
            return
        for pid in remaining - signaled if elapsed < grace else remaining:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM if elapsed < grace else signal.SIGKILL)
        signaled |= remaining
        time.sleep(0.01)


@contextlib.contextmanager
def watchdog(
    marker: str, grace: float = 0.0, leader: int = 0
) -> Iterator[Callable[[], None]]:
    """Runs `kill_marked` when the block exits or this process dies.

    If the pid of a `leader` is given, only that process receives SIGTERM, and has
    `grace` seconds to clean up while the others still run. Yields a function that
    cancels all this.
    """
    command = [
        sys.executable,
        "-I",
        "-S",
        __file__,
        marker,
        str(grace),
        str(os.getpid()),
        str(leader),
    ]
    # Unmarked, so that an outer watchdog lets this one finish.
    variables = {k: v for k, v in os.environ.items() if k != OWNER_ENV}
    with subprocess.Popen(
        command, env=variables, stdin=subprocess.PIPE, start_new_session=True
    ) as watcher:
        try:
            yield watcher.kill
        finally:
            watcher.communicate(b".")


@contextlib.contextmanager
def kill_children_on_exit() -> Iterator[None]:
    """Terminates processes started in the block when it exits or this process dies.

    They receive SIGTERM, and SIGKILL one second later.
    """
    previous = os.environ.get(OWNER_ENV)
    value = f"{os.getpid()}-{time.time_ns()}"
    with watchdog(f"{OWNER_ENV}={value}", grace=1.0):
        os.environ[OWNER_ENV] = value
        try:
            yield
        finally:
            os.environ.pop(OWNER_ENV, None)
            if previous is not None:
                os.environ[OWNER_ENV] = previous


def _stop_leader(marker: str, leader: int, grace: float) -> None:
    deadline = time.monotonic() + grace
    if leader in find_marked(marker):  # proves that its pid was not reused
        with contextlib.suppress(ProcessLookupError):
            os.kill(leader, signal.SIGTERM)
    while leader in find_marked(marker) and time.monotonic() < deadline:
        time.sleep(0.05)


def _run_watchdog(marker: str, grace: str, parent: str, leader: str) -> None:
    # A fork of the parent may keep the pipe open, so also poll the parent pid.
    while os.getppid() == int(parent) and not select.select([0], [], [], 0.2)[0]:
        pass
    if int(leader):
        _stop_leader(marker, int(leader), float(grace))
        kill_marked(marker)
        return
    pipe = os.readlink("/proc/self/fd/0") if os.path.exists("/proc/self/fd/0") else ""
    kill_marked(marker, 2.0, float(grace), pipe, (os.getpid(), int(parent)))


if __name__ == "__main__":
    _run_watchdog(*sys.argv[1:])
