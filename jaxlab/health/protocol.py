"""The protocol between workers, agents and the supervisor.

Validates the agents' `messages` and converts their times to the supervisor's clock.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from signal import SIGABRT, SIGKILL, SIGTERM, Signals
from typing import Any, NotRequired

import numpy as np

from jaxlab.health.decoding import decode
from jaxlab.health.messages import LoopStatus, ProcessStatus
from jaxlab.health.types import (
    Diagnosis,
    JobStatus,
    Phase,
    RankSample,
    Window,
    align,
)
from jaxlab.system.host_devices import SlotDevices
from jaxlab.system.save_reports import STATUS_FILE_ENV as STATUS_FILE_ENV

MTBF_ENV = "JAXLAB_HEALTH_MTBF"
"""Environment variable that holds the estimated seconds between the job's faults."""
RESTART_ENV = "JAXLAB_HEALTH_RESTART"
"""Environment variable that holds the reason for a restart; unset before one."""
CACHE_ENV = "JAXLAB_HEALTH_CACHE"
"""Environment variable that holds the default folder of the compilation cache."""
AGENTS_DIR = "agents"
"""In the health folder: for each agent that sees it, a file with its path there."""
REQUEST_FILE = "request.json"
"""Beside the status file: a profile request to all ranks."""
RESPONSE_FILE = "looked.json"
"""Beside the status file: rank 0's response to a profile request."""
WARNED_FILE = "warned"
"""Beside the status file: touched when the supervisor warns of a slowdown or hang."""
MAX_PROFILE_STEPS = 20
"""Maximum number of profiled steps; the first only marks the start of the second."""
MAX_UNREPORTED_STEPS = 64
"""Steps of other ranks after which a rank without samples is no longer awaited."""
EXTERNAL_KILL_CODES = (-SIGKILL, -SIGTERM, 128 + SIGKILL, 128 + SIGTERM)
"""Exit codes of a process that was killed from outside, and of its wrapper shell."""
CHECKPOINT_GRACE_S = 600.0
"""Maximum seconds by which a declared checkpoint delays the killing of the workers."""
STARTUP_S = 10.0
"""Seconds after which an uninstrumented program is assumed to be past start-up."""
BUSY_CORES = 0.5
"""CPU cores that a stalled rank must use to count as computing rather than waiting."""
BUSY_WINDOW_S = 0.3
"""Minimum number of seconds over which that CPU use is measured."""


class WorkerState(ProcessStatus, LoopStatus):
    """The latest report of a rank, with times on the supervisor's clock."""

    told: float
    """The time of the report."""
    began: NotRequired[tuple[float, float]]
    """The first `told` and `used` of the current stall."""
    save_completed: NotRequired[float]
    """The latest `saved` of a checkpoint that has ended."""


RankStates = Mapping[int, WorkerState]


@dataclass
class AgentInfo:
    """A host's agent, as described by its hello message."""

    sender: bytes
    """Routing id of its connection."""
    instance: str
    """Random id that distinguishes it from a later agent on the same host."""
    slots: int
    """Number of workers that its host can run."""
    address: str
    """Address at which other hosts reach its host."""
    probe_port: int
    """Port on which it answers link probes."""
    port: int
    """A free port for JAX's coordinator."""
    running: list[tuple[int, int]]
    """Generation and rank of each worker that was running when it connected."""
    last_seen: float
    """Time of its last message."""
    node: str = ""
    """The host's node name in the cluster scheduler."""
    gpus: tuple[str, ...] = ()
    """The host's visible GPUs."""
    devices: SlotDevices = SlotDevices()


def parse_hello(sender: bytes, body: Mapping[str, Any], now: float) -> AgentInfo:
    """Parses a `Hello`; raises KeyError, TypeError or ValueError if invalid."""
    known = {"sender": sender, "last_seen": now, "probe_port": body["probe"]}
    agent: AgentInfo = decode(AgentInfo, {**body, **known})
    agent.devices = agent.devices._replace(number=max(agent.devices.number, 1))
    return agent


