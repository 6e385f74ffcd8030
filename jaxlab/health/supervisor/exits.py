"""Ranks that leave before the others: how long to wait for the rest.

Without a supervisor, when one rank fails or finishes, the remaining ranks continue
until they need that rank or JAX's timeout expires. They may be writing the final model.
The supervisor therefore gives them as much time, unless they are only waiting for the
rank that has exited.
"""

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

import numpy as np

from jaxlab.health import protocol
from jaxlab.health.protocol import RankStates, WorkerState
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.diagnostics import stack_report
from jaxlab.health.supervisor.diagnostics.process_stats import ProcessStats
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.types import Phase, format_list

EXIT_SETTLE_S = 0.5
"""Seconds after a rank fails in which another may turn out to have died first."""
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


MAX_IDLE_CPU = 0.1
"""Maximum CPU use, in cores, of a rank that only waits."""


class StackLocation(NamedTuple):
    """A rank's stack location, when it got there, and its statistics at that time."""

    text: str
    """The location; "" if unknown."""
    in_jax: bool
    """Whether it is inside JAX, where it may be waiting for other ranks."""
    since: float
    stats: ProcessStats


def update_locations(
    before: Mapping[int, StackLocation],
    reports: Mapping[int, RankDiagnostics],
    now: float,
) -> dict[int, StackLocation]:
    """Returns each rank's stack location; unchanged ones keep their start time."""
    locations = {}
    for rank, report in reports.items():
        text = stack_report.format_rank_location(report)
        in_jax = stack_report.is_waiting_in_jax(report)
        previous = before.get(rank)
        if previous is not None and (previous.text, previous.in_jax) == (text, in_jax):
            locations[rank] = previous
        else:
            locations[rank] = StackLocation(text, in_jax, now, report.stats)
    return locations


class FirstExit(NamedTuple):
    """The failures that were reported first."""

    time: float
    ranks: tuple[int, ...]


def mask_first_exits(
    first: FirstExit | None, alive: np.ndarray, states: RankStates, now: float
) -> tuple[FirstExit | None, np.ndarray]:
    """Returns the new `first`, and bool[n] that is false for the ranks that died first.

    If the exit codes do not identify them, all ranks count as alive for
    `EXIT_SETTLE_S`; after that, the exits that were reported first are used.
    """
    codes = protocol.select_failures(states)
    if not codes or alive.all():
        return first, alive
    first = first or FirstExit(now, tuple(codes))
    dead = protocol.find_first_killed(codes)
    if not dead and now - first.time >= EXIT_SETTLE_S:
        dead = first.ranks
    return first, ~np.isin(np.arange(len(alive)), dead)


class Departures(NamedTuple):
    """The ranks of a generation that have left, and the others' last work."""

    left_at: Mapping[int, float] = {}
    """When each rank that has failed or finished did so."""
    has_noticed: bool = False
    locations: Mapping[int, StackLocation] = {}
    checked_at: float = -math.inf
    is_working: bool = True
    """The result of that check."""
    worked_at: float = -math.inf


def update_departures(departures: Departures, context: Context) -> Departures:
    """Records the ranks that have left, and logs once if others continue for long."""
    now = context.now
    states = context.ranks.states
    left = sorted(rank for rank, state in states.items() if protocol.has_left(state))
    left_at = {rank: departures.left_at.get(rank, now) for rank in left}
    others = sorted(states.keys() - {*left})
    waited = now - min(left_at.values(), default=now)
    if departures.has_noticed or not others or waited < NOTICE_S:
        return departures._replace(left_at=left_at)
    text = f"rank {format_list(left)} left {waited:.0f} s ago"
    context.record("waiting", f"{text}; waiting for rank {format_list(others)}")
    return departures._replace(left_at=left_at, has_noticed=True)


def find_expired(departures: Departures, context: Context) -> tuple[int, ...]:
    """Returns the ranks without which JAX would not have let the job continue."""
    return tuple(
        rank
        for rank, left_at in departures.left_at.items()
        if 0 < context.ranks.states[rank]["timeout"] < context.now - left_at
    )


def wait_for_last_work(
    departures: Departures, limit: float, context: Context
) -> tuple[Departures, bool]:
    """Returns whether to keep waiting for the processes of a failed generation.

    Ranks that are still running may work on for as long as JAX would let them continue
    without the ranks that have left. If JAX does not connect the ranks, they get
    `limit` seconds instead. After that work has ended, the programs that are already
    exiting get the grace period for their threads and exit handlers.
    """
    now = context.now
    states = context.ranks.states
    since = min(departures.left_at.values(), default=now)
    can_shut_down = all(state["finished"] for state in states.values())
    active = [
        rank
        for rank, state in states.items()
        if not state["exited"] and (can_shut_down or not state["finished"])
    ]
    peers = [rank for rank in active if rank not in departures.left_at]
    is_in_time = now - since < limit
    if any(states[rank]["timeout"] for rank in departures.left_at):
        is_in_time = not find_expired(departures, context)
    unstuck = [rank for rank in peers if not _is_stuck_in_step(states[rank], now)]
    if unstuck and is_in_time:
        departures = _check_peers(departures, unstuck, now - since, context)
        if departures.is_working:
            return departures._replace(worked_at=now), True
    is_exiting = len(active) > len(peers)
    until = max(departures.worked_at, since) + context.settings.grace
    return departures, is_exiting and now < until


def _check_peers(
    departures: Departures, peers: Collection[int], waited: float, context: Context
) -> Departures:
    """Checks whether any of the ranks `peers` does more than wait in a collective.

    The answer comes from the ranks' stacks and CPU time. `waited` is the seconds since
    the first rank left; the longer that is, the less often the stacks are read.
    """
    now = context.now
    if now - departures.checked_at < min(max(waited / 4, 1.0), MAX_CHECK_INTERVAL_S):
        return departures
    reports = context.read_stacks()
    locations = update_locations(departures.locations, reports, now)
    blocked = set()
    for rank, location in locations.items():
        stats = reports[rank].stats
        seconds = now - location.since
        used = stats.cpu_time - location.stats.cpu_time
        if used > MAX_IDLE_CPU * seconds:
            locations[rank] = location._replace(since=now, stats=stats)
        elif location.in_jax and seconds >= BLOCKED_S:
            blocked.add(rank)
    is_working = not blocked.issuperset(peers)
    return departures._replace(
        locations=locations, checked_at=now, is_working=is_working
    )


def _is_stuck_in_step(state: WorkerState, now: float) -> bool:
    is_inside = state.get("enter_seq", 0) > state.get("exit_seq", 0)
    is_stuck = is_inside and state.get("phase") != Phase.DONE
    return state["stopped"] or (
        is_stuck and now - state.get("progress", now) >= BLOCKED_S
    )
