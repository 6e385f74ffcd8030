"""Builds and reads the status messages by which neighbors compare their models."""

from typing import Any

from jaxlab.islands import clock
from jaxlab.islands.streaming import identity, joining, standing
from jaxlab.islands.streaming.edge import Edge
from jaxlab.islands.streaming.joining import Position
from jaxlab.islands.streaming.messages import Status
from jaxlab.islands.streaming.plan import Sizes

STATUS_PERIOD = 0.5
"""The time between statuses, as a fraction of the lag that is far for their link."""
IDLE_STATUS_PERIOD = 4.0
"""Replaces `STATUS_PERIOD` for a neighbor with which there are no regular exchanges."""
STATUS_EXCHANGES = 24
"""The fewest exchanges with a neighbor between two statuses."""
MAX_PAYLOAD_BYTES = 2**32 - 1
"""The limit of msgpack."""


def build_record(own: Position, sizes: Sizes) -> dict[str, Any]:
    """Returns the `progress` of a status."""
    record = standing.encode_record(own.progress, own.standing)
    return record | {"exact": sizes.exact_bytes <= MAX_PAYLOAD_BYTES}


def is_due(own: Position, edge: Edge, is_idle: bool, fragments: int) -> bool:
    """Returns whether it is time to send a neighbor another status.

    Args:
        own: this island's clock, and its usual interval between exchanges.
        edge: the record of the neighbor.
        is_idle: whether there are no regular exchanges with this neighbor.
        fragments: the number of fragments.
    """
    is_in_use = edge.interval is not None and not is_idle
    period = STATUS_PERIOD if is_in_use else IDLE_STATUS_PERIOD
    # On a slow link or for a tiny model, statuses would crowd out the exchanges.
    interval = edge.interval or own.interval
    wait = period * joining.count_far_steps(interval)
    least_wait = STATUS_EXCHANGES / fragments * interval
    return own.progress.step - edge.status_at > max(wait, least_wait)


def record_status(
    own: Position, edge: Edge, status: Status, early_checksum: int
) -> list[str]:
    """Updates `edge` with a neighbor's status, and returns the warnings for it."""
    edge.partner = clock.decode_progress(status.progress)
    edge.is_joining = status.is_joining
    edge.supports_exact = bool(status.progress.get("exact"))
    if edge.partner is None:
        return []
    was_healthy = edge.standing.is_healthy
    edge.standing = standing.decode_standing(status.progress, edge.partner)
    edge.lag_when_received = joining.measure_lag(own.progress, edge)
    name = clock.island_name(edge.peer)
    warnings = []
    if edge.standing.is_healthy and not was_healthy:  # it has recovered
        edge.is_suspect = False
        edge.paused_until = 0
    elif was_healthy and not edge.standing.is_healthy:
        warnings.append(describe_rejection(edge))
    if identity.is_foreign(own.history, edge.history):
        warnings.append(describe_foreign(name))
    if status.early_checksum == early_checksum != 0:
        warnings.append(
            f"computed the same weights as {name}, so they read the same data: seed "
            "its order with island.index"
        )
    return warnings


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
