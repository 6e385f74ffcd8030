"""Estimates a study's running time and statistical power before its runs.

The time per run is the mean over finished runs, including those of earlier studies.
Before the first run it is estimated from the model's FLOPs and this CPU's speed, which
is accurate to a factor of about two.
"""

import itertools
import json
import math
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.statistics import alpha_spending, analysis, hypothesis_tests
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context, tool
from jaxlab.system.durations import format_seconds

PILOT_SEEDS = 3
"""Default number of seeds of a pilot."""
MIN_SEEDS = 3
"""Minimum number of seeds of a test."""
MAX_SEEDS = 20
"""Default maximum number of seeds of a test."""
STARTUP_SECONDS = 9.0
"""Seconds for a run to start and compile."""
UTILIZATION = 0.3
"""Fraction of the CPU's matmul throughput that training reaches."""
SHAPE_FIELDS = "width", "layers"


def run_seconds(
    context: Context, configs: Iterable[Mapping[str, Any]] = ()
) -> float | None:
    """Returns the mean seconds per run, measured or estimated; None if unknown."""
    paths = context.workspace.root.glob("runs/*/result.json")
    results = [json.loads(path.read_text()) for path in paths]
    durations = [result["seconds"] for result in results if result["status"] == "done"]
    if durations:
        return statistics.fmean(durations)
    flops = [training_flops(config) for config in configs]
    if not flops or None in flops:
        return None
    throughput = UTILIZATION * measure_cpu_flops()
    return STARTUP_SECONDS + statistics.fmean(filter(None, flops)) / throughput


def training_flops(config: Mapping[str, Any]) -> float | None:
    """Returns 6 * parameters * tokens, or None if the config lacks a model's sizes."""
    model = config.get("model")
    sizes = [config.get(name) for name in ("steps", "batch", "length")]
    if (
        not isinstance(model, dict)
        or None in sizes
        or None in map(model.get, SHAPE_FIELDS)
    ):
        return None
    width, layers = (model[name] for name in SHAPE_FIELDS)
    n_params = 12 * layers * width**2 + (model.get("vocab") or 2048) * width
    return 6.0 * n_params * math.prod(filter(None, sizes))


def measure_cpu_flops(size: int = 512) -> float:
    """Measures the CPU's float32 matmul throughput in FLOP/s."""
    a = np.ones((size, size), np.float32)
    durations = []
    for _ in range(4):
        start = time.perf_counter()
        np.dot(a, a)
        durations.append(time.perf_counter() - start)
    return 2.0 * size**3 / max(min(durations), 1e-9)


def format_cost(context: Context, runs: Sequence[int], seconds: float | None) -> str:
    """Formats a cost such as "12 to 46 runs, about 180 s to 12 min"."""
    low, high = min(runs), max(runs)
    text = "1 run" if low == 1 else f"{low} runs"
    if low < high:
        text = f"{low} to {high} runs"
    if seconds is None:
        return f"{text}; how long one takes is known after the first"
    concurrency = runner.max_concurrent_runs(context.options)
    times = [format_seconds(math.ceil(n / concurrency) * seconds) for n in (low, high)]
    return f"{text}, about {' to '.join(dict.fromkeys(times))}"


def estimate_question(
    context: Context, kind: str, configs: Sequence[Mapping[str, Any]]
) -> str:
    """Estimates the cost of a question's pilot, main plan and follow-up."""
    options = context.options
    arms = len(configs)
    pilot = int(options.get("pilot", PILOT_SEEDS))
    max_seeds = int(options.get("seeds", MAX_SEEDS))
    high = arms * (pilot + max_seeds) + (max_seeds if kind == "sweep" else 0)
    budget = options.get("settings", {}).get("budget", {}).get("runs") or high
    low = arms * (pilot + min(max_seeds, MIN_SEEDS))
    counts = min(low, budget), min(high, budget)
    return format_cost(context, counts, run_seconds(context, configs))


def estimate_plan(context: Context, plan: StoredPlan) -> str:
    """Estimates a plan's remaining cost, from its first look to its last."""
    counts = []
    for n in (plan["looks"][0], plan["looks"][-1]):
        runs = {run for i, _, run in preregistration.iter_runs(plan) if i < n}
        finished = sum(analysis.has_finished(context.workspace, run) for run in runs)
        counts.append(len(runs) - finished)
    configs = [arm["config"] for arm in plan["resolved"].values()]
    return format_cost(context, counts, run_seconds(context, configs))


@tool("pure")
def forecast(
    context: Context, plan: int, effect: float = 0.0, alpha: float | None = None
) -> dict[str, Any]:
    """Computes a power analysis from a finished plan, usually a pilot.

    Returns the metric by arm and seed, the seconds per run and the remaining alpha. For
    each pair of arms it adds the mean and standard deviation of the paired difference
    (`sd_at_most` is an 80% upper bound), the power by number of seeds, and the number
    of seeds for 90% power.

    Args:
        plan: the finished plan's number.
        effect: the difference to detect, in units of the metric.
        alpha: significance level of the future test; default: half of what is left.
    """
    registered = preregistration.read_plan(context.workspace, plan)
    remaining = preregistration.remaining_alpha(context)
    alpha = alpha_spending.default_alpha(remaining) if alpha is None else alpha
    values = analysis.metric_by_arm(context.workspace, registered)
    pairs = {}
    for a, b in itertools.combinations(values, 2):
        d = values[a] - values[b]
        pairs[f"{a}_vs_{b}"] = _pair_statistics(d[np.isfinite(d)], effect, alpha)
    seeds = [str(seed) for seed in registered["seeds"]]
    rows = {
        arm: dict(zip(seeds, map(analysis.finite_or_none, row), strict=True))
        for arm, row in values.items()
    }
    seconds = run_seconds(context)
    report = {"metric": registered["metric"], "values": rows, "pairs": pairs}
    report |= {"alpha": alpha, "alpha_left": remaining}
    return report | {"seconds_a_run": seconds and round(seconds, 1)}


def _pair_statistics(d: np.ndarray, effect: float, alpha: float) -> dict[str, Any]:
    if len(d) < 2:
        return {"pairs": len(d)}
    sd = float(d.std(ddof=1))
    bound = hypothesis_tests.sd_bound(d)
    stats = {"pairs": len(d), "mean": float(d.mean()), "sd": sd, "sd_at_most": bound}
    if not effect or not alpha:
        return stats
    power_by_seeds = {
        str(n): round(hypothesis_tests.power(n, effect, bound, alpha), 3)
        for n in (4, 6, 10, 20)
    }
    needed_seeds = hypothesis_tests.sample_size(effect, bound, alpha, 0.9)
    return stats | {"chance_by_seeds": power_by_seeds, "seeds_for_0.9": needed_seeds}


TOOLS = (forecast,)
