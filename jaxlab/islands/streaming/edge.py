"""An island's record of one neighbor."""

import collections
from dataclasses import dataclass, field
from typing import NamedTuple

from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming.identity import History
from jaxlab.islands.streaming.messages import Request
from jaxlab.islands.streaming.standing import Rank, Standing

SHARED = -1
"""The key among an edge's pending requests of that for the shared arrays."""


class Pending(NamedTuple):
    """A request that awaits its answer."""

    number: int
    step: int
    is_restart: bool


@dataclass
class Edge:
    """The state of the exchanges with one neighbor. Steps are this island's."""

    peer: str
    slot: int
    owned: range
    """The fragments whose exchanges this island starts; requests thus never cross."""
    estimated: set[int]
    """The fragments for which the pair has an estimate."""
    opened_at: int
    partner: Progress | None = None
    """The neighbor's latest clock and lineage, in its own steps."""
    standing: Standing = field(default_factory=lambda: Standing({}))
    """The work and the health in the neighbor's latest status."""
    announced: Rank = (True, 0.0)
    """The rank in the latest status that this island has sent it."""
    lag_when_received: int = 0
    """The steps by which the neighbor was ahead when its latest message arrived."""
    is_joining: bool = False
    supports_exact: bool = False
    """Whether the neighbor sends and takes exact estimates: a huge model cannot."""
    pending: dict[int, Pending] = field(default_factory=dict)
    """This island's requests, by fragment or `SHARED`."""
    requests: collections.deque[Request] = field(default_factory=collections.deque)
    """The neighbor's requests that are still to be answered."""
    exchanged_at: dict[int, int] = field(default_factory=dict)
    """The step of each fragment's latest exchange."""
    unconfirmed: set[int] = field(default_factory=set)
    """The fragments whose estimate is the neighbor's, and has served no exchange."""
    lateness: float | None = None
    """The usual age of the neighbor's requests, in steps."""
    status_at: int = 0
    """The step at which this island last sent its status."""
    paused_until: int = 0
    """The step before which no exchange starts, after an implausible message."""
    is_suspect: bool = False
    """Whether the latest exchange was implausible; its model is then not adopted."""
    interval: float | None = None
    """The usual steps between two exchanges of a fragment with this neighbor."""
    distance: float | None = None
    """The usual RMS difference between the two islands' parameters."""

    @property
    def history(self) -> History:
        """The neighbor's lineage and work, once its status has arrived."""
        assert self.partner is not None
        return History(self.partner, self.standing)

    @property
    def last_exchange(self) -> int | None:
        """The step of the latest exchange of any fragment."""
        return max(self.exchanged_at.values(), default=None)


def smooth(average: float | None, value: float, rate: float = 0.2) -> float:
    """Updates an exponential moving average; None stands for no values yet."""
    return value if average is None else average + rate * (value - average)
