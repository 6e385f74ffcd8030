"""Measures `overlap` between CPU processes whose links are limited on purpose.

    make bench BENCH=benchmarks/overlap/links.py    # needs Linux and root

Each process has a network namespace, and a link of its own to each peer. At the
balanced rate, sending a case's bytes takes as long as computing it. The arms are:

- `xla`: the fastest program with XLA's collectives, by sharding and scheduler.
- `serial`: the ring, with each step's matmuls after its transfer.
- `overlap`: the ring.

The limit is the longer of `compute` (the faster of XLA's program and the ring, on
unlimited links) and `communication` (the ring's bytes in permutes alone). The table
goes to stderr, and JSON to stdout. See docs/results/overlap.md.

The sublayers have 1,024 tokens, width 1,024 and hidden size 8,192. The training step is
that of `jaxlab train`, with AdamW and 1,024 byte tokens. SmolLM2 has its published
weights and 384 tokens. A time is that of the slowest process, and a speed-up is the
median of the rounds' ratios. A profile splits the time between transfers by what runs
then: the matmuls of rings, other matmuls, copies, or other operations.
`--also ring:2 ring:4 bidirectional` shows that neither chunks nor a second direction
help on CPU.
"""

import collections
import contextlib
import dataclasses
import os
import random
import sys
import tempfile
from collections.abc import Iterator
from statistics import median
from typing import Any

import numpy as np

from benchmarks.common import namespaces
from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from benchmarks.overlap.support import worker
from benchmarks.overlap.support.workloads import CASES
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system import allocator
from jaxlab.system.flags import parse_options

RING = "ring"
SERIAL = "ring+serial"
WIRE_BYTES_PER_BYTE = 1514 / 1448  # Ethernet, IP and TCP headers
SELECTION_ROUNDS = 3
"""After these rounds, only the fastest of XLA's programs is timed."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Times with and without `overlap` on rate-limited links, as JSON."""

    cases: tuple[str, ...] = tuple(CASES)
    """the programs to time"""
    rounds: int = 9
    """interleaved rounds at the balanced rate, and a third as many at the others; 0:
    only compile"""
    factors: tuple[float, ...] = (0.5, 2.0)
    """the other link rates, as multiples of the balanced one"""
    also: tuple[str, ...] = ()
    """more arms, such as ring-regather, bidirectional, ring+memory, or ring:2 for two
    chunks in a sublayer"""
    processes: int | None = None
    """the size of the ring; None: 4, and 3 for smollm2 and the widths"""
    programs: str | None = None
    """a folder of your own that keeps the executables; empty it if the code changes"""


def limit_links(names: list[str], mbit: float) -> None:
    """Limits each direction between each two namespaces to this rate; 0: no limit.

    With one queue for all peers, acknowledgements would wait behind the data.
    """
    dev, burst = f"dev {namespaces.INTERFACE}", namespaces.burst_bytes(mbit)
    rate = f"rate {int(mbit * 1000)}kbit burst {burst} cburst {burst} quantum 60000"
    lines = [f"qdisc replace {dev} root noqueue"]
    if mbit:
        lines.append(f"qdisc replace {dev} root handle 1: htb")
        for i in range(len(names)):
            match = f"match ip dst {namespaces.address(i)} flowid 1:{i + 1}"
            lines.append(f"class add {dev} parent 1: classid 1:{i + 1} htb {rate}")
            lines.append(f"filter add {dev} parent 1: protocol ip u32 {match}")
    with tempfile.NamedTemporaryFile("w") as file:
        print(*lines, sep="\n", file=file, flush=True)
        for name in names:
            namespaces.run_tool("tc", "-n", name, "-batch", file.name)


@contextlib.contextmanager
def open_network(processes: int) -> Iterator[list[str]]:
    """Yields namespaces whose TCP uses CUBIC, since BBR remembers an earlier rate."""
    route = f"{namespaces.address(-1)}/24 dev {namespaces.INTERFACE} congctl cubic"
    with namespaces.network(processes) as (_, names):
        for name in names:
            namespaces.run_tool("ip", "-n", name, "route", "replace", *route.split())
        yield names


class Workers(namespaces.Job):
    """The processes, each of which has a `worker.Worker`."""

    def __init__(self, names: list[str], log: Any) -> None:
        super().__init__(names, worker.__file__, log)
        self.names = names

    def call(self, method: str, *args: Any) -> list[Any]:
        """Calls a method on all workers, and returns their results."""
        return [x["result"] for x in self.ask(method=method, args=args)]

    def time(self, arg: Any, method: str = "time") -> float:
        """Returns the milliseconds from the first start to the last end."""
        starts, ends = zip(*self.call(method, arg), strict=True)
        return 1e3 * (max(ends) - min(starts))


