"""Compares our Clos simulation with the traffic results of C4 (arXiv 2406.04594).

    python -m benchmarks.health.clos > clos.json      # under a minute

Simulates the paper's scenarios on 16 nodes of 8 NICs, each with two bonded ports of 200
Gbit/s. The paper's results and test bed are taken from secondary sources, not from the
paper itself. Two parameters were fitted to two of the results ("origin": "used"). The
rest are predictions, and are also printed for all other parameter choices, so misses
are not tuned away.
"""

import dataclasses
import statistics
from collections.abc import Sequence
from typing import Any, get_args

import numpy as np

from benchmarks.common.report import print_report
from benchmarks.health.support.clos_simulator import (
    Clos,
    Failover,
    Uplink,
    busbw,
    fail_over,
    flow_rates,
    ring_flows,
    route_ecmp,
    route_planned,
    simulate_adaptive,
)
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

GBIT = 1e9

ASSUMPTIONS = (
    "8 QPs a hop: of 2, 4, 8 and 16 the one with which a single job on 2 nodes under "
    "ECMP comes closest to 240 Gbit/s from below",
    "failover to the next spine, not spread: chosen by the static figure of the "
    "failed uplink",
    "the cap of 362 Gbit/s is the paper's, put in by hand: that planned jobs reach it "
    "shows only that the network is no limit",
    "leaves shared by all NICs of 8 nodes, 8 spines, uplinks as fast as a leaf's ports "
    "divided by the spines; the paper's wiring is not known to us",
    "8 jobs of 2 nodes, all pairs across leaves; a ring waits for its slowest QP",
    "one failed uplink of 32, both ways; every spine in turn, seeds for the hash",
    "2:1 makes every uplink half as fast",
)

NOT_REPRODUCED = (
    "2:1 oversubscription: planning gains less here; and the failed uplink with "
    "adapted shares: less is lost here. Both would fit with 4 QPs a hop (63 % and 324 "
    "Gbit/s), but ECMP at 1:1 would hardly vary among jobs, as it does in the paper",
    "the lower end of ECMP at 1:1: here no job gets less than one port's rate",
    "training throughput of the paper's jobs: only communication is simulated",
)


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the paper's results and ours as JSON."""

    seeds: int = 100
    """ECMP hash seeds per scenario"""
    qps: int = 8
    """queue pairs per hop"""
    failover: Failover = "next"
    """how a leaf reroutes the flows of a dead link"""


# Gbit/s per NIC, or percent.
PAPER = {
    "one job, ECMP, mean": 240.0,
    "one job, planned, mean": 360.0,
    "8 jobs, ECMP, lowest": 171.93,
    "8 jobs, ECMP, highest": 263.27,
    "8 jobs, planned, lowest": 353.86,
    "8 jobs, planned, highest": 360.57,
    "8 jobs, gain of planning, %": 70.3,
    "8 jobs at 2:1, gain of planning, %": 65.55,
    "failed uplink, static, mean": 185.76,
    "failed uplink, adapted shares, mean": 301.46,
    "failed uplink, gain of adapting, %": 62.3,
}
FITTED = ("one job, ECMP, mean", "failed uplink, static, mean")
"""Results that a parameter was fitted to; all others are predicted."""
INPUTS = (
    "one job, planned, mean",
    "8 jobs, planned, lowest",
    "8 jobs, planned, highest",
)
"""Results that merely reflect the configured bandwidth cap."""


def job_rates(
    clos: Clos, jobs: Sequence[Sequence[int]], seeds: int | None
) -> np.ndarray:
    """Returns Gbit/s as float[seeds, jobs] under ECMP; planned if `seeds` is None."""
    flows = ring_flows(clos, jobs)
    paths = (
        [route_planned(clos, flows)]
        if seeds is None
        else [route_ecmp(clos, flows, np.random.default_rng(s)) for s in range(seeds)]
    )
    results = [busbw(clos, flows, flow_rates(clos, flows, path)) for path in paths]
    return np.array(results) / GBIT


def simulate_failures(
    clos: Clos, jobs: Sequence[Sequence[int]], reroute: bool, seeds: int
) -> np.ndarray:
    """Returns Gbit/s after each adaptive step, for each failed uplink and seed.

    Returns:
        float[failures, steps + 1, jobs].
    """
    flows = ring_flows(clos, jobs)
    before, traces = route_planned(clos, flows), []
    for spine in range(clos.spines):
        dead = Uplink(0, 0, spine)
        for seed in range(seeds):
            rng = np.random.default_rng(seed)
            after = fail_over(clos, flows, before, dead, rng)
            states = simulate_adaptive(
                clos, flows, after, 8, dead=[dead], reroute=reroute
            )
            traces.append([m.busbw / GBIT for m in states])
    return np.array(traces)


