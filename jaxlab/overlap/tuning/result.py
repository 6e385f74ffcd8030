"""The result of tuning: statistics of the timings, the choice, and its table."""

import math
import statistics
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

SIGNIFICANCE = 0.01
"""Probability that noise alone makes a candidate beat the baseline."""
MIN_ROUNDS = math.ceil(-math.log2(SIGNIFICANCE))
"""The fewest rounds in which a sign test can reach `SIGNIFICANCE`."""
MIN_SPEEDUP = 1.01


class Speedup(NamedTuple):
    """The median of the baseline's time over a candidate's, with confidence bounds."""

    median: float
    low: float
    high: float


class Row(NamedTuple):
    """One candidate's measurements."""

    name: str
    rejected: str = ""
    """The reason that it was not timed, or empty."""
    seconds: float = 0.0
    """Median time of a call."""
    speedup: Speedup = Speedup(1.0, 1.0, 1.0)
    rounds: int = 0
    memory_bytes: int = 0
    """The compiler's estimate for one device, with arguments and outputs."""
    compile_seconds: float = 0.0


class Tuning(NamedTuple):
    """The result of `tune`; `str` formats it as a Markdown table."""

    winner: str
    """Name of the chosen candidate."""
    rows: tuple[Row, ...]
    """Each candidate's `name`, median `seconds` and `speedup`, or the reason that it
    was `rejected`. The baseline is first."""
    setup: dict[str, str]
    """The program, devices and versions for which the result is stored."""
    date: str
    """Time of the measurement, in UTC."""
    notes: tuple[str, ...] = ()
    step: Callable[..., Any] | None = None
    """The winner, jitted."""

    def summarize(self) -> str:
        """Returns the choice and its reason, in one line."""
        baseline = self.rows[0].name
        if self.winner == baseline:
            return f"{baseline}: no candidate is faster by more than the noise"
        speedup = next(row.speedup for row in self.rows if row.name == self.winner)
        return f"{self.winner}: {speedup.median:.2f} times as fast as {baseline}"

    def __str__(self) -> str:
        timed = []
        facts = [f"Chosen: {self.summarize()}"]
        for row in self.rows:
            if row.rejected:
                facts.append(f"Not timed: {row.name}: {row.rejected}")
            else:
                timed.append(_format_row(row))
        facts.append(_LEGEND)
        facts += self.notes
        for name, value in self.setup.items():
            if value:
                facts.append(f"{name.capitalize()}: {value}")
        facts.append(f"Measured: {self.date}")

        table = _format_table(_HEADER, timed)
        bullets = "\n".join(f"- {fact}" for fact in facts)
        return f"{table}\n\n{bullets}"


_LEGEND = (
    "Speedup is the median of the ratios within each round, so on a noisy machine it "
    "differs from the ratio of the median steps"
)
_HEADER = (
    "Candidate",
    "Step, ms",
    "Speedup",
    "98 % interval",
    "Rounds",
    "Memory, MiB",
    "Compile, s",
)


def _format_table(header: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    """Formats a Markdown table with right-aligned columns."""
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    rule = [":".rjust(width, "-") for width in widths]
    lines = []
    for cells in [header, rule, *rows]:
        padded = [cell.rjust(width) for cell, width in zip(cells, widths, strict=True)]
        lines.append("| " + " | ".join(padded) + " |")
    return "\n".join(lines)


def _format_row(row: Row) -> tuple[str, ...]:
    median, low, high = row.speedup
    return (
        row.name,
        f"{row.seconds * 1e3:,.2f}",
        f"{median:.3f}",
        f"{low:.3f} to {high:.3f}",
        str(row.rounds),
        f"{row.memory_bytes / 2**20:,.1f}",
        f"{row.compile_seconds:.1f}",
    )


def estimate_speedup(baseline: Sequence[float], times: Sequence[float]) -> Speedup:
    """Compares the times of at least `MIN_ROUNDS` rounds, each with the baseline's.

    Pairing by round cancels drift. The bounds are those of the sign test, which assumes
    no distribution and so tolerates outliers.
    """
    ratios = sorted(b / t for b, t in zip(baseline, times, strict=False))
    count = len(ratios)
    excluded = 0
    tail = 1
    while (tail := tail + math.comb(count, excluded + 1)) <= SIGNIFICANCE * 2**count:
        excluded += 1
    return Speedup(statistics.median(ratios), ratios[excluded], ratios[-1 - excluded])


def choose_winner(rows: Sequence[Row]) -> str:
    """Returns the fastest candidate that beats the noise, or else the baseline."""
    faster = [
        row
        for row in rows[1:]
        if not row.rejected and row.speedup.low > 1 and row.speedup.median > MIN_SPEEDUP
    ]
    return max(faster, key=lambda row: row.speedup.median, default=rows[0]).name
