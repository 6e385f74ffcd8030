"""The records that the planner takes and returns."""

from dataclasses import dataclass, field
from typing import NamedTuple

from jaxlab.islands.streaming import actions
from jaxlab.islands.streaming.identity import History
from jaxlab.islands.streaming.messages import GossipMessage, SharedRequest


class Sizes(NamedTuple):
    """The number of fragments, and the bytes of the three kinds of payload."""

    fragments: int
    difference_bytes: int
    target_bytes: int
    exact_bytes: int = 0
    has_shared: bool = False
    """Whether the model has arrays besides the fragments; see `shared_files`."""


class Outcome(NamedTuple):
    """The result of an `Exchange` or a `TakeEstimate`; see `streaming_gossip`."""

    has_same_estimate: bool
    is_plausible: bool
    has_moved_further: bool
    distance: float


class Send(NamedTuple):
    """A message to send."""

    peer: str
    message: GossipMessage
    payload_action: int | None = None
    """The index of the action whose result is the message's payload."""


@dataclass
class Plan:
    """The work between two steps."""

    actions: list[actions.Action] = field(default_factory=list)
    sends: list[Send] = field(default_factory=list)
    adopted_from: str = ""
    """The neighbor whose model the actions adopt, if any."""
    replaced: tuple[History, History] | None = None
    """The history of the model that they then replace, and that of the adopted one."""
    adopts_shared: bool = False
    """Whether the received shared arrays are to be loaded after the actions."""
    shared_requests: list[tuple[str, SharedRequest]] = field(default_factory=list)
    """The requests to answer from the state before the actions, with their senders."""
    shared_blocks: list[tuple[int, bytes]] = field(default_factory=list)
    """The blocks that have arrived from the source, with their offsets."""
    warnings: list[str] = field(default_factory=list)
