"""Phase 5: checks an island's health, and exchanges statuses with its neighbors."""

from jaxlab.islands.streaming import actions, standing, statuses
from jaxlab.islands.streaming.edge import Edge
from jaxlab.islands.streaming.messages import Status
from jaxlab.islands.streaming.phases.state import State
from jaxlab.islands.streaming.plan import Send
from jaxlab.islands.streaming.standing import Standing

NORM_STEPS = 8
"""An island's own steps between two checks of its weights."""


def measure_norm_if_due(state: State) -> None:
    """Counts an own step, and plans a check of the weights every `NORM_STEPS`."""
    if state.own_steps % NORM_STEPS == 0:
        state.plan.actions.append(actions.MeasureNorm())
    state.own_steps += 1


def set_standing(state: State, new: Standing) -> None:
    """Sets the standing; reports a new divergence to the user and the neighbors."""
    has_diverged = state.standing.is_healthy and not new.is_healthy
    state.standing = new
    if has_diverged:
        state.plan.warnings.append(
            "has diverged: its weights are not finite or implausibly large. It "
            "takes a healthy neighbor's model if there is one; check its data and "
            "its learning rate"
        )
        broadcast_status(state)


def receive_status(state: State, edge: Edge, status: Status) -> None:
    """Records a neighbor's status, and answers with this island's on request."""
    state.plan.warnings += statuses.record_status(
        state.position, edge, status, state.early_checksum
    )
    if status.wants_status:
        send_status(state, edge)


def send_due_statuses(state: State) -> None:
    """Sends a status to each neighbor whose last one is old."""
    for edge in state.edges.values():
        is_idle = state.is_idle(edge)
        if statuses.is_due(state.position, edge, is_idle, state.sizes.fragments):
            send_status(state, edge)


def broadcast_status(state: State) -> None:
    """Sends a status to all neighbors."""
    for edge in state.edges.values():
        send_status(state, edge)


def send_status(state: State, edge: Edge, wants_status: bool = False) -> None:
    """Sends a status to one neighbor; `wants_status` requests one in return."""
    edge.status_at = state.step
    edge.announced = standing.rank(state.standing)
    record = statuses.build_record(state.position, state.sizes)
    status = Status(record, state.is_joining, wants_status, state.early_checksum)
    state.plan.sends.append(Send(edge.peer, status))
