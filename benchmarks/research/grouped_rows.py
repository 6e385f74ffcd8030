"""Measures false gains and power of `confirm`'s test for rows that come in groups.

    python -m benchmarks.research.grouped_rows [--trials 2000] [--seed 0]

A change has a random effect on each group. Under the null hypothesis the effects cancel
exactly in the population, so every confirmed gain is false. The control is the same
data without the column `group`. Rates have 95 % Wilson intervals.

The test and its allowance for skew were chosen on the seeds 997 to 999.

Equal groups have 30 rows, and unequal ones a lognormal number with about that mean.
Skewed effects are exponential: most groups gain a little, and a few lose a lot. In
seeded trials, each of six seeds adds an effect on all groups. For the power, the true
gain is four standard errors of the groups' mean effect.
"""

import argparse
import itertools
import json
import math
import time
from typing import Any

import numpy as np
from scipy import stats

from jaxlab.research.statistics import grouped, hypothesis_tests
from jaxlab.research.statistics.jackknife import leave_groups_out

ALPHAS = 0.05, 0.025
"""A study's default alpha, and the half of it that its first `confirm` spends."""
STATISTICS = {"mean": -1, "rmse": -1, "auc": 1, "f1": 1}
"""The sign of a gain in each statistic."""
DESIGNS = "equal", "unequal", "equal, skewed", "unequal, skewed", "unequal, seeded"
SEEDS = 6
GAIN = 4.0
"""The true gain when power is measured, in standard errors of the groups' effects."""

Columns = dict[str, np.ndarray]


def draw_runs(
    rng: np.random.Generator, statistic: str, groups: int, design: str, gain: float
) -> dict[str, list[Columns]]:
    """Returns the rows of both arms' runs; a deterministic program has one run each.

    Groups have 30 rows, or a lognormal number with about that mean. Skewed effects are
    exponential: most groups gain a little, and a few lose a lot. A seed adds an effect
    on all groups, whose mean over the seeds varies as much as that of the groups.
    """
    sizes = np.full(groups, 30)
    if "unequal" in design:
        sizes = 1 + np.round(rng.lognormal(math.log(18), 1, groups)).astype(int)
    group = np.repeat(np.arange(groups), sizes)
    is_skewed = "skewed" in design
    harm = rng.exponential(size=groups) - 1 if is_skewed else rng.normal(size=groups)
    harm -= gain / math.sqrt(groups)
    by_seed = [0.0]
    if "seeded" in design:
        by_seed = rng.normal(size=SEEDS) * math.sqrt(SEEDS / groups)
    noise = rng.normal(size=(2, len(group)))
    chance = rng.random((2, len(group)))

    def evaluate(harm: np.ndarray, is_new: bool) -> Columns:
        """Returns rows whose statistic in the population depends on `harm`'s mean."""
        if statistic == "mean":
            return {"value": noise[0] + 0.5 * (harm + is_new * noise[1])}
        if statistic == "rmse":
            error = noise[1] * np.sqrt(np.maximum(1 + 0.25 * harm, 0))
            return {"target": noise[0], "prediction": noise[0] + error}
        target = chance[0] < 0.4
        is_informed = chance[1] < 0.75 - 0.08 * harm
        score = noise[0] + np.where(is_informed == target, 1, -1)
        return {
            "target": target,
            "prediction": score > 0 if statistic == "f1" else score,
        }

    old = evaluate(np.zeros(len(group)), False) | {"group": group}
    new = [evaluate(harm[group] + x, True) | {"group": group} for x in by_seed]
    return {"new": new, "old": [old] * len(new)}


def compute_gain_p(runs: dict[str, list[Columns]], statistic: str) -> float:
    """Returns the p-value of `confirm`, or 1 if the difference is no gain."""
    repeats = 2 if len(runs["new"]) == 1 else 1
    if statistic == "mean" and "group" not in runs["new"][0]:
        pairs = zip(runs["new"], runs["old"], strict=True)
        d = np.array([new["value"] - old["value"] for new, old in pairs] * repeats)
        return hypothesis_tests.p_value(d) if d.mean() < 0 else 1.0
    new = [leave_groups_out(statistic, rows) for rows in runs["new"]] * repeats
    old = [leave_groups_out(statistic, runs["old"][0])] * len(new)
    sample = grouped.contrast_runs({"new": new, "old": old}, {"new": 1, "old": -1})
    return sample.test_difference() if sample.mean * STATISTICS[statistic] > 0 else 1.0


def measure(
    seed: list[int],
    trials: int,
    cell: tuple[str, int, str],
    gain: float,
    by_group: bool,
) -> dict[str, Any]:
    """Returns the rate of confirmed gains and its interval, for each alpha."""
    rng = np.random.default_rng(seed)
    ps = []
    for _ in range(trials):
        runs = draw_runs(rng, *cell, gain)
        for rows in () if by_group else itertools.chain(*runs.values()):
            rows.pop("group", None)
        ps.append(compute_gain_p(runs, cell[0]))
    rates = {}
    for alpha in ALPHAS:
        count = sum(p <= alpha for p in ps)
        interval = stats.binomtest(count, trials).proportion_ci(method="wilson")
        rates[str(alpha)] = [round(float(x), 4) for x in (count / trials, *interval)]
    return {"trials": trials, "rate_low_high": rates}


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    results = []
    for i, (groups, design, statistic) in enumerate(
        itertools.product((20, 100), DESIGNS, STATISTICS)
    ):
        cell = statistic, groups, design
        seed = [args.seed, i]
        results.append(
            {
                "groups": groups,
                "design": design,
                "statistic": statistic,
                "false_gains": measure(seed, args.trials, cell, 0.0, True),
                "power": measure([*seed, 1], args.trials // 5, cell, GAIN, True),
                "control": measure(seed, args.trials // 10, cell, 0.0, False),
            }
        )
    print(json.dumps({"results": results, "cpu_seconds": round(time.process_time())}))


if __name__ == "__main__":
    main()
