"""The inputs of one decision, and the actions that it has collected.

A rule reads stacks or link delays as if they were there. If the observation lacks them,
the read raises `MissingReply`. `decisions.decide` then discards what the rules have
computed, returns the request as its only action, and starts over once the reply has
arrived. States are immutable, so the abandoned try leaves no trace.
"""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab.health.steer import Slot, SteerConfig
from jaxlab.health.supervisor import actions
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.observation import Observation
from jaxlab.health.types import DetectConfig

Reports = Mapping[int, RankDiagnostics]
"""The diagnostics by rank, without the ranks on unresponsive hosts."""


class Settings(NamedTuple):
    """The options of a job."""

    steer: SteerConfig = SteerConfig()
    detect: DetectConfig = DetectConfig()
    grace: float = 20.0
    """The seconds that workers get to checkpoint when they must stop."""
    gather: float = 60.0
    timeout: float = math.inf
    """If finite, a hang is ended after exactly so many seconds without a step."""
    watch_only: bool = False
    """Whether to report faults without acting."""
    profile: bool = False
    """Whether to allow profiles and link probes inside the program."""
    folder: Path = Path()
    """The health folder, which gets `job.json` and the stack reports."""
    workdir: str = ""
    """The program's folder, to distinguish its source files from libraries."""


class MissingReply(Exception):  # noqa: N818  (no error)
    """A rule needs the reply to a request."""

    def __init__(self, request: actions.Request) -> None:
        self.request = request


class Context:
    """Gives the rules their inputs, and collects their actions."""

    def __init__(self, observation: Observation, settings: Settings) -> None:
        self.observation = observation
        self.now = observation.now
        self.ranks = observation.ranks
        self.settings = settings
        self.actions: list[actions.Effect] = []

    def add(self, *effects: actions.Effect) -> None:
        """Appends actions."""
        self.actions += effects

    def record(self, event: str, text: str, **fields: object) -> None:
        """Appends the action that logs an event."""
        self.add(actions.Record(event, text, fields))

    def read_stats(self, delay: float = 0.0) -> Reports:
        """Returns the ranks' log tails and counters."""
        return self.get_reply(actions.ReadStats(delay)) or {}

    def read_stacks(self) -> Reports:
        """Returns the same, with their stacks."""
        return self.get_reply(actions.ReadStacks()) or {}

    def probe_links(self, slots: tuple[Slot, ...] = (), number: int = 0) -> np.ndarray:
        """Returns float64[n, n] seconds between hosts; see `Roster.probe_links`."""
        delay = self.get_reply(actions.ProbeLinks(slots, number))
        n = len(slots) or self.ranks.size
        return np.full((n, n), math.nan) if delay is None else delay

    def get_reply(self, request: actions.Request) -> Any:
        """Returns the reply to a request; None if it has timed out."""
        if request not in self.observation.replies:
            raise MissingReply(request)
        return self.observation.replies[request]
