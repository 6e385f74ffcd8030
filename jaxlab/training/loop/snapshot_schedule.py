"""Schedules snapshots at Young's interval or at a fixed one, on all processes."""

import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass

import jax
import numpy as np
from jax.experimental import multihost_utils

from jaxlab.core.state import State
from jaxlab.health.protocol import MTBF_ENV

MAX_OVERHEAD = 0.01
"""Maximum fraction of the run's time that snapshots may take."""
ASSUMED_LATENCY_S = 0.05
"""A snapshot's fixed cost, until one has been measured."""
ASSUMED_BYTES_PER_S = 5e8
"""The rate at which a process writes a snapshot, until one has been measured."""
MAX_EXTRAPOLATION = 8
"""The steps until the next comparison are at most this multiple of those just timed,
since the time of a few steps is no basis for extrapolating far."""
MIN_STEP_S = 1e-6
"""Avoids a division by zero if the clock has not advanced."""


def read_mtbf() -> float:
    """Returns the supervisor's estimate of the seconds between faults; 0 if none."""
    seconds = float(os.environ.get(MTBF_ENV, 0))
    return seconds if math.isfinite(seconds) else 0.0


def estimate_cost(state: State) -> float:
    """Returns the seconds that a process's part of a snapshot is assumed to take."""
    size = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(state))
    return ASSUMED_LATENCY_S + size / jax.process_count() / ASSUMED_BYTES_PER_S


def young_interval(cost: float, mtbf: float) -> float:
    """Returns the seconds between saves that lose least time, within `MAX_OVERHEAD`."""
    # An interval T loses the fraction cost / T to saving, and T / (2 mtbf) to repeated
    # work. Young's interval minimizes their sum; the lower bound is ours.
    return max(math.sqrt(2 * cost * mtbf), cost / MAX_OVERHEAD)


@dataclass
class SnapshotSchedule:
    """Decides after which steps to take a snapshot, identically on all processes.

    The processes' clocks differ, so the processes compare their elapsed times after an
    agreed number of steps.
    """

    mtbf: float
    cost: float
    """The seconds for which the last snapshot blocked training."""
    clock: Callable[[], float] = time.monotonic
    interval: float = 0.0
    """If positive, the seconds that replace Young's interval."""

    def __post_init__(self) -> None:
        """Starts the first interval; all processes call this together."""
        _max_over_processes(0.0, 0.0, 0.0, 0.0)  # compiles now, not between two steps
        self._saved_at = self._checked_at = self.clock()
        self._steps = 0
        self._check_after = 1

    def record_save(self) -> None:
        """Starts a new interval, after a checkpoint or a snapshot."""
        self._saved_at = self.clock()

    def count_step(self) -> bool:
        """Counts a step; returns whether all processes must now call `agree`."""
        self._steps += 1
        return self._steps >= self._check_after

    def agree(self, is_writing: bool, background_cost: float = 0.0) -> bool:
        """Returns whether to take a snapshot now, the same on all processes.

        All processes must call it together, when `count_step` returns True. It also
        sets the number of steps until the next call. No snapshot is taken while any
        process `is_writing` an earlier one. `background_cost`, in seconds, is added to
        `cost` when the interval is computed.
        """
        now = self.clock()
        age, step_time, cost, is_busy = _max_over_processes(
            now - self._saved_at,
            (now - self._checked_at) / self._steps,
            self.cost + background_cost,
            float(is_writing),
        )
        interval = self.interval or young_interval(cost, self.mtbf)
        remaining = interval - age if age < interval else interval
        steps = math.ceil(remaining / max(step_time, MIN_STEP_S))
        steps = min(steps, MAX_EXTRAPOLATION * self._steps)
        self._steps = 0
        self._check_after = steps
        self._checked_at = now
        return age >= interval and not is_busy


def _max_over_processes(*values: float) -> list[float]:
    if jax.process_count() == 1:
        return list(values)
    rows = multihost_utils.process_allgather(np.array(values, np.float32))
    return np.max(rows, axis=0).tolist()
