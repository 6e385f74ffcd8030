"""Phase 1: opens and closes the edges to neighbors, and selects those in use."""

import math

from jaxlab.islands.streaming import actions, joining
from jaxlab.islands.streaming.edge import Edge
from jaxlab.islands.streaming.messages import Close
from jaxlab.islands.streaming.neighbors import MAX_NEIGHBORS, Neighbors, hash_names
from jaxlab.islands.streaming.phases import reports
from jaxlab.islands.streaming.phases.state import State
from jaxlab.islands.streaming.plan import Send

WEAK_INTERVALS = 5
"""A neighbor is weak if its exchanges are this many usual intervals apart."""


def expire_initial(state: State) -> None:
    """Drops the initial weights once they are too old to serve as an estimate."""
    if state.step - state.first_step > state.far_steps:
        discard_initial(state)


def discard_initial(state: State) -> None:
    """Frees the slots that still hold the initial weights."""
    state.plan.actions += map(actions.ClearSlot, sorted(state.unused_slots))
    state.unused_slots.clear()


def set_neighbors(state: State, neighbors: Neighbors) -> None:
    """Closes the edges of former neighbors, and opens those of new ones."""
    peers = neighbors.regular + neighbors.spare
    for peer in [x for x in state.edges if x not in peers]:
        slot = state.edges.pop(peer).slot
        state.plan.actions.append(actions.ClearSlot(slot))
        state.plan.sends.append(Send(peer, Close()))
    for peer in [x for x in peers if x not in state.edges]:
        taken = {edge.slot for edge in state.edges.values()}
        free = state.unused_slots or set(range(MAX_NEIGHBORS)) - taken
        open_edge(state, peer, min(free))
    state.spare = neighbors.spare


def open_edge(state: State, peer: str, slot: int) -> None:
    """Starts a new record of a neighbor, in place of any, and requests its status."""
    count = state.sizes.fragments
    # The two islands get opposite parities, so their requests never cross.
    parity = (hash_names(state.peer, peer) + (state.peer < peer)) % 2
    estimated = set(range(count)) if slot in state.unused_slots else set()
    state.unused_slots.discard(slot)
    owned = range(parity, count, 2)
    state.edges[peer] = Edge(peer, slot, owned, estimated, opened_at=state.step)
    reports.send_status(state, state.edges[peer], wants_status=True)


def list_ready(state: State) -> list[Edge]:
    """Returns the neighbors that are neither joining nor paused."""
    return [
        edge
        for edge in state.edges.values()
        if edge.partner and not edge.is_joining and edge.paused_until <= state.step
    ]


def list_level(state: State) -> list[Edge]:
    """Returns the neighbors with which this island can average."""
    if state.is_joining:
        return []
    position = state.position
    return [x for x in list_ready(state) if not joining.is_apart(position, x)]


def engage_spare(state: State) -> None:
    """Turns on exchanges with the spare neighbor while a regular neighbor is weak.

    A neighbor is weak if it is joining, or if its exchanges are more than
    `WEAK_INTERVALS` usual intervals apart. The spare neighbor stays in use for
    `far_steps` steps after the last such call.
    """

    def is_weak(edge: Edge) -> bool:
        interval = state.measure_interval(edge) or state.step - edge.opened_at
        return interval > WEAK_INTERVALS * state.interval or edge.is_joining

    regular = [x for x in state.edges.values() if x.peer not in state.spare]
    if not any(map(is_weak, regular)):
        return
    if state.step > state.uses_spare_until:
        for edge in (state.edges[peer] for peer in state.spare):
            used_at = edge.last_exchange or edge.opened_at
            if state.step - used_at > state.far_steps:
                edge.estimated.clear()  # one bit is too coarse for such old ones
    state.uses_spare_until = state.step + math.ceil(state.far_steps)
