"""The output of `decisions.decide`: actions, to be executed in their order.

The reply to a `Request` belongs into a later observation, with the request as its key.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from jaxlab.health.steer import Job, Slot
from jaxlab.health.types import Window


@dataclass(frozen=True)
class ReadStats:
    """Reads each rank's log tail and counters, `delay` seconds from now."""

    delay: float = 0.0


@dataclass(frozen=True)
class ReadStacks:
    """Reads the same, and each rank's Python stacks."""


@dataclass(frozen=True)
class ProbeLinks:
    """Measures the delays between the hosts of `slots`, or else of the ranks."""

    slots: tuple[Slot, ...] = ()
    number: int = 0
    """Distinguishes a repetition from the first probe."""


Request = ReadStats | ReadStacks | ProbeLinks


class Launch(NamedTuple):
    """Starts a generation; `reason` is None for the first."""

    job: Job
    reason: str | None


class Signal(NamedTuple):
    """Asks the workers to save and exit, by the signal of this name."""

    name: str


@dataclass(frozen=True)
class Kill:
    """Kills all workers."""


class Profile(NamedTuple):
    """Asks all ranks to profile from `step` on; see `measurement.on_demand`."""

    id: int
    kind: str
    step: int
    steps: int


class CheckSlot(NamedTuple):
    """Has an evicted slot tested."""

    slot: Slot


@dataclass(frozen=True)
class AnnounceWarning:
    """Keeps the program's monitor from repeating a warning."""


class DrainOutput(NamedTuple):
    """Displays the rest of rank 0's output, for up to `seconds`."""

    seconds: float


class Record(NamedTuple):
    """Logs an event."""

    event: str
    text: str
    fields: Mapping[str, object]


class RecordDelays(NamedTuple):
    """Logs the result of a link probe."""

    delay: np.ndarray


class RecordSteps(NamedTuple):
    """Writes one point of the metrics."""

    window: Window


class WriteStacks(NamedTuple):
    """Writes a stack report into the file `name`."""

    name: str
    text: str


Effect = (
    Request
    | Launch
    | Signal
    | Kill
    | Profile
    | CheckSlot
    | AnnounceWarning
    | DrainOutput
    | Record
    | RecordDelays
    | RecordSteps
    | WriteStacks
)
"""Any of these actions. A `steer.Action` is the policy's choice that leads to them."""
