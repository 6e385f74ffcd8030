"""The rule for how long a phase may take."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from jaxlab.health.types import DetectConfig
from jaxlab.system.auto import is_auto

STARTUP = "start-up"
COMPILATION = "compilation"
FIRST_STEPS = "the first steps"
"""Until the step time is known."""
FIRST_PHASES = STARTUP, COMPILATION, FIRST_STEPS
"""In the order in which a rank goes through them."""
UNDECLARED = "work between steps"
"""A rank computes or transfers data outside `Monitor.pause`."""
AFTER_LOOP = "work after the loop"

LIMIT_FIELDS = {
    STARTUP: "starting_limit",
    COMPILATION: "starting_limit",
    FIRST_STEPS: "stall_first",
    "checkpoint": "checkpoint_limit",
    "evaluation": "evaluation_limit",
}
"""Each phase's field of `DetectConfig`; the others have `other_limit`."""

OVERDUE_FACTOR = 2.5
"""Multiple of its usual length after which a phase is overdue."""
MIN_OVERDUE_S = 50.0
"""The length of a short phase varies far more than by that factor."""
NEW_OVERDUE_S = 270.0
"""For a new phase; sooner than the 300 s of an unsupervised monitor."""
MIN_PATIENCE_S = 90.0
"""Outlasts a lost request to a bucket, which botocore repeats after 60 s."""


class Timeouts(NamedTuple):
    """The timeouts of a phase, in seconds."""

    overdue: float
    """The length at which it is reported."""
    patience: float
    """The time without a sign of progress before which the job is not restarted."""
    limit: float | None
    """A length that the user has set, at which it hangs whatever the signs."""
    unprecedented: float = math.inf
    """The length from which a hang with a known cause gets no further patience."""
    is_set: bool = False
    """Whether the user has set them, so that nothing else delays the restart."""


def compute_timeouts(
    name: str,
    lengths: Sequence[float],
    config: DetectConfig,
    is_retry: bool = False,
    stalls: Sequence[float] = (),
) -> Timeouts:
    """Returns the timeouts of one occurrence of a phase.

    Args:
        name: the phase's name, which selects its limit in `config`.
        lengths: the seconds that the phase's earlier occurrences took.
        config: the limits.
        is_retry: whether the last restart ended this very occurrence. The occurrence
            may just be long, so it gets at least the patience of a new phase.
        stalls: the lengths at which earlier hangs in this phase have ended by
            themselves.
    """
    field = LIMIT_FIELDS.get(name, "other_limit")
    limit = getattr(config, field)
    overdue = NEW_OVERDUE_S
    patience = limit
    unprecedented = math.inf
    if lengths:
        overdue = max(OVERDUE_FACTOR * statistics.median_low(lengths), MIN_OVERDUE_S)
        patience = max(OVERDUE_FACTOR * max(lengths), MIN_PATIENCE_S, limit * is_retry)
    if lengths and not is_retry:
        unprecedented = OVERDUE_FACTOR * max(stalls, default=0.0)
    if is_auto(config, field):
        return Timeouts(overdue, patience, None, unprecedented)
    # `starting_limit` is for idle ranks, and so spares a long compilation.
    max_length = None if field == "starting_limit" else limit
    return Timeouts(min(overdue, limit), limit, max_length, is_set=True)
