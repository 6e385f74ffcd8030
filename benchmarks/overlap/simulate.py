"""Compares the T3 simulator with the results of the paper (arXiv 2401.16677).

    python -m benchmarks.overlap.simulate > simulate.json      # seconds

It simulates the paper's sublayers: the output projection and second MLP layer forward,
and the first MLP layer and input projection backward. The paper's values come from its
abstract and public summaries. The report includes the assumptions and their
sensitivity; mismatches are not tuned away.

The batch sizes are unverified. The simulator does not reproduce the paper's memory
contention, so its agreement in the case with arbitration is not evidence.
"""

import dataclasses
import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple, get_args

from benchmarks.common.report import print_report
from benchmarks.overlap.support.t3_simulator import (
    Hardware,
    Policy,
    Result,
    Sublayer,
    simulate,
)
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options


class Model(NamedTuple):
    """A language model and the tokens of a step."""

    name: str
    hidden: int
    tokens: int
    devices: tuple[int, ...]


# Hidden sizes: Megatron-LM (arXiv 1909.08053, 8.3 B parameters, 72 layers), Microsoft's
# announcement of Turing-NLG (17 B, 78 layers), GPT-3 (arXiv 2005.14165), PaLM 540B
# (arXiv 2204.02311), Megatron-Turing NLG 530B (arXiv 2201.11990).
# ASSUMPTION: batches of 16, 8, 2, 2 and 2 sequences of 1024 tokens, recalled from the
# paper and not verified.
SMALL = (
    Model("Mega-GPT-2", 3072, 16 * 1024, (8, 16)),
    Model("T-NLG", 4256, 8 * 1024, (8, 16)),
)
LARGE = (
    Model("GPT-3", 12288, 2 * 1024, (32,)),
    Model("PALM", 18432, 2 * 1024, (32,)),
    Model("MT-NLG", 20480, 2 * 1024, (32,)),
)
# Unsharded contracted sizes, in multiples of the hidden size.
CONTRACTED = (("OP", 1), ("FC-2", 4), ("FC-1 backward", 4), ("IP backward", 3))

ASSUMPTIONS = (
    "tokens of a step: recalled, not verified",
    "150 GB/s each way, chosen between two readings by the paper's 7 % for the "
    "reduce-scatter near memory on 8 devices",
    "1024 FLOP per cycle and compute unit, 62 % of it reached by a GEMM",
    "tiles of 128 x 128, row after row; the first 64 of the contracted size exposed",
    "adding near memory costs two writes",
    "transfers get at least 10 % of the memory bandwidth when the GEMM has priority",
)

NOT_REPRODUCED = (
    "t3 without arbitration, 20 % in the paper: here the two streams barely contend, "
    "so arbitration gains almost nothing; that t3_mca's mean agrees is no evidence "
    "that arbitration is modeled well",
    "GEMM reads, 1.56 times fewer in the paper: the cache model is simple",
    "full training and inference steps: only sublayers are simulated",
    "t3_mca is slower than t3 in 3 cases of 28, in one by 8 %: when the ring is the "
    "bottleneck, prioritizing the GEMM can only lose",
)


@dataclasses.dataclass(frozen=True)
class Options:
    """The paper's results and the simulator's, as JSON."""

    efficiency: float = 0.62
    """utilization of the compute units in a GEMM"""
    link_rate: float = 150e9
    """bytes/s of a link, one way"""


Runs = dict[str, Result]


def sublayers(models: Sequence[Model]) -> list[Sublayer]:
    """The sublayers of all models at all their numbers of devices."""
    return [
        Sublayer(
            f"{model.name} {name}",
            model.tokens,
            model.hidden,
            model.hidden * times // devices,
            devices,
        )
        for model in models
        for devices in model.devices
        for name, times in CONTRACTED
    ]


def run_all(cases: Sequence[Sublayer], hardware: Hardware) -> list[Runs]:
    """Simulates each case under each policy."""
    return [{p: simulate(c, hardware, p) for p in get_args(Policy)} for c in cases]


def speedups(runs: Sequence[Runs], policy: str) -> list[float]:
    """Returns the speedups over `sequential`."""
    return [r["sequential"].seconds / r[policy].seconds for r in runs]


def traffic_ratios(runs: Sequence[Runs], field: str) -> list[float]:
    """Returns T3's memory traffic relative to `sequential`, for a `Traffic` field."""
    return [
        getattr(r["t3_mca"].traffic, field) / getattr(r["sequential"].traffic, field)
        for r in runs
    ]


