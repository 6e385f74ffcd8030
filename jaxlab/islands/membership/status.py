"""Formats the table that `jaxlab islands status` prints."""

from collections.abc import Mapping

from jaxlab.islands.membership.leases import ObservedLease

PROGRESS_COLUMNS = ("island", "state", "round", "lag", "period", "exchanges", "partner")
TRAFFIC_COLUMNS = ("sent", "received", "link", "address")


def format_status(observed: Mapping[str, ObservedLease]) -> str:
    """Formats one row per island with its liveness, progress and network traffic."""
    live_rounds = [entry.lease.round for entry in observed.values() if entry.is_alive]
    latest_round = max(live_rounds, default=-1)
    rows: list[tuple[str, ...]] = [(*PROGRESS_COLUMNS, *TRAFFIC_COLUMNS)]
    for name, (lease, age) in sorted(observed.items()):
        started = lease.round >= 0
        address = lease.address.removeprefix("tcp://")
        rows.append(
            (
                name,
                "alive"
                if observed[name].is_alive
                else f"silent for {age:.0f} s or more",
                str(lease.round) if started else "-",
                str(max(latest_round - lease.round, 0)) if started else "-",
                f"{lease.pace:.3g} s" if lease.pace else "-",
                str(lease.swaps),
                lease.partner or "-",
                _format_bytes(lease.sent),
                _format_bytes(lease.received),
                f"{lease.rate * 8 / 1e6:.3g} Mbit/s" if lease.rate else "-",
                f"{lease.host} via {address}"
                if lease.relayed
                else f"{address} on {lease.host}",
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        for row in rows
    ]
    return "\n".join(line.rstrip() for line in lines)


def _format_bytes(count: int) -> str:
    power = min((len(str(count)) - 1) // 3, 4)
    return f"{count / 1000**power:.3g} {('B', 'kB', 'MB', 'GB', 'TB')[power]}"
