"""Starts a run's processes on this machine and restarts those that die.

The restart delay is 0.5 s, doubled for each crash in the last minute, up to 30 s. After
five crashes in a minute the process stays down for a minute (a circuit breaker). A kill
by signal after `MIN_UPTIME_S` is external and does not count as a crash.
"""

import atexit
import gc
import multiprocessing
import os
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.process import BaseProcess
from typing import Any

from jaxlab.errors import UserError
from jaxlab.system.process_tree import kill_children_on_exit

RESTART_DELAY_S = 0.5
MAX_RESTART_DELAY_S = 30.0
CRASH_WINDOW_S = 60.0
MAX_CRASHES = 5
MIN_UPTIME_S = 3.0
USER_ERROR_CODE = 2
"""Exit code after an error that the user has to fix."""


def restart_delay(crashes: int) -> float:
    """Returns the restart delay in seconds after so many crashes in a minute."""
    if crashes >= MAX_CRASHES:
        return CRASH_WINDOW_S
    return min(RESTART_DELAY_S * 2 ** max(crashes - 1, 0), MAX_RESTART_DELAY_S)


@dataclass
class ManagedProcess:
    """A process that the backend keeps alive."""

    name: str
    main: Callable[[Any], None]
    spec: Any
    handle: Any = None
    deaths: deque[float] = field(default_factory=deque)
    start_at: float = 0.0
    """Monotonic time of its last start, or of its next one while it is down."""
    starts: int = 0
    code: int | None = None
    """Its last exit code."""


class Backend(ABC):
    """Keeps processes alive; subclasses define how to start and inspect them."""

    address = "127.0.0.1"
    """The address on which the coordinator listens."""

    def __init__(self) -> None:
        self.processes: dict[str, ManagedProcess] = {}

    def add(self, name: str, main: Callable[[Any], None], spec: object) -> None:
        """Registers a process for `poll` to start; the arguments must be picklable."""
        self.processes[name] = ManagedProcess(name, main, spec)

    def poll(self) -> list[str]:
        """Starts the processes that are due, and returns those that have just died."""
        now = time.monotonic()
        died = []
        for process in self.processes.values():
            code = None if process.handle is None else self.code(process.handle)
            if code is not None:
                process.code = code
                process.handle = None
                if code >= 0 or now - process.start_at < MIN_UPTIME_S:
                    process.deaths.append(now)
                while process.deaths and now - process.deaths[0] > CRASH_WINDOW_S:
                    process.deaths.popleft()
                process.start_at = now + restart_delay(len(process.deaths))
                died.append(process.name)
            if process.handle is None and now >= process.start_at:
                process.handle = self.start(process)
                process.start_at = now
                process.starts = process.starts + 1
        return died

    def stop(self, seconds: float, listen: Callable[[], None] = lambda: None) -> None:
        """Waits for all processes to exit, calling `listen`, then kills the rest."""
        deadline = time.monotonic() + seconds
        handles = [p.handle for p in self.processes.values() if p.handle is not None]
        while time.monotonic() < deadline:
            if all(self.code(handle) is not None for handle in handles):
                break
            listen()
            time.sleep(0.02)
        for handle in handles:
            if self.code(handle) is None:
                self.kill(handle)

    @abstractmethod
    def start(self, process: ManagedProcess) -> Any:
        """Starts a process and returns a handle to it."""

    @abstractmethod
    def code(self, handle: Any) -> int | None:
        """Returns the exit code, or None while the process is running."""

    @abstractmethod
    def kill(self, handle: Any) -> None:
        """Kills a process immediately."""


class LocalBackend(Backend):
    """Starts processes on this machine.

    Environment hosts are forked from a preloaded fork server, so they restart quickly.
    The other processes use jax, which is not fork-safe, and are spawned.
    """

    def __init__(self) -> None:
        super().__init__()
        self._fork = multiprocessing.get_context("forkserver")
        self._fork.set_forkserver_preload(
            ["jaxlab.system.subreaper", "jaxlab.rl.env_cluster.host", "jaxlab.rl.envs"]
        )
        self._spawn = multiprocessing.get_context("spawn")
        atexit.register(self.stop, 0.0)

    def start(self, process: ManagedProcess) -> Any:
        """Starts a non-daemon process; it and its children exit with this one."""
        is_env_host = process.name.startswith("host")
        context = self._fork if is_env_host else self._spawn
        arguments = dict(os.environ), process.main, process.spec
        handle = context.Process(target=run_child_in, args=arguments, name=process.name)
        handle.start()
        return handle

    def code(self, handle: BaseProcess) -> int | None:
        """Returns the exit code, which is negative after a signal."""
        return handle.exitcode

    def kill(self, handle: BaseProcess) -> None:
        """Sends SIGKILL and waits for the exit."""
        handle.kill()
        handle.join(10.0)  # a process that is stuck in a driver may never exit

    def pid(self, name: str) -> int | None:
        """Returns a process's id, or None while it is down."""
        handle = self.processes[name].handle
        return None if handle is None else handle.pid


def run_child_in(
    environment: dict[str, str], main: Callable[[Any], None], spec: object
) -> None:
    """Runs `main(spec)` and kills its leftover children; the parent handles SIGINT.

    It sets the variables of `environment`, since a fork server has those of its start.
    """
    os.environ.clear()
    os.environ.update(environment)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")  # shared GPU
    try:
        with kill_children_on_exit():
            main(spec)
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(USER_ERROR_CODE)
    finally:
        gc.freeze()  # at exit, the collector would scan all of JAX's objects repeatedly
