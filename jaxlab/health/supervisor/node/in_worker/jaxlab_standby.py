"""The part of `supervise --standby` that runs in the program; see `node.standby`.

The start-up hook imports this before the program's first line, so it uses only the
standard library. A rank that reaches `health.wait_in_standby` writes a proof: the files
of the code that has led there. A standby runs only that code, and exits with a reason
as soon as it would run other code or act as a rank, or if a file that it has read has
changed. All of these checks are made here, since a stalled file server must not block
the agent.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

    Stamps = dict[str, tuple[str, list[int]]]
    """Each module's file and the result of `read_stamp` for it, by its name."""

SETTINGS_ENV = "JAXLAB_HEALTH_STANDBY"
"""Variable with JSON: the `command`, its `board`, and when it was `launched`.

A standby also gets the path of the rank's `proof`, and the `pipe` that releases it.
"""
PROOF_SUFFIX = ".proof"
"""Marks a rank that has passed the call; the file holds its `Stamps`."""
WAITING_SUFFIX = ".waiting"
"""Marks a standby that has reached the call."""
RELEASE_SUFFIX = ".release"
"""This marker holds the values of `LATE_VARIABLES` for a released standby."""
UNSUITABLE_SUFFIX = ".unsuitable"
"""This marker holds the reason why a rank can have no standby, or a standby exited."""
LATE_VARIABLES = (
    "JAX_COORDINATOR_ADDRESS",
    "JAXLAB_HEALTH_MTBF",
    "JAXLAB_HEALTH_RESTART",
)
"""Variables that change at every restart, which a standby gets when it is released."""
UNKNOWN_ADDRESS = "unknown-before-wait_in_standby"
"""The coordinator's address until then, so that a copy of it cannot be used."""
BRIDGE = "jax._src.xla_bridge"
KERNEL_FOLDERS = "/proc/", "/sys/", "/dev/"

_program: Program | None = None


def read_stamp(path: str) -> list[int]:
    """Returns numbers that change if a file is edited or replaced; [] if it is gone."""
    try:
        status = os.stat(path)
    except OSError:
        return []
    return [status.st_ino, status.st_size, status.st_mtime_ns]


def stamp_modules() -> Stamps:
    """Returns the stamps of all loaded modules."""
    stamps = {}
    for name, module in sys.modules.copy().items():
        with contextlib.suppress(AttributeError):
            # An ordinary attribute access would load a lazy module.
            path = object.__getattribute__(module, "__dict__").get("__file__")
            if isinstance(path, str):
                stamps[name] = os.path.abspath(path), read_stamp(path)
    return stamps


def find_edit(stamps: Stamps) -> str | None:
    """Describes the first file that no longer has its stamp, if any."""
    for path, stamp in stamps.values():
        if read_stamp(path) != stamp:
            return f"{path} has changed"
    return None


def is_command(command: list[str], argv: list[str]) -> bool:
    """Returns whether a command starts the Python process with `argv` directly.

    A wrapper script could do anything before it starts Python, such as delete files or
    put the latest checkpoint into the arguments, so it must not run early.
    """
    name = os.path.basename(command[0])
    first = len(argv) - len(command)
    if first < 0 or argv[first + 1 :] != command[1:]:
        return False
    if first == 0:
        return name.startswith("python")
    return os.path.basename(argv[first]) == name  # a script with a shebang line


class ListedName(str):
    """A variable's name that comes from a scan of the whole environment."""


