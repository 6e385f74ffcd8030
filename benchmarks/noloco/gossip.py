"""Compares compressed gossip with DiLoCo and data parallelism, by time and by bytes.

    python -m benchmarks.noloco.gossip > gossip.json    # as root; resumes

`clock` times the steps of eight processes on slow links, and needs an idle machine. The
methods are synchronous, so their losses do not depend on the links: `time` trains each
on one device, for as many steps as fit into the budget at its measured step time.
`live` repeats DiLoCo's runs and gossip's shorter ones in the eight processes.
`bytes` gives gossip and DiLoCo the same tokens, and DiLoCo the shortest interval at
which it sends no more. All methods get equally many trials, on another seed.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Literal

from benchmarks.common.namespaces import stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.common.router import Links
from benchmarks.noloco.support import live, simulate, step_times
from benchmarks.noloco.support.arms import Arm, Rates, count_bytes
from benchmarks.noloco.support.cache import load_or_run
from benchmarks.noloco.support.task import Sizes, Task
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.core.state import parameter_count
from jaxlab.system.flags import parse_options

PROCESSES, STEP_S, MBIT, BUDGET_S = 8, 0.2, 1.5, 80.0
"""At this rate, a one-bit message takes about half of a step."""
TUNING_SEED, SEEDS, EQUAL_STEPS = 100, (11, 12, 13), 300
NETWORKS = {
    "50 ms": Links((MBIT,) * PROCESSES, 0.05, 0.005),
    "no latency": Links((MBIT,) * PROCESSES),
    "one slow link": Links((MBIT / 4, *(MBIT,) * (PROCESSES - 1)), 0.05, 0.005),
}
Part = Literal["clock", "time", "live", "bytes"]
Setting = dict[str, Any]
"""The fields of an `Arm` and of its `Rates`."""
START = {
    "gossip": dict(bits=1, interval=1, overlap=True, lr=5e-3, momentum=0.9, shape=0.25),
    "diloco": dict(bits=2, interval=4, overlap=True, lr=5e-3, momentum=0.6, shape=0.6),
    "dp": dict(bits=16, interval=1, overlap=False, lr=5e-3, momentum=0.0, shape=0.6),
}
CHANGES = {
    "gossip": [
        *[("shape", 0.5), ("momentum", 0.8), ("lr", 8e-3), ("lr", 3e-3)],
        *[("momentum", 0.95), ("bits", 2), ("overlap", False)],
        *[("momentum", 0.65), ("lr", 1.2e-2), ("shape", 0.1)],
    ],
    "diloco": [
        *[("bits", 1), ("momentum", 0.8), ("lr", 8e-3), ("lr", 3e-3)],
        *[("interval", 2), ("interval", 8), ("overlap", False)],
        *[("momentum", 0.3), ("lr", 8e-3), ("shape", 0.3)],
    ],
    "dp": [
        *[("lr", lr) for lr in (3e-3, 8e-3, 1.2e-2, 2e-2, 3e-2)],
        *[("shape", b1) for b1 in (0.0, 0.3, 0.7, 0.8, 0.9)],
    ],
}
"""The trials after the first: each changes one field of the best setting so far."""
EQUAL_START = {"gossip": dict(lr=8e-3, momentum=0.8), "diloco": dict(lr=8e-3)}
EQUAL_CHANGES = {
    "gossip": [("momentum", 0.65), ("lr", 1.2e-2), ("overlap", False)],
    "diloco": [("momentum", 0.3), ("lr", 1.2e-2), ("overlap", False)],
}
"""The same for equal bytes, starting near the winners of the comparison by time."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Held-out loss against time and against bytes, as JSON."""

    parts: tuple[Part, ...] = ("clock", "time", "live", "bytes")
    """the measurements to take"""
    out: str = "runs/gossip_benchmark"
    """folder for finished runs"""


def to_arm(setting: Setting) -> Arm:
    """Returns the part of a setting that determines its program."""
    return Arm(*(setting[name] for name in Arm._fields))


def measure_clock(task: Task, out: str) -> list[dict[str, Any]]:
    """Returns the time of a step with an exchange, for each network and arm."""
    low_bit = [
        Arm(method, bits, 1, overlap)
        for method in ("gossip", "diloco")
        for bits in (1, 2)
        for overlap in (True, False)
    ]
    padded = {k: (v, low_bit[::2]) for k, v in NETWORKS.items()}
    padded["50 ms"] = NETWORKS["50 ms"], [*low_bit, Arm("dp", 16)]
    computed = {
        "matmuls, 50 ms": (Links((MBIT,) * 4, 0.05, 0.005), low_bit[:2]),
        "matmuls, unlimited": (Links((1000.0,) * 4), low_bit[:1]),
    }
    rows, size = [], parameter_count(task.shapes)
    for networks, sleep in (padded, STEP_S), (computed, 0.0):
        inputs = dict(networks=networks, size=size, seconds=sleep)
        times = load_or_run(out, inputs, partial(step_times.measure, **inputs))
        for name, (_, arms) in networks.items():
            pairs = zip(arms, times[name], strict=True)
            rows += [{"network": name, **x._asdict(), "seconds": s} for x, s in pairs]
    return rows