def quantities(hardware: Hardware) -> dict[str, float]:
    """Returns the simulated value of each result in `PAPER`."""
    small = run_all(sublayers(SMALL), hardware)
    large = run_all(sublayers(LARGE), hardware)
    of_8 = [r for r, c in zip(small, sublayers(SMALL), strict=True) if c.devices == 8]
    of_16 = [r for r in small if r not in of_8]
    mean = statistics.geometric_mean

    def percent(factor: float) -> float:
        return 100 * (factor - 1)

    def reduce_scatter(runs: Sequence[Runs]) -> float:
        return percent(
            mean(
                r["sequential"].scatter_seconds / r["ideal_nmc"].scatter_seconds
                for r in runs
            )
        )

    values = {
        "reduce-scatter near memory, 8 devices": reduce_scatter(of_8),
        "reduce-scatter near memory, 16 devices": reduce_scatter(of_16),
    }
    for policy in ("ideal", "t3", "t3_mca"):
        values[f"{policy}, mean"] = percent(mean(speedups(small, policy)))
        values[f"{policy}, largest"] = percent(max(speedups(small, policy)))
    values |= {
        "t3_mca of large models, mean": percent(mean(speedups(large, "t3_mca"))),
        "t3_mca of large models, largest": percent(max(speedups(large, "t3_mca"))),
        "traffic, mean": percent(mean(traffic_ratios(small, "total"))),
        "traffic, largest": percent(min(traffic_ratios(small, "total"))),
        "traffic without all-gather, mean": percent(
            mean(traffic_ratios(small, "fused"))
        ),
        "traffic without all-gather, largest": percent(
            min(traffic_ratios(small, "fused"))
        ),
        "reads of reduce-scatter, 8 devices": 1
        / mean(traffic_ratios(of_8, "scatter_reads")),
        "reads of reduce-scatter, 16 devices": 1
        / mean(traffic_ratios(of_16, "scatter_reads")),
        "reads of GEMM": 1 / mean(traffic_ratios(small, "gemm_reads")),
        "writes of GEMM and reduce-scatter": percent(
            mean(
                (r["t3_mca"].traffic.gemm_writes + r["t3_mca"].traffic.scatter_writes)
                / (
                    r["sequential"].traffic.gemm_writes
                    + r["sequential"].traffic.scatter_writes
                )
                for r in small
            )
        ),
    }
    return values


# Percent faster, percent more bytes, and for reads the factor of fewer bytes. The
# paper's summaries do not say whether its traffic includes the all-gather's.
PAPER = {
    "reduce-scatter near memory, 8 devices": 7.0,
    "reduce-scatter near memory, 16 devices": 3.0,
    "ideal, mean": 35.0,
    "ideal, largest": 50.0,
    "t3, mean": 20.0,
    "t3, largest": 39.0,
    "t3_mca, mean": 30.0,
    "t3_mca, largest": 47.0,
    "t3_mca of large models, mean": 29.0,
    "t3_mca of large models, largest": 35.0,
    "traffic, mean": -22.0,
    "traffic, largest": -36.0,
    "traffic without all-gather, mean": -22.0,
    "traffic without all-gather, largest": -36.0,
    "reads of reduce-scatter, 8 devices": 2.5,
    "reads of reduce-scatter, 16 devices": 2.2,
    "reads of GEMM": 1.56,
    "writes of GEMM and reduce-scatter": -10.0,
}
CALIBRATED = ("reduce-scatter near memory, 8 devices",)
"""The result that was used to choose an assumption; all others are predictions."""


def compare(hardware: Hardware) -> dict[str, Any]:
    """Returns the report."""
    values = quantities(hardware)
    table = [
        {
            "quantity": name,
            "paper": paper,
            "ours": round(values[name], 2),
            "error": round(values[name] - paper, 2),
            "predicted": name not in CALIBRATED,
        }
        for name, paper in PAPER.items()
    ]
    cases = sublayers([*SMALL, *LARGE])
    rows = [
        {
            "sublayer": case.name,
            "devices": case.devices,
            "gemm_seconds": runs["sequential"].gemm_seconds,
            "scatter_seconds": runs["sequential"].scatter_seconds,
            "gather_seconds": runs["sequential"].gather_seconds,
            "speedups": {
                policy: round(speedups([runs], policy)[0], 3)
                for policy in get_args(Policy)
            },
            "traffic": round(traffic_ratios([runs], "total")[0], 3),
        }
        for case, runs in zip(cases, run_all(cases, hardware), strict=True)
    ]
    names = ("ideal, mean", "t3, mean", "t3_mca, mean", "t3_mca, largest")
    names = (*names, "t3_mca of large models, mean", "t3_mca of large models, largest")
    others = []
    for link_rate in (75e9, 150e9):
        for efficiency in (0.45, 0.62, 0.8):
            changed = dict(link_rate=link_rate, efficiency=efficiency)
            ours = quantities(dataclasses.replace(hardware, **changed))
            others.append(changed | {n: round(ours[n], 1) for n in names})
    return {
        "what": "simulation",
        "units": "percent more or less than sequential; reads: times fewer bytes",
        "hardware": dataclasses.asdict(hardware),
        "assumptions": ASSUMPTIONS,
        "not_reproduced": NOT_REPRODUCED,
        "table": table,
        "sublayers": rows,
        "other_assumptions": others,
    }


def main(arguments: list[str]) -> None:
    """Runs all sublayers and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.overlap.simulate")
    hardware = Hardware(efficiency=options.efficiency, link_rate=options.link_rate)
    print_report(compare(hardware))


if __name__ == "__main__":
    run_main(main)