def parse_worker_report(
    entry: Mapping[str, Any], now: float
) -> tuple[WorkerState, list[RankSample]]:
    """Parses a `messages.WorkerReport` into its rank state and its new samples.

    The entry gives times as ages, which are subtracted from `now`. A malformed one
    raises KeyError, TypeError or ValueError.
    """
    defaults = dict.fromkeys(("finished", "timeout", "traced", "listens", "asked"), 0)
    entry = {**defaults, "exited": entry["code"] is not None, **entry}
    state = WorkerState(**decode(ProcessStatus, entry), told=now)
    if "heartbeat" not in entry:
        return state, []
    loop = decode(LoopStatus, entry)
    if missing := {"progress", "enter_seq", "exit_seq", "phase", "step"} - {*loop}:
        raise KeyError(*missing)
    for name in {"heartbeat", "progress", "saved"} & {*loop}:
        loop[name] = now - loop[name]
    loop["phase"] = Phase(loop["phase"]).value
    return state | loop, decode(list[RankSample], entry["samples"])


def merge_rank_state(previous: WorkerState | None, update: WorkerState) -> WorkerState:
    """Merges a newer rank state into an older one.

    An uninstrumented process has no heartbeat. While it is stopped by a signal, the
    time at which it was first seen stopped serves as its last heartbeat.
    """
    previous = previous or update
    merged: WorkerState = {**previous, **update}
    if "phase" not in merged:
        merged.pop("heartbeat", None)
        if merged["stopped"]:
            merged["heartbeat"] = previous.get("heartbeat", merged["told"])
    if "saved" in update and update.get("phase") != Phase.CHECKPOINT:
        merged["save_completed"] = update["saved"]
    # CPU time ("used") is reported only during a stall; "began" is its first reading.
    merged.pop("began", None)
    if "used" in update:
        merged["began"] = previous.get("began", (update["told"], update["used"]))
    return merged


def is_computing(state: WorkerState) -> bool:
    """Returns whether a stalled rank is using CPU, for example to plot or evaluate."""
    if "began" not in state or "used" not in state or state["stopped"]:
        return False
    start, start_cpu = state["began"]
    seconds = state["told"] - start
    cpu = state["used"] - start_cpu
    return seconds >= BUSY_WINDOW_S and cpu >= BUSY_CORES * seconds


def is_saving(state: LoopStatus) -> bool:
    """Returns whether a rank has declared a checkpoint, or is past its loop."""
    return state.get("phase") in (Phase.CHECKPOINT, Phase.DONE)


def has_moving_save(state: ProcessStatus) -> bool:
    """Returns whether jaxlab's writer reports a save that makes progress."""
    return "saves" in state and state["saves"]["is_moving"]


def has_left(state: WorkerState) -> bool:
    """Returns whether a rank's program has ended, even if its process has not."""
    return state.get("code") is not None or bool(state.get("finished"))


def pop_window(logs: dict[int, list[RankSample]]) -> Window | None:
    """Removes and aligns the steps that all ranks have reported; None if none.

    Reports arrive rank by rank, so a step stays in `logs` until every rank has reported
    it. A rank without any samples is awaited for `MAX_UNREPORTED_STEPS` steps.
    """
    longest = max(map(len, logs.values()), default=0)
    if not longest or (longest < MAX_UNREPORTED_STEPS and not all(logs.values())):
        return None
    window = align(logs)
    assert window.number is not None
    if not len(window.number):
        return None
    newest = int(window.number[-1])
    for rank, log in logs.items():
        logs[rank] = [sample for sample in log if sample.step > newest]
    return window