class Program:
    """The process that an agent has started, until it has passed the call."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self.pid = os.getpid()
        self.settings = settings

    def write_marker(self, suffix: str, text: str = "") -> None:
        """Writes a marker file atomically."""
        path = self.settings["board"] + suffix
        with contextlib.suppress(OSError):
            with open(f"{path}.part", "w", encoding="utf-8", errors="replace") as file:
                file.write(text)
            os.replace(f"{path}.part", path)

    def find_obstacle(self, stamps: Stamps) -> str | None:
        """Returns the reason why a second process could not wait here, if any."""
        if not is_command(self.settings["command"], sys.orig_argv):
            return "the command starts Python through another program"
        is_initialized = getattr(
            sys.modules.get(BRIDGE), "backends_are_initialized", bool
        )
        if is_initialized():
            return "the program uses a JAX backend before wait_in_standby()"
        if "JAXLAB_HEALTH_JOINED" in os.environ:
            return "the program joins the job before wait_in_standby()"
        if os.path.exists(self.settings["board"]):
            return "the program opens the monitor before wait_in_standby()"
        for path, stamp in stamps.values():
            # The stamp of such a file may not be that of the code that was loaded.
            with contextlib.suppress(OSError):
                status = os.stat(path)
                # Each hard link changes the ctime, as when uv installs a package again.
                changed = status.st_ctime if status.st_nlink == 1 else status.st_mtime
                if stamp and changed > self.settings["launched"]:
                    return f"{path} has changed during the start-up"
        return None

    def reach_call(self, preload: Iterable[str]) -> bool:
        """Reports whether this rank can have a standby; returns False."""
        stamps = stamp_modules()
        if obstacle := self.find_obstacle(stamps):
            self.write_marker(UNSUITABLE_SUFFIX, obstacle)
        else:
            self.write_marker(PROOF_SUFFIX, json.dumps(stamps))
        return False


class Standby(Program):
    """A process that may run only up to the call, until the agent releases it."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        super().__init__(settings)
        with open(settings["proof"], encoding="utf-8") as file:
            self._proof: Stamps = json.load(file)
        self._backends: Any = None  # JAX's own function, while it is guarded
        self._assigned: set[str] = set()
        self._environ_type = type(os.environ)
        if edit := find_edit(self._proof):  # which may have removed the call
            self.exit(edit)
        self._guard_variables()
        sys.meta_path.insert(0, self)
        self._read: Stamps = {}
        self._written: set[str] = set()
        self._is_early = True
        sys.addaudithook(self._record_open)

    def _record_open(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Stamps a file, such as a config, before the program first reads it."""
        if event != "open" or not self._is_early or isinstance(arguments[0], int):
            return
        name, _, flags = arguments
        path = os.path.abspath(os.fsdecode(name))
        if flags & os.O_CREAT:  # a log, or a temporary file
            self._written.add(path)
        is_cache = path.endswith(".pyc")
        is_input = not (path in self._written or path.startswith(KERNEL_FOLDERS))
        if is_input and not (is_cache or os.path.isdir(path)):
            self._read.setdefault(path, (path, read_stamp(path)))

    def exit(self, reason: str) -> NoReturn:
        """Exits without running any more of the program."""
        self.write_marker(UNSUITABLE_SUFFIX, reason)
        os._exit(1)

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Checks a module before it is loaded; see `importlib.abc.MetaPathFinder`."""
        if name in self._proof and (edit := find_edit({name: self._proof[name]})):
            self.exit(edit)
        if self._backends is None:
            self._guard_backend()

    def _guard_backend(self) -> None:
        """Stops a program that skips the call, as on finding a checkpoint."""
        bridge: Any = sys.modules.get(BRIDGE)
        if not hasattr(bridge, "backends"):
            return
        self._backends = bridge.backends

        def guarded() -> object:
            if bridge.backends is guarded:  # else a module has kept this function
                self.exit("the program uses a JAX backend before wait_in_standby()")
            return self._backends()

        bridge.backends = guarded

    def _guard_variables(self) -> None:
        """Stops a program that reads a variable whose value is not known yet.

        Scans of the whole environment are allowed, as many libraries make one.
        """
        standby = self
        base: Any = self._environ_type

        class GuardedEnviron(base):
            def __iter__(self) -> Iterator[str]:
                for name in super().__iter__():
                    yield ListedName(name) if name in LATE_VARIABLES else name

            def __getitem__(self, name: str) -> str:
                is_unknown = name in LATE_VARIABLES and name not in standby._assigned
                if is_unknown and not isinstance(name, ListedName):
                    standby.exit(f"the program reads {name} before wait_in_standby()")
                return super().__getitem__(name)

            def __setitem__(self, name: str, value: str) -> None:
                if not isinstance(name, ListedName):  # as in restoring a copy
                    standby._assigned.add(name)
                super().__setitem__(name, value)

            def __delitem__(self, name: str) -> None:
                if not isinstance(name, ListedName):
                    standby._assigned.add(name)
                super().__delitem__(name)

        os.environ.__class__ = GuardedEnviron

    def reach_call(self, preload: Iterable[str]) -> bool:
        """Waits until the agent makes this process a rank; returns True."""
        for name in preload:
            with contextlib.suppress(ImportError):  # the program may never need it
                importlib.import_module(name)
        self._is_early = False
        stamps = stamp_modules()
        if obstacle := self.find_obstacle(stamps):
            self.exit(obstacle)
        self.write_marker(WAITING_SUFFIX)
        if not os.read(self.settings["pipe"], 1):
            self.exit("its agent has exited")
        os.close(self.settings["pipe"])
        if edit := find_edit(stamps | self._read):
            self.exit(edit)
        self._release()
        self.write_marker(PROOF_SUFFIX, json.dumps(stamps))
        return True

    def _release(self) -> None:
        if self._backends is not None:
            vars(sys.modules[BRIDGE])["backends"] = self._backends
        with contextlib.suppress(ValueError):
            sys.meta_path.remove(self)
        os.environ.__class__ = self._environ_type
        with open(self.settings["board"] + RELEASE_SUFFIX, encoding="utf-8") as file:
            values = json.load(file)
        for name in set(LATE_VARIABLES) - self._assigned:
            if name in values:
                os.environ[name] = values[name]
            else:
                os.environ.pop(name, None)


def install() -> None:
    """Prepares the process that the agent has started for the call."""
    global _program
    settings = json.loads(os.environ[SETTINGS_ENV])
    _program = Standby(settings) if "pipe" in settings else Program(settings)


def reach_call(preload: Iterable[str]) -> bool:
    """See `health.wait_in_standby`; only the first call counts, and none in a fork."""
    global _program
    program = _program
    if program is None or program.pid != os.getpid():
        return False
    _program = None
    os.environ.pop(SETTINGS_ENV, None)  # the program may still re-execute itself
    return program.reach_call(preload)
