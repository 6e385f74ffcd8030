"""Start-up hook for every Python process of a supervised job.

The agent prepends this folder to `PYTHONPATH`. The hook uses only the standard library,
and has three effects:

- `jax.distributed.initialize()` joins the job, whatever its arguments. JAX itself reads
  the coordinator's address from the environment, but not the process count or id.
- The agent learns when a process is asked to stop. Such a process saves and exits with
  code 0, which would otherwise look like success.
- The agent learns when a program fails or finishes. Its process lives on, for minutes
  or for ever, while it waits for its threads and for its peers in JAX's shutdown.
"""

from __future__ import annotations

import os
import signal
import sys

TYPE_CHECKING = False  # importing `typing` would take longer than the rest of this file
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from typing import Any

STATUS_FILE_ENV = "JAXLAB_HEALTH_BOARD"
STOP_SUFFIX = ".stop"
"""Appended to the status file's path, names the marker of a stop request."""
LISTENS_SUFFIX = ".listens"
"""The same for a program that handles stop requests, and so can save on demand."""
FAILED_SUFFIX = ".failed"
"""The same for a failure; it holds the pid and the exit code."""
JOINED_SUFFIX = ".joined"
"""The same while JAX is connected; it holds the shutdown and heartbeat timeouts."""
FINISHED_SUFFIX = ".finished"
"""The same while JAX's shutdown waits for the other ranks."""
FIRST_PID_ENV = "JAXLAB_HEALTH_FIRST"
"""Variable with the pid of the worker's first Python process."""
JOINED_PID_ENV = "JAXLAB_HEALTH_JOINED"
"""Variable with the pid of the process that joined the job. The children of these two
processes, such as servers stopped by SIGTERM, create no markers.
"""
DISTRIBUTED = "jax._src.distributed"
TIMEOUTS = {"shutdown_timeout_seconds": 300, "heartbeat_timeout_seconds": 100}
"""Arguments of `jax.distributed.initialize`, with their defaults."""


def claim(name: str) -> bool:
    """Stores this pid in a variable if it is unset; returns whether it holds ours."""
    return os.environ.setdefault(name, str(os.getpid())) == str(os.getpid())


def is_program() -> bool:
    """Returns whether this process is the rank's program, not a helper of it."""
    owner = os.environ.get(JOINED_PID_ENV) or os.environ.get(FIRST_PID_ENV)
    return owner == str(os.getpid())


def notify_agent(suffix: str, text: str = "") -> None:
    """Creates the marker file with this suffix, for the agent to see."""
    try:
        with open(os.environ[STATUS_FILE_ENV] + suffix, "wb") as file:
            file.write(text.encode())
    except (OSError, KeyError):
        pass


def remove_marker(suffix: str) -> None:
    """Undoes `notify_agent`."""
    try:
        os.unlink(os.environ[STATUS_FILE_ENV] + suffix)
    except (OSError, KeyError):
        pass


def notify_if_failed() -> None:
    """Notifies the agent at exit if the program has raised or exited with an error.

    Python keeps the last exception that it printed. One raised in a callback is
    ignored: its traceback does not start in the main module.
    """
    trace = getattr(sys, "last_traceback", None)
    raised = trace and trace.tb_frame.f_globals.get("__name__") in ("__main__", "runpy")
    if (code := ExitWatcher.code or int(bool(raised))) and is_program():
        notify_agent(FAILED_SUFFIX, f"{os.getpid()} {code}")


class ExitWatcher:
    """Records the code of the `SystemExit` that holds it, if nothing catches that.

    Python has no hook for this, but it frees an uncaught one with no frame running.
    """

    code = 0

    def __init__(self, status: object) -> None:
        self._code = (
            status % 256 if isinstance(status, int) else int(status is not None)
        )

    def __del__(self, get_frame: Callable[[], Any] = sys._getframe) -> None:
        if get_frame().f_back is None:
            type(self).code = self._code


def install_failure_notice() -> None:
    """Runs `notify_if_failed` before Python waits for threads, which may never end."""
    import threading

    join_threads = getattr(threading, "_shutdown")  # noqa: B009
    exit_program = sys.exit

    def notify_and_join() -> None:
        notify_if_failed()
        join_threads()

    def exit(status: Any = None, /) -> None:
        try:
            exit_program(status)
        except SystemExit as error:
            if threading.current_thread() is threading.main_thread() and is_program():
                vars(error)["watcher"] = ExitWatcher(status)
            raise

    setattr(threading, "_shutdown", notify_and_join)  # noqa: B010
    setattr(sys, "exit", exit)  # noqa: B010


