"""`subprocess.Popen` and `run` for Python commands, with JAX already imported.

Importing JAX and the other libraries takes longer than a tiny run does. These functions
fork the process from `preloaded_python.py`. It is the caller's child like any other,
and imports jaxlab itself.

Use `subprocess` to test imports, start-up, malloc's tuning or hash randomization, for a
program that sets JAX's variables, and for one that never imports JAX.
"""

import atexit
import contextlib
import ctypes
import functools
import inspect
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

SERVER = Path(__file__).with_name("preloaded_python.py")
PR_SET_CHILD_SUBREAPER = 36
READ_AT_START = ("JAX_", "FLAX_", "PYTHON", "TF_", "OMP_", "OPENBLAS_", "LD_", "GLIBC_")
"""Prefixes of the variables that Python or a preloaded library reads only once."""
APPLIED_AFTER_FORK = {"PYTHONPATH", "JAX_NUM_CPU_DEVICES"}
SUPPORTED_OPTIONS = set("stdin stdout stderr text cwd env start_new_session".split())
SERVER_ENV = {k: v for k, v in os.environ.items() if k not in APPLIED_AFTER_FORK}


def select_start_variables(env: Mapping[str, str]) -> dict[str, str]:
    names = env.keys() - APPLIED_AFTER_FORK
    return {name: env[name] for name in names if name.startswith(READ_AT_START)}


def can_fork(command: list[str], env: Mapping[str, str]) -> bool:
    """Returns whether a fork of the server would run as a new interpreter does."""
    python, first, *_ = command
    return (
        sys.platform == "linux"
        and python == sys.executable
        and (first in ("-c", "-m") or not first.startswith("-"))
        and select_start_variables(env) == select_start_variables(SERVER_ENV)
    )


@functools.cache
def connect_to_server() -> socket.socket:
    """Starts the server, which exits when the returned socket is closed."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-P", SERVER]
        server = subprocess.Popen(command, stdin=theirs, env=SERVER_ENV)
    atexit.register(server.wait)
    atexit.register(ours.close)
    return ours


@contextlib.contextmanager
def adopt_orphans() -> Iterator[None]:
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def fork(request: dict, streams: list[int]) -> int:
    """Has the server fork a process with these standard streams; returns its pid."""
    server = connect_to_server()
    socket.send_fds(server, [json.dumps(request, default=os.fspath).encode()], streams)
    assert server.recv(32) == b"ready", "the server has exited; see its stderr"
    with adopt_orphans():
        server.send(b"fork")
        return int(server.recv(32))


class Popen(subprocess.Popen):
    """Forks a Python command if it can, and otherwise starts it as usual."""

    def __init__(self, args, **options):
        self.has_supported_options = options.keys() <= SUPPORTED_OPTIONS
        super().__init__(args, **options)

    def _execute_child(self, *arguments):
        execute = super()._execute_child
        options = inspect.signature(execute).bind(*arguments).arguments
        command = [os.fspath(word) for word in options["args"]]
        env = os.environ if options["env"] is None else options["env"]
        if not (self.has_supported_options and can_fork(command, env)):
            return execute(*arguments)
        request = {
            "command": command,
            "env": dict(env),
            "cwd": os.path.abspath(options["cwd"] or "."),
            "is_new_session": options["start_new_session"],
            "parent": os.getpid(),
        }
        ends = "p2cread p2cwrite c2pread c2pwrite errread errwrite".split()
        pipes = [options[name] for name in ends]
        child_ends = options["p2cread"], options["c2pwrite"], options["errwrite"]
        streams = [own if fd == -1 else fd for own, fd in enumerate(child_ends)]
        self.pid = fork(request, streams)
        self._child_created = True
        self._close_pipe_fds(*pipes)


def run(command, *, capture_output=False, timeout=None, check=False, **options):
    """Runs a command to its end, as `subprocess.run` does."""
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Popen(command, **options) as process:
        try:
            outputs = process.communicate(timeout=timeout)
        finally:
            process.kill()
    result = subprocess.CompletedProcess(command, process.returncode, *outputs)
    if check:
        result.check_returncode()
    return result