def train(
    task: Task, out: str, replicas: int, steps: int, setting: Setting, seed: int
) -> dict[str, Any]:
    """Returns a run's settings and loss curve."""
    arm, rates = to_arm(setting), Rates(*(setting[name] for name in Rates._fields))
    inputs = setting | dict(replicas=replicas, steps=steps, seed=seed)
    run = partial(simulate.train, task, arm, rates, replicas, seed, steps)
    sent = count_bytes(arm, task.shapes, replicas)
    return inputs | {"bytes_per_step": sent, "curve": load_or_run(out, inputs, run)}


def tune(
    method: str, start: Setting, changes: list, run: Callable[..., Any]
) -> Setting:
    """Returns the setting with the lowest final loss on the tuning seed."""
    best = {"method": method} | START[method] | start
    for name, value in changes:
        pair = best, best | {name: value}
        best = min(pair, key=lambda x: run(x, TUNING_SEED)["curve"][-1][1])
    return best


def compare_by_time(task: Task, out: str) -> list[dict[str, Any]]:
    """Trains each method for the budget, and gossip also for 0.7 of it."""
    rows = [x for x in measure_clock(task, out) if x["network"] == "50 ms"]
    exchange_s = {to_arm(row): row["seconds"] for row in rows}

    def run(setting: Setting, seed: int, budget: float = BUDGET_S) -> dict[str, Any]:
        arm = to_arm(setting)
        step_s = STEP_S + (exchange_s[arm._replace(interval=1)] - STEP_S) / arm.interval
        result = train(task, out, PROCESSES, int(budget / step_s), setting, seed)
        return result | {"seconds_per_step": step_s, "budget": budget}

    best = {method: tune(method, {}, CHANGES[method], run) for method in START}
    runs = [run(setting, seed) for setting in best.values() for seed in SEEDS]
    return runs + [run(best["gossip"], seed, 0.7 * BUDGET_S) for seed in SEEDS]


def repeat_live(task: Task, out: str) -> list[dict[str, Any]]:
    """Repeats the runs that end at DiLoCo's loss on the real network, interleaved."""
    runs = compare_by_time(task, out)
    runs = [x for x in runs if x["method"] == "diloco" or x["budget"] < BUDGET_S]
    with contextlib.ExitStack() as stack:
        replicas = live.start_replicas(task, NETWORKS["50 ms"], STEP_S)
        start = cache(lambda: stack.enter_context(replicas))

        def repeat(run: dict[str, Any]) -> dict[str, Any]:
            rates = Rates(*(run[name] for name in Rates._fields))
            args = to_arm(run), rates, run["seed"], run["steps"]
            return run | load_or_run(out, {"live": args}, lambda: start()(*args))

        return [repeat(run) for run in sorted(runs, key=lambda x: x["seed"])]


def compare_by_bytes(task: Task, out: str, replicas: int) -> list[dict[str, Any]]:
    """Trains gossip and DiLoCo on the same tokens, within one-bit gossip's bytes."""
    limit = count_bytes(Arm("gossip", 1), task.shapes, replicas)

    def run(setting: Setting, seed: int) -> dict[str, Any]:
        sent = count_bytes(to_arm(setting | {"interval": 1}), task.shapes, replicas)
        setting = setting | {"interval": math.ceil(sent / limit)}
        return train(task, out, replicas, EQUAL_STEPS, setting, seed)

    best = [tune(x, start, EQUAL_CHANGES[x], run) for x, start in EQUAL_START.items()]
    return [run(setting, seed) for setting in best for seed in SEEDS]


def main(arguments: list[str]) -> None:
    """Takes the measurements, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.gossip")
    stop_on_signals()
    use_compilation_cache()
    task, out = Task(Sizes(width=64)), options.out
    parts = {
        "clock": lambda: measure_clock(task, out),
        "time": lambda: compare_by_time(task, out),
        "live": lambda: repeat_live(task, out),
        "bytes": lambda: [x for n in (4, 16) for x in compare_by_bytes(task, out, n)],
    }
    report = {"benchmark": "gossip"}
    print_report(report | {name: parts[name]() for name in options.parts})


if __name__ == "__main__":
    run_main(main)
