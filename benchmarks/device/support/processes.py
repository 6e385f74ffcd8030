"""Starts workers and timed commands on one GPU, and ends them by a deadline."""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Self

from benchmarks.device.support.outcomes import log
from jaxlab.errors import UserError

ROOT = Path(__file__).parents[3]
IGNORED_VARIABLES = (
    "JAX_COMPILATION_CACHE_DIR",
    "XLA_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_PREALLOCATE",
)
CACHE_VARIABLES = "JAXLAB_CACHE", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"
TIMEOUT_MESSAGE = "the time limit was reached; raise --seconds, or run again to resume"


class Process:
    """A Python module that runs in a process group of its own, with a log file."""

    def __init__(self, argv: list[str], log_path: Path, **options: Any) -> None:
        self._log_path = log_path
        with log_path.open("w") as file:
            self.popen = subprocess.Popen(
                [sys.executable, "-m", *argv],
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
                start_new_session=True,
                **options,
            )

    def close(self) -> None:
        """Kills the process with its children, which frees its GPU memory."""
        if self.popen.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.popen.pid, signal.SIGKILL)
        self.popen.wait()
        self.popen.stdin.close()

    def describe_exit(self) -> str:
        """Returns the exit code, and the log's last error or else its last line."""
        lines = self._log_path.read_text(errors="replace").strip().splitlines()
        errors = [line for line in lines if "error:" in line.lower()]
        last = (errors or lines or ["no output"])[-1]
        return f"exit code {self.popen.returncode}, {self._log_path.name}: {last:.300}"


class Worker:
    """The handle of a process that runs `worker.py`."""

    def __init__(self, name: str, process: Process, pipe: int, launcher: Launcher):
        self._name = name
        self._process = process
        self._replies = os.fdopen(pipe)
        self._launcher = launcher
        self._description: dict[str, Any] | None = None
        self._error: str | None = None

    def wait(self) -> dict[str, Any]:
        """Returns the first reply, once it has come; raises UserError on failure."""
        if self._description is None:
            self._description = self._receive()
            log(f"{self._name}: ready")
        return self._description

    def call(self, method: str, *arguments: Any) -> Any:
        """Returns the result of a method; raises UserError on failure."""
        self.wait()
        request = json.dumps([method, arguments]) + "\n"
        if self._error is None:
            with contextlib.suppress(BrokenPipeError):  # `_receive` reports it
                os.write(self._process.popen.stdin.fileno(), request.encode())
        return self._receive()

    def close(self) -> None:
        """Ends the process."""
        self._process.close()
        self._replies.close()

    def _receive(self) -> Any:
        if self._error is not None:
            raise UserError(self._error)
        seconds = self._launcher.count_remaining_seconds()
        is_readable = select.select([self._replies], [], [], seconds)[0]
        line = self._replies.readline() if is_readable else ""
        if not line:
            if is_readable:  # the pipe closes before the traceback is in the log
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._process.popen.wait(5)
            self.close()
            exit_message = self._process.describe_exit()
            self._error = exit_message if is_readable else TIMEOUT_MESSAGE
            raise UserError(self._error)
        reply = json.loads(line)
        if reply.get("is_last"):
            self.close()
        return reply["value"]


class Launcher:
    """Starts processes in `folder`, with logs in `logs`, and ends all on exit."""

    def __init__(self, folder: Path, logs: Path, deadline: float, serial: bool) -> None:
        """With `serial`, each worker is ready before the next one starts."""
        self.folder = folder
        self.deadline = deadline
        self.logs = logs
        self._serial = serial
        self._workers: list[Worker] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for worker in self._workers:
            worker.close()

    def count_remaining_seconds(self) -> float:
        """Returns the time until the deadline, or 0."""
        return max(self.deadline - time.monotonic(), 0.0)

    def start(
        self, name: str, target: str, *arguments: Any, **variables: str
    ) -> Worker:
        """Starts a worker for `target`, which is MODULE.NAME in this package.

        It allocates GPU memory on demand, and gets the environment's `variables`. Its
        caches are temporary, unless the user has chosen their folders.
        """
        environment = self._make_caches("cache") | _make_environment() | variables
        environment["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
        reader, writer = os.pipe()
        process = Process(
            [f"{__package__}.worker", str(writer), target, json.dumps(arguments)],
            self.logs / f"{name}.log",
            cwd=self.folder,
            env=environment,
            pass_fds=[writer],
        )
        os.close(writer)
        self._workers.append(Worker(name, process, reader, self))
        if self._serial:
            self.wait_until_idle()
        return self._workers[-1]

    def wait_until_idle(self) -> None:
        """Waits until each worker is ready or has failed."""
        for worker in self._workers:
            with contextlib.suppress(UserError):  # its next use raises this again
                worker.wait()

    def time_command(self, name: str, argv: list[str]) -> float:
        """Returns the seconds of `python -m ARGV` with empty caches.

        Raises:
            UserError: the command failed, or did not end by the deadline.
        """
        environment = _make_environment() | self._make_caches(f"cache_{name}")
        log_path = self.logs / f"{name}.log"
        begin = time.monotonic()
        process = Process(argv, log_path, cwd=self.folder, env=environment)
        with contextlib.closing(process):
            try:
                code = process.popen.wait(self.count_remaining_seconds())
            except subprocess.TimeoutExpired:
                raise UserError(TIMEOUT_MESSAGE) from None
        if code:
            raise UserError(process.describe_exit())
        return time.monotonic() - begin

    def _make_caches(self, name: str) -> dict[str, str]:
        return {x: str(self.folder / name / x.lower()) for x in CACHE_VARIABLES}


def _make_environment() -> dict[str, str]:
    """Returns the user's environment, with one GPU and JAX's default allocator."""
    inherited = {k: v for k, v in os.environ.items() if k not in IGNORED_VARIABLES}
    paths = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    return inherited | {
        "PYTHONPATH": os.pathsep.join(map(os.path.abspath, [ROOT, *paths])),
        "PYTHONUNBUFFERED": "1",
        "CUDA_VISIBLE_DEVICES": first_gpu,
        "HF_HUB_OFFLINE": "1",
    }
