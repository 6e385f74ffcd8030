"""Limits the time that an island spends on encoding and applying messages.

Until it has enough samples, an island allows one exchange a step, and pauses afterwards
if those were costly. A short run can therefore exceed the budget.
"""

import collections
import statistics

TIME_FRACTION = 0.08
"""The fraction of the time that exchanges may take."""
SAMPLE_EVERY = 16
"""One plan in this many is measured, once there are enough samples."""
SAMPLES = 7
"""The cost is the median of this many samples, so that an outlier does not set it."""
ACTIONS_PER_EXCHANGE = 2
"""An island encodes its own message, and applies its partner's."""
STEP_WINDOW = 32
"""The steps over which the step time is averaged."""


class TimeBudget:
    """Earns time with each step, and spends it on actions at their measured cost.

    Measuring waits for the devices, so only a sample of the plans is measured. Any
    sample may include a compilation or a pause. So until there are `SAMPLES` of them,
    each step may have one exchange, and these are paid for afterwards.
    """

    def __init__(self) -> None:
        self._steps = collections.deque[float](maxlen=STEP_WINDOW)
        self._costs = collections.deque[float](maxlen=SAMPLES)
        self._credit = 0.0
        self._unpaid = 0
        """The actions from before their cost was known."""
        self._plans = 0
        self._elapsed = 0.0
        self._spent = 0.0

    @property
    def step_seconds(self) -> float:
        """The recent steps' mean duration, without the longest: it may be a pause."""
        steps = sorted(self._steps)
        return statistics.fmean(steps[:-1] or steps or [0.0])

    @property
    def overhead(self) -> float:
        """The estimated time of all actions so far, as a fraction of all time."""
        return self._spent / self._elapsed if self._elapsed else 0.0

    def earn(self, seconds: float) -> None:
        """Records a step, which took this long with its exchanges."""
        self._steps.append(seconds)
        self._elapsed += seconds
        # Savings are capped, or a quiet spell would be followed by slow steps.
        actions = ACTIONS_PER_EXCHANGE + self._unpaid
        most = TIME_FRACTION * self.step_seconds + actions * self._cost
        self._credit = min(self._credit + TIME_FRACTION * seconds, most)

    def count_exchanges(self, most: int) -> int:
        """Returns the number of exchanges for which there is time now."""
        if not (self._is_cost_known and self._cost):
            return 1
        return min(max(int(self._credit / self._cost / ACTIONS_PER_EXCHANGE), 0), most)

    def should_measure(self) -> bool:
        """Returns whether to measure the next plan."""
        return not self._is_cost_known or self._plans % SAMPLE_EVERY == 0

    def spend(self, actions: int, seconds: float | None) -> None:
        """Records a plan of this many actions, with its duration if measured."""
        self._plans += 1
        if seconds is not None:
            self._costs.append(seconds / actions)
        self._unpaid += actions
        if self._is_cost_known:
            self._credit -= self._unpaid * self._cost
            self._spent += self._unpaid * self._cost
            self._unpaid = 0

    @property
    def _is_cost_known(self) -> bool:
        return len(self._costs) == SAMPLES

    @property
    def _cost(self) -> float:
        return statistics.median_low(self._costs or [0.0])
