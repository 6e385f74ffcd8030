"""Finds the outliers among measured devices and links, and formats the report."""

import statistics
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from jaxlab.health.detectors.slow_link import cover_faulty_cells, find_slow_cells
from jaxlab.health.planning.ring_search import quantize_delays
from jaxlab.health.planning.topology import plan_order
from jaxlab.health.types import format_list

MAX_PRINTED_RANKS = 12
"""Largest job whose delay matrix is printed."""


class DeviceRate(NamedTuple):
    """A device's matmul rate."""

    rank: int
    device: int
    """Index among its process's devices."""
    kind: str
    flops: float
    """Floating-point operations per second."""


class Measurements(NamedTuple):
    """The results for a job of n ranks, which are its processes."""

    hosts: list[str]
    """Each rank's host name."""
    devices: list[DeviceRate]
    dead: np.ndarray
    """bool[n, n]: the row's rank cannot send to the column's."""
    delay: np.ndarray
    """float[n, n]: seconds for the payload from row to column; NaN: not measured."""
    payload_bytes: int


class Outlier(NamedTuple):
    """A faulty device, link or rank."""

    kind: str
    """`slow_device`, or `slow_` or `dead_` with `link`, `sender` or `receiver`."""
    ranks: tuple[int, ...]
    """One rank, or a link's source and destination."""
    text: str


def find_outliers(measured: Measurements, min_rate: float) -> list[Outlier]:
    """Returns dead links, slow links, and devices below `min_rate` of the median."""
    hosts = np.array(measured.hosts)
    delay = measured.delay
    names = [f"rank {rank} ({host})" for rank, host in enumerate(measured.hosts)]
    outliers = list(_describe_dead(measured.dead, names))
    # Links within hosts are faster, so they are compared only with each other.
    within = hosts[:, None] == hosts
    for comparable in (~within, within):
        outliers += _describe_slow(np.where(comparable, delay, np.nan), names)
    for kind, devices in _group_by_kind(measured.devices).items():
        usual = statistics.median_high(x.flops for x in devices)
        for rank, device, _, flops in devices:
            if flops < min_rate * usual:
                text = (
                    f"device {device} of {names[rank]} computes {_format_rate(flops)}, "
                    f"{flops / usual:.0%} of the median {kind}"
                )
                outliers.append(Outlier("slow_device", (rank,), text))
    return outliers


def _describe_dead(dead: np.ndarray, names: list[str]) -> Iterator[Outlier]:
    rows, columns, points = cover_faulty_cells(dead, ~np.eye(len(dead), dtype=bool))
    for kind, ranks, lines, verb in (
        ("dead_sender", rows, dead, "reach"),
        ("dead_receiver", columns, dead.T, "be reached by"),
    ):
        for i in ranks:
            peers = format_list(np.flatnonzero(lines[i]).tolist())
            yield Outlier(kind, (i,), f"{names[i]} cannot {verb} ranks {peers}")
    for i, j in points:
        yield Outlier("dead_link", (i, j), f"{names[i]} cannot reach {names[j]}")


def _describe_slow(delay: np.ndarray, names: list[str]) -> Iterator[Outlier]:
    slow = find_slow_cells(delay)
    measured = ~np.isnan(delay)
    rows, columns, points = cover_faulty_cells(slow, measured)

    def compare(seconds: Any) -> str:
        typical = np.median(seconds)
        usual = np.median(delay[measured & ~slow])
        return f"{1e3 * typical:.3g} ms instead of {1e3 * usual:.3g} ms"

    for i in rows:
        text = f"{names[i]} sends slowly: {compare(delay[i, slow[i]])}"
        yield Outlier("slow_sender", (i,), text)
    for j in columns:
        text = f"{names[j]} receives slowly: {compare(delay[slow[:, j], j])}"
        yield Outlier("slow_receiver", (j,), text)
    for i, j in points:
        text = f"the link from {names[i]} to {names[j]} takes {compare(delay[i, j])}"
        yield Outlier("slow_link", (i, j), text)


def order_ranks(measured: Measurements) -> tuple[int, ...] | None:
    """Returns a ring order that avoids slow links; None if a link is dead."""
    return None if measured.dead.any() else plan_order(quantize_delays(measured.delay))


def to_json(
    measured: Measurements, outliers: list[Outlier], order: tuple[int, ...] | None
) -> dict[str, Any]:
    """Returns the report as JSON, with null for delays that were not measured."""
    return {
        "outliers": [outlier._asdict() for outlier in outliers],
        "order": order,
        "hosts": measured.hosts,
        "devices": [device._asdict() for device in measured.devices],
        "payload_bytes": measured.payload_bytes,
        "delay_seconds": [
            [None if np.isnan(x) else round(x, 7) for x in row]
            for row in measured.delay.tolist()
        ],
    }


def format_report(
    measured: Measurements, outliers: list[Outlier], order: tuple[int, ...] | None
) -> Iterator[str]:
    """Yields the lines of the report."""
    n = len(measured.hosts)
    yield f"job       {n} process(es) on {len(set(measured.hosts))} host(s)"
    for kind, devices in _group_by_kind(measured.devices).items():
        rates = [device.flops for device in devices]
        usual = statistics.median_high(rates)
        slowest = min(rates)
        yield (
            f"matmul    {len(rates)} x {kind}: median {_format_rate(usual)}, "
            f"slowest {_format_rate(slowest)}"
        )
    yield from _format_links(measured)
    if order is not None and n > 1:
        unchanged = " (unchanged)" if order == tuple(range(n)) else ""
        yield f"order     {' '.join(map(str, order))}{unchanged}"
    for outlier in outliers:
        yield f"outlier   {outlier.text}"
    if not outliers:
        yield "no outliers"


def _format_links(measured: Measurements) -> Iterator[str]:
    delay = measured.delay
    n = len(measured.delay)
    seconds = delay[~np.isnan(delay)]
    if not seconds.size:
        reason = "there is one process" if n == 1 else "some are dead"
        yield f"links     not timed, since {reason}"
        return
    yield (
        f"links     {seconds.size} of {n * (n - 1)} timed with "
        f"{measured.payload_bytes // 1024:,} KiB: median "
        f"{1e3 * np.median(seconds):.3g} ms, slowest {1e3 * seconds.max():.3g} ms"
    )
    if n <= MAX_PRINTED_RANKS:
        yield f"{'':10}ms to " + "".join(f"{j:8}" for j in range(n))
        for i, row in enumerate(1e3 * delay):
            cells = ("-" if np.isnan(x) else f"{x:.2f}" for x in row)
            yield f"{'':10}{i:<6}" + "".join(f" {cell:>7}" for cell in cells)


def _group_by_kind(devices: list[DeviceRate]) -> dict[str, list[DeviceRate]]:
    kinds = dict.fromkeys(device.kind for device in devices)
    return {kind: [x for x in devices if x.kind == kind] for kind in kinds}


def _format_rate(flops: float) -> str:
    scale, prefix = (1e12, "T") if flops >= 1e12 else (1e9, "G")
    return f"{flops / scale:.4g} {prefix}FLOP/s"
