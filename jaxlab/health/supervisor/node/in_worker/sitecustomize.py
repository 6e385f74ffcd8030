"""Start-up hook for the Python program of a supervised rank.

The agent prepends this folder to `PYTHONPATH`. The hook uses only the standard library,
and has these effects:

- `jax.distributed.initialize()` joins the job, whatever its arguments. JAX itself reads
  the coordinator's address from the environment, but not the process count or id.
  The program's own choice of GPUs holds only within its slot.
- The agent learns which process to signal, which handlers that has, and when it is
  asked to stop. It then saves and exits with code 0, which would look like success.
- The agent learns when a program fails or finishes. Its process lives on, for minutes
  or for ever, while it waits for its threads and for its peers in JAX's shutdown.
- The agent's `py-spy` may read the process's stacks.
- Under `--standby`, `health.wait_in_standby` takes effect.

The program is the rank's first Python process, or the descendant that joins the job if
that one is only a launcher. Other processes, such as a loader's, never notify the
agent. Each function that replaces something explains why no hook can do its work.
"""

from __future__ import annotations

import os
import signal
import sys

TYPE_CHECKING = False  # importing `typing` would take longer than the rest of this file
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import FrameType, ModuleType
    from typing import Any

STATUS_FILE_ENV = "JAXLAB_HEALTH_BOARD"
STOP_SUFFIX = ".stop"
"""Marks a stop request. A marker's path is the status file's path plus its suffix."""
LISTENS_SUFFIX = ".listens"
"""Marks a program that handles stop requests, and so can save on demand."""
INTERRUPTS_SUFFIX = ".interrupts"
"""Marks a program while it has its own handler of SIGINT."""
PROGRAM_SUFFIX = ".program"
"""This marker holds the pid of each process that identifies as the program."""
JAX_SUFFIX = ".jax"
"""Marks a program that has imported JAX."""
FAILED_SUFFIX = ".failed"
"""Marks a failure; the file holds the pid and the exit code."""
JOINED_SUFFIX = ".joined"
"""Marks that JAX has connected; until JAX leaves, it holds the values of `TIMEOUTS`."""
FINISHED_SUFFIX = ".finished"
"""Marks a program while JAX's shutdown waits for the other ranks."""
FIRST_PID_ENV = "JAXLAB_HEALTH_FIRST"
"""Variable with the pid of the worker's first Python process."""
JOINED_PID_ENV = "JAXLAB_HEALTH_JOINED"
"""Variable with the pid of the process that joined the job. The children of these two
processes, such as servers stopped by SIGTERM, create no markers.
"""
AGENT_PID_ENV = "JAXLAB_HEALTH_AGENT"
STANDBY_ENV = "JAXLAB_HEALTH_STANDBY"
"""Variable that is set under `--standby`; see `jaxlab_standby.py`."""
SLOT_GPUS_ENV = "JAXLAB_HEALTH_GPUS"
"""Variable with the slot's GPUs, if the host's GPUs are divided among slots."""
YAMA_SCOPE = "/proc/sys/kernel/yama/ptrace_scope"
PR_SET_PTRACER = 0x59616D61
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


def notify_agent(suffix: str, text: str = "", mode: str = "wb") -> None:
    """Writes the marker file with this suffix, for the agent to see."""
    try:
        with open(os.environ[STATUS_FILE_ENV] + suffix, mode) as file:
            file.write(text.encode())
    except (OSError, KeyError):
        pass


def remove_marker(suffix: str) -> None:
    """Undoes `notify_agent`."""
    try:
        os.unlink(os.environ[STATUS_FILE_ENV] + suffix)
    except (OSError, KeyError):
        pass


