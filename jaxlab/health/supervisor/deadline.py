"""The rule for hangs: a job is restarted once it has made no progress for a deadline.

A *phase* is a kind of work whose occurrences take about equally long. The deadline
follows the longest that the current phase has taken. `stall` measures the progress.
"""

from collections.abc import Mapping
from typing import NamedTuple

from jaxlab.health.detectors.hang import NEW_PHASE_S

STARTUP = "start-up"
COMPILATION = "compilation"
FIRST_STEPS = "the first steps"
"""Until the step time is known."""
STEP = "a step"
BETWEEN_STEPS = "work between steps"
"""No rank waits in a step, and none has declared a pause."""
AFTER_LOOP = "work after the loop"
UNMONITORED = "a silence"
"""The only phase of a program without the monitor."""
FIRST_PHASES = STARTUP, COMPILATION, FIRST_STEPS
LOOP_PHASES = STEP, BETWEEN_STEPS

FACTOR = 3.0
"""The deadline as a multiple of the phase's longest occurrence."""
MIN_S = 120.0
"""Outlasts a lost request to a bucket, which botocore repeats after 60 s."""
LONGER_MIN_S = {
    BETWEEN_STEPS: 300.0,  # it may be an evaluation
    UNMONITORED: NEW_PHASE_S,  # it may be any phase
    AFTER_LOOP: float("inf"),  # a restart would repeat only the writing of results
}
UNDECLARED_SAVE_S = 600.0
"""The minimum between steps for a job that declares no checkpoints, but may save."""
MIN_WARNING_S = 50.0
NEW_WARNING_S = 270.0
"""For a new phase; sooner than the 300 s of an unsupervised monitor."""

Longest = Mapping[str, float]
"""The seconds of each phase's longest occurrence."""


class Stakes(NamedTuple):
    """The evidence on whether a restart pays, besides the phases' lengths."""

    cost: float = 0.0
    """The seconds that a restart would take to get back to this point."""
    has_hung: bool = False
    """Whether the job declares checkpoints, and a restart has cured a hang in its loop.

    A rank that waits for a slow file system looks just like one that waits forever.
    Only in such a job is the latter known to happen.
    """
    waited: float = 0.0
    """The seconds after which a restart has already ended a stall at this point."""
    is_stopped: bool = False
    """Whether a signal has stopped a rank, which is then known to do no work."""
    declares_checkpoints: bool = True
    """If not, a long pause between steps may be the job's first save."""


def compute_deadline(phase: str, longest: Longest, stakes: Stakes) -> float:
    """Returns the seconds without progress after which a job is restarted."""
    if stakes.has_hung and phase in LOOP_PHASES:
        # A restart loop's watchdog could be no shorter than the start-up either.
        least = sum(longest.get(name, 0.0) for name in FIRST_PHASES)
    elif stakes.is_stopped:
        least = min(stakes.cost, NEW_PHASE_S)
    else:
        least = max(LONGER_MIN_S.get(phase, MIN_S), min(stakes.cost, NEW_PHASE_S))
    if phase == BETWEEN_STEPS and not stakes.declares_checkpoints:
        least = max(least, UNDECLARED_SAVE_S)
    # A stall that comes back after a restart may be the program's own work.
    if phase not in longest or stakes.waited:
        least = max(least, NEW_PHASE_S, 2 * stakes.waited)
    return max(least, FACTOR * longest.get(phase, 0.0))


def compute_warning_age(phase: str, longest: Longest) -> float:
    """Returns the seconds after which a phase is reported, even if it progresses."""
    if phase not in longest:
        return NEW_WARNING_S
    least = NEW_WARNING_S if phase == UNMONITORED else MIN_WARNING_S
    return max(least, 2 * longest[phase])
