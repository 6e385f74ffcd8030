"""The bodies of the messages between the supervisor and its agents, which are JSON.

| Command   | Body                 | Reply    | Body                            |
|-----------|----------------------|----------|---------------------------------|
| "who"     |                      | "hello"  | `Hello`                         |
| "start"   | `Start`              |          |                                 |
| "end"     | signal               |          |                                 |
| "kill"    | generation, address  | "killed" | port, is_busy                   |
| "tell"    | `DiagnosticsRequest` | "told"   | `stack_report.DiagnosticsReply` |
| "request" | `actions.Profile`    | "looked" | `ProfileReply`                  |
| "probe"   | `ProbeRequest`       | "probed" | `ProbeReply`                    |
| "test"    | `SlotTestRequest`    | "tested" | `SlotTestReply`                 |
| "ping"    | saving               |          |                                 |
| "bye"     | done                 |          |                                 |

Names in lower case are the keys of a body. `signal` is the name of the signal that asks
the workers to stop, and `port` is free at `address` for the next coordinator. `saving`
is whether any rank is saving, for which it may need those of a stopping host. `done`
means that the job has succeeded.

"warned" has no body and no reply. Agents also send a "report" (`Report`) several times
a second, and "failed" with the kind of a command (`what`) and its error (`why`).

The names are sent, so they cannot change. Receivers still validate what they use.
"""

from typing import NotRequired, TypedDict

from jaxlab.health.types import RankSample
from jaxlab.system.host_devices import SlotDevices
from jaxlab.system.save_reports import Saves


class Hello(TypedDict):
    """An agent's description of its host; see `protocol.AgentInfo`."""

    host: str
    instance: str
    slots: int
    address: str
    probe: int
    port: int
    running: list[tuple[int, int]]
    node: NotRequired[str]
    gpus: NotRequired[list[str]]
    devices: NotRequired[SlotDevices]


class WorkerSpec(TypedDict):
    """A worker to start, with the variables that it alone gets."""

    rank: int
    env: dict[str, str]


class Coordinator(TypedDict):
    """The settings of JAX's coordination service."""

    address: str
    processes: int


class Start(TypedDict):
    """A command to start a host's part of a generation."""

    generation: int
    command: list[str]
    folder: str
    """The working directory."""
    env: dict[str, str]
    workers: list[WorkerSpec]
    coordinator: Coordinator | None
    """None unless this agent is to run it."""
    standby: NotRequired[bool]
    """Whether to keep a waiting process for each rank."""
    hosts: NotRequired[list[str]]
    """The name of each rank's host, for SLURM's variables."""


class DiagnosticsRequest(TypedDict):
    """A request for the ranks' stacks, log tails and counters."""

    id: int
    seconds: float
    """The time allowed for reading stacks; 0 skips them."""
    native: NotRequired[bool]


class ProfileReply(TypedDict):
    """Rank 0's reply to an `actions.Profile`, which its agent forwards.

    A "probe" returns `delay`. The other kinds return `busy`, `failed`, or the five
    arrays of `on_demand.ProfileTimes`, with `delay` if communication has slowed down.
    """

    id: int
    step: NotRequired[list[list[float]]]
    wait: NotRequired[list[list[float]]]
    local: NotRequired[list[list[float]]]
    pure_comm: NotRequired[list[float]]
    paused: NotRequired[list[list[float]]]
    delay: NotRequired[list[list[float | str | None]]]
    """The seconds from rank to rank, from `protocol.encode_delays`."""
    busy: NotRequired[bool]
    """Present if the program itself was profiling on some rank."""
    failed: NotRequired[str]
    """The reason that the program cannot be profiled."""


class ProbeRequest(TypedDict):
    """A request to measure the links to other agents."""

    id: int
    peers: list[tuple[str, int] | None]
    """The address and port of each host; None for the receiver."""
    timeout: float


class ProbeReply(TypedDict):
    """The seconds to each peer, from `protocol.encode_delays`."""

    id: int
    delay: list[float | str | None]


class SlotTestRequest(TypedDict):
    """A request to test the idle slot `index`."""

    index: int
    cpu_share: float
    """The fraction of their runnable time for which the ranks run; 0 if they idle."""


class SlotTestReply(TypedDict):
    """The reason why a slot has failed its test; "" if it has passed."""

    index: int
    failure: str


class Pauses(TypedDict):
    """A rank's record of its declared pauses."""

    name: str
    """The name of the current pause; "" outside one."""
    launches: int
    """The number of computations that pauses have launched."""
    lengths: dict[str, list[float]]
    """The seconds of the latest pauses of each name, oldest first."""
    has_saved: NotRequired[bool]
    """Whether a checkpoint holds progress that the step numbers do not show."""
    counts_from_zero: NotRequired[bool]
    """Whether the loop gives no step numbers, so that every attempt has the same."""
    is_busy: NotRequired[bool]
    """Whether the rank is in `Monitor.background_work`."""


class ProcessStatus(TypedDict):
    """The state of any worker's process."""

    pid: int
    code: int | None
    """The exit code; a program that has failed has one before it has `exited`."""
    exited: bool
    finished: bool
    """Whether it waits for its peers in JAX's shutdown."""
    timeout: float
    """The seconds for which JAX lets the peers continue without it; 0: any time."""
    stopped: bool
    traced: bool
    """Whether a debugger is attached."""
    listens: bool
    """Whether it handles requests to stop."""
    asked: bool
    """Whether it has left on such a request."""
    written: NotRequired[int]
    """The bytes that it has written to files, or uploaded."""
    saves: NotRequired[Saves]
    """The report of jaxlab's checkpoint writer, if the program uses it."""
    is_unjoined: NotRequired[bool]
    """Whether it has imported JAX, but never called `jax.distributed.initialize`."""
    unread: NotRequired[bool]
    """Whether it has output that is yet to be displayed."""


class LoopStatus(TypedDict, total=False):
    """The state of a worker that has a monitor; see `types.JobStatus`."""

    heartbeat: float
    progress: float
    enter_seq: int
    exit_seq: int
    phase: int
    step: int
    saved: float
    """The start of its last declared checkpoint."""
    used: float
    """The worker's CPU seconds, which are reported while it is stalled."""
    pauses: Pauses


class WorkerReport(ProcessStatus, LoopStatus):
    """A worker's entry in a report; times are ages, since the hosts' clocks differ."""

    rank: int
    generation: int
    samples: NotRequired[list[RankSample]]
    output: NotRequired[str]


class Report(TypedDict):
    """An agent's periodic report."""

    workers: list[WorkerReport]
    leaving: bool
    """Whether the host has been asked to stop."""
    is_busy: NotRequired[bool]
    """Whether a killed worker has yet to exit, and so may still hold its devices."""
    facts: list[dict[str, object]]
    """The fields of each new `HardwareEvent`."""
