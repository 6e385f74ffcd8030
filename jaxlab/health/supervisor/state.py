"""The state of `decisions.decide`: the job, its detectors, and one stage.

Each stage in which the job does not simply run has a deadline.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from jaxlab.health.steer import Action, Job, Slot
from jaxlab.health.supervisor import accounting, detection
from jaxlab.health.supervisor.accounting import Account
from jaxlab.health.supervisor.actions import Request
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.detection import Detectors, Memory
from jaxlab.health.supervisor.exits import Departures
from jaxlab.health.supervisor.hardware_history import History
from jaxlab.health.supervisor.observation import Observation
from jaxlab.health.supervisor.reporting.event_log import Goodput
from jaxlab.health.supervisor.root_cause import Finding
from jaxlab.health.types import Diagnosis, Kind

EXIT_STOPPED = 130
"""The supervisor's exit code if the job was stopped before it completed."""


class Restart(NamedTuple):
    """A restart that has been decided."""

    action: Action
    since: float
    """The time at which the fault was first diagnosed, or the stop began."""
    detection: float = 0.0
    """The seconds from the job's last progress until `since`."""
    is_counted: bool = True
    """Whether it counts towards the limits on restarts, and has a backoff."""


class Ending(NamedTuple):
    """A job's last event, and the supervisor's exit code."""

    event: str
    text: str
    code: int


@dataclass(frozen=True)
class Running:
    """The detectors watch the job."""


class Stopping(NamedTuple):
    """The workers have been asked to save and exit; they are killed at `deadline`."""

    reason: str
    is_final: bool
    """Whether the job terminates instead of restarting."""
    since: float
    deadline: float
    action: Action | None = None
    """The restart for which the supervisor itself has stopped the job."""
    is_extended: bool = False
    """Whether a save has kept the workers alive past the grace period."""
    extended_at_step: int | None = None
    """The job's step at that time; a later one shows that this save is over."""
    last_save: int = 0
    """The number of the last save of jaxlab's writer that the stop waits for."""
    in_orbax_at: float = -math.inf
    """The last time at which a rank's stack showed a save of orbax."""


class WaitingForHosts(NamedTuple):
    """The workers have stopped, and the job restarts once it has enough slots."""

    stop: Stopping
    deadline: float


class Saving(NamedTuple):
    """The workers are killed for `then`, once no rank is saving any more."""

    then: Restart | Ending
    since: float
    deadline: float
    """The end of the wait for a declared checkpoint."""
    grace_until: float
    """The end of the wait for any other rank."""
    worked_at: float
    """The last time at which a rank did more than wait."""
    last_save: int
    """The number of the last save of jaxlab's writer to wait for."""
    is_logged: bool = False
    checked_at: float = -math.inf
    """The last time at which the ranks' stacks were read."""


class BackingOff(NamedTuple):
    """The workers are dead, and the next generation starts at `deadline`."""

    restart: Restart
    deadline: float
    is_logged: bool = False
    """Whether the wait for a killed rank's exit has been logged."""


class Investigating(NamedTuple):
    """A decision in the stage `interrupted` waits for the reply to `request`."""

    request: Request
    deadline: float
    interrupted: Stage
    seen: Observation
    """The decision's observation, with the replies so far."""


class Finished(NamedTuple):
    """The job is over."""

    code: int


Stage = (
    Running
    | Investigating
    | Stopping
    | WaitingForHosts
    | Saving
    | BackingOff
    | Finished
)


class FaultKey(NamedTuple):
    """The part of a diagnosis that identifies its fault."""

    kind: Kind
    ranks: tuple[int, ...]
    links: tuple[tuple[int, int], ...]


def identify_fault(diagnosis: Diagnosis) -> FaultKey:
    """Returns the key of a diagnosis."""
    return FaultKey(diagnosis.kind, diagnosis.ranks, diagnosis.links)


class State(NamedTuple):
    """All that the supervisor knows; a restart resets the fields from `stage` on."""

    settings: Settings
    job: Job
    account: Account
    detectors: Detectors
    hardware: History = {}
    tested_at: Mapping[Slot, float] = {}
    """The time of each evicted slot's last test."""
    has_failed_to_save: bool = False
    """Whether the job did not save when the supervisor last stopped it."""
    last_report: str = ""
    """The text of the last reported diagnosis, for the status file."""
    stage: Stage = Running()
    backlog: Observation | None = None
    """The news that has arrived while the stage was `Investigating`."""
    is_adopted: bool = False
    """Whether another supervisor has started this generation."""
    departures: Departures = Departures()
    crash: Finding | None = None
    """A crash that was reported, while the other ranks do their last work."""
    usable_since: float = math.inf
    """Since when the job could have run on more slots."""
    lost_since: float = math.inf
    reported: FaultKey | None = None
    """The fault that was last reported, which is not reported again."""
    warned_at: Mapping[FaultKey, float] = {}
    suppressed: frozenset[FaultKey] = frozenset()
    """Faults that cause no restart, as in watch mode, until the job is healthy."""
    has_no_better_order: bool = False
    """Whether no order of the ranks avoids the slow links."""
    has_warned_of_joining: bool = False
    has_warned_of_error: bool = False


def init_state(settings: Settings, job: Job, memory: Memory, now: float) -> State:
    """Returns the state of a job whose first generation starts `now`."""
    account = accounting.start_generation(Account(Goodput(now)), len(job.members), now)
    detectors = detection.init_detectors(job, memory, settings.detect, now)
    return State(settings, job, account, detectors)


def start_generation(state: State, job: Job, now: float) -> State:
    """Returns the state for the next generation, `job`."""
    memory = detection.export_memory(state.detectors, state.job, state.account.step)
    return State(
        state.settings,
        job,
        accounting.start_generation(state.account, len(job.members), now),
        detection.init_detectors(job, memory, state.settings.detect, now),
        state.hardware,
        state.tested_at,
        state.has_failed_to_save,
        state.last_report,
    )
