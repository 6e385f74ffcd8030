"""A job's progress from one attempt to the next, and the rule for giving up.

An attempt has got further if it reaches a new step. Where step numbers cannot show
that, a saved checkpoint does. The job is given up only if it keeps failing at one point
without getting further. If there is no way to tell, it is restarted as a loop would.
"""

import math
from typing import NamedTuple

SAME_TIME_S = 10.0
SAME_TIME_FRACTION = 0.1
"""Run times count as equal if they differ by this fraction, or by `SAME_TIME_S`."""
OUTAGE_FRACTION = 0.1
"""A job that keeps failing at one point is still restarted for this fraction of the
time that it has worked. The cause may be a passing outage, as of its data source."""
MAX_OUTAGE_S = 600.0
MAX_BACKOFF_S = 30.0
"""Limits the enforced time from one launch to the next; see `compute_backoff`."""
NUM_COUNTERS = 16
"""Number of earlier attempts whose counters are remembered."""


class Attempt(NamedTuple):
    """The course of a generation."""

    seconds: float
    """The time from its launch to its fault."""
    step: int | None = None
    """The program's number for its last step; -1 before the first, and None if the
    program has no monitor."""
    counters: tuple[int, ...] = ()
    """Further numbers that locate its end, such as an epoch or a printed step."""
    has_saved: bool = False
    """Whether it has saved progress that the numbers do not show."""
    is_program_error: bool = False
    """Whether the program itself has ended it, rather than a signal or a device."""
    is_blind: bool = False
    """Whether it may have got further without a step number or a save to show it."""
    has_stepped: bool = False
    """Whether its monitor has reported a complete step."""
    stalled: float = 0.0
    """The seconds without progress after which it was ended as hung."""


class Failure(NamedTuple):
    """An attempt, and the time at which it failed."""

    attempt: Attempt
    time: float


class Retries(NamedTuple):
    """A job's progress, and its failures since."""

    furthest_step: int = -1
    worked: float = 0.0
    """Seconds of the attempts that got further."""
    failures: tuple[Failure, ...] = ()
    counters: tuple[tuple[int, ...], ...] = ()
    """The counters of the latest attempts that got further."""


def has_got_further(retries: Retries, attempt: Attempt) -> bool:
    """Returns whether `attempt` has reached a new step, or has saved."""
    if attempt.step is not None and attempt.step > retries.furthest_step:
        return True
    # Printed numbers have no known order: an epoch's steps may count from zero.
    if any(attempt.counters) and attempt.counters not in retries.counters:
        return True
    return attempt.has_saved


def record_progress(retries: Retries, attempt: Attempt) -> Retries:
    """Forgets the earlier failures if `attempt` has got further."""
    if not has_got_further(retries, attempt):
        return retries
    furthest_step = retries.furthest_step
    if attempt.step is not None:
        furthest_step = max(furthest_step, attempt.step)
    counters = (*retries.counters, attempt.counters)[-NUM_COUNTERS:]
    return Retries(furthest_step, retries.worked + attempt.seconds, (), counters)


def record_failure(retries: Retries, attempt: Attempt, now: float) -> Retries:
    """Adds an attempt that has failed at time `now`."""
    retries = record_progress(retries, attempt)
    return retries._replace(failures=(*retries.failures, Failure(attempt, now)))


def list_repeats(retries: Retries, attempt: Attempt) -> list[Failure]:
    """Returns the recorded failures at the point that `attempt` has reached."""
    return [x for x in retries.failures if _is_same_point(x.attempt, attempt)]


def is_relapse(retries: Retries, attempt: Attempt) -> bool:
    """Returns whether `attempt` shows that a restart has not cured the last failure."""
    if attempt.is_blind or has_got_further(retries, attempt):
        return False
    return any(_is_same_point(x.attempt, attempt) for x in retries.failures[-1:])


def _is_same_point(a: Attempt, b: Attempt) -> bool:
    if a.counters != b.counters:
        return False
    if a.step is not None and b.step is not None:
        # A process may exit before it has published its last number.
        return abs(a.step - b.step) <= 1
    if a.counters and a.is_program_error and b.is_program_error:
        return True  # the run time would only add noise
    return math.isclose(
        a.seconds, b.seconds, rel_tol=SAME_TIME_FRACTION, abs_tol=SAME_TIME_S
    )


def compute_outage_limit(worked: float) -> float:
    """Returns for how long failures at one point are taken for a passing outage.

    During that many seconds the job is still restarted. `worked` is the seconds for
    which the job has made progress, so a long job gets more time.
    """
    return min(OUTAGE_FRACTION * worked, MAX_OUTAGE_S)


def compute_backoff(retries: Retries) -> float:
    """Returns the seconds to wait before the next attempt.

    There is a wait only if the last attempt was blind; see `Attempt.is_blind`. The time
    from one launch to the next is then at least 0, 1, 3, 7, ... seconds, up to
    `MAX_BACKOFF_S`. The failed attempt's own run time counts towards that, so a long
    attempt needs no wait.
    """
    if not retries.failures or not retries.failures[-1].attempt.is_blind:
        return 0.0
    doublings = min(len(retries.failures) - 1, 16)
    interval = min(2.0**doublings - 1, MAX_BACKOFF_S)
    return max(interval - retries.failures[-1].attempt.seconds, 0.0)


def find_reason_to_give_up(retries: Retries, limit: int) -> str:
    """Returns the reason to give the job up, or "" if it should be restarted.

    The job is given up once it has failed more than `limit` times at the same point.
    Unless `limit` is 0, there are two exceptions: the last attempt may have made
    progress unseen, or the failures are recent enough to be a passing outage.
    """
    last = retries.failures[-1]
    repeats = list_repeats(retries, last.attempt)
    if len(repeats) <= limit:
        return ""
    duration = last.time - repeats[0].time
    may_be_outage = duration < compute_outage_limit(retries.worked)
    if limit and (last.attempt.is_blind or may_be_outage):
        return ""
    return (
        f"{len(repeats) - 1} restarts without progress (--recovery.without-progress): "
        f"the job always fails {_describe_point(last.attempt)}"
    )


def _describe_point(attempt: Attempt) -> str:
    if attempt.step is None:
        return f"after about {attempt.seconds:.0f} s"
    return "before its first step" if attempt.step < 0 else f"at step {attempt.step}"
