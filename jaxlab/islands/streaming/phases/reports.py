"""Phase 5: checks an island's health, and exchanges statuses with its neighbors."""

from jaxlab.islands import clock
from jaxlab.islands.streaming import actions, identity, joining, standing
from jaxlab.islands.streaming.edge import Edge
from jaxlab.islands.streaming.messages import Status
from jaxlab.islands.streaming.phases.state import State
from jaxlab.islands.streaming.plan import Send
from jaxlab.islands.streaming.standing import Standing

NORM_STEPS = 8
"""An island's own steps between two checks of its weights."""
STATUS_PERIOD = 0.5
"""The time between statuses, as a fraction of the lag that is far for their link."""
IDLE_STATUS_PERIOD = 4.0
"""Replaces `STATUS_PERIOD` for a neighbor with which there are no regular exchanges."""
STATUS_EXCHANGES = 24
"""The fewest exchanges with a neighbor between two statuses."""
MAX_PAYLOAD_BYTES = 2**32 - 1
"""The limit of msgpack."""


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
    edge.partner = clock.decode_progress(status.progress)
    edge.is_joining = status.is_joining
    edge.supports_exact = bool(status.progress.get("exact"))
    if edge.partner is not None:
        new = standing.decode_standing(status.progress, edge.partner)
        _compare_models(state, edge, new, status.early_checksum)
    if status.wants_status:
        send_status(state, edge)


def _compare_models(state: State, edge: Edge, new: Standing, checksum: int) -> None:
    """Records a neighbor's standing, and warns of what its status shows."""
    was_healthy = edge.standing.is_healthy
    edge.standing = new
    edge.lag_when_received = joining.measure_lag(state.progress, edge)
    name = clock.island_name(edge.peer)
    warnings = state.plan.warnings
    if new.is_healthy and not was_healthy:  # it has recovered
        edge.is_suspect = False
        edge.paused_until = 0
    elif was_healthy and not new.is_healthy:
        warnings.append(describe_rejection(edge))
    if identity.is_foreign(state.history, edge.history):
        warnings.append(describe_foreign(name))
    if checksum == state.early_checksum != 0:
        warnings.append(
            f"computed the same weights as {name}, so they read the same data: seed "
            "its order with island.index"
        )


def send_due_statuses(state: State) -> None:
    """Sends a status to each neighbor whose last one is old."""
    for edge in state.edges.values():
        is_in_use = edge.interval is not None and not state.is_idle(edge)
        period = STATUS_PERIOD if is_in_use else IDLE_STATUS_PERIOD
        # On a slow link or for a tiny model, statuses would crowd out the exchanges.
        interval = edge.interval or state.interval
        wait = period * joining.count_far_steps(interval)
        least_wait = STATUS_EXCHANGES / state.sizes.fragments * interval
        if state.step - edge.status_at > max(wait, least_wait):
            send_status(state, edge)


def broadcast_status(state: State) -> None:
    """Sends a status to all neighbors."""
    for edge in state.edges.values():
        send_status(state, edge)


def send_status(state: State, edge: Edge, wants_status: bool = False) -> None:
    """Sends a status to one neighbor; `wants_status` requests one in return."""
    edge.status_at = state.step
    edge.announced = standing.rank(state.standing)
    record = standing.encode_record(state.progress, state.standing)
    record["exact"] = state.sizes.exact_bytes <= MAX_PAYLOAD_BYTES
    status = Status(record, state.is_joining, wants_status, state.early_checksum)
    state.plan.sends.append(Send(edge.peer, status))


def describe_rejection(edge: Edge) -> str:
    """Returns the warning that exchanges are skipped because one side has diverged."""
    return (
        f"skips its exchanges with {clock.island_name(edge.peer)}, because the "
        "weights of one of them are not finite or implausibly large"
    )


def describe_foreign(name: str) -> str:
    """Returns the warning that the island `name` may belong to another experiment."""
    return (
        f"shares no lineage with {name}, so one of their models is saved and then "
        "replaced by the other. Give each experiment its own rendezvous. Within one, "
        "start from equal weights, and resume a loop with join(lineage=...)"
    )