def measure_case(workers: Workers, case: str, options: Options, folder: str) -> dict:
    """Compiles a case, finds its balanced rate, and times it at all rates."""
    baselines = [m + v for m in CASES[case].baselines for v in ("", "+memory")]
    rings = [RING, SERIAL, *options.also]
    limit_links(workers.names, 0)
    workers.call("compile", case, baselines + rings, folder)
    if not options.rounds:
        return {}
    errors = workers.call("load")
    if not all(error < 1e-2 for error in errors):
        raise UserError(f"the arms of {case} differ in their outputs, by {errors}")
    size = min(workers.call("count_bytes", RING))
    unlimited = [[workers.time(arm) for arm in ("plain", RING)] for _ in range(3)]
    compute = min(map(median, zip(*unlimited, strict=True)))
    balanced, rows, profiles = 8e-3 * size * WIRE_BYTES_PER_BYTE / compute, [], {}
    for factor in (1.0, *options.factors):
        limit_links(workers.names, factor * balanced)
        communication = min(workers.time(size, "send") for _ in range(3))
        rounds = options.rounds if factor == 1 else -(-options.rounds // 3)
        times, best = time_rounds(workers, baselines, rings, rounds)
        baselines = [best]
        ratios = [x / y for x, y in zip(times[best], times[RING], strict=True)]
        rows.append(
            {
                "factor": factor,
                "mbit": round(factor * balanced),
                "ms": {arm: round(median(x)) for arm, x in times.items()},
                "communication_ms": round(communication),
                "limit_ms": round(max(compute, communication)),
                "speedup": median_and_range(ratios),
                "rounds": rounds,
            }
        )
        print(format_row(case, rows[-1], best), file=sys.stderr, flush=True)
        if factor == 1:
            for name, arm in ("xla", best), ("overlap", RING):
                profiles[name] = summarize_profile(workers.call("profile", arm)[0])
                usage = [workers.call("count_cpu", arm) for _ in range(3)]
                totals = np.sum(usage, axis=1).T  # over the processes
                user, kernel = (round(median(x)) for x in totals)
                profiles[name] |= {"cpu_ms": user, "kernel_cpu_ms": kernel}
    facts = {"xla": baselines[0], "compute_ms": round(compute), "sent_bytes": size}
    return facts | {"error": max(errors), "rates": rows, "profiles": profiles}


def time_rounds(
    workers: Workers, baselines: list[str], rings: list[str], rounds: int
) -> tuple[dict[str, list[float]], str]:
    """Returns each arm's milliseconds in shuffled rounds, and the fastest baseline."""
    times = collections.defaultdict(list)
    for i in range(rounds):
        arms = baselines + rings
        for arm in random.Random(i).sample(arms, len(arms)):
            times[arm].append(workers.time(arm))
        if i + 1 == min(rounds, SELECTION_ROUNDS):
            baselines = [min(baselines, key=lambda arm: median(times[arm]))]
    return times, baselines[0]


def summarize_profile(spans: dict[str, list[list[float]]]) -> dict[str, Any]:
    """Returns the time in and between transfers, and the timeline if it is short."""
    # Each moment counts for the first kind of operation that runs in it.
    edges = np.unique([t for kind in spans.values() for span in kind for t in span])
    left = np.diff(edges)
    by_kind = {}
    for kind, kind_spans in spans.items():
        runs = np.zeros(len(left), bool)
        for start, end in kind_spans:
            runs |= (start <= edges[:-1]) & (edges[:-1] < end)
        by_kind[kind] = round(left[runs].sum())
        left[runs] = 0
    totals: dict[str, Any] = {"in_transfers_ms": by_kind.pop("transfers")}
    totals["link_idle_ms"] = by_kind | {"nothing": round(left.sum())}
    return totals | (spans if len(spans["transfers"]) < 10 else {})


def format_row(case: str, row: dict[str, Any], baseline: str) -> str:
    """Returns a line of the Markdown table."""
    times = [row["ms"][arm] for arm in (baseline, SERIAL, RING)]
    speedup = "{median:.2f} ({min:.2f} to {max:.2f})".format(**row["speedup"])
    cells = case, row["mbit"], *times, row["limit_ms"], speedup
    return f"| {' | '.join(map(str, cells))} |"


def main(arguments: list[str]) -> None:
    """Measures all cases, and prints the table and JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.overlap.links")
    if unknown := [case for case in options.cases if case not in CASES]:
        raise UserError(f"there is no case {unknown[0]}; choose from {list(CASES)}")
    if options.rounds < 0 or min(options.factors, default=1) <= 0:
        raise UserError("--rounds must be 0 or more, and --factors above 0")
    namespaces.stop_on_signals()
    os.environ.update(allocator.tuned_environment(os.environ) or {})  # as the trainer
    head = "| Case | Mbit/s | XLA, ms | Serial ring | Overlap | Limit | Speed-up |"
    print(head, "|---" * 7 + "|", sep="\n", file=sys.stderr)
    by_size, results = collections.defaultdict(list), {}
    for case in options.cases:
        by_size[options.processes or CASES[case].processes].append(case)
    for processes, cases in by_size.items():
        with (
            open_network(processes) as names,
            tempfile.TemporaryDirectory() as temporary,
            tempfile.TemporaryFile() as log,
            contextlib.closing(Workers(names, log)) as workers,
        ):
            os.makedirs(folder := options.programs or temporary, exist_ok=True)
            workers.answers(namespaces.START_SECONDS)
            results |= {x: measure_case(workers, x, options, folder) for x in cases}
    print_report({"cases": results})


if __name__ == "__main__":
    run_main(main)
