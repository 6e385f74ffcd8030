"""Phase 4: starts, answers and completes the exchanges of fragments."""

import collections
import math

from jaxlab.islands import clock
from jaxlab.islands.streaming import actions, joining, outer_rates, standing
from jaxlab.islands.streaming.edge import Edge, Pending, smooth
from jaxlab.islands.streaming.messages import GossipMessage, Refusal, Reply, Request
from jaxlab.islands.streaming.phases import neighborhood, reports
from jaxlab.islands.streaming.phases.state import State
from jaxlab.islands.streaming.plan import Outcome, Send

PAUSE_FACTOR = 4
"""After an implausible exchange, a pair pauses for this many times `far_steps`."""
LATE_FACTOR = 3
LATE_MARGIN_STEPS = 6
"""A request older than `LATE_FACTOR` times the usual age plus this is refused."""
ROUNDING_ERROR = 0.007
"""The RMS error of normal values in 8 bits, relative to their own RMS."""


def exchange(state: State, room: dict[str, int], budget: int) -> None:
    """Answers and starts exchanges in turn, so that neither kind is starved."""
    for edge in state.edges.values():
        _refuse_requests(state, edge)
        # A reply to a difference is as large as its request, and needs room too.
        room[edge.peer] -= sum(len(x.payload) for x in edge.requests)
    for _ in range(budget):
        if state.prefers_answer:
            has_work = _answer_next(state) or _request_next(state, room)
        else:
            has_work = _request_next(state, room) or _answer_next(state)
        if not has_work:
            break
        state.prefers_answer = not state.prefers_answer


def receive_answer(
    state: State, edge: Edge, fragment: int, pending: Pending, answer: Reply | Refusal
) -> None:
    """Completes this island's request `pending` with the neighbor's answer."""
    sizes = [state.sizes.difference_bytes]
    if pending.is_restart:
        sizes = [state.sizes.target_bytes, state.sizes.exact_bytes]
    if isinstance(answer, Refusal):
        state.counts["refused"] += 1
        if not answer.has_estimate:
            edge.estimated.discard(fragment)
    elif len(answer.payload) not in sizes or not _is_valid_reply(answer):
        _reject(state, edge)
    elif pending.is_restart:
        action = actions.TakeEstimate(edge.slot, fragment, answer.payload)
        state.plan.actions.append(action)
        edge.estimated.add(fragment)
        edge.unconfirmed.add(fragment)
        is_exact = len(answer.payload) == state.sizes.exact_bytes
        state.joiner.record_fetch(edge, fragment, is_exact)
        state.counts["restarts"] += 1
    else:
        _apply(state, edge, fragment, answer, answer.fraction)


def record_outcome(state: State, slot: int, fragment: int, outcome: Outcome) -> None:
    """Takes the outcome of an `Exchange` or a `TakeEstimate`."""
    edge = next((x for x in state.edges.values() if x.slot == slot), None)
    if edge is None:
        return
    if not (outcome.has_same_estimate and outcome.is_plausible):
        edge.estimated.discard(fragment)
        state.joiner.discard_fetch(edge, fragment)
    if not outcome.has_same_estimate:
        state.counts["mismatches"] += 1
    elif not outcome.is_plausible:
        # Healthy weights are far from an estimate that a diverged neighbor sent.
        if outcome.has_moved_further and fragment not in edge.unconfirmed:
            state.counts["rejected"] += 1
            reports.set_standing(state, state.standing._replace(is_healthy=False))
        else:
            _reject(state, edge)
    elif math.isfinite(outcome.distance):
        edge.is_suspect = False
        edge.unconfirmed.discard(fragment)
        usual = edge.distance and edge.distance**2
        edge.distance = math.sqrt(smooth(usual, outcome.distance**2))


def step_overdue_fragments(state: State) -> None:
    """Keeps the target near the parameters while no exchange does."""
    edges = state.edges.values()
    for index in state.fragments.list_overdue(state.step):
        rates = state.fragments.advance_rates(index, state.step, edges)
        state.plan.actions.append(actions.StepAlone(index, rates))
        state.counts["alone"] += 1


def _refuse_requests(state: State, edge: Edge) -> None:
    accepted = []
    for request in edge.requests:
        if _accepts(state, edge, request):
            accepted.append(request)
        else:
            has_estimate = request.fragment in edge.estimated
            refusal = Refusal(request.number, state.step, has_estimate)
            state.plan.sends.append(Send(edge.peer, refusal))
    edge.requests = collections.deque(accepted)


def _accepts(state: State, edge: Edge, request: Request) -> bool:
    is_known = 0 <= request.fragment < state.sizes.fragments
    if edge.partner is None or state.is_joining or not is_known:
        return False
    if not request.payload:
        return state.standing.is_healthy or not edge.standing.is_healthy
    if len(request.payload) != state.sizes.difference_bytes:
        return False
    # Islands may differ in their total steps, so the sender's clock is rescaled.
    age = state.step - request.step * state.progress.steps / edge.partner.steps
    usual = math.inf if edge.lateness is None else edge.lateness
    limit = LATE_MARGIN_STEPS + LATE_FACTOR * usual
    # Late requests count too, so the limit adapts to a link that has become slower.
    # The cap keeps a single stall from inflating it.
    edge.lateness = smooth(edge.lateness, min(max(age, 0.0), 2 * limit))
    is_usable = request.fragment in edge.estimated and math.isfinite(request.debt)
    return is_usable and age <= limit and not joining.is_apart(state.position, edge)


