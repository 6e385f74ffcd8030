"""Keeps a standby for each rank: a process that has done the program's imports.

1. A rank passes `health.wait_in_standby`, which proves that its command reaches that
   call. Without the proof, a second process would train beside the rank.
2. Once the rank is training, the agent starts the same command again. That process
   waits in the call, with a status file of its own that the agent does not read.
3. At a restart, it becomes the rank if the command and its variables are the same.
   Otherwise, or if it exits before it has passed the call, the rank starts cold.

`in_worker/jaxlab_standby.py` is the program's side.
"""

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, runtime_checkable

from jaxlab.health import messages
from jaxlab.health.protocol import STATUS_FILE_ENV
from jaxlab.health.supervisor.diagnostics.worker_log import WorkerLog
from jaxlab.health.supervisor.node import signals
from jaxlab.health.supervisor.node.in_worker import sitecustomize as hook
from jaxlab.health.supervisor.node.in_worker.jaxlab_standby import (
    LATE_VARIABLES,
    PROOF_SUFFIX,
    RELEASE_SUFFIX,
    UNKNOWN_ADDRESS,
    UNSUITABLE_SUFFIX,
    WAITING_SUFFIX,
)
from jaxlab.health.supervisor.node.rank_process import Invocation, start_process
from jaxlab.system.process import read_state
from jaxlab.system.process_tree import find_marked, kill_marked

TRAINING_STEPS = 3
"""Steps after which a rank's start-up, with its compilation, counts as over."""
UNMONITORED_START_S = 10.0
"""Seconds after the call at which it does so for a program without a monitor."""
MISSING_CALL_S = 120.0
"""Seconds after which a program that shows no other progress should have called."""
MIN_DEADLINE_S = 60.0
DEADLINE_FACTOR = 10
"""A standby may take this many times as long as a cold rank to reach the call."""
OUTPUT_BYTES = 2**20
"""Bytes of a standby's output that are kept for its rank's log."""
EXITED = "the standby has exited"
NO_CALL = (
    "the command's own process has not called jaxlab.health.wait_in_standby(). Call "
    "it after the imports, and start Python without a wrapper script"
)


@runtime_checkable
class Rank(Protocol):
    """The attributes of `agent.Worker` that decide whether it gets a standby."""

    board: Path
    log: WorkerLog
    entry: messages.WorkerReport


def read_reason(board: Path) -> str | None:
    """Returns the reason that a process has given against a standby, if any."""
    with contextlib.suppress(OSError):
        return Path(f"{board}{UNSUITABLE_SUFFIX}").read_text(errors="replace")
    return None


def has_passed_call(board: Path) -> bool:
    """Returns whether the process with this status file has left the call as a rank."""
    return Path(f"{board}{PROOF_SUFFIX}").exists()


def describe_difference(old: Invocation, new: Invocation) -> str | None:
    """Describes a difference that the program may have seen before the call, if any."""
    if (old.command, old.folder) != (new.command, new.folder):
        return "the command has changed"
    names = {*old.env, *new.env} - {*LATE_VARIABLES}
    changed = sorted(name for name in names if old.env.get(name) != new.env.get(name))
    return f"{', '.join(changed)} changed" if changed else None


class Standby:
    """A process that runs a rank's program up to the call."""

    def __init__(self, invocation: Invocation, board: Path, proof: str) -> None:
        self.invocation = invocation
        self.board = board
        self.output = b""
        self._reason: str | None = None
        env = {k: v for k, v in invocation.env.items() if k not in LATE_VARIABLES}
        if "JAX_COORDINATOR_ADDRESS" in invocation.env:
            env["JAX_COORDINATOR_ADDRESS"] = UNKNOWN_ADDRESS
        early = invocation._replace(env=env)
        receiver, sender = os.pipe()
        self._sender = open(sender, "wb", buffering=0)  # noqa: SIM115
        try:
            settings = {"proof": proof, "pipe": receiver}
            self.process = start_process(early, board, settings, [receiver])
        finally:
            os.close(receiver)
        assert self.process.stdout is not None
        self._stdout = self.process.stdout
        os.set_blocking(self._stdout.fileno(), False)

    def is_waiting(self) -> bool:
        """Returns whether it has reached the call."""
        return Path(f"{self.board}{WAITING_SUFFIX}").exists()

    def read_output(self) -> None:
        """Empties its pipe, so that it does not block."""
        with contextlib.suppress(BlockingIOError, ValueError):  # empty, or closed
            data = os.read(self._stdout.fileno(), OUTPUT_BYTES)
            self.output = (self.output + data)[-OUTPUT_BYTES:]

    def find_failure(self) -> str | None:
        """Returns the reason why it cannot become a rank any more, if any."""
        if self.process.poll() is not None:
            return self._reason or read_reason(self.board) or self._describe_exit()
        is_stopped = read_state(self.process.pid)[0] == "T"
        if is_stopped or Path(f"{self.board}{hook.STOP_SUFFIX}").exists():
            return "the standby has received a signal"
        return None

    def _describe_exit(self) -> str:
        self.read_output()
        lines = self.output.decode(errors="replace").strip().splitlines()
        return f"{EXITED} after the output {lines[-1][:200]!r}" if lines else EXITED

    def release(self, invocation: Invocation) -> None:
        """Lets it continue as a rank; the caller takes over its process and output."""
        late = {k: v for k, v in invocation.env.items() if k in LATE_VARIABLES}
        Path(f"{self.board}{RELEASE_SUFFIX}").write_text(json.dumps(late))
        with contextlib.suppress(BrokenPipeError), self._sender:
            self._sender.write(b".")
        os.set_blocking(self._stdout.fileno(), True)

    def kill(self, reason: str | None = None) -> None:
        """Kills it and its descendants, unless that has been done."""
        if self._stdout.closed:
            return
        self._reason = reason
        signals.send_signal(-self.process.pid, signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):  # on a stalled file server
            self.process.wait(1.0)
        kill_marked(f"{STATUS_FILE_ENV}={self.board}")
        self._sender.close()
        self._stdout.close()


