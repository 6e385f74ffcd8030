"""Schedules the outer steps of an island's fragments, and chooses their rates.

A *fragment* is a part of the weights that is exchanged in one message. Its *debt*
measures the training that it has missed, as during a stall. A fragment with debt counts
less in an average, until exchanges have brought it up to date.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from jaxlab.islands.streaming import outer_rates
from jaxlab.islands.streaming.edge import Edge, smooth
from jaxlab.islands.streaming.outer_rates import Tuning

INITIAL_INTERVAL = 4.0
"""The steps assumed between a fragment's exchanges, until they are measured."""
ALONE_INTERVALS = 4
"""Intervals without an exchange after which a fragment takes its outer step alone."""
SILENT_INTERVALS = 8
"""Intervals without an exchange after which a neighbor no longer raises the gain."""
MAX_INTERVAL_GROWTH = 3
"""A pause must not look like a slow link, so it counts as at most so many intervals."""
INTERVAL_SAMPLES = 10
"""The exchanges over which the interval is averaged."""
BUSY_INTERVALS = 2
"""Intervals for which an unanswered request holds back others for its fragment."""


@dataclass
class Fragment:
    """One fragment's schedule, gain and debt; its weights are on the devices."""

    stepped_at: int
    """The step of its latest outer step."""
    exchanged_at: int
    gain: float = 1.0
    debt: float = 0.0
    trailing_debt: float = 0.0
    """The debt that its target has paid, and that its parameters have yet to follow."""

    def pay_debt(self, partner_debt: float, fraction: float) -> None:
        """Reduces the debt, after moving `fraction` of the way to a partner."""
        debt = outer_rates.reduce_debt(self.debt, partner_debt, fraction)
        self.trailing_debt += self.debt - debt
        self.debt = debt


class Fragments:
    """The `Fragment` records of all fragments, by index.

    Attributes:
        interval: the usual steps between two exchanges of a fragment, with anyone.
    """

    def __init__(self, count: int, step: int, tuning: Tuning) -> None:
        """Starts `count` fragments at the island's first `step`, without debt."""
        self.interval = INITIAL_INTERVAL
        self._first_step = step
        self._tuning = tuning
        self._items = [Fragment(step, step) for _ in range(count)]

    def __getitem__(self, index: int) -> Fragment:
        """Returns one fragment's record."""
        return self._items[index]

    @property
    def largest_debt(self) -> float:
        """The largest debt of a fragment's parameters."""
        return max(x.debt + x.trailing_debt for x in self._items)

    @property
    def has_gain(self) -> bool:
        """Whether any fragment has an outer momentum."""
        return any(fragment.gain > 1 for fragment in self._items)

    def restart(self, step: int, debt: float) -> None:
        """Starts all fragments anew, after an adoption; the interval stays."""
        self._items = [Fragment(step, step, debt=debt) for _ in self._items]

    def add_debt(self, steps: float) -> None:
        """Records a stall."""
        for fragment in self._items:
            fragment.debt += steps

    def record_exchange(self, index: int, step: int, earlier: int) -> None:
        """Records that fragment `index` was exchanged at `step`; updates `interval`.

        `earlier` is the number of earlier exchanges, of all fragments together. While
        that number is small, each exchange has a larger weight in the average.
        """
        fragment = self._items[index]
        longest = MAX_INTERVAL_GROWTH * self.interval
        elapsed = min(float(step - fragment.exchanged_at), longest)
        # At first this is a plain mean, with `INITIAL_INTERVAL` as one sample.
        rate = 1 / min(earlier + 2, INTERVAL_SAMPLES)
        self.interval = max(smooth(self.interval, elapsed, rate), 1.0)
        fragment.exchanged_at = step

    def list_exchanges(
        self,
        step: int,
        edges: Iterable[Edge],
        partners: Iterable[Edge],
        room: Mapping[str, int],
    ) -> list[tuple[Edge, int]]:
        """Returns the exchanges that may start now, the most overdue first.

        Args:
            step: the island's clock.
            edges: all neighbors.
            partners: the neighbors with which an exchange may start.
            room: the bytes that each neighbor's link can take now.
        """
        # Concurrent exchanges would each correct the same difference. But waiting for
        # an answer that usually takes longer than the wait would only idle the link.
        wait = BUSY_INTERVALS * self.interval
        busy = {
            index
            for edge in edges
            # The lateness is one way, and an answer takes a round trip.
            if 2 * (edge.lateness or 0.0) <= wait
            for index, pending in edge.pending.items()
            if step - pending.step <= wait and not pending.is_restart
        }

        def measure_wait(choice: tuple[Edge, int]) -> int:
            edge, index = choice
            with_neighbor = step - edge.exchanged_at.get(index, self._first_step)
            with_anyone = step - self._items[index].exchanged_at
            return with_neighbor + with_anyone

        choices = [
            (edge, index)
            for edge in partners
            if room[edge.peer] > 0
            for index in edge.owned
            if index in edge.estimated and index not in busy | edge.pending.keys()
            if edge.exchanged_at.get(index) != step
        ]
        return sorted(choices, key=measure_wait, reverse=True)

    def list_overdue(self, step: int) -> list[int]:
        """Returns the fragments that must take their outer step without a partner."""
        overdue = step - ALONE_INTERVALS * self.interval
        return [
            index
            for index, fragment in enumerate(self._items)
            if fragment.stepped_at < overdue and fragment.gain > 1
        ]

    def advance_rates(
        self, index: int, step: int, edges: Iterable[Edge]
    ) -> tuple[float, ...]:
        """Returns the rates of a fragment's outer step, and records that step."""
        fragment = self._items[index]
        since = step - SILENT_INTERVALS * self.interval
        active = [x for x in edges if (x.last_exchange or -math.inf) > since]
        islands = 1.0 + len(active)
        interval = max(self.interval, float(step - fragment.exchanged_at))
        next_gain = outer_rates.choose_gain(self._tuning, islands, interval)
        elapsed = step - fragment.stepped_at
        rates = outer_rates.choose_rates(
            self._tuning, fragment.gain, next_gain, elapsed
        )
        _, _, follow, _ = rates
        fragment.trailing_debt *= 1 - follow
        fragment.gain = next_gain
        fragment.stepped_at = step
        return rates
