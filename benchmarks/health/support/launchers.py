"""Runs `jaxlab train` on simulated hosts, under `jaxlab supervise` or in a loop."""

import abc
import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common.hosts import HEAD, Hosts
from benchmarks.common.namespaces import address
from benchmarks.health.support import faulty_config
from benchmarks.health.support.faulty_config import RANKS
from benchmarks.health.support.supervised import job_environment
from jaxlab.errors import UserError
from jaxlab.system.package import jaxlab_command

TRAIN = "train", faulty_config.__file__
FIRST_PORT = 7700
POLL_S = 0.1


class Step(NamedTuple):
    """A step that rank 0 has logged."""

    number: int
    time: float
    pid: int = 0
    """Changes with each restart."""
    save_seconds: float = 0.0
    """The time for which a save has blocked training since the previous step."""


def read_lines(path: Path) -> list[Any]:
    """Returns the complete lines of a JSON Lines file, which may not exist yet."""
    text = path.read_text() if path.exists() else ""
    return json.loads("[" + ",".join(text.split("\n")[:-1]) + "]")


@dataclasses.dataclass
class Launcher(abc.ABC):
    """A job in `folder`, whose parent holds the corpus and the caches."""

    hosts: Hosts
    folder: Path
    watchdog: float
    """The seconds without a step after which the job is restarted."""

    def __post_init__(self) -> None:
        self.processes: list[subprocess.Popen] = []
        self.started_at = 0.0
        self.train_flags: list[str] = []
        """Further flags of `jaxlab train`, for the next start."""
        self._steps: list[Step] = []
        self._read_bytes = 0

    @abc.abstractmethod
    def start(self) -> None:
        """Starts or resumes the job."""

    @abc.abstractmethod
    def poll(self) -> None:
        """Does the launcher's periodic work."""

    @abc.abstractmethod
    def list_pids(self) -> tuple[int, ...]:
        """Returns the process of each rank."""

    def list_hosts(self) -> tuple[int, ...]:
        """Returns the index of each rank's host."""
        return tuple(range(RANKS))

    @abc.abstractmethod
    def read_events(self) -> list[dict[str, Any]]:
        """Returns the launcher's events, in the supervisor's format."""

    def read_steps(self) -> list[Step]:
        """Returns the logged steps; a restart repeats some."""
        with contextlib.suppress(FileNotFoundError):
            with open(self.folder / "progress", "rb") as file:
                file.seek(self._read_bytes)
                lines = [line for line in file if line.endswith(b"\n")]
            self._read_bytes += sum(map(len, lines))
            self._steps += [Step(*json.loads(line)) for line in lines]
        return self._steps

    def run_until(self, is_done: Callable[[], object], seconds: float) -> bool:
        """Runs the job for at most `seconds`; returns whether `is_done` came true."""
        deadline = time.monotonic() + seconds
        while not is_done():
            if time.monotonic() > deadline:
                return False
            self.poll()
            time.sleep(POLL_S)
        return True

    def run_to_step(self, number: int, seconds: float) -> None:
        """Runs the job until it has logged a step; raises UserError after `seconds`."""

        def is_there() -> bool:
            return any(step.number >= number for step in self.read_steps()[-1:])

        if not self.run_until(is_there, seconds):
            raise UserError(f"no step {number} in {seconds:g} s; see {self.folder}/log")

    def close(self) -> None:
        """Kills all processes on the job's hosts."""
        self._kill_children()
        for name in self.hosts.names:
            for pid in subprocess.check_output(["ip", "netns", "pids", name]).split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    def _kill_children(self) -> None:
        for process in self.processes:
            process.kill()
        while self.processes:
            self.processes.pop().wait()

    def _spawn(self, host: str, arguments: Sequence[str], **env: str) -> None:
        prefix = "setpriv", "--pdeathsig", "KILL", "ip", "netns", "exec", host
        # Killed agents cannot remove their status files, so give them a private folder.
        mount = 'mount -t tmpfs tmpfs /dev/shm && exec "$@"'
        prefix += "unshare", "--mount", "sh", "-c", mount, "sh"
        env["JAXLAB_CACHE"] = str(self.folder.parent / "tokens")
        with open(self.folder / "log", "ab") as log:
            process = subprocess.Popen(
                [*prefix, *jaxlab_command(*arguments)],
                cwd=self.folder,
                env=job_environment(self.folder.parent) | env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.append(process)


@dataclasses.dataclass
class Supervised(Launcher):
    """`jaxlab supervise` with its default options, the timeout and the fault rate."""

    mtbf: float
    standby: bool = False

    def start(self) -> None:
        """Starts the supervisor on the head node."""
        self.started_at = time.time()
        lines = [f"{name} {address(i)}\n" for i, name in enumerate(self.hosts.names)]
        (self.folder / "hosts.txt").write_text("".join(lines))
        flags = ["--hosts", "hosts.txt", "--address", HEAD]
        flags += ["--launch", "ip netns exec {host}"]
        flags += ["--recovery.mtbf", str(self.mtbf), "--timeout", str(self.watchdog)]
        if self.standby:
            flags.append("--standby")
        command = "jaxlab", *TRAIN, *self.train_flags
        self._spawn(self.hosts.head, ["supervise", *flags, "--", *command])

    def poll(self) -> None:
        """Does nothing: a job whose supervisor has exited just takes no more steps."""

    def list_pids(self) -> tuple[int, ...]:
        """Returns the process of each rank."""
        return tuple(rank["pid"] for rank in self._read_ranks())

    def list_hosts(self) -> tuple[int, ...]:
        """Returns the index of each rank's host."""
        names = [rank["slot"].partition(":")[0] for rank in self._read_ranks()]
        return tuple(map(self.hosts.names.index, names))

    def _read_ranks(self) -> list[dict[str, Any]]:
        return json.loads((self.folder / "run/health/status.json").read_text())["ranks"]

    def read_events(self) -> list[dict[str, Any]]:
        """Returns the supervisor's events."""
        return read_lines(self.folder / "run/health/events.jsonl")


@dataclasses.dataclass
class RestartLoop(Launcher):
    """Restarts all ranks on the same hosts when one exits or the watchdog expires."""

    snapshot_seconds: float
    events: list[dict[str, Any]] = dataclasses.field(default_factory=list)

    def start(self) -> None:
        """Starts all ranks."""
        self.started_at = time.time()
        flags = "--checkpoint.snapshot-seconds", str(self.snapshot_seconds)
        for rank, name in enumerate(self.hosts.names[:RANKS]):
            self._spawn(
                name,
                [*TRAIN, *flags, *self.train_flags],
                JAX_COORDINATOR_ADDRESS=f"{address(0)}:{FIRST_PORT + len(self.events)}",
                JAX_NUM_PROCESSES=str(RANKS),
                JAX_PROCESS_ID=str(rank),
            )

    def measure_silence(self, now: float) -> float:
        """Returns the seconds since the last step or start."""
        return now - max([self.started_at, *(s.time for s in self.read_steps()[-1:])])

    def poll(self) -> None:
        """Restarts the job if that is due."""
        now = time.time()
        silence = self.measure_silence(now)
        has_exited = any(process.poll() is not None for process in self.processes)
        if has_exited or silence > self.watchdog:
            text = "a rank has exited" if has_exited else "the watchdog has expired"
            event = dict(event="restart", time=now, text=text, silence=silence)
            self.events.append(event)
            self._kill_children()
            self.start()

    def list_pids(self) -> tuple[int, ...]:
        """Returns the process of each rank."""
        return tuple(process.pid for process in self.processes)

    def read_events(self) -> list[dict[str, Any]]:
        """Returns the restarts."""
        return self.events
