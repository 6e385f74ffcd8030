"""Starts the bridge's server in another Python, and sends it requests."""

import contextlib
import os
import secrets
import shutil
import site
import socket
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.api import Crash
from jaxlab.rl.envs.bridge import protocol
from jaxlab.system.process_tree import OWNER_ENV, watchdog

SERVER = Path(__file__).with_name("server.py")
_STDERR = 2


class Remote:
    """An object that lives in a process of another Python.

    On `close`, and if this process dies, the object is closed, and then all processes
    that it has started are killed.

    Args:
        python: the interpreter, or the folder of its virtual environment.
        name: a registered id, `module:id` or `module:factory`.
        arguments: the constructor's keyword arguments.
        timeout: seconds that creating, each request and closing may take.

    Raises:
        ConfigError: if there is no such interpreter, or it lacks a module.
    """

    def __init__(
        self, python: str, name: str, arguments: Mapping[str, Any], timeout: float
    ) -> None:
        self._python = python
        self._timeout = min(timeout, 1e6)  # sockets reject infinity
        self._closing = threading.Lock()
        self._cleanup = contextlib.ExitStack()
        self._has_timed_out = False
        try:
            self._start_server(find_interpreter(python))
            self._await_greeting()
            self.request("create", name, arguments)
        except BaseException:
            self.close()
            raise

    def _start_server(self, interpreter: Path) -> None:
        self._connection, server_end = socket.socketpair()
        self._cleanup.enter_context(self._connection)
        self._connection.settimeout(self._timeout)
        # With an owner of its own, it has the time to stop a virtual machine.
        owner = secrets.token_hex(8)
        with server_end:
            self._process = subprocess.Popen(
                [interpreter, SERVER, str(server_end.fileno())],
                env=_build_variables(interpreter) | {OWNER_ENV: owner},
                pass_fds=[server_end.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=_STDERR,  # commands print their results to stdout
                start_new_session=True,
            )
        self._cleanup.callback(self._process.wait)
        marker = f"{OWNER_ENV}={owner}"
        self._cleanup.enter_context(watchdog(marker, self._timeout, self._process.pid))
        self._cleanup.callback(self._disconnect)

    def _await_greeting(self) -> None:
        try:
            protocol.receive(self._connection)
        except TimeoutError:
            raise self._make_timeout_error() from None
        except EOFError, OSError:
            raise ConfigError(
                f"envs.python {self._python} exited at its start; it must be Python "
                "3.8 or newer, with NumPy and the environment installed"
            ) from None

    def _make_timeout_error(self) -> Crash:
        return Crash(
            f"the environment did not answer within {self._timeout:g} s; if it is only "
            "slow, raise envs.step_timeout"
        )

    def request(self, method: str, *arguments: object) -> Any:
        """Calls a method of `server.Server`.

        Raises the object's TypeError or ValueError as such. Raises `Crash` for other
        errors, and if the process exits or exceeds the timeout.
        """
        try:
            protocol.send(self._connection, (method, *arguments))
            reply = protocol.receive(self._connection)
        except (EOFError, OSError) as error:
            self._has_timed_out |= isinstance(error, TimeoutError)
            self.close()
            if self._has_timed_out:  # later requests fail for the same reason
                raise self._make_timeout_error() from None
            status = self._process.returncode
            raise Crash(f"{self._python} exited with status {status}") from None
        except BaseException:  # the next request would get this one's reply
            self._disconnect()
            raise
        if "error" in reply:
            raise self._rebuild_error(*reply["error"])
        return reply["result"]

    def call(self, method: str, *args: object, **kwargs: object) -> Any:
        """Calls a method of the object itself; raises like `request`."""
        return self.request("call", method, args, kwargs)

    def close(self) -> None:
        """Closes the object, also during a request; thread-safe and idempotent."""
        with self._closing:
            self._cleanup.close()

    def _disconnect(self) -> None:
        with contextlib.suppress(OSError):  # it already is
            self._connection.shutdown(socket.SHUT_RDWR)

    def _rebuild_error(self, classes: list[str], text: str, trace: str) -> Exception:
        if "ImportError" in classes:
            error = ConfigError(f"{text} (in envs.python {self._python})")
        elif "TypeError" in classes:
            error = TypeError(text)
        elif "ValueError" in classes:
            error = ValueError(text)
        else:
            error = Crash(f"{classes[0]}: {text}")
        error.add_note(f"In {self._python}:\n{trace}")
        return error


def find_interpreter(python: str) -> Path:
    """Returns the absolute path for a command, a path or a virtual environment."""
    python = os.path.expanduser(python)
    path = shutil.which(python) or shutil.which(os.path.join(python, "bin", "python"))
    if path is None:
        raise ConfigError(
            f"envs.python {python} is no program or virtual environment, seen from "
            f"{os.getcwd()} on {socket.gethostname()}; correct it, or change to the "
            "folder from which it counts"
        )
    return Path(path).absolute()  # a resolved link would leave its environment


def _build_variables(interpreter: Path) -> dict[str, str]:
    """Returns the environment variables for the other Python, `interpreter`.

    Its PYTHONPATH is this process's module search path without the standard library and
    site-packages. So it finds the user's modules, but not this Python's NumPy.
    """
    libraries = [
        *site.getsitepackages(),
        site.getusersitepackages(),
        sysconfig.get_path("stdlib"),
    ]
    folders = [
        str(folder)
        for folder in (Path(entry).resolve() for entry in sys.path)
        if not any(folder.is_relative_to(Path(x).resolve()) for x in libraries)
    ]
    variables = {k: v for k, v in os.environ.items() if k != "PYTHONHOME"}
    variables["PYTHONPATH"] = os.pathsep.join(folders)
    variables["PATH"] = os.pathsep.join([str(interpreter.parent), *os.get_exec_path()])
    return variables