def _answer_next(state: State) -> bool:
    """Answers the neighbor that was served longest ago; False if none waits."""
    waiting = [edge for edge in state.edges.values() if edge.requests]
    if not waiting:
        return False
    edge = min(waiting, key=lambda x: x.last_exchange or 0)
    request = edge.requests.popleft()
    fragment = state.fragments[request.fragment]
    reply = Reply(request.number, state.step, fragment.debt, 0.0, b"")
    arguments = edge.slot, request.fragment, fragment.gain
    if not request.payload:
        is_exact = edge.supports_exact and (edge.is_joining or not _may_round(state))
        _send(state, edge, reply, actions.OfferEstimate(*arguments, is_exact))
        edge.estimated.add(request.fragment)
        edge.unconfirmed.discard(request.fragment)
        return True
    partner_debt = _rescale_debt(state, edge, request.debt)
    fraction = outer_rates.choose_fraction(
        state.tuning, fragment.debt, partner_debt, state.interval
    )
    reply = reply._replace(fraction=1 - fraction)
    _send(state, edge, reply, actions.Encode(*arguments))
    _apply(state, edge, request.fragment, request, fraction)
    return True


def _may_round(state: State) -> bool:
    """Returns whether a new estimate may be sent in 8 bits instead of exactly.

    That is so if the measured distance to some neighbor is at least the error of
    8-bit quantization. In fine-tuning, islands differ by far less than that error,
    which would then swamp the exchanges.
    """
    values = state.sizes.fragments * state.sizes.target_bytes
    error = ROUNDING_ERROR * state.standing.norm / math.sqrt(values)
    return any((edge.distance or 0.0) >= error for edge in state.edges.values())


def _request_next(state: State, room: dict[str, int]) -> bool:
    """Starts the most overdue exchange; returns False if none can start."""
    choices = _list_restarts(state) or state.fragments.list_exchanges(
        state.step, state.edges.values(), _list_partners(state), room
    )
    if not choices:
        return False
    edge, index = choices[0]
    fragment = state.fragments[index]
    is_restart = state.is_joining or index not in edge.estimated
    state.requests_sent += 1
    edge.pending[index] = Pending(state.requests_sent, state.step, is_restart)
    request = Request(state.requests_sent, index, state.step, fragment.debt, b"")
    if is_restart:
        state.plan.sends.append(Send(edge.peer, request))
    else:
        _send(state, edge, request, actions.Encode(edge.slot, index, fragment.gain))
        room[edge.peer] -= state.sizes.difference_bytes
    return True


def _list_partners(state: State) -> list[Edge]:
    """Returns the neighbors with which this island may start an exchange."""
    return [edge for edge in neighborhood.list_level(state) if not state.is_idle(edge)]


def _list_restarts(state: State) -> list[tuple[Edge, int]]:
    """Returns the estimates that may be requested now."""
    if (source := state.joiner.source) is not None:
        return [(source, index) for index in state.joiner.list_requests()]
    return [
        (edge, index)
        for edge in _list_partners(state)
        if not any(pending.is_restart for pending in edge.pending.values())
        for index in edge.owned
        if index not in edge.estimated and index not in edge.pending
    ]


def _send(
    state: State, edge: Edge, message: GossipMessage, encode: actions.Action
) -> None:
    state.plan.sends.append(Send(edge.peer, message, len(state.plan.actions)))
    state.plan.actions.append(encode)


def _rescale_debt(state: State, edge: Edge, debt: float) -> float:
    steps = edge.partner.steps if edge.partner else state.progress.steps
    return debt * state.progress.steps / steps


def _apply(
    state: State, edge: Edge, index: int, message: Request | Reply, fraction: float
) -> None:
    """Plans an exchange's outer step, and updates intervals, debt and lineage."""
    state.fragments.record_exchange(index, state.step, state.counts["exchanges"])
    if index in edge.exchanged_at:
        elapsed = state.step - edge.exchanged_at[index]
        edge.interval = smooth(edge.interval, float(elapsed))
    edge.exchanged_at[index] = state.step
    partner_debt = _rescale_debt(state, edge, message.debt)
    state.fragments[index].pay_debt(partner_debt, fraction)
    if edge.partner is not None:
        ancestors = clock.inherit_ancestors(state.progress, edge.partner)
        state.progress = state.progress._replace(ancestors=ancestors)
    state.standing = standing.merge_work(state.standing, edge.standing)
    rates = state.fragments.advance_rates(index, state.step, state.edges.values())
    state.plan.actions.append(
        actions.Exchange(edge.slot, index, fraction, rates, message.payload)
    )
    state.counts["exchanges"] += 1


def _reject(state: State, edge: Edge) -> None:
    state.counts["rejected"] += 1
    if state.standing.is_healthy:
        edge.is_suspect = True
        edge.exchanged_at.clear()
        edge.paused_until = state.step + math.ceil(PAUSE_FACTOR * state.far_steps)
        state.plan.warnings.append(reports.describe_rejection(edge))


def _is_valid_reply(reply: Reply) -> bool:
    return 0 <= reply.fraction <= 1 and math.isfinite(reply.debt)
