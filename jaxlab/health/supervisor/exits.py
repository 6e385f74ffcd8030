"""Ranks that leave before the others: how long to wait for the rest.

Without a supervisor, when one rank fails or finishes, the remaining ranks continue
until they need that rank or JAX's timeout expires. They may be writing the final model.
The supervisor therefore gives them as much time, unless they are only waiting for the
rank that has exited.
"""

import math
from collections.abc import Collection

from jaxlab.health import protocol
from jaxlab.health.protocol import RankStates, WorkerState
from jaxlab.health.supervisor import uninstrumented
from jaxlab.health.supervisor.membership import STACK_DUMP_TIMEOUT_S, Roster
from jaxlab.health.supervisor.uninstrumented import StackLocation
from jaxlab.health.types import Phase, format_list

BLOCKED_S = 3.0
"""Seconds for which a rank must be idle inside JAX to count as waiting for a peer."""
NOTICE_S = 10.0
"""Seconds after which the ranks that have left the others behind are named."""
MAX_CHECK_INTERVAL_S = 10.0
"""Maximum seconds between stack dumps of the ranks that are still working."""


def has_failed_at_end(states: RankStates, ranks: Collection[int]) -> bool:
    """Returns whether the failure of `ranks` came after the training was complete.

    That is so if they had left their loops, or if all other ranks have succeeded.
    """
    if any(states[rank]["code"] in protocol.EXTERNAL_KILL_CODES for rank in ranks):
        return False
    if all(states[rank].get("phase") == Phase.DONE for rank in ranks):
        return True
    return {state["code"] for r, state in states.items() if r not in ranks} == {0}


class DepartureTracker:
    """Tracks the ranks of a generation that have left, and the others' last work."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._has_noticed = False
        self.left_at: dict[int, float] = {}
        """When each rank that has failed or finished did so."""
        self._locations: dict[int, StackLocation] = {}
        self._checked_at = self._worked_at = -math.inf
        self._is_working = True

    def update(self, now: float) -> None:
        """Records the ranks that have left since the last call."""
        states = self._roster.rank_states
        left = [rank for rank, state in states.items() if protocol.has_left(state)]
        self.left_at = {rank: self.left_at.get(rank, now) for rank in left}

    def pop_notice(self, now: float) -> str:
        """Returns, once, a sentence about ranks that go on long after others left."""
        left = sorted(self.left_at)
        others = sorted(self._roster.rank_states.keys() - {*left})
        waited = now - min(self.left_at.values(), default=now)
        if self._has_noticed or not others or waited < NOTICE_S:
            return ""
        self._has_noticed = True
        return (
            f"rank {format_list(left)} left {waited:.0f} s ago; waiting for rank "
            f"{format_list(others)}"
        )

    def find_expired(self, now: float) -> tuple[int, ...]:
        """Returns the ranks without which JAX would not have let the job go on."""
        states = self._roster.rank_states
        return tuple(
            rank
            for rank, left_at in sorted(self.left_at.items())
            if 0 < states[rank]["timeout"] < now - left_at
        )

    def is_winding_down(self, now: float, limit: float, grace: float) -> bool:
        """Returns whether to keep waiting for the processes of a failed generation.

        Ranks that are still running may work on for as long as JAX would let them
        continue without the ranks that have left. If JAX does not connect the ranks,
        they get `limit` seconds instead. After that work has ended, the programs that
        are already exiting get `grace` seconds for their threads and exit handlers.
        """
        states = self._roster.rank_states
        since = min(self.left_at.values(), default=now)
        can_shut_down = all(state["finished"] for state in states.values())
        active = [
            rank
            for rank, state in states.items()
            if not state["exited"] and (can_shut_down or not state["finished"])
        ]
        peers = [rank for rank in active if rank not in self.left_at]
        is_joined = any(states[rank]["timeout"] for rank in self.left_at)
        in_time = not self.find_expired(now) if is_joined else now - since < limit
        if peers and in_time and self._check_peers(peers, now - since, now):
            self._worked_at = now
            return True
        is_exiting = len(active) > len(peers)
        return is_exiting and now < max(self._worked_at, since) + grace

    def _check_peers(self, peers: Collection[int], waited: float, now: float) -> bool:
        """Returns whether any of the ranks `peers` does more than wait in a collective.

        The answer comes from the ranks' stacks and CPU time, and is cached. `waited` is
        the seconds since the first rank left; the longer that is, the less often the
        stacks are read.
        """
        states = self._roster.rank_states
        peers = [rank for rank in peers if not _is_stuck_in_step(states[rank], now)]
        if not peers:
            return False
        if now - self._checked_at < min(max(waited / 4, 1.0), MAX_CHECK_INTERVAL_S):
            return self._is_working
        self._checked_at = now
        reports = self._roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S, native=False)
        locations = uninstrumented.update_locations(self._locations, reports, now)
        self._locations = {}
        blocked = set()
        for rank, location in locations.items():
            stats = reports[rank].stats
            seconds = now - location.since
            used = stats.cpu_time - location.stats.cpu_time
            if used > uninstrumented.MAX_IDLE_CPU * seconds:
                location = location._replace(since=now, stats=stats)
            elif location.in_jax and seconds >= BLOCKED_S:
                blocked.add(rank)
            self._locations[rank] = location
        self._is_working = not blocked.issuperset(peers)
        return self._is_working


def _is_stuck_in_step(state: WorkerState, now: float) -> bool:
    is_inside = state.get("enter_seq", 0) > state.get("exit_seq", 0)
    is_stuck = is_inside and state.get("phase") != Phase.DONE
    return state["stopped"] or (
        is_stuck and now - state.get("progress", now) >= BLOCKED_S
    )
