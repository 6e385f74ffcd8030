"""Derives the outer step's hyperparameters from what an island measures.

The formulas are ours, and the constants of `Tuning` were tuned on one small model.
"""

import math
from typing import NamedTuple

from jaxlab.optim.streaming_gossip import FRACTION_STEPS, KEPT_MOMENTUM

ERROR_REMOVED = 2 / math.pi
"""The fraction of a normal difference's square that one bit per value conveys."""
MAX_GAIN_ISLANDS = 3.0
"""The most islands that count towards the gain: an island and two neighbors. Counting a
third neighbor drives the islands further apart, and does not improve training."""
DEBT_DECAY = 0.9
"""The factor by which each exchange shrinks a fragment's debt. Only differences between
debts matter, so a debt that all islands have must not accumulate."""


class Tuning(NamedTuple):
    """The constants of streaming gossip; `benchmarks.islands.tune` varies them."""

    gain_exponent: float = 1.0
    """The mean of n islands' updates is scaled by n to this. With 1 the updates add up,
    so a slow island does not dilute those of a fast one."""
    gain_steps: float = 40.0
    """The interval between exchanges at which half of that gain remains."""
    follow_steps: float = 20.0
    """The time constant with which the parameters follow the target."""
    debt_intervals: float = 1.0
    """The debt, in intervals, that divides an island's weight in the average by e."""


def choose_gain(tuning: Tuning, islands: float, interval: float) -> float:
    """Returns the gain for `islands` that exchange a fragment every `interval` steps.

    An island that is alone or cut off gets 1, and trains as it would without a group.
    """
    full_gain = min(islands, MAX_GAIN_ISLANDS) ** tuning.gain_exponent
    return 1 + (full_gain - 1) / (1 + interval / tuning.gain_steps)


def choose_rates(
    tuning: Tuning, gain: float, next_gain: float, elapsed: int
) -> tuple[float, ...]:
    """Returns the fields of `streaming_gossip.Rates` for a fragment's outer step.

    Args:
        tuning: the constants.
        gain: the gain that has applied since the fragment's last outer step.
        next_gain: the gain that applies from this outer step on.
        elapsed: the training steps since the fragment's last outer step.
    """
    # With an exponential, two short intervals close as much of the lag as one long one.
    follow = 1 - math.exp(-elapsed / tuning.follow_steps)
    # The parameters take as much of a correction as they have of their own progress.
    direct = follow + (1 - follow) / gain
    return gain, next_gain, follow, direct


def choose_fraction(
    tuning: Tuning, debt: float, partner_debt: float, interval: float
) -> float:
    """Returns the fraction of their distance that an island moves to its partner.

    A fragment's debt is the number of the group's steps that its weights lack, because
    the island was stalled. Outdated weights thus do not set a partner back.
    """
    excess = (debt - partner_debt) / (tuning.debt_intervals * interval)
    # This is the partner's part of an average with weights exp(-debt), in those units:
    # the logistic function of `excess`, in a form that cannot overflow.
    fraction = (1 + math.tanh(excess / 2)) / 2
    # On this grid, both islands compute the same bits for their shared estimate.
    return round(fraction * FRACTION_STEPS) / FRACTION_STEPS


def reduce_debt(debt: float, partner_debt: float, fraction: float) -> float:
    """Returns a fragment's debt after an exchange."""
    # A one-bit message closes only a part of the gap, so it pays only that part.
    debt -= ERROR_REMOVED * fraction * max(debt - partner_debt, 0.0)
    return DEBT_DECAY * debt


def choose_lookahead(inner_momentum: float) -> float:
    """Returns the argument of `remove_momentum` for a decay rate; 0 for a low one.

    A moving average with the decay rate b lags by b / (1 - b) steps. Added to the lag
    of the exchanges and of the outer momentum, that makes the weights overshoot.
    """
    return max(inner_momentum - KEPT_MOMENTUM, 0.0) / (1 - inner_momentum)
