"""Measures the power, the error rate and the cost of `compare`'s staged test.

Paired differences are normal, and effects are in standard deviations of one seed's. The
peers are fixed numbers of seeds: six, and as many as the stages take on average for a
moderate gain.

python -m benchmarks.research.compare_power
"""

import argparse
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.research.statistics import alpha_spending, hypothesis_tests, staged

LEVEL = alpha_spending.default_alpha(0.05)
EFFECTS = {"none": 0.0, "small": 0.5, "moderate": 1.2, "large": 3.0}
HOLDOUT_ERRORS = 0.0, 0.4, 1.2
"""The standard error that the holdout's rows add; that of six seeds is 0.41."""
ROWS = 100
DESIGNS: dict[str, Callable[[np.ndarray], hypothesis_tests.Verdict]] = {
    "staged": lambda d: staged.decide(d, len(staged.LOOKS), LEVEL),
    "6 seeds": lambda d: hypothesis_tests.decide({"d": d}, [6], LEVEL)["d"],
    "11 seeds": lambda d: hypothesis_tests.decide({"d": d}, [11], LEVEL)["d"],
}


def sample_differences(
    rng: np.random.Generator, effect: float, holdout_error: float
) -> np.ndarray:
    """Returns one comparison's differences, by seed and, with a holdout, by row."""
    by_seed = rng.normal(effect, 1, staged.LOOKS[-1])
    if not holdout_error:
        return by_seed
    return by_seed[:, None] + rng.normal(0, holdout_error * ROWS**0.5, (1, ROWS))


def measure(
    rng: np.random.Generator, effect: float, holdout_error: float, trials: int
) -> dict[str, Any]:
    """Returns each design's fractions of both claims, and its mean number of runs."""
    verdicts: dict[str, list[hypothesis_tests.Verdict]] = {name: [] for name in DESIGNS}
    for _ in range(trials):
        differences = sample_differences(rng, effect, holdout_error)
        for name, decide in DESIGNS.items():
            verdicts[name].append(decide(differences))
    return {
        name: {
            "better": float(np.mean([v.found == "higher" for v in results])),
            "worse": float(np.mean([v.found == "lower" for v in results])),
            "runs": round(float(np.mean([2 * v.n for v in results])), 2),
        }
        for name, results in verdicts.items()
    }


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    rng = np.random.default_rng(options.seed)
    results = {
        f"holdout error {error}": {
            name: measure(rng, effect, error, options.trials)
            for name, effect in EFFECTS.items()
        }
        for error in HOLDOUT_ERRORS
    }
    report = {
        "benchmark": "compare_power",
        "options": vars(options),
        "results": results,
    }
    print_report(report)


if __name__ == "__main__":
    main()
