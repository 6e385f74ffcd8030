"""The protocol of streaming gossip, as a state machine without clocks, arrays or I/O.

Between two steps, `Planner.plan` turns the neighbors' messages into actions on the
arrays and into messages to send. Messages must arrive once and in order, or else be
followed by a `Close`; `transport.stream` sees to that.

**Exchanges.** An island sends a request when its link has room. The neighbor applies
the exchange as it replies, and the first island when the reply arrives. Neither waits,
and neither locks anything. A request that has been under way for unusually long is
refused, because its difference is out of date.

**Estimates.** Islands that start together take their initial weights as the estimate.
Otherwise, and when checksums differ, a request without a payload fetches a new one.

**The clock.** An island skips ahead to the latest step that a neighbor reports.
Partners move equally far, so that every update counts once, however slow its island.
Only a stall is recorded as debt, which lowers an island's weight. One that is far
behind, unrelated or diverged adopts a neighbor's model instead; see `joining`.
"""

import collections
from collections.abc import Mapping, Sequence

from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import identity, joining, replacement, standing
from jaxlab.islands.streaming.edge import SHARED, Edge
from jaxlab.islands.streaming.identity import History
from jaxlab.islands.streaming.messages import (
    Close,
    GossipMessage,
    Request,
    SharedBlock,
    SharedRequest,
    Status,
)
from jaxlab.islands.streaming.neighbors import Neighbors
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.phases import (
    adoption,
    exchanges,
    neighborhood,
    reports,
    skipping,
)
from jaxlab.islands.streaming.phases.state import State
from jaxlab.islands.streaming.plan import Outcome, Plan, Sizes
from jaxlab.islands.streaming.speed import SpeedMeter
from jaxlab.islands.streaming.standing import Standing


class Planner:
    """Schedules one island's exchanges.

    `plan` goes through five phases, each of which has a module in `phases`.
    """

    def __init__(
        self, peer: str, progress: Progress, sizes: Sizes, tuning: Tuning
    ) -> None:
        """`peer` is the ID under which the neighbors know this island."""
        self._state = State(peer, progress, sizes, tuning)

    def begin(self, early_checksum: int, is_near_initial: bool) -> None:
        """Takes the result of `GossipArrays.inspect_start`, before the first plan."""
        state = self._state
        state.early_checksum = early_checksum
        if not is_near_initial:
            state.progress = identity.forget_checksum(state.history).progress
            neighborhood.discard_initial(state)

    def plan(
        self,
        step: int,
        neighbors: Neighbors,
        inbox: Sequence[tuple[str, GossipMessage]],
        room: Mapping[str, int],
        budget: int,
    ) -> Plan:
        """Plans the work after `step`; first `record_outcome` for the last plan.

        Args:
            step: the island's clock; the plan may move it forward.
            neighbors: the IDs of the current neighbors.
            inbox: the messages since the last call, with their senders.
            room: the bytes that each neighbor's link can take now.
            budget: the number of exchanges for which there is time.
        """
        state = self._state
        state.progress = state.progress._replace(step=step)
        state.standing = standing.count_step(state.standing, state.progress)

        # 1. Update the neighbors, since only their messages are read.
        neighborhood.expire_initial(state)
        neighborhood.set_neighbors(state, neighbors)

        # 2. Join and receive. An adoption comes before the new messages, so that it
        # uses only fragments whose outcome `record_outcome` has already checked.
        adoption.adopt_if_complete(state)
        for peer, message in inbox:
            if peer in state.edges:
                _receive(state, state.edges[peer], message)
        adoption.choose_source(state)
        adoption.request_shared(state)

        # 3. Skip to the neighbors' step, so that exchanges carry the new step and debt.
        skipping.follow_clock(state)
        state.speed.count_step(state.step)

        # 4. Exchange. A fragment that is still overdue afterwards steps alone.
        neighborhood.engage_spare(state)
        exchanges.exchange(state, dict(room), budget)
        exchanges.step_overdue_fragments(state)

        # 5. Report last, so that the statuses include all of the above.
        reports.measure_norm_if_due(state)
        reports.send_due_statuses(state)

        plan = state.plan
        state.plan = Plan()
        return plan

    def record_outcome(self, slot: int, fragment: int, outcome: Outcome) -> None:
        """Takes the outcome of an `Exchange` or a `TakeEstimate`."""
        exchanges.record_outcome(self._state, slot, fragment, outcome)

    def record_norm(self, norm: float) -> None:
        """Takes the result of a `MeasureNorm`."""
        checked = standing.check_norm(self.standing, norm, self.progress)
        reports.set_standing(self._state, checked)

    def take_warnings(self) -> list[str]:
        """Removes and returns the warnings that have arisen since the last plan."""
        warnings = self._state.plan.warnings
        self._state.plan.warnings = []
        return warnings

    def measure_interval(self, edge: Edge | None = None) -> float | None:
        """Returns the steps between exchanges; see `State.measure_interval`."""
        return self._state.measure_interval(edge)

    @property
    def progress(self) -> Progress:
        """The clock and the lineage after the latest plan."""
        return self._state.progress

    @progress.setter
    def progress(self, progress: Progress) -> None:
        self._state.progress = progress

    @property
    def standing(self) -> Standing:
        """The work in the weights, and their health."""
        return self._state.standing

    @standing.setter
    def standing(self, new: Standing) -> None:
        self._state.standing = new

    @property
    def history(self) -> History:
        """The lineage and the work of the weights."""
        return self._state.history

    @property
    def edges(self) -> dict[str, Edge]:
        """The neighbors, by peer ID."""
        return self._state.edges

    @property
    def speed(self) -> SpeedMeter:
        """The island's speed, which decides its place in the ring."""
        return self._state.speed

    @property
    def counts(self) -> collections.Counter[str]:
        """The totals of events, by name.

        The names are "exchanges", "alone", "restarts", "mismatches", "rejected",
        "refused", "skipped" and "adoptions".
        """
        return self._state.counts

    @property
    def candidate(self) -> replacement.Candidate:
        """This island's model, for the choice of the final one."""
        late = replacement.LATE_WORK * self._state.far_steps
        debt = self._state.fragments.largest_debt
        steps = self.progress.steps
        return replacement.Candidate(self.history, late / steps, debt / steps)

    @property
    def is_joining(self) -> bool:
        """Whether this island is fetching a neighbor's model to adopt it."""
        return self._state.is_joining

    @property
    def has_gain(self) -> bool:
        """Whether neighbors are active, so that there is an outer momentum."""
        return self._state.fragments.has_gain


def _receive(state: State, edge: Edge, message: GossipMessage) -> None:
    """Passes a neighbor's message to the phase that handles its subject."""
    if isinstance(message, Close):
        return neighborhood.open_edge(state, edge.peer, edge.slot)
    if isinstance(message, Status):
        return reports.receive_status(state, edge, message)
    if edge.partner is not None:
        edge.partner = edge.partner._replace(step=message.step)
        edge.lag_when_received = joining.measure_lag(state.progress, edge)
    if isinstance(message, Request):
        return edge.requests.append(message)
    if isinstance(message, SharedRequest):
        return adoption.receive_shared_request(state, edge, message)
    for fragment, pending in list(edge.pending.items()):
        if pending.number == message.number:
            del edge.pending[fragment]
            if isinstance(message, SharedBlock):
                adoption.receive_block(state, message)
            elif fragment != SHARED:  # a refused one is repeated
                exchanges.receive_answer(state, edge, fragment, pending, message)
