"""Phase 2: fetches a neighbor's model and adopts it; `joining` decides when.

The fragments of that model are fetched as estimates, by `exchanges`.
"""

from jaxlab.islands.streaming import actions, identity, joining
from jaxlab.islands.streaming.edge import SHARED, Edge, Pending
from jaxlab.islands.streaming.messages import Refusal, SharedBlock, SharedRequest
from jaxlab.islands.streaming.phases import neighborhood, reports, skipping
from jaxlab.islands.streaming.phases.state import State
from jaxlab.islands.streaming.plan import Send

ADOPTION_DEBT_INTERVALS = 32
"""The debt with which an adopted model starts, in exchange intervals. Transferring the
model takes as long as this many exchanges, so the weights arrive that much out of
date."""


def choose_source(state: State) -> None:
    """Starts or ends joining, and informs the neighbors."""
    was_joining = state.is_joining
    state.joiner.choose_source(state.position, neighborhood.list_ready(state))
    if was_joining != state.is_joining:
        reports.broadcast_status(state)


def request_shared(state: State) -> None:
    """Requests the source's next block of shared arrays, if one is due."""
    source = state.joiner.source
    offset = state.joiner.shared_offset
    if source is None or offset is None or SHARED in source.pending:
        return
    state.requests_sent += 1
    number = state.requests_sent
    state.joiner.record_shared_request(number)
    source.pending[SHARED] = Pending(number, state.step, is_restart=True)
    request = SharedRequest(number, state.step, offset)
    state.plan.sends.append(Send(source.peer, request))


def receive_shared_request(state: State, edge: Edge, request: SharedRequest) -> None:
    """Accepts a request for shared arrays, unless this model is unfit to adopt."""
    if state.is_joining or not state.standing.is_healthy:
        refusal = Refusal(request.number, state.step, has_estimate=True)
        state.plan.sends.append(Send(edge.peer, refusal))
    else:
        state.plan.shared_requests.append((edge.peer, request))


def receive_block(state: State, block: SharedBlock) -> None:
    """Keeps a block of shared arrays, unless it belongs to an earlier transfer."""
    if (offset := state.joiner.record_block(block)) is not None:
        state.plan.shared_blocks.append((offset, block.payload))


def adopt_if_complete(state: State) -> None:
    """Adopts the source's model if all of it has arrived."""
    source = state.joiner.source
    if source is None or state.edges.get(source.peer) is not source:
        return
    transfer = state.joiner.finish(state.position)
    if transfer is None:
        return
    _plan_adoption(state, source)
    state.plan.replaced = transfer.own, source.history
    _restart_from(state, source)


def _plan_adoption(state: State, source: Edge) -> None:
    """Plans to replace the weights, and warns of what the source cannot send."""
    is_recovery = not state.standing.is_healthy
    adopt = actions.Adopt(source.slot, is_recovery, source.supports_exact)
    state.plan.actions.append(adopt)
    if not adopt.is_exact:
        state.plan.warnings.append(
            "adopts a model in 8 bits, which is too coarse for fine-tuning, because "
            "its fragments are too large to send exactly"
        )
    state.plan.adopts_shared = state.sizes.has_shared
    state.plan.adopted_from = source.peer
    state.counts["adoptions"] += 1


def _restart_from(state: State, source: Edge) -> None:
    """Takes the source's clock and lineage, and drops all other estimates."""
    adopted, state.standing = identity.adopt_history(state.history, source.history)
    state.progress = adopted._replace(step=state.step)
    lag = joining.measure_lag(state.progress, source)
    state.progress = joining.shift_lineage(state.progress, max(-lag, 0))
    skipping.skip(state, lag)
    state.speed.restart(state.step)
    state.fragments.restart(state.step, ADOPTION_DEBT_INTERVALS * state.interval)
    neighborhood.discard_initial(state)
    source.unconfirmed.clear()
    for edge in state.edges.values():
        edge.pending.clear()
        if edge is not source:
            edge.estimated.clear()
    reports.broadcast_status(state)
