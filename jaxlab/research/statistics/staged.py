"""A test that adds seeds in stages, until its answer is clear or more would not help.

Each stage is tested at an equal part of alpha, so the error rate is at most alpha by
Bonferroni's inequality. A stage without a difference ends the test in two cases:

- The evidence is so weak that later stages would hardly change the verdict. Stopping
  for futility can only lower the error rate.
- The variance is nearly all from the holdout's rows, which more seeds cannot lower.
  This stage is then the last, and gets the alpha of the later ones too. The rule reads
  only variances, and `benchmarks/research/compare_power.py` measures its error rate.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import Literal

import numpy as np

from jaxlab.research.statistics import hypothesis_tests
from jaxlab.research.statistics.grouped import GroupedSample

LOOKS = 6, 12, 18
"""The numbers of seeds after which the stages are tested."""
FUTILE_P = 0.22, 0.1
"""The p-value above which the first and the second stage end the test. They were chosen
by simulation, for 90 % power at 1.2 standard deviations of a seed's difference."""
MIN_SEED_FRACTION = 0.2
"""With less of the variance from seeds, more of them narrow an interval by a tenth at
most."""
Differences = np.ndarray | GroupedSample
"""Paired differences: float64[seeds], float64[seeds, rows], or those of groups."""
Shortage = Literal["seeds", "holdout"]


@dataclasses.dataclass(frozen=True)
class StageVerdict(hypothesis_tests.Verdict):
    """The verdict after a stage."""

    is_final: bool = False
    """Whether no further stage is to be run."""


def list_levels(looks: Sequence[int], alpha: float) -> list[float]:
    """Returns the significance level of each stage; they sum to alpha."""
    return [alpha / len(looks)] * len(looks)


def decide(
    differences: Differences, stages: int, alpha: float, is_unstable: bool = False
) -> StageVerdict:
    """Returns the verdict of the first stage that ends the test, or of the latest one.

    Args:
        differences: the differences by seed; NaN where a run has failed or is missing.
        stages: the number of stages of `LOOKS` whose runs have finished, at least 1.
        alpha: the two-sided error rate of all stages together.
        is_unstable: whether a run has diverged, so that nothing is claimed.
    """
    verdict = _test_stage(differences, 0, alpha, is_unstable)
    for stage in range(1, stages):
        if not verdict.is_final:
            verdict = _test_stage(differences, stage, alpha, is_unstable)
    return verdict


def _test_stage(
    differences: Differences, stage: int, alpha: float, is_unstable: bool
) -> StageVerdict:
    seeds = LOOKS[stage]
    levels = list_levels(LOOKS, alpha)
    is_last = seeds == LOOKS[-1]
    is_last = is_last or find_seed_fraction(differences, seeds) < MIN_SEED_FRACTION
    level = math.fsum(levels[stage:]) if is_last else levels[stage]
    unstable = ["test"] if is_unstable else []
    (verdict,) = hypothesis_tests.decide(
        {"test": differences}, [seeds], level, done=[0], unstable=unstable
    ).values()
    is_final = is_last or verdict.found != "undecided" or verdict.p > FUTILE_P[stage]
    fields = dataclasses.asdict(verdict)
    fields["look"] = stage
    fields["p_adjusted"] = min(1.0, verdict.p * alpha / level)
    return StageVerdict(**fields, is_final=is_final)


def find_shortage(differences: Differences, seeds: int, alpha: float) -> Shortage:
    """Returns whether more seeds or a larger holdout would narrow an interval more."""
    if isinstance(differences, GroupedSample):
        low, _ = differences.take(seeds).find_interval(1 - alpha)
        if math.isinf(low):  # with too few groups
            return "holdout"
    return "seeds" if find_seed_fraction(differences, seeds) >= 0.5 else "holdout"


def find_seed_fraction(differences: Differences, seeds: int) -> float:
    """Returns the fraction of the mean's variance that infinitely many seeds remove.

    It is estimated from the first `seeds` seeds, by a two-way analysis of variance.
    """
    if isinstance(differences, GroupedSample):
        differences = differences.pseudo_values_sg
    table = differences[:seeds]
    if table.ndim == 1:
        return 1.0
    table = table[np.isfinite(table).all(axis=1)]
    n_seeds, n_rows = table.shape
    if n_seeds < 2 or n_rows < 2 or np.ptp(table) == 0:
        return 1.0
    by_seed = table.mean(axis=1)
    by_row = table.mean(axis=0)
    of_seeds = by_seed.var(ddof=1) / n_seeds
    of_rows = by_row.var(ddof=1) / n_rows
    if of_seeds + of_rows == 0:
        return 1.0
    # A row's mean also has noise that is specific to each seed, and averages out.
    residuals = table - by_seed[:, None] - by_row[None] + table.mean()
    interaction = (residuals**2).sum() / ((n_seeds - 1) * (n_rows - 1))
    lasting = max(0.0, of_rows - interaction / table.size)
    return float(1 - lasting / (of_seeds + of_rows))