class Replacement:
    """Replaces a module's function; pickles and prints as that, and never binds."""

    def __init__(self, module: ModuleType, name: str, call: Callable[..., Any]) -> None:
        self._call = call
        self.__wrapped__ = getattr(module, name)
        self.__module__ = module.__name__
        self.__doc__ = self.__wrapped__.__doc__

    def __call__(self, *args: object, **kwargs: object) -> object:
        """Calls the replacement."""
        return self._call(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __reduce__(self) -> str:
        return self.__name__

    def __repr__(self) -> str:
        return repr(self.__wrapped__)


def replace(module: ModuleType, name: str, call: Callable[..., Any]) -> None:
    """Makes a module's function run `call` instead."""
    setattr(module, name, Replacement(module, name, call))


class ExitWatcher:
    """Reports the code of a `sys.exit` whose exception ends the program.

    The exception's traceback holds this, and Python frees an uncaught exception with
    no frame running.
    """

    def __init__(self, status: object, report: Callable[[int], None]) -> None:
        is_number = isinstance(status, int)
        self._code = status % 256 if is_number else int(status is not None)
        self._report = report
        self._callers: list[tuple[FrameType, int]] = []
        frame = sys._getframe(1)  # not kept: it holds this, which would make a cycle
        while frame := frame.f_back:
            self._callers.append((frame, frame.f_lasti))

    def __del__(self, system: ModuleType = sys) -> None:
        if system.is_finalizing() or system._getframe().f_back is not None:
            return
        # A caught exception is freed here too, as the context of a later one.
        if all(has_propagated(frame, call) for frame, call in self._callers):
            self._report(self._code)


def has_propagated(frame: FrameType, call: int) -> bool:
    """Returns whether a frame ended with the exception from the instruction `call`."""
    from opcode import opname

    last = frame.f_lasti
    operation, argument = frame.f_code.co_code[last : last + 2]
    is_bare_raise = opname[operation] == "RAISE_VARARGS" and argument == 0
    return last == call or is_bare_raise or opname[operation] == "RERAISE"


def install_failure_notice() -> None:
    """Notifies the agent of a failure before Python waits for threads and for JAX.

    `sys.exit` is replaced because neither `sys.excepthook` nor `atexit` learns its
    code, and /proc has that only after the waits, which may never end. Nor can a hook
    stand in for `threading._shutdown`: programs overwrite `sys.excepthook`, and exit
    handlers run after the wait for the threads of `concurrent.futures`.
    """
    import threading

    exit_program = sys.exit
    join_threads = getattr(threading, "_shutdown")  # noqa: B009
    has_ended = False

    def report(code: int) -> None:
        nonlocal has_ended
        if code and not has_ended and is_program():
            notify_agent(FAILED_SUFFIX, f"{os.getpid()} {code}")
        has_ended = True  # an exit handler cannot change the code

    def exit(*args: Any, **kwargs: Any) -> None:
        try:
            exit_program(*args, **kwargs)
        except SystemExit as error:
            if is_program() and threading.get_ident() == threading.main_thread().ident:
                _watcher = ExitWatcher(error.code, report)
            raise

    def report_and_join() -> None:
        report(int(has_raised()))
        join_threads()

    replace(sys, "exit", exit)
    replace(threading, "_shutdown", report_and_join)


def has_raised() -> bool:
    """Returns whether an exception has ended the program.

    Python keeps the last exception that it printed. One raised in a callback is
    ignored: its traceback does not start in the main module.
    """
    trace = getattr(sys, "last_traceback", None)
    module = trace and trace.tb_frame.f_globals.get("__name__")
    return module in ("__main__", "runpy")


class StopHandler:
    """Notifies the agent, and calls the program's handler of SIGTERM."""

    def __init__(self, handler: Callable[..., object]) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> object:
        """Handles the signal."""
        if is_program():  # not a fork that has inherited the handler
            notify_agent(STOP_SUFFIX)
        return self.handler(number, frame)


def report_sigint_handler(handler: object) -> None:
    """Tells the agent whether the program has its own handler of SIGINT."""
    # `asyncio.run`, as in a save of orbax, sets one that acts like the default.
    origin = getattr(getattr(handler, "func", None), "__module__", "")
    is_default = handler is signal.default_int_handler or origin == "asyncio.runners"
    if callable(handler) and not is_default:
        notify_agent(INTERRUPTS_SUFFIX)
    else:
        remove_marker(INTERRUPTS_SUFFIX)


def install_stop_notice() -> None:
    """Wraps the program's handlers of SIGTERM, in the native module below `signal`.

    The public functions stay as they are, and return the program's own handlers. /proc
    does not show that a signal has arrived, and `signal.set_wakeup_fd` has room for one
    user, which asyncio takes.
    """
    native = sys.modules["_signal"]
    set_handler = native.signal
    get_handler = native.getsignal

    def unwrap(handler: object) -> object:
        return handler.handler if isinstance(handler, StopHandler) else handler

    def set_wrapped(number: int, handler: object, /) -> object:
        if number == signal.SIGTERM and callable(handler) and is_program():
            previous = set_handler(number, StopHandler(handler))
            notify_agent(LISTENS_SUFFIX)
            return unwrap(previous)
        previous = set_handler(number, handler)
        if number == signal.SIGINT and is_program():
            report_sigint_handler(handler)
        return unwrap(previous)

    def get_unwrapped(number: int, /) -> object:
        return unwrap(get_handler(number))

    replace(native, "signal", set_wrapped)
    replace(native, "getsignal", get_unwrapped)


def install_notices() -> None:
    """Installs the notices of a failure and of a stop request, once."""
    if not isinstance(sys.modules["_signal"].signal, Replacement):
        install_failure_notice()
        install_stop_notice()


def wrap_shutdown(shutdown: Callable[[], None]) -> Callable[[], None]:
    """Wraps JAX's shutdown, so that the agent knows while it waits for other ranks.

    JAX has no hook for it, and `atexit` would miss `jax.distributed.shutdown()`.
    """

    def notifying() -> None:
        if not is_program():  # a fork
            return shutdown()
        notify_agent(FINISHED_SUFFIX)
        shutdown()
        notify_agent(JOINED_SUFFIX)
        remove_marker(FINISHED_SUFFIX)

    return notifying


def is_in_save() -> bool:
    """Returns whether orbax or `resume` polls; it saves, and training continues."""
    frame = sys._getframe(1)
    while frame := frame.f_back:
        code = frame.f_code
        if code.co_name in ("save", "should_save") and "/orbax/" in code.co_filename:
            return True
        if code.co_name == "_poll_preemption":
            return True
    return False


class PreemptionNotifier:
    """Wraps JAX's preemption sync manager to notify the agent of an agreed stop.

    JAX takes SIGTERM in native code whether or not the program polls for it, so neither
    /proc nor Python's handlers show that the program listens, or was asked to stop.
    """

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._is_polled = False

    def reached_sync_point(self, step: int) -> bool:
        """Returns whether all processes stop after this step."""
        reached = self._manager.reached_sync_point(step)
        if (reached or not self._is_polled) and not is_in_save():
            self._is_polled = True
            notify_agent(LISTENS_SUFFIX)
            if reached:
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


def split_entries(text: str) -> list[str]:
    """Returns the entries of a comma-separated list."""
    return text.replace(",", " ").split()


def confine_to_slot(ids: Any, configured: str) -> Any:
    """Returns the `local_device_ids` that keep a program on its slot's GPUs.

    A program that selects other GPUs gets as many of its slot's, and a warning.

    Args:
        ids: the program's `local_device_ids`.
        configured: JAX's option `jax_cuda_visible_devices`, which the ids overwrite.
            It is "all" unless the program sets it, since no variable does.
    """
    own = split_entries(os.environ[SLOT_GPUS_ENV])
    if "CUDA_VISIBLE_DEVICES" in os.environ:
        visible = split_entries(os.environ["CUDA_VISIBLE_DEVICES"])
    else:
        import glob

        visible = [str(i) for i in range(len(glob.glob("/dev/nvidia[0-9]*")))]
    if visible[:1] in ([], ["-1"]):  # the program uses no GPU
        return ids
    if ids is None:
        ids = split_entries(os.environ.get("JAX_LOCAL_DEVICE_IDS", ""))
    elif isinstance(ids, int):
        ids = [ids]
    requested = [int(i) for i in ids] or list(range(len(visible)))
    allowed = [i for i, gpu in enumerate(visible) if gpu in own]
    if set(requested) <= set(allowed):
        if configured not in ("all", ",".join(map(str, requested))):
            gpus = [visible[i] for i in requested]
            warn_of_gpus(f"jax_cuda_visible_devices={configured}", gpus)
        return requested
    gpus = own[: min(len(requested), len(visible))]
    warn_of_gpus(f"local_device_ids={requested} of GPUs {','.join(visible)}", gpus)
    if not set(gpus) <= set(visible):
        visible = gpus
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(visible)
    return [visible.index(gpu) for gpu in gpus]


def warn_of_gpus(choice: str, gpus: list[str]) -> None:
    """Prints that the program's choice of GPUs has been replaced."""
    sys.stderr.write(
        f"warning: jaxlab supervise replaces {choice} by GPUs {','.join(gpus)} of this "
        "rank's slot, as ranks cannot share a GPU. To select the job's GPUs, set "
        "CUDA_VISIBLE_DEVICES for the agent or supervisor instead.\n"
    )


def register_joiner() -> None:
    """Makes this process the program, in place of any launcher and its handlers."""
    notify_agent(PROGRAM_SUFFIX, f"{os.getpid()}\n")
    report_sigint_handler(signal.getsignal(signal.SIGINT))
    if callable(signal.getsignal(signal.SIGTERM)):
        notify_agent(LISTENS_SUFFIX)
    else:
        remove_marker(LISTENS_SUFFIX)


def warn_of_replaced_handler() -> None:
    """Prints a warning if JAX has just taken SIGTERM from the program's handler."""
    if callable(signal.getsignal(signal.SIGTERM)):  # Python does not know of the change
        remove_marker(LISTENS_SUFFIX)
        sys.stderr.write(
            "warning: jax.distributed.initialize() has replaced this program's handler "
            "of SIGTERM, which will not run. Set the handler after that call.\n"
        )


def patch_initialize(module: Any) -> None:
    """Patches `initialize` in JAX's distributed module to join the job.

    JAX's detection of clusters would not override the program's own arguments.
    """
    import functools
    import inspect

    initialize = module.initialize
    state = module.global_state

    @functools.wraps(initialize)
    def initialize_in_job(*args: object, **kwargs: object) -> None:
        try:
            arguments = inspect.signature(initialize).bind(*args, **kwargs).arguments
        except TypeError:
            arguments = None  # JAX raises its own message
        if arguments is None or not claim(JOINED_PID_ENV):
            return initialize(*args, **kwargs)
        install_notices()
        register_joiner()
        arguments.pop("coordinator_bind_address", None)
        if os.environ.get(SLOT_GPUS_ENV):
            ids = arguments.get("local_device_ids")
            configured = sys.modules["jax"].config.values["jax_cuda_visible_devices"]
            arguments["local_device_ids"] = confine_to_slot(ids, configured)
        initialize(**{**arguments, **initialize_arguments()})
        timeouts = (arguments.get(name, value) for name, value in TIMEOUTS.items())
        notify_agent(JOINED_SUFFIX, " ".join(map(str, timeouts)))
        state.shutdown = wrap_shutdown(state.shutdown)
        if (manager := state.preemption_sync_manager) is not None:
            state.preemption_sync_manager = PreemptionNotifier(manager)
            warn_of_replaced_handler()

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
                notify_agent(JAX_SUFFIX)
                # A launcher's script may join later, but `sys.exit(main())` looks up
                # `exit` before. The children of multiprocessing end in another way.
                if not is_multiprocessing_child():
                    install_notices()

            spec.loader.exec_module = load_and_join
        return spec


def is_multiprocessing_child() -> bool:
    """Returns whether multiprocessing has spawned this process, or its fork server."""
    return any("from multiprocessing." in argument for argument in sys.orig_argv)


def allow_stack_reading() -> None:
    """Lets the agent's descendants, and so its `py-spy`, read this process's memory.

    Ubuntu's default, Yama's scope 1, otherwise allows that only to ancestors
    (docs.kernel.org/admin-guide/LSM/Yama.html).
    """
    try:
        with open(YAMA_SCOPE, "rb") as file:
            if file.read().strip() != b"1":
                return
        import ctypes

        prctl = ctypes.CDLL(None).prctl
        agent = int(os.environ[AGENT_PID_ENV])
    except (OSError, ImportError, KeyError):
        return

    def allow() -> None:
        prctl(PR_SET_PTRACER, *map(ctypes.c_ulong, (agent, 0, 0, 0)))

    allow()
    os.register_at_fork(after_in_child=allow)  # a fork does not inherit it


def install() -> None:
    """Installs what this process needs: no notices, if an ancestor has joined."""
    allow_stack_reading()
    claim(FIRST_PID_ENV)
    if is_program():
        notify_agent(PROGRAM_SUFFIX, f"{os.getpid()}\n", "ab")  # a script may run many
        install_notices()
    if is_program() or JOINED_PID_ENV not in os.environ:
        sys.meta_path.insert(0, PatchingFinder())
    is_agents_child = os.environ.get(AGENT_PID_ENV) == str(os.getppid())
    if STANDBY_ENV in os.environ and is_program() and is_agents_child:
        __import__("jaxlab_standby").install()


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
        install()
    run_shadowed()
