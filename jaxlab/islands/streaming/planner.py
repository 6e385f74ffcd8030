"""The protocol of streaming gossip, as a state machine without clocks, arrays or I/O.

Between two steps, `make_plan` turns the neighbors' messages into actions on the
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

from collections.abc import Mapping, Sequence

from jaxlab.islands.streaming import identity, joining, replacement, standing
from jaxlab.islands.streaming.edge import SHARED, Edge
from jaxlab.islands.streaming.messages import (
    Close,
    GossipMessage,
    Request,
    SharedBlock,
    SharedRequest,
    Status,
)
from jaxlab.islands.streaming.neighbors import Neighbors
from jaxlab.islands.streaming.phases import (
    adoption,
    exchanges,
    neighborhood,
    reports,
    skipping,
)
from jaxlab.islands.streaming.phases.state import State
from jaxlab.islands.streaming.plan import Outcome, Plan


class Planner(State):
    """Schedules one island's exchanges.

    `make_plan` goes through five phases, each of which has a module in `phases`.
    """

    def begin(self, early_checksum: int, is_near_initial: bool) -> None:
        """Takes the result of `GossipArrays.inspect_start`, before the first plan."""
        self.early_checksum = early_checksum
        if not is_near_initial:
            self.progress = identity.forget_checksum(self.history).progress
            neighborhood.discard_initial(self)

    def make_plan(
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
        self.progress = self.progress._replace(step=step)
        self.standing = standing.count_step(self.standing, self.progress)

        # 1. Update the neighbors, since only their messages are read.
        neighborhood.expire_initial(self)
        neighborhood.set_neighbors(self, neighbors)

        # 2. Join and receive. An adoption comes before the new messages, so that it
        # uses only fragments whose outcome `record_outcome` has already checked.
        adoption.adopt_if_complete(self)
        for peer, message in inbox:
            if peer in self.edges:
                _receive(self, self.edges[peer], message)
        adoption.choose_source(self)
        adoption.request_shared(self)

        # 3. Skip to the neighbors' step, so that exchanges carry the new step and debt.
        skipping.follow_clock(self)
        self.speed.count_step(self.step)

        # 4. Exchange. A fragment that is still overdue afterwards steps alone.
        neighborhood.engage_spare(self)
        exchanges.exchange(self, dict(room), budget)
        exchanges.step_overdue_fragments(self)

        # 5. Report last, so that the statuses include all of the above.
        reports.measure_norm_if_due(self)
        reports.send_due_statuses(self)

        plan = self.plan
        self.plan = Plan()
        return plan

    def record_outcome(self, slot: int, fragment: int, outcome: Outcome) -> None:
        """Takes the outcome of an `Exchange` or a `TakeEstimate`."""
        exchanges.record_outcome(self, slot, fragment, outcome)

    def record_norm(self, norm: float) -> None:
        """Takes the result of a `MeasureNorm`."""
        checked = standing.check_norm(self.standing, norm, self.progress)
        reports.set_standing(self, checked)

    def take_warnings(self) -> list[str]:
        """Removes and returns the warnings that have arisen since the last plan."""
        warnings = self.plan.warnings
        self.plan.warnings = []
        return warnings

    @property
    def candidate(self) -> replacement.Candidate:
        """This island's model, for the choice of the final one."""
        late = replacement.LATE_WORK * self.far_steps
        debt = self.fragments.largest_debt
        steps = self.progress.steps
        return replacement.Candidate(self.history, late / steps, debt / steps)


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
