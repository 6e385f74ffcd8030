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
import math
from collections.abc import Mapping, Sequence

from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import (
    actions,
    identity,
    joining,
    outer_rates,
    replacement,
    standing,
    statuses,
)
from jaxlab.islands.streaming.edge import SHARED, Edge, Pending, smooth
from jaxlab.islands.streaming.fragments import Fragments
from jaxlab.islands.streaming.identity import History
from jaxlab.islands.streaming.messages import (
    Close,
    GossipMessage,
    Refusal,
    Reply,
    Request,
    SharedBlock,
    SharedRequest,
    Status,
)
from jaxlab.islands.streaming.neighbors import MAX_NEIGHBORS, Neighbors, hash_names
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.plan import Outcome, Plan, Send, Sizes
from jaxlab.islands.streaming.speed import SpeedMeter
from jaxlab.islands.streaming.standing import Standing

WEAK_INTERVALS = 5
"""A neighbor is weak if its exchanges are this many usual intervals apart."""
STALL_STEPS = 8
"""The most steps that the clock may skip at once without causing debt. An island at a
quarter of the group's speed sees four steps pass in each of its own; this is twice
that."""
ADOPTION_DEBT_INTERVALS = 32
"""The debt with which an adopted model starts, in exchange intervals. Transferring the
model takes as long as this many exchanges, so the weights arrive that much out of
date."""
PAUSE_FACTOR = 4
"""After an implausible exchange, a pair pauses for this many times `far_steps`."""
LATE_FACTOR = 3
LATE_MARGIN_STEPS = 6
"""A request older than `LATE_FACTOR` times the usual age plus this is refused."""
ROUNDING_ERROR = 0.007
"""The RMS error of normal values in 8 bits, relative to their own RMS."""
NORM_STEPS = 8
"""An island's own steps between two checks of its weights."""