def build_job_status(
    states: RankStates, n: int, launched_at: float, now: float
) -> JobStatus:
    """Stacks the states of `n` ranks into arrays; a missing rank is still starting.

    Ages are taken as of each rank's last report, so a late report does not make a rank
    look frozen. Nor is a computing rank frozen; outside a collective, it is treated as
    being in an undeclared pause.
    """
    by_rank = [states.get(rank, {}) for rank in range(n)]
    report_age = np.array([now - state.get("told", now) for state in by_rank])

    def column(name: str, default: float | int, dtype: type = float) -> np.ndarray:
        return np.array([state.get(name, default) for state in by_rank], dtype)

    codes = [state.get("code") for state in by_rank]
    phase = column("phase", Phase.STARTING, int)
    enter = column("enter_seq", 0, int)
    leave = column("exit_seq", 0, int)
    busy = np.array([r in states and is_computing(states[r]) for r in range(n)], bool)
    phase[busy & (phase == Phase.STEP) & (enter == leave)] = Phase.OTHER
    failed = np.array([bool(code) for code in codes], bool)
    phase[[rank for rank in range(n) if rank in states and has_left(states[rank])]] = (
        Phase.DONE
    )
    phase[failed] = column("phase", Phase.STARTING, int)[failed]
    phase[failed & (phase == Phase.DONE)] = Phase.OTHER  # it failed after its loop
    return JobStatus(
        alive=np.array([code is None for code in codes]),
        stopped=column("stopped", False, bool),
        heartbeat=np.where(busy, now, column("heartbeat", np.nan) + report_age),
        progress=column("progress", launched_at) + report_age,
        enter_seq=enter,
        exit_seq=leave,
        phase=phase,
        step=column("step", -1, int),
    )


def select_failures(states: RankStates) -> dict[int, int]:
    """Returns the nonzero exit codes, by rank."""
    return {rank: code for rank, state in states.items() if (code := state.get("code"))}


def find_first_killed(codes: Mapping[int, int]) -> tuple[int, ...]:
    """Given nonzero exit codes by rank, returns the ranks that certainly died first.

    When a rank dies, its peers soon follow: their collectives fail (positive exit
    code), or JAX aborts them (SIGABRT). So a rank killed by any other signal died
    first. The order of the reports is no evidence: they come from several hosts.
    """
    killed = (rank for rank, code in codes.items() if code < 0 and code != -SIGABRT)
    return tuple(sorted(killed))


def append_exit_status(diagnosis: Diagnosis, states: RankStates) -> Diagnosis:
    """Appends the ranks' exit codes or signals to the evidence of a crash."""
    codes = {code for r in diagnosis.ranks if (code := states.get(r, {}).get("code"))}
    suffix = "".join(f", {format_exit_code(code)}" for code in sorted(codes))
    return diagnosis._replace(evidence=diagnosis.evidence + suffix)


def format_exit_code(code: int) -> str:
    """Describes a `subprocess` return code: "exit code 3", "killed by SIGKILL"."""
    if code >= 0:
        return f"exit code {code}"
    names = {int(number): number.name for number in Signals}
    return f"killed by {names.get(-code, f'signal {-code}')}"


def find_unreported(states: RankStates, n: int, since: float) -> list[int]:
    """Returns the ranks below `n` that have not been reported on since `since`."""
    return [r for r in range(n) if states.get(r, {}).get("told", -math.inf) < since]


def decode_delays(cells: object) -> np.ndarray:
    """Decodes link delays from JSON into seconds, float64[n] or float64[n, n].

    null becomes NaN (not measured) and "inf" becomes infinity (no response). Raises
    TypeError or ValueError if the value is malformed.
    """

    def decode_cell(cell: object, depth: int = 0) -> float | list[Any]:
        if isinstance(cell, list) and depth < 2:
            return [decode_cell(c, depth + 1) for c in cell]
        if cell is None or cell == "inf":
            return math.nan if cell is None else math.inf
        return decode(float, cell)

    return np.array(decode_cell(cells), float)


def encode_delays(delay: np.ndarray) -> list[Any]:
    """Encodes link delays for JSON, which has neither NaN nor infinity."""

    def encode(cell: Any) -> Any:
        if isinstance(cell, list):
            return [encode(c) for c in cell]
        if math.isnan(cell):
            return None
        return "inf" if math.isinf(cell) else cell

    return encode(np.asarray(delay, float).tolist())