@dataclass
class _Record:
    """The state of one rank's standby, from the start of the rank to its next one."""

    invocation: Invocation
    started_at: float
    called_at: float | None = None
    standby: Standby | None = None
    deadline: float = 0.0
    """The time by which the standby must have reached the call."""
    obstacle: str | None = None
    """The reason why the rank gets no standby."""


class Standbys:
    """The standbys of one host's ranks."""

    def __init__(self, status_dir: Path, clock: Callable[[], float]) -> None:
        self._status_dir = status_dir
        self._clock = clock
        self._records: dict[int, _Record] = {}
        self._num_generations = 0
        self._longest_start = 0.0
        self._has_warned = False

    def take(self, rank: int, invocation: Invocation) -> Standby | str:
        """Returns a starting rank's released standby, or why it must start cold."""
        record = self._records.get(rank)
        self._records[rank] = _Record(invocation, self._clock())
        if record is None:
            return "it has not run on this host before"
        standby = record.standby
        if standby is None:
            return record.obstacle or "no standby had been started yet"
        reason = standby.find_failure()
        reason = reason or describe_difference(standby.invocation, invocation)
        if reason is None:
            with contextlib.suppress(OSError):  # as when the status folder is full
                standby.release(invocation)
                return standby
        standby.kill()
        return reason or "the standby could not be released"

    def begin_generation(self, ranks: set[int]) -> None:
        """Kills the standbys of all but these ranks, which the caller then takes."""
        self._num_generations += 1
        for rank in self._records.keys() - ranks:
            if standby := self._records.pop(rank).standby:
                standby.kill()

    def close(self) -> None:
        """Kills all standbys."""
        self.begin_generation(set())

    def poll(self, ranks: Mapping[int, Rank], is_stopping: bool) -> None:
        """Starts the standbys that are due, and watches the others."""
        now = self._clock()
        records = {r: record for r, record in self._records.items() if r in ranks}
        for rank, record in records.items():
            if record.called_at is None:
                self._check_call(ranks[rank], record, now, warns=rank == 0)
            if record.standby is not None:
                _watch(record.standby, is_overdue=now > record.deadline)
        # Imports would take CPU time from the ranks that are still starting.
        is_training = all(_is_training(ranks[r], records[r], now) for r in records)
        if is_stopping or not is_training:
            return
        for rank, record in records.items():
            if record.standby is None and record.obstacle is None:
                self._start(rank, ranks[rank].board, record, now)

    def _check_call(self, rank: Rank, record: _Record, now: float, warns: bool) -> None:
        # The entry is older than the markers, so a call is never missed.
        is_past_call = (
            bool(rank.entry.get("exit_seq"))
            or rank.entry.get("code") == 0
            or now - record.started_at > MISSING_CALL_S
        )
        if has_passed_call(rank.board):
            record.called_at = now
            record.obstacle = None
            self._longest_start = max(self._longest_start, now - record.started_at)
            return
        reason = read_reason(rank.board)
        record.obstacle = reason or NO_CALL
        if warns and (reason or is_past_call) and not self._has_warned:
            self._has_warned = True
            text = f"warning: --standby has no effect, as {record.obstacle}.\n"
            rank.log.write(text.encode())

    def _start(self, rank: int, rank_board: Path, record: _Record, now: float) -> None:
        board = Path(f"{self._board_prefix()}{rank}.board")
        seconds = max(MIN_DEADLINE_S, DEADLINE_FACTOR * self._longest_start)
        record.deadline = now + seconds
        try:
            proof = f"{rank_board}{PROOF_SUFFIX}"
            record.standby = Standby(record.invocation, board, proof)
        except OSError as error:
            record.obstacle = f"the standby could not be started: {error}"

    def list_pids(self) -> tuple[int, ...]:
        """Returns the processes of the standbys, with their descendants."""
        if not any(record.standby for record in self._records.values()):
            return ()
        return tuple(find_marked(f"{STATUS_FILE_ENV}={self._board_prefix()}"))

    def _board_prefix(self) -> str:
        """Returns the start of their status files, unlike those of former standbys."""
        return f"{self._status_dir}/s{self._num_generations}-r"


def _is_training(rank: Rank, record: _Record, now: float) -> bool:
    entry = rank.entry
    if record.called_at is None or entry["code"] is not None or entry["finished"]:
        return False
    if "exit_seq" in entry:
        return entry["exit_seq"] >= TRAINING_STEPS
    return now - record.called_at > UNMONITORED_START_S


def _watch(standby: Standby, is_overdue: bool) -> None:
    has_exited = standby.process.poll() is not None
    standby.read_output()
    if has_exited:
        standby.kill()  # its descendants
    elif is_overdue and not standby.is_waiting():
        standby.kill("the standby did not reach wait_in_standby() in time")