def wrap_shutdown(shutdown: Callable[[], None]) -> Callable[[], None]:
    """Wraps JAX's shutdown, so that the agent knows while it waits for other ranks."""

    def notifying() -> None:
        if not is_program():  # a fork
            return shutdown()
        notify_agent(FINISHED_SUFFIX)
        shutdown()
        remove_marker(JOINED_SUFFIX)
        remove_marker(FINISHED_SUFFIX)

    return notifying


def wrap_signal(set_handler: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps `signal.signal` so that SIGTERM handlers also notify the agent."""

    def set_notifying(number: int, handler: object) -> object:
        wrapped = hasattr(handler, "notifies_agent")  # an old handler is being restored
        if number != signal.SIGTERM or not callable(handler) or wrapped:
            return set_handler(number, handler)
        pid = os.getpid()
        if is_program():
            notify_agent(LISTENS_SUFFIX)

        def notifying(number: int, frame: object) -> object:
            if os.getpid() == pid:  # not in a fork that inherited the handler
                notify_agent(STOP_SUFFIX)
            return handler(number, frame)

        notifying.notifies_agent = True
        return set_handler(number, notifying)

    return set_notifying


class PreemptionNotifier:
    """Wraps JAX's preemption sync manager to notify the agent of an agreed stop."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._is_polled = False

    def reached_sync_point(self, step: int) -> bool:
        """Returns whether all processes stop after this step."""
        if not self._is_polled:
            self._is_polled = True
            notify_agent(LISTENS_SUFFIX)
        if reached := self._manager.reached_sync_point(step):
            notify_agent(STOP_SUFFIX)
        return reached

    def __getattr__(self, name: str) -> Any:
        return getattr(self._manager, name)


def initialize_arguments() -> dict[str, Any]:
    """Returns the arguments of `jax.distributed.initialize` that join the job."""
    count = int(os.environ["JAX_NUM_PROCESSES"])
    arguments: dict[str, Any] = {
        "num_processes": count,
        "cluster_detection_method": "deactivate",
    }
    if count > 1:
        arguments["coordinator_address"] = os.environ["JAX_COORDINATOR_ADDRESS"]
        arguments["process_id"] = int(os.environ["JAX_PROCESS_ID"])
        return arguments
    import socket

    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    arguments["coordinator_address"] = arguments["coordinator_bind_address"] = address
    return {**arguments, "process_id": 0}


def patch_initialize(module: Any) -> None:
    """Patches `initialize` in JAX's distributed module to join the job."""
    import functools
    import inspect

    initialize = module.initialize
    state = module.global_state

    @functools.wraps(initialize)
    def initialize_in_job(*args: object, **kwargs: object) -> None:
        if not claim(JOINED_PID_ENV):
            return initialize(*args, **kwargs)
        arguments = inspect.signature(initialize).bind(*args, **kwargs).arguments
        arguments.pop("coordinator_bind_address", None)
        initialize(**{**arguments, **initialize_arguments()})
        timeouts = (arguments.get(name, value) for name, value in TIMEOUTS.items())
        notify_agent(JOINED_SUFFIX, " ".join(map(str, timeouts)))
        state.shutdown = wrap_shutdown(state.shutdown)
        if (manager := state.preemption_sync_manager) is not None:
            state.preemption_sync_manager = PreemptionNotifier(manager)

    module.initialize = initialize_in_job


class PatchingFinder:
    """An import hook that patches JAX's distributed module once it has loaded."""

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`; returns None for all other modules."""
        if name != DISTRIBUTED:
            return None
        import importlib.util

        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        if spec is not None and spec.loader is not None:
            load = spec.loader.exec_module

            def load_and_join(module: Any) -> None:
                load(module)
                patch_initialize(module)

            spec.loader.exec_module = load_and_join
        return spec


def run_shadowed() -> None:
    """Runs the `sitecustomize` module that this one shadows, if there is one."""
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path) != here]
    this_module = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        sys.modules["sitecustomize"] = this_module
        if error.name != "sitecustomize":
            raise


if __name__ == "sitecustomize":
    if STATUS_FILE_ENV in os.environ and "JAX_NUM_PROCESSES" in os.environ:
        sys.meta_path.insert(0, PatchingFinder())
        install_failure_notice()
        if claim(FIRST_PID_ENV):
            signal.signal = wrap_signal(signal.signal)
    run_shadowed()
