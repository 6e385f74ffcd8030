"""Computes an island's gossip statistics, for its peers and for TensorBoard.

Peers read them from the island's *lease*, its entry in the rendezvous store.
"""

from collections.abc import Mapping
from typing import Any

from jaxlab.islands import clock
from jaxlab.islands.streaming.planner import Planner

RATE_WINDOW_S = 5.0
"""A link's rate is averaged over one to two times this long."""


class LinkMeter:
    """Turns the byte counts of the links into rates."""

    def __init__(self) -> None:
        self.sent = 0
        """The bytes sent to all neighbors so far."""
        self._marks: dict[str, list[tuple[float, int, int]]] = {}
        """For each neighbor: the time and the counts at two marks, and now."""

    def update(self, counts: Mapping[str, tuple[int, int]], now: float) -> None:
        """Records the bytes sent to each neighbor, and those received from it."""
        marks = {}
        for peer, (sent, received) in counts.items():
            latest = now, sent, received
            old, recent, previous = self._marks.get(peer, [latest] * 3)
            self.sent += sent - previous[1]
            if now - recent[0] >= RATE_WINDOW_S:
                old = recent
                recent = latest
            marks[peer] = [old, recent, latest]
        self._marks = marks

    def measure_mbit(self, peer: str) -> tuple[float, float]:
        """Returns the Mbit/s to a neighbor, and from it."""
        old, _, latest = self._marks.get(peer, [(0.0, 0, 0)] * 3)
        factor = 8e-6 / max(latest[0] - old[0], 1e-3)
        return factor * (latest[1] - old[1]), factor * (latest[2] - old[2])


def build_report(planner: Planner, meter: LinkMeter, overhead: float) -> dict[str, Any]:
    """Returns an island's statistics as JSON. `jaxlab islands status` reads it."""
    links = {}
    for peer, edge in planner.edges.items():
        sent, received = meter.measure_mbit(peer)
        links[clock.island_name(peer)] = {
            "mbit_sent": sent,
            "mbit_received": received,
            "interval": planner.measure_interval(edge),
            "distance": edge.distance,
        }
    return {
        "step": planner.progress.step,
        "steps": planner.progress.steps,
        "is_joining": planner.is_joining,
        "is_slow": planner.speed.is_slow,
        "interval": planner.measure_interval(),
        "overhead": overhead,
        "bytes": meter.sent,
        "counts": dict(planner.counts),
        "links": links,
    }


def report_to_metrics(report: Mapping[str, Any]) -> dict[str, float]:
    """Converts the result of `build_report` to scalar metrics."""
    counts = report["counts"]
    links = report["links"]
    distances = [x["distance"] for x in links.values() if x["distance"] is not None]
    metrics = {
        "rounds": counts.get("exchanges", 0) + counts.get("alone", 0),
        "alone": counts.get("alone", 0),
        "bytes": report["bytes"],
        "steps_skipped": counts.get("skipped", 0),
        "adoptions": counts.get("adoptions", 0),
        "restarts": counts.get("restarts", 0),
        "rejected": counts.get("rejected", 0),
        "interval": report["interval"],
        "overhead": report["overhead"],
        "distance": sum(distances) / len(distances) if distances else None,
    }
    for name, link in links.items():
        metrics |= {f"link_{key}/{name}": value for key, value in link.items()}
    return {f"island/{k}": float(v) for k, v in metrics.items() if v is not None}