class Planner:
    """Schedules one island's exchanges.

    `plan` goes through five phases, and the private methods follow in that order. Each
    appends to `self._plan`, whose actions are later run on the arrays in sequence.

    Attributes:
        progress: the clock and the lineage after the latest plan.
        standing: the work in the weights, and their health.
        edges: the neighbors, by peer ID.
        speed: whether this island is slow, which decides its place in the ring.
        counts: totals of "exchanges", "alone", "restarts", "mismatches", "rejected",
            "refused", "skipped" and "adoptions".
    """

    def __init__(
        self, peer: str, progress: Progress, sizes: Sizes, tuning: Tuning
    ) -> None:
        """`peer` is the ID under which the neighbors know this island."""
        self.progress = progress
        self.standing = standing.start_standing(progress)
        self.edges: dict[str, Edge] = {}
        self.counts = collections.Counter[str]()
        self.speed = SpeedMeter(progress.step)
        self._peer = peer
        self._sizes = sizes
        self._tuning = tuning
        self._early_checksum = 0
        self._first_step = progress.step
        self._unused_slots = set(range(MAX_NEIGHBORS))
        """The slots that still hold the initial weights, for a new neighbor."""
        self._fragments = Fragments(sizes.fragments, progress.step, tuning)
        self._joiner = joining.Joiner(sizes.fragments, sizes.has_shared)
        self._own_steps = 0
        self._spare: tuple[str, ...] = ()
        self._uses_spare_until = -1
        self._requests_sent = 0
        self._prefers_answer = True
        self._plan = Plan()

    def begin(self, early_checksum: int, is_near_initial: bool) -> None:
        """Takes the result of `GossipArrays.inspect_start`, before the first plan."""
        self._early_checksum = early_checksum
        if not is_near_initial:
            self.progress = identity.forget_checksum(self.history).progress
            self._discard_initial()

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
        self.progress = self.progress._replace(step=step)
        self.standing = standing.count_step(self.standing, self.progress)

        # 1. Update the neighbors, since only their messages are read.
        self._expire_initial()
        self._set_neighbors(neighbors)

        # 2. Join and receive. An adoption comes before the new messages, so that it
        # uses only fragments whose outcome `record_outcome` has already checked.
        self._adopt_if_complete()
        for peer, message in inbox:
            if peer in self.edges:
                self._receive(self.edges[peer], message)
        self._choose_source()
        self._request_shared()

        # 3. Skip to the neighbors' step, so that exchanges carry the new step and debt.
        self._follow_clock()
        self.speed.count_step(self._step)

        # 4. Exchange. A fragment that is still overdue afterwards steps alone.
        self._engage_spare()
        self._exchange(dict(room), budget)
        self._step_overdue_fragments()

        # 5. Report last, so that the statuses include all of the above.
        self._measure_norm_if_due()
        self._send_due_statuses()

        plan = self._plan
        self._plan = Plan()
        return plan

    def record_outcome(self, slot: int, fragment: int, outcome: Outcome) -> None:
        """Takes the outcome of an `Exchange` or a `TakeEstimate`."""
        edge = next((x for x in self.edges.values() if x.slot == slot), None)
        if edge is None:
            return
        if not (outcome.has_same_estimate and outcome.is_plausible):
            edge.estimated.discard(fragment)
            self._joiner.discard_fetch(edge, fragment)
        if not outcome.has_same_estimate:
            self.counts["mismatches"] += 1
        elif not outcome.is_plausible:
            # Healthy weights are far from an estimate that a diverged neighbor sent.
            if outcome.has_moved_further and fragment not in edge.unconfirmed:
                self.counts["rejected"] += 1
                self._set_standing(self.standing._replace(is_healthy=False))
            else:
                self._reject(edge)
        elif math.isfinite(outcome.distance):
            edge.is_suspect = False
            edge.unconfirmed.discard(fragment)
            usual = edge.distance and edge.distance**2
            edge.distance = math.sqrt(smooth(usual, outcome.distance**2))

    def record_norm(self, norm: float) -> None:
        """Takes the result of a `MeasureNorm`."""
        self._set_standing(standing.check_norm(self.standing, norm, self.progress))

    def take_warnings(self) -> list[str]:
        """Removes and returns the warnings that have arisen since the last plan."""
        warnings = self._plan.warnings
        self._plan.warnings = []
        return warnings

    def measure_interval(self, edge: Edge | None = None) -> float | None:
        """Returns the steps between a fragment's exchanges, with one neighbor or any.

        Unlike the averages that the planner uses, it grows while no exchange happens.
        """
        edges = self.edges.values() if edge is None else [edge]
        latest = max((x.last_exchange or 0 for x in edges), default=0)
        usual = self.interval if edge is None else edge.interval
        return max(usual, float(self._step - latest)) if usual and latest else None

    @property
    def interval(self) -> float:
        """The usual steps between two exchanges of a fragment, with anyone."""
        return self._fragments.interval

    @property
    def history(self) -> History:
        """The lineage and the work of the weights."""
        return History(self.progress, self.standing)

    @property
    def candidate(self) -> replacement.Candidate:
        """This island's model, for the choice of the final one."""
        late = replacement.LATE_WORK * self.far_steps
        debt = self._fragments.largest_debt
        steps = self.progress.steps
        return replacement.Candidate(self.history, late / steps, debt / steps)

    @property
    def is_joining(self) -> bool:
        """Whether this island is fetching a neighbor's model to adopt it."""
        return self._joiner.source is not None

    @property
    def has_gain(self) -> bool:
        """Whether neighbors are active, so that there is an outer momentum."""
        return self._fragments.has_gain

    @property
    def far_steps(self) -> float:
        """The lag from which an island adopts a model instead of averaging with it."""
        lateness = min((x.lateness or 0.0 for x in self.edges.values()), default=0.0)
        return joining.count_far_steps(max(self.interval, lateness))

    @property
    def _step(self) -> int:
        return self.progress.step

    @property
    def _position(self) -> joining.Position:
        return joining.Position(
            self._peer, self.progress, self.standing, self.interval, self.far_steps
        )

    @property
    def _may_round(self) -> bool:
        """Whether a new estimate may be sent in 8 bits instead of exactly.

        That is so if the measured distance to some neighbor is at least the error of
        8-bit quantization. In fine-tuning, islands differ by far less than that error,
        which would then swamp the exchanges.
        """
        values = self._sizes.fragments * self._sizes.target_bytes
        error = ROUNDING_ERROR * self.standing.norm / math.sqrt(values)
        return any((edge.distance or 0.0) >= error for edge in self.edges.values())

    # 1. Neighbors

    def _expire_initial(self) -> None:
        if self._step - self._first_step > self.far_steps:
            self._discard_initial()

    def _discard_initial(self) -> None:
        self._plan.actions += map(actions.ClearSlot, sorted(self._unused_slots))
        self._unused_slots.clear()

    def _set_neighbors(self, neighbors: Neighbors) -> None:
        peers = neighbors.regular + neighbors.spare
        for peer in [x for x in self.edges if x not in peers]:
            slot = self.edges.pop(peer).slot
            self._plan.actions.append(actions.ClearSlot(slot))
            self._plan.sends.append(Send(peer, Close()))
        for peer in [x for x in peers if x not in self.edges]:
            taken = {edge.slot for edge in self.edges.values()}
            free = self._unused_slots or set(range(MAX_NEIGHBORS)) - taken
            self._open_edge(peer, min(free))
        self._spare = neighbors.spare

    def _open_edge(self, peer: str, slot: int) -> None:
        count = self._sizes.fragments
        # The two islands get opposite parities, so their requests never cross.
        parity = (hash_names(self._peer, peer) + (self._peer < peer)) % 2
        estimated = set(range(count)) if slot in self._unused_slots else set()
        self._unused_slots.discard(slot)
        owned = range(parity, count, 2)
        self.edges[peer] = Edge(peer, slot, owned, estimated, opened_at=self._step)
        self._send_status(self.edges[peer], wants_status=True)

    def _list_ready(self) -> list[Edge]:
        """Returns the neighbors that are neither joining nor paused."""
        return [
            edge
            for edge in self.edges.values()
            if edge.partner and not edge.is_joining and edge.paused_until <= self._step
        ]

    def _list_level(self) -> list[Edge]:
        """Returns the neighbors with which this island can average."""
        if self.is_joining:
            return []
        position = self._position
        return [x for x in self._list_ready() if not joining.is_apart(position, x)]

    # 2. Joining and receiving

    def _adopt_if_complete(self) -> None:
        source = self._joiner.source
        if source is None or self.edges.get(source.peer) is not source:
            return
        transfer = self._joiner.finish(self._position)
        if transfer is None:
            return
        self._plan_adoption(source)
        self._plan.replaced = transfer.own, source.history
        self._restart_from(source)

    def _plan_adoption(self, source: Edge) -> None:
        """Plans to replace the weights, and warns of what the source cannot send."""
        is_recovery = not self.standing.is_healthy
        adopt = actions.Adopt(source.slot, is_recovery, source.supports_exact)
        self._plan.actions.append(adopt)
        if not adopt.is_exact:
            self._plan.warnings.append(
                "adopts a model in 8 bits, which is too coarse for fine-tuning: "
                "install the same version of jaxlab on all islands"
            )
        self._plan.adopts_shared = self._sizes.has_shared and source.offers_shared
        if self._sizes.has_shared and not source.offers_shared:
            self._plan.warnings.append(
                "adopts only the weights, and not the rest of the state, such as a "
                "moving average: give all islands the same state and the same version "
                "of jaxlab"
            )
        self._plan.adopted_from = source.peer
        self.counts["adoptions"] += 1

    def _restart_from(self, source: Edge) -> None:
        """Takes the source's clock and lineage, and drops all other estimates."""
        adopted, self.standing = identity.adopt_history(self.history, source.history)
        self.progress = adopted._replace(step=self._step)
        lag = joining.measure_lag(self.progress, source)
        self.progress = joining.shift_lineage(self.progress, max(-lag, 0))
        self._skip(lag)
        self.speed.restart(self._step)
        self._fragments.restart(self._step, ADOPTION_DEBT_INTERVALS * self.interval)
        self._discard_initial()
        source.unconfirmed.clear()
        for edge in self.edges.values():
            edge.pending.clear()
            if edge is not source:
                edge.estimated.clear()
        self._broadcast_status()

    def _receive(self, edge: Edge, message: GossipMessage) -> None:
        if isinstance(message, Close):
            return self._open_edge(edge.peer, edge.slot)
        if isinstance(message, Status):
            return self._receive_status(edge, message)
        if edge.partner is not None:
            edge.partner = edge.partner._replace(step=message.step)
            edge.lag_when_received = joining.measure_lag(self.progress, edge)
        if isinstance(message, Request):
            return edge.requests.append(message)
        if isinstance(message, SharedRequest):
            return self._accept_shared_request(edge, message)
        for fragment, pending in list(edge.pending.items()):
            if pending.number == message.number:
                del edge.pending[fragment]
                if isinstance(message, SharedBlock):
                    self._receive_block(message)
                elif fragment != SHARED:  # a refused one is repeated
                    self._receive_answer(edge, fragment, pending, message)

    def _receive_status(self, edge: Edge, status: Status) -> None:
        self._plan.warnings += statuses.record_status(
            self._position, edge, status, self._early_checksum
        )
        if status.wants_status:
            self._send_status(edge)

    def _accept_shared_request(self, edge: Edge, request: SharedRequest) -> None:
        if self.is_joining or not self.standing.is_healthy:
            refusal = Refusal(request.number, self._step, has_estimate=True)
            self._plan.sends.append(Send(edge.peer, refusal))
        else:
            self._plan.shared_requests.append((edge.peer, request))

    def _receive_block(self, block: SharedBlock) -> None:
        if (offset := self._joiner.record_block(block)) is not None:
            self._plan.shared_blocks.append((offset, block.payload))

    def _receive_answer(
        self, edge: Edge, fragment: int, pending: Pending, answer: Reply | Refusal
    ) -> None:
        sizes = [self._sizes.difference_bytes]
        if pending.is_restart:
            sizes = [self._sizes.target_bytes, self._sizes.exact_bytes]
        if isinstance(answer, Refusal):
            self.counts["refused"] += 1
            if not answer.has_estimate:
                edge.estimated.discard(fragment)
        elif len(answer.payload) not in sizes or not _is_valid_reply(answer):
            self._reject(edge)
        elif pending.is_restart:
            action = actions.TakeEstimate(edge.slot, fragment, answer.payload)
            self._plan.actions.append(action)
            edge.estimated.add(fragment)
            edge.unconfirmed.add(fragment)
            is_exact = len(answer.payload) == self._sizes.exact_bytes
            self._joiner.record_fetch(edge, fragment, is_exact)
            self.counts["restarts"] += 1
        else:
            self._apply(edge, fragment, answer, answer.fraction)

    def _reject(self, edge: Edge) -> None:
        self.counts["rejected"] += 1
        if self.standing.is_healthy:
            edge.is_suspect = True
            edge.exchanged_at.clear()
            edge.paused_until = self._step + math.ceil(PAUSE_FACTOR * self.far_steps)
            self._plan.warnings.append(statuses.describe_rejection(edge))

    def _choose_source(self) -> None:
        """Starts or ends joining, and informs the neighbors."""
        was_joining = self.is_joining
        self._joiner.choose_source(self._position, self._list_ready())
        if was_joining != self.is_joining:
            self._broadcast_status()

    def _request_shared(self) -> None:
        source = self._joiner.source
        offset = self._joiner.shared_offset
        if source is None or offset is None or SHARED in source.pending:
            return
        self._requests_sent += 1
        number = self._requests_sent
        self._joiner.record_shared_request(number)
        source.pending[SHARED] = Pending(number, self._step, is_restart=True)
        request = SharedRequest(number, self._step, offset)
        self._plan.sends.append(Send(source.peer, request))

    # 3. The clock

    def _follow_clock(self) -> None:
        lags = (joining.measure_lag(self.progress, x) for x in self._list_level())
        # Messages are built between steps, so equal clocks may differ by one.
        steps = max(lags, default=0) - 1
        if steps > self.far_steps:  # the neighbor has adopted these weights
            self.progress = joining.shift_lineage(self.progress, steps)
        stall = min(float(steps), self.far_steps) - STALL_STEPS
        self._fragments.add_debt(max(stall, 0.0))
        self._skip(steps)

    def _skip(self, steps: int) -> None:
        # Only a step of its own, or the final model, takes an island to the end.
        steps = min(steps, self.progress.steps - 1 - self._step)
        if steps > 0:
            self._plan.actions.append(actions.Skip(steps))
            self.progress = self.progress._replace(step=self._step + steps)
            self.counts["skipped"] += steps

    # 4. Exchanges

    def _engage_spare(self) -> None:
        """Turns on exchanges with the spare neighbor while a regular neighbor is weak.

        A neighbor is weak if it is joining, or if its exchanges are more than
        `WEAK_INTERVALS` usual intervals apart. The spare neighbor stays in use for
        `far_steps` steps after the last such call.
        """

        def is_weak(edge: Edge) -> bool:
            interval = self.measure_interval(edge) or self._step - edge.opened_at
            return interval > WEAK_INTERVALS * self.interval or edge.is_joining

        regular = [x for x in self.edges.values() if x.peer not in self._spare]
        if not any(map(is_weak, regular)):
            return
        if self._step > self._uses_spare_until:
            for edge in (self.edges[peer] for peer in self._spare):
                used_at = edge.last_exchange or edge.opened_at
                if self._step - used_at > self.far_steps:
                    edge.estimated.clear()  # one bit is too coarse for such old ones
        self._uses_spare_until = self._step + math.ceil(self.far_steps)

    def _exchange(self, room: dict[str, int], budget: int) -> None:
        """Answers and starts exchanges in turn, so that neither kind is starved."""
        for edge in self.edges.values():
            self._refuse_requests(edge)
            # A reply to a difference is as large as its request, and needs room too.
            room[edge.peer] -= sum(len(x.payload) for x in edge.requests)
        for _ in range(budget):
            if self._prefers_answer:
                has_work = self._answer_next() or self._request_next(room)
            else:
                has_work = self._request_next(room) or self._answer_next()
            if not has_work:
                break
            self._prefers_answer = not self._prefers_answer

    def _refuse_requests(self, edge: Edge) -> None:
        accepted = []
        for request in edge.requests:
            if self._accepts(edge, request):
                accepted.append(request)
            else:
                has_estimate = request.fragment in edge.estimated
                refusal = Refusal(request.number, self._step, has_estimate)
                self._plan.sends.append(Send(edge.peer, refusal))
        edge.requests = collections.deque(accepted)

    def _accepts(self, edge: Edge, request: Request) -> bool:
        is_known = 0 <= request.fragment < self._sizes.fragments
        if edge.partner is None or self.is_joining or not is_known:
            return False
        if not request.payload:
            return self.standing.is_healthy or not edge.standing.is_healthy
        if len(request.payload) != self._sizes.difference_bytes:
            return False
        # Islands may differ in their total steps, so the sender's clock is rescaled.
        age = self._step - request.step * self.progress.steps / edge.partner.steps
        usual = math.inf if edge.lateness is None else edge.lateness
        limit = LATE_MARGIN_STEPS + LATE_FACTOR * usual
        # Late requests count too, so the limit adapts to a link that has become slower.
        # The cap keeps a single stall from inflating it.
        edge.lateness = smooth(edge.lateness, min(max(age, 0.0), 2 * limit))
        is_usable = request.fragment in edge.estimated and math.isfinite(request.debt)
        return is_usable and age <= limit and not joining.is_apart(self._position, edge)

    def _answer_next(self) -> bool:
        """Answers the neighbor that was served longest ago; False if none waits."""
        waiting = [edge for edge in self.edges.values() if edge.requests]
        if not waiting:
            return False
        edge = min(waiting, key=lambda x: x.last_exchange or 0)
        request = edge.requests.popleft()
        fragment = self._fragments[request.fragment]
        reply = Reply(request.number, self._step, fragment.debt, 0.0, b"")
        arguments = edge.slot, request.fragment, fragment.gain
        if not request.payload:
            is_exact = edge.supports_exact and (edge.is_joining or not self._may_round)
            self._send(edge, reply, actions.OfferEstimate(*arguments, is_exact))
            edge.estimated.add(request.fragment)
            edge.unconfirmed.discard(request.fragment)
            return True
        partner_debt = self._rescale_debt(edge, request.debt)
        fraction = outer_rates.choose_fraction(
            self._tuning, fragment.debt, partner_debt, self.interval
        )
        self._send(
            edge, reply._replace(fraction=1 - fraction), actions.Encode(*arguments)
        )
        self._apply(edge, request.fragment, request, fraction)
        return True

    def _request_next(self, room: dict[str, int]) -> bool:
        """Starts the most overdue exchange; returns False if none can start."""
        choices = self._list_restarts() or self._fragments.list_exchanges(
            self._step, self.edges.values(), self._list_partners(), room
        )
        if not choices:
            return False
        edge, index = choices[0]
        fragment = self._fragments[index]
        is_restart = self.is_joining or index not in edge.estimated
        self._requests_sent += 1
        edge.pending[index] = Pending(self._requests_sent, self._step, is_restart)
        request = Request(self._requests_sent, index, self._step, fragment.debt, b"")
        if is_restart:
            self._plan.sends.append(Send(edge.peer, request))
        else:
            self._send(edge, request, actions.Encode(edge.slot, index, fragment.gain))
            room[edge.peer] -= self._sizes.difference_bytes
        return True

    def _list_partners(self) -> list[Edge]:
        """Returns the neighbors with which this island may start an exchange."""
        return [edge for edge in self._list_level() if not self._is_idle(edge)]

    def _is_idle(self, edge: Edge) -> bool:
        return edge.peer in self._spare and self._step > self._uses_spare_until

    def _list_restarts(self) -> list[tuple[Edge, int]]:
        """Returns the estimates that may be requested now."""
        if (source := self._joiner.source) is not None:
            return [(source, index) for index in self._joiner.list_requests()]
        return [
            (edge, index)
            for edge in self._list_partners()
            if not any(pending.is_restart for pending in edge.pending.values())
            for index in edge.owned
            if index not in edge.estimated and index not in edge.pending
        ]

    def _send(self, edge: Edge, message: GossipMessage, encode: actions.Action) -> None:
        self._plan.sends.append(Send(edge.peer, message, len(self._plan.actions)))
        self._plan.actions.append(encode)

    def _rescale_debt(self, edge: Edge, debt: float) -> float:
        steps = edge.partner.steps if edge.partner else self.progress.steps
        return debt * self.progress.steps / steps

    def _apply(
        self, edge: Edge, index: int, message: Request | Reply, fraction: float
    ) -> None:
        """Plans an exchange's outer step, and updates intervals, debt and lineage."""
        self._fragments.record_exchange(index, self._step, self.counts["exchanges"])
        if index in edge.exchanged_at:
            elapsed = self._step - edge.exchanged_at[index]
            edge.interval = smooth(edge.interval, float(elapsed))
        edge.exchanged_at[index] = self._step
        partner_debt = self._rescale_debt(edge, message.debt)
        self._fragments[index].pay_debt(partner_debt, fraction)
        if edge.partner is not None:
            ancestors = clock.inherit_ancestors(self.progress, edge.partner)
            self.progress = self.progress._replace(ancestors=ancestors)
        self.standing = standing.merge_work(self.standing, edge.standing)
        rates = self._fragments.advance_rates(index, self._step, self.edges.values())
        self._plan.actions.append(
            actions.Exchange(edge.slot, index, fraction, rates, message.payload)
        )
        self.counts["exchanges"] += 1

    def _step_overdue_fragments(self) -> None:
        """Keeps the target near the parameters while no exchange does."""
        edges = self.edges.values()
        for index in self._fragments.list_overdue(self._step):
            rates = self._fragments.advance_rates(index, self._step, edges)
            self._plan.actions.append(actions.StepAlone(index, rates))
            self.counts["alone"] += 1

    # 5. Reports

    def _measure_norm_if_due(self) -> None:
        if self._own_steps % NORM_STEPS == 0:
            self._plan.actions.append(actions.MeasureNorm())
        self._own_steps += 1

    def _set_standing(self, new: Standing) -> None:
        """Informs the user and the neighbors if the weights have just diverged."""
        has_diverged = self.standing.is_healthy and not new.is_healthy
        self.standing = new
        if has_diverged:
            self._plan.warnings.append(
                "has diverged: its weights are not finite or implausibly large. It "
                "takes a healthy neighbor's model if there is one; check its data and "
                "its learning rate"
            )
            self._broadcast_status()

    def _send_due_statuses(self) -> None:
        for edge in self.edges.values():
            is_idle = self._is_idle(edge)
            if statuses.is_due(self._position, edge, is_idle, self._sizes.fragments):
                self._send_status(edge)

    def _broadcast_status(self) -> None:
        for edge in self.edges.values():
            self._send_status(edge)

    def _send_status(self, edge: Edge, wants_status: bool = False) -> None:
        edge.status_at = self._step
        edge.announced = standing.rank(self.standing)
        record = statuses.build_record(self._position, self._sizes)
        status = Status(record, self.is_joining, wants_status, self._early_checksum)
        self._plan.sends.append(Send(edge.peer, status))


def _is_valid_reply(reply: Reply) -> bool:
    return 0 <= reply.fraction <= 1 and math.isfinite(reply.debt)
