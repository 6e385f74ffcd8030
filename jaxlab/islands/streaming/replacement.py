"""Decides whether a final model replaces an island's own, and what that loses.

The *final model* is the one that an island offers to the others when it finishes. A
model's *work* is the training steps, of all islands, that went into it.
"""

from typing import NamedTuple

from jaxlab.islands.streaming import identity, standing
from jaxlab.islands.streaming.identity import History

LATE_WORK = 2.0
"""The work that a model's counts may lack because they arrive late, in multiples of
`far_steps`. It allows for a count that has passed through two links."""


class Candidate(NamedTuple):
    """A model that could become the final one. Numbers are fractions of the run."""

    history: History
    late: float
    """The work that its counts may lack."""
    debt: float
    """The training that its clock and counts show, but that its weights still lack."""


def should_decline(own: Candidate, final: Candidate) -> bool:
    """Returns whether an island's model is clearly better than a final one."""
    late = max(own.late, final.late)
    ours = own.history.standing
    theirs = final.history.standing
    if not ours.is_healthy or standing.is_clearly_better(theirs, ours, late):
        return False
    return _is_catching_up(final, own) or standing.is_clearly_better(ours, theirs, late)


def _is_catching_up(final: Candidate, own: Candidate) -> bool:
    """Returns whether `final` has its group's clock and counts, but not its weights."""
    progress, theirs = final.history
    # Debt is an estimate, but a model surely holds the steps of its own island.
    surely_held = theirs.work.get(progress.island, 0.0)
    _, own_work = standing.rank(own.history.standing)
    return own_work > surely_held and final.debt - own.debt > 1 - standing.EQUAL_WORK


def continues(new: History, old: History, late: float) -> bool:
    """Returns whether the model `new` holds nearly all the training that `old` has.

    `old` may have up to `late` of work that `new` lacks, as a fraction of the run. The
    result is False if `old` has diverged, or may belong to another experiment.
    """
    if identity.is_foreign(old, new) or not old.standing.is_healthy:
        return False
    return standing.measure_lead(old.standing, new.standing) <= late