def simulate_scenarios(clos: Clos, seeds: int) -> dict[str, dict[str, float]]:
    """Returns our value for each result of the paper, with its spread over seeds."""
    pair, pairs = [(0, 1)], [(2 * i, 2 * i + 1) for i in range(8)]
    oversubscribed = dataclasses.replace(clos, oversubscription=2.0)
    ecmp, planned = job_rates(clos, pairs, seeds), job_rates(clos, pairs, None)
    single_ecmp, single_planned = (
        job_rates(clos, pair, seeds),
        job_rates(clos, pair, None),
    )
    oversubscribed_ecmp, oversubscribed_planned = (
        job_rates(oversubscribed, pairs, seeds),
        job_rates(oversubscribed, pairs, None),
    )
    trace = simulate_failures(clos, pairs, False, max(1, seeds // 25))
    static, adapted = trace[:, 0], trace[:, -1]

    def spread(values: np.ndarray) -> dict[str, float]:
        low, high = np.quantile(values, (0.05, 0.95))
        mean = float(values.mean())
        return {"ours": mean, "p5": float(low), "p95": float(high)}

    def percent(after: np.ndarray, before: np.ndarray) -> dict[str, float]:
        gain = 100 * (after.mean(1) / before.mean(1) - 1)  # one for each seed
        overall = 100 * (after.mean() / before.mean() - 1)
        return spread(gain) | {"ours": float(overall)}

    results = {
        "one job, ECMP, mean": spread(single_ecmp),
        "one job, planned, mean": spread(single_planned),
        "8 jobs, ECMP, lowest": spread(ecmp.min(1)),
        "8 jobs, ECMP, highest": spread(ecmp.max(1)),
        "8 jobs, planned, lowest": spread(planned.min(1)),
        "8 jobs, planned, highest": spread(planned.max(1)),
        "8 jobs, gain of planning, %": percent(planned, ecmp),
        "8 jobs at 2:1, gain of planning, %": percent(
            oversubscribed_planned, oversubscribed_ecmp
        ),
        "failed uplink, static, mean": spread(static.mean(1)),
        "failed uplink, adapted shares, mean": spread(adapted.mean(1)),
        "failed uplink, gain of adapting, %": percent(adapted, static),
    }
    return {
        name: {k: round(v, 2) for k, v in value.items()}
        for name, value in results.items()
    }


def one_job_qps(clos: Clos, seeds: int) -> dict[str, float]:
    """Returns a single job's Gbit/s under ECMP, by QPs per hop (the fitted value)."""
    return {
        str(qps): round(
            float(
                job_rates(dataclasses.replace(clos, qps=qps), [(0, 1)], seeds).mean()
            ),
            1,
        )
        for qps in (2, 4, 8, 16)
    }


def build_report(clos: Clos, seeds: int) -> dict[str, Any]:
    """Builds the report."""
    results = simulate_scenarios(clos, seeds)
    origins = dict.fromkeys(FITTED, "used") | dict.fromkeys(INPUTS, "input")
    table = [
        {
            "scenario": name,
            "paper": paper,
            **results[name],
            "error": round(results[name]["ours"] - paper, 2),
            "origin": origins.get(name, "predicted"),
        }
        for name, paper in PAPER.items()
    ]
    others = []
    for qps in (2, 4, 8, 16):
        for failover in get_args(Failover):
            changed = {"qps": qps, "failover": failover}
            other = simulate_scenarios(
                dataclasses.replace(clos, **changed), max(seeds // 5, 2)
            )
            others.append(changed | {name: v["ours"] for name, v in other.items()})
    pairs = [(2 * i, 2 * i + 1) for i in range(8)]
    traces = {
        name: [
            round(float(x), 1)
            for x in simulate_failures(clos, pairs, reroute, 1).mean(axis=(0, 2))
        ]
        for name, reroute in (("shares", False), ("shares and spines", True))
    }
    predicted = [row for row in table if row["origin"] == "predicted"]
    return {
        "what": "simulation",
        "units": "Gbit/s of bus bandwidth by NIC, or percent; p5 and p95 over seeds",
        "paper_source": "secondary sources and memory; not read in the paper",
        "clos": dataclasses.asdict(clos),
        "seeds": seeds,
        "assumptions": ASSUMPTIONS,
        "not_reproduced": NOT_REPRODUCED,
        "table": table,
        "median_relative_error_of_predictions": round(
            statistics.median(abs(r["error"]) / r["paper"] for r in predicted), 3
        ),
        "one_job_ecmp_by_qps": one_job_qps(clos, seeds),
        "after_a_failed_uplink_by_step": traces,
        "other_assumptions": others,
    }


def main(arguments: list[str]) -> None:
    """Runs all scenarios and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.health.clos")
    clos = Clos(qps=options.qps, failover=options.failover)
    print_report(build_report(clos, options.seeds))


if __name__ == "__main__":
    run_main(main)
