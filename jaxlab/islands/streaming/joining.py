"""Decides when an island adopts a neighbor's model instead of averaging with it.

Two models are apart if they are unrelated, or if one is far ahead of the other. The
island whose model ranks lower then joins the other: it fetches the shared arrays, then
the exact values of all fragments, and adopts them at once. A diverged island joins any
healthy neighbor.

A pair compares the ranks in their latest statuses, not their current ones. Both thus
compare the same two values, and never adopt each other's models.

The weights are fetched last, so that they are the freshest, and so that their checks
show whether the neighbor has diverged. The island then takes a new ID, so that its
former partners do not mistake the new model for a relative of theirs.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import identity, standing
from jaxlab.islands.streaming.edge import Edge
from jaxlab.islands.streaming.identity import History
from jaxlab.islands.streaming.messages import SharedBlock
from jaxlab.islands.streaming.standing import Standing

FAR_INTERVALS = 8
FAR_MARGIN_STEPS = 32
"""An island is far behind if it lags by over `FAR_INTERVALS` exchange intervals plus
this many steps. A smaller lag is closed by gossip, which loses no work."""
ROUND_INTERVALS = 4
"""The length of a round, by which `clock` decides what is unrelated."""
MAX_FETCHES = 2
"""Requests for estimates that a joining island has under way."""
PATIENCE = 64
"""A source is cut off if it leaves a request unanswered for this many `far_steps`."""


class Position(NamedTuple):
    """An island's own side of a comparison with a neighbor."""

    peer: str
    progress: Progress
    standing: Standing
    interval: float
    far_steps: float
    """The lag from which an island adopts a model instead of averaging with it."""

    @property
    def history(self) -> History:
        """The island's lineage and work."""
        return History(self.progress, self.standing)


def count_far_steps(interval: float) -> float:
    """Returns the lag that is far, for the steps between a fragment's exchanges."""
    return FAR_MARGIN_STEPS + FAR_INTERVALS * interval


def measure_lag(progress: Progress, edge: Edge) -> int:
    """Returns the steps by which a neighbor was last known to be ahead."""
    assert edge.partner is not None
    return edge.partner.step * progress.steps // edge.partner.steps - progress.step


def is_apart(own: Position, edge: Edge) -> bool:
    """Returns whether one of two models must replace the other."""
    assert edge.partner is not None
    if own.standing.is_healthy != edge.standing.is_healthy:
        return True
    round_steps = math.ceil(ROUND_INTERVALS * own.interval)
    if identity.is_unrelated(own.history, edge.history, round_steps):
        return True
    lag = measure_lag(own.progress, edge)
    if lag > own.far_steps:
        lead = standing.measure_lead(edge.standing, own.standing)
    elif edge.lag_when_received < -own.far_steps:  # a silent one is not behind
        lag = -edge.lag_when_received
        lead = standing.measure_lead(own.standing, edge.standing)
    else:
        return False
    # After an island has adopted the model of one behind it, only the clocks differ.
    # A model that is truly ahead shows half of the lag as work, less the age of its
    # status.
    return lead * own.progress.steps > (lag - own.far_steps / 2) / 2


def shift_lineage(progress: Progress, steps: int) -> Progress:
    """Moves the ancestors along with a clock that has jumped without any training.

    The jump would otherwise count as time for which islands have trained apart.
    """
    ancestors = {name: step + steps for name, step in progress.ancestors.items()}
    return progress._replace(ancestors=ancestors)


class Transfer(NamedTuple):
    """The two models at the start of an adoption."""

    own: History
    source: History


class Joiner:
    """Chooses the neighbor whose model an island adopts, and tracks the transfer.

    Attributes:
        source: that neighbor; None unless the island is joining.
        shared_offset: the bytes received of its shared arrays; None if none are due.
    """

    def __init__(self, fragments: int, has_shared: bool) -> None:
        self.source: Edge | None = None
        self.shared_offset: int | None = None
        self._has_shared = has_shared
        self._shared_request: int | None = None
        self._fragments = set(range(fragments))
        self._fetched: set[int] = set()
        self._transfer: Transfer | None = None
        self._recoveries = 0
        self._next_recovery = 0.0

    def choose_source(self, own: Position, ready: Sequence[Edge]) -> None:
        """Starts, continues or ends joining, given the neighbors that could serve."""
        candidates = [edge for edge in ready if self._should_adopt(own, edge)]
        if any(map(self._is_serving, candidates)):
            return
        self._fetched.clear()
        self.shared_offset = self._shared_request = None
        self.source = max(
            candidates, key=lambda x: standing.rank(x.standing), default=None
        )
        if self.source is not None:
            self._transfer = Transfer(own.history, self.source.history)
            if self._has_shared:
                self.shared_offset = 0

    def record_shared_request(self, number: int) -> None:
        """Records the request for the block at `shared_offset`."""
        self._shared_request = number

    def record_block(self, block: SharedBlock) -> int | None:
        """Returns a block's offset; None if it belongs to an earlier transfer."""
        offset = self.shared_offset
        if offset is None or block.number != self._shared_request:
            return None
        self.shared_offset = None if block.is_last else offset + len(block.payload)
        return offset

    def list_requests(self) -> list[int]:
        """Returns the fragments that may be requested from the source now."""
        if self.source is None or len(self.source.pending) >= MAX_FETCHES:
            return []
        # The fragments come last: they age faster, and their checks then show that the
        # source had not diverged.
        if self.shared_offset is not None:
            return []
        return sorted(self._fragments - self._fetched - self.source.pending.keys())

    def record_fetch(self, edge: Edge, fragment: int, is_exact: bool) -> None:
        """Records that a fragment's estimate is now the neighbor's target."""
        # The answer to a request from before the joining is rounded.
        if edge is self.source and is_exact == edge.supports_exact:
            self._fetched.add(fragment)

    def discard_fetch(self, edge: Edge, fragment: int) -> None:
        """Forgets an estimate that has failed its checks."""
        if edge is self.source:
            self._fetched.discard(fragment)

    def finish(self, own: Position) -> Transfer | None:
        """Ends joining if all fragments and shared arrays have arrived.

        Returns:
            The two models as they were when the transfer began; None if this island is
            not joining, or if the transfer is incomplete.
        """
        if self.source is None or self._fetched != self._fragments:
            return None
        if self.shared_offset is not None:
            return None
        if not own.standing.is_healthy:
            # An island that keeps diverging must not keep its neighbor's link busy.
            wait = own.far_steps * 2**self._recoveries
            self._next_recovery = own.progress.step + wait
            self._recoveries += 1
        self.source = None
        self._fetched.clear()
        return self._transfer

    def _is_serving(self, edge: Edge) -> bool:
        """Returns whether a neighbor is the source, and still has the same model."""
        if edge is not self.source or self._transfer is None:
            return False
        return edge.history.progress.island == self._transfer.source.progress.island

    def _should_adopt(self, own: Position, edge: Edge) -> bool:
        step = own.progress.step
        if not own.standing.is_healthy and step < self._next_recovery:
            return False
        oldest = min((x.step for x in edge.pending.values()), default=step)
        if edge.is_suspect or step - oldest > PATIENCE * own.far_steps:
            return False
        if not (edge.standing.is_healthy and is_apart(own, edge)):
            return False
        theirs = standing.rank(edge.standing), own.peer
        return edge is self.source or theirs > (edge.announced, edge.peer)
