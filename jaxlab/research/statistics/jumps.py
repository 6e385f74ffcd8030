"""Flags gains that are too large to take on trust.

A leak of the targets holds on fresh seeds and on the holdout, so no test can reject it.
Its size is the only sign. The thresholds are our heuristics, so a jump only warns.
"""

import math
import re
from collections.abc import Sequence

from jaxlab.research.statistics import analysis
from jaxlab.research.statistics.attempts import Attempt, list_lineage
from jaxlab.research.storage.workspace import Workspace

EXTREME_FRACTION = 0.9
"""A gain of more than this part of the way to a perfect score is always a jump."""
LARGE_FRACTION = 1 / 3
"""A gain of more than this part is a jump if the study has seen nothing like it."""
HISTORY_FACTOR = 10
"""A gain is unlike the earlier ones if it exceeds this multiple of their largest."""
MIN_HISTORY = 3
"""With fewer earlier tries to compare with, only `EXTREME_FRACTION` applies."""
ADVICE = "check for a leak or a broken measurement, and `retract` it if there is one"
_PERPLEXITY = re.compile(r"perplexity|(?<![a-z])ppl", re.IGNORECASE)


def describe_jump(metric: str, old: float, new: float, gains: Sequence[float]) -> str:
    """Returns a warning if the improvement from `old` to `new` is a jump, or "".

    `gains` has each earlier try's gain over its parent, which is 0 if it had none.
    """
    fraction = _measure_fraction(metric, old, new)
    change = f"{metric} went from {old:.4g} to {new:.4g} in one try"
    if fraction is not None and fraction > EXTREME_FRACTION:
        return f"{change}, which is an unusually large gain"
    if len(gains) < MIN_HISTORY or abs(new - old) <= HISTORY_FACTOR * max(gains):
        return ""
    if fraction is None or fraction > LARGE_FRACTION:
        return f"{change}, which is far more than any earlier try gained"
    return ""


def _measure_fraction(metric: str, old: float, new: float) -> float | None:
    """Returns a gain as a part of the way to a perfect score; None without a scale."""
    gain = abs(new - old)
    if old < new and 0 < new <= 1:  # such as an accuracy
        return gain / (1 - old)
    if 1 <= new < old and _PERPLEXITY.search(metric):
        return gain / (old - 1)  # a perfect perplexity is 1
    if old * new < 0 or not old:
        return None
    # A loss approaches zero, and so does the reciprocal of a throughput.
    fraction = gain / max(abs(old), abs(new))
    if 0 < old < new <= 100:  # it may be a percentage
        return max(fraction, gain / (100 - old))
    return fraction


def list_gains(workspace: Workspace, attempts: Sequence[Attempt]) -> list[float]:
    """Returns the gains of a study's ordinary tries, which are its history."""
    gains = []
    for attempt in attempts[1:]:
        if attempt.score is None or attempt.jump or attempt.retracted:
            continue
        if not attempt.kept:
            gains.append(0.0)
            continue
        # The parent's own score may be from other data or another environment.
        plan = workspace.read_json(f"plans/{attempt.plan}.json")
        new, old = analysis.metric_by_arm(workspace, plan).values()
        gains.append(abs(float(new.mean() - old.mean())))
    return [gain for gain in gains if math.isfinite(gain)]


def list_jumps(attempts: Sequence[Attempt], n: int) -> list[Attempt]:
    """Returns the flagged tries among try `n` and those that it builds on."""
    return [attempt for attempt in reversed(list_lineage(attempts, n)) if attempt.jump]


def list_warnings(attempts: Sequence[Attempt], n: int) -> list[str]:
    """Returns a warning for each jump that try `n` includes."""
    return [f"try {a.n}: {a.jump}; {ADVICE}" for a in list_jumps(attempts, n)]
