"""A test of exit codes by which the supervisor no longer decides about retries."""

import math
from collections.abc import Callable

import numpy as np

from jaxlab.health.protocol import (
    STARTUP_S,
    RankStates,
    find_first_killed,
    select_failures,
)
from jaxlab.health.supervisor.exits import EXIT_SETTLE_S, FirstExit, mask_first_exits
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.types import Phase


def find_non_retryable(
    states: RankStates, runtime: float, first_attempt: bool
) -> int | None:
    """Returns a rank whose exit during start-up shows that a restart would fail too.

    Exit code 2 is a usage error, and 126 and 127 mean that the command cannot be run.
    Code 1 is any uncaught exception; on the `first_attempt` (no step and no restart
    yet), it is taken for a bug in the program or its data. `runtime`, the seconds from
    launch to the first exit, stands in for the phase of an uninstrumented program.
    """
    codes = select_failures(states)
    if find_first_killed(codes):
        return None
    for rank, code in sorted(codes.items()):
        phase = states[rank].get("phase")
        early = runtime < STARTUP_S if phase is None else phase == Phase.STARTING
        if early and (code in (2, 126, 127) or (code == 1 and first_attempt)):
            return rank
    return None


class ExitTracker:
    """Determines which ranks exited first, and whether that was in start-up."""

    def __init__(self, roster: Roster, clock: Callable[[], float]) -> None:
        self._roster = roster
        self._clock = clock
        self._first_exit: FirstExit | None = None
        self.launched_at = -math.inf

    def mask_first_exits(self, alive: np.ndarray, now: float) -> np.ndarray:
        """Returns bool[n] that is false only for the ranks that died first."""
        states = self._roster.rank_states
        self._first_exit, alive = mask_first_exits(self._first_exit, alive, states, now)
        return alive

    def find_non_retryable(self, first_attempt: bool) -> int | None:
        """Applies `find_non_retryable` once the exits have settled."""
        exited_at = self._first_exit[0] if self._first_exit else math.inf
        if self._clock() - exited_at < EXIT_SETTLE_S:
            return None
        states = self._roster.rank_states
        runtime = exited_at - self.launched_at
        return find_non_retryable(states, runtime, first_attempt)
