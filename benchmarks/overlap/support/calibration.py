"""Rates of collectives and matmuls, fitted to published measurements.

`python -m benchmarks.overlap.calibrate` repeats the fits, and compares the model with
timings from other sources.
"""

from typing import NamedTuple


class Line(NamedTuple):
    """A time that is linear in the bytes that a device sends, or in FLOPs."""

    latency: float
    efficiency: float
    """The fraction of the data sheet's rate that large operations reach."""

    def seconds(self, ideal: float) -> float:
        """Returns the time of work that takes `ideal` seconds by the data sheet."""
        return self.latency + ideal / self.efficiency


class Transport(NamedTuple):
    """A way to send a permute."""

    lines: tuple[Line, ...]
    """One line; or those of small and large messages, with a plateau in between."""
    contention: float
    """The seconds that matmuls lose for each second of a concurrent transfer."""
    plateau: float = 0.0

    def seconds(self, ideal: float) -> float:
        """Returns the time of a permute; see `Line.seconds`."""
        small, large = (self.lines[i].seconds(ideal) for i in (0, -1))
        return min(small, max(self.plateau, large))


class Calibration(NamedTuple):
    """The measured behavior of the accelerators in one node."""

    matmul: Line
    collectives: tuple[tuple[str, int, Line], ...]
    """By kind and number of devices."""
    default: Transport
    copy_engines: Transport
    error: float
    """The mean relative error on timings that it was not fitted to."""

    def collective_seconds(self, kind: str, devices: int, ideal: float) -> float:
        """Returns a collective's time, by the nearest measured number of devices."""
        kind = kind.removeprefix("ragged-")
        lines = {n: line for name, n, line in self.collectives if name == kind}
        if not lines:  # point to point
            return self.default.seconds(ideal)
        return lines[min(lines, key=lambda n: abs(n - devices))].seconds(ideal)


# Matmuls and NCCL: least relative squares on XLA's tables for sm_90, which are
# xla/service/gpu/model/default_{matmul,collective}_perf_table.txtpb in openxla/xla.
# Copy engines: 370 GB/s each way (github.com/NVIDIA/nccl/issues/1264); their latency is
# assumed to be NCCL's. Contention: a matmul and an all-gather of about equal length
# take 2.96 ms in sequence, and together 2.02 ms, or 1.77 ms by the copy engines
# (github.com/pytorch/pytorch/pull/172714).
H100 = Calibration(
    matmul=Line(6.1e-6, 0.775),
    collectives=(
        ("all-gather", 2, Line(19e-6, 0.555)),
        ("all-gather", 4, Line(23e-6, 0.681)),
        ("all-gather", 8, Line(31e-6, 0.735)),
        ("reduce-scatter", 2, Line(17e-6, 0.397)),
        ("reduce-scatter", 4, Line(23e-6, 0.594)),
        ("reduce-scatter", 8, Line(22e-6, 0.671)),
        ("all-reduce", 2, Line(22e-6, 0.501)),
        ("all-reduce", 4, Line(42e-6, 0.645)),
        ("all-reduce", 8, Line(51e-6, 0.843)),
        ("all-to-all", 8, Line(28e-6, 0.698)),
    ),
    default=Transport((Line(13e-6, 0.155), Line(176e-6, 0.677)), 0.36, plateau=929e-6),
    copy_engines=Transport((Line(13e-6, 0.822),), 0.20),
    error=0.14,
)
