"""Formats the tables that `jaxlab islands status` prints."""

from collections.abc import Mapping

from jaxlab.islands.membership.leases import Lease, ObservedLease

Reports = Mapping[str, Mapping[str, object]]
"""By island, the results of `streaming.report.build_report`."""

ISLAND_COLUMNS = ("island", "state", "step", "interval", "overhead")
TRAFFIC_COLUMNS = ("sent", "received", "address")
LINK_COLUMNS = ("link", "sending", "receiving", "interval", "distance")


def format_status(observed: Mapping[str, ObservedLease], reports: Reports) -> str:
    """Formats a table of the islands' liveness and progress, and one of their links."""
    tables = _format_islands(observed, reports), _format_links(observed, reports)
    return "\n\n".join(filter(None, tables))


def _format_islands(observed: Mapping[str, ObservedLease], reports: Reports) -> str:
    """Formats one row per island."""
    rows: list[tuple[str, ...]] = [ISLAND_COLUMNS + TRAFFIC_COLUMNS]
    for name, entry in sorted(observed.items()):
        report = reports.get(name, {})
        state = _format_state(entry)
        if entry.is_alive and report.get("is_joining"):
            state = "joining"
        elif entry.is_alive and report.get("is_slow"):
            state = "slow"
        row = (
            name,
            state,
            _format_number(report.get("step"), "{}"),
            _format_number(report.get("interval"), "{:.1f} steps"),
            _format_number(report.get("overhead"), "{:.1%}"),
        )
        rows.append(row + _format_traffic(entry.lease))
    return _align_columns(rows)


def _format_links(observed: Mapping[str, ObservedLease], reports: Reports) -> str:
    """Formats one row per live island and neighbor; "" if there is none."""
    rows: list[tuple[str, ...]] = []
    for name, entry in sorted(observed.items()):
        links = reports.get(name, {}).get("links") if entry.is_alive else None
        for neighbor, link in sorted(links.items()) if isinstance(links, dict) else []:
            if neighbor.isprintable() and isinstance(link, dict):
                rows.append((f"{name} -> {neighbor}", *_format_link(link)))
    return _align_columns([LINK_COLUMNS, *rows]) if rows else ""


def _format_link(link: Mapping[str, object]) -> tuple[str, ...]:
    return (
        _format_number(link.get("mbit_sent"), "{:.3g} Mbit/s"),
        _format_number(link.get("mbit_received"), "{:.3g} Mbit/s"),
        _format_number(link.get("interval"), "{:.1f} steps"),
        _format_number(link.get("distance"), "{:.2g}"),
    )


def _format_number(value: object, template: str) -> str:
    return template.format(value) if isinstance(value, int | float) else "-"


def _format_state(entry: ObservedLease) -> str:
    return "alive" if entry.is_alive else f"silent for {entry.age:.0f} s or more"


def _format_traffic(lease: Lease) -> tuple[str, ...]:
    """Returns an island's cells in `TRAFFIC_COLUMNS`."""
    address = lease.address.removeprefix("tcp://")
    if lease.relayed:
        location = f"{lease.host} via {address}"
    else:
        location = f"{address} on {lease.host}"
    return _format_bytes(lease.sent), _format_bytes(lease.received), location


def _align_columns(rows: list[tuple[str, ...]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def _format_bytes(count: int) -> str:
    power = min((len(str(count)) - 1) // 3, 4)
    return f"{count / 1000**power:.3g} {('B', 'kB', 'MB', 'GB', 'TB')[power]}"
