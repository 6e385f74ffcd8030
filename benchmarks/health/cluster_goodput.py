"""Simulates the supervisor's gain at the fault rate of a large cluster.

    python -m benchmarks.health.cluster_goodput

The rate is that of Llama 3's pre-training: 419 unexpected interruptions in 54 days.
The mix of faults and all durations are assumptions. The real supervisor, with its
default options, handles each fault alone on a controlled clock, halfway between two
checkpoints. The baseline restarts on exit, from the same checkpoints.
"""

import dataclasses

from benchmarks.common.report import print_report
from benchmarks.health.support.simulated import Fault, Program, simulate
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

MIX = {"crash": 0.8, "hang": 0.1, "slow": 0.05, "link": 0.05}
PROGRAM = Program(steps=350, step_time=5.0, startup=300.0, checkpoint_every=100)
FAULT_STEP, SLOWDOWN = 151, 1.5


@dataclasses.dataclass(frozen=True)
class Options:
    """Simulates goodput at a cluster's fault rate."""

    hours: tuple[float, ...] = (54 * 24 / 419, 24.0)
    """mean hours between faults"""
    watchdog: float = 1800.0
    """seconds after which the baseline ends a hang"""
    operator: float = 7200.0
    """seconds after which the baseline's operator removes a slowdown"""


def measure_fault(kind: str, options: Options) -> dict[str, float]:
    """Returns the seconds that a fault costs in each arm."""
    unsaved = (FAULT_STEP - 1) % PROGRAM.checkpoint_every * PROGRAM.step_time
    fault, waited = Fault(kind, FAULT_STEP), options.watchdog * (kind == "hang")
    if kind in ("slow", "link"):
        fault = fault._replace(seconds=(SLOWDOWN - 1) * PROGRAM.step_time)
        waited = options.operator * (1 - 1 / SLOWDOWN)
    job = simulate(PROGRAM, fault)
    assert job.select("recovered"), f"the job has ended before the restart for {kind}"
    return {"supervised": job.seconds_lost, "plain": waited + PROGRAM.startup + unsaved}


def main(arguments: list[str]) -> None:
    """Prints the seconds lost per fault, and the goodput at each rate."""
    name = "python -m benchmarks.health.cluster_goodput"
    options = parse_options(Options, arguments, name)
    lost = {kind: measure_fault(kind, options) for kind in MIX}
    mean = {arm: sum(MIX[k] * lost[k][arm] for k in MIX) for arm in lost["crash"]}
    goodput = [
        {"hours": hours} | {arm: 1 - mean[arm] / (3600 * hours) for arm in mean}
        for hours in options.hours
    ]
    print_report({"simulated": True, "seconds_lost": lost, "goodput": goodput})


if __name__ == "__main__":
    run_main(main)
