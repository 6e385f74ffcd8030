"""Measures the time for which a job has made no progress, and the phase that it is in.

Progress is a change of phase, a step of the slowest rank, a computation launched in a
pause, a moving save, or transferred data. Output, CPU use and a wait for the devices
outside the steps count too, but only for `MAX_BUSY_S`, since a hang may have them. A
rank that waits may spin, so its CPU use does not count.
"""

import math
from collections.abc import Collection, Hashable
from typing import NamedTuple

import numpy as np

from jaxlab.health.protocol import BUSY_CORES, has_left, has_moving_save
from jaxlab.health.supervisor import deadline
from jaxlab.health.supervisor.context import Context, Reports
from jaxlab.health.supervisor.deadline import Longest
from jaxlab.health.supervisor.diagnostics.activity import Activity, find_awaited
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.observation import Ranks
from jaxlab.health.types import JobStatus, Phase

MAX_BUSY_S = 3600.0
"""The seconds for which output and CPU use count, after the last other progress."""
MIN_CPU_CORES = 0.05
"""CPU use that counts as work; the monitor's and JAX's own threads take about 0.01."""
MIN_BYTES_PER_S = 16_000
"""Traffic that counts as work; heartbeats and logs stay below it."""
TRANSFER_WINDOW_S = 15.0
"""Minimum seconds over which traffic is averaged, since background threads have bursts:
wandb's system monitor reads /proc once in that time."""
_PAUSE_NAMES = {Phase.CHECKPOINT: "checkpoint", Phase.EVALUATION: "evaluation"}


class Position(NamedTuple):
    """The point that a job has reached."""

    phase: str
    mark: Hashable = None
    """Changes with each step or phase; a stall lasts while it does not."""


class Sample(NamedTuple):
    """The counters of all ranks at one time."""

    time: float
    reports: Reports
    launches: int
    steps: int


class Stall(NamedTuple):
    """The time since a job has reached its position."""

    position: Position
    since: float
    seen_at: float
    """The last time at which the job was seen there."""
    advanced_at: float = -math.inf
    """The time of the last launch, transfer or report of a save."""
    active_at: float = -math.inf
    """The same, but output and CPU use count too."""
    longest_idle: float = 0.0
    awaited: tuple[int, ...] = ()
    """The ranks for which the others were last seen to wait."""
    sample: Sample | None = None
    window_start: Sample | None = None
    """The sample since which transfers are added up."""

    @property
    def age(self) -> float:
        """The seconds since the last step or change of phase."""
        return self.seen_at - self.since

    @property
    def idle(self) -> float:
        """The seconds without any progress."""
        busy_until = max(self.advanced_at, self.since) + MAX_BUSY_S
        return self.seen_at - min(max(self.active_at, self.since), busy_until)


def find_position(
    ranks: Ranks, status: JobStatus, has_monitor: bool, has_baseline: bool
) -> Position:
    """Returns the job's phase, which is that of the ranks that the others wait for.

    Args:
        ranks: the generation's reports.
        status: the same as arrays.
        has_monitor: whether the program has opened a monitor, in any generation.
        has_baseline: whether the step time is known.
    """
    has_stepped = status.exit_seq.any()
    running = [
        rank
        for rank, state in ranks.states.items()
        if status.phase[rank] != Phase.DONE and ("phase" in state or not has_stepped)
    ]
    slowest = min(status.exit_seq[running].tolist(), default=0)
    if status.stopped.any():  # no phase takes longer for being stopped
        return Position(deadline.STEP, (slowest, "stopped"))
    is_waiting = any(_is_waiting(status, rank) for rank in running)
    if (status.phase == Phase.DONE).any() and not is_waiting:
        return Position(deadline.AFTER_LOOP, (slowest, ranks.output_length))
    if not has_monitor:
        return Position(deadline.UNMONITORED, ranks.output_length)

    paused = [rank for rank in running if _name_pause(ranks, rank)]
    if paused:  # a pause may run steps of its own, as when one rank evaluates
        name = _name_pause(ranks, min(paused))
        return Position(name, (name, int(status.exit_seq[paused].max())))
    starting = [rank for rank in running if status.phase[rank] == Phase.STARTING]
    if starting or not running:
        has_entered = bool(starting) and status.enter_seq[starting].all()
        name = deadline.COMPILATION if has_entered else deadline.STARTUP
        return Position(name, (name, slowest))
    if not has_baseline:
        return Position(deadline.FIRST_STEPS, slowest)
    return Position(deadline.STEP if is_waiting else deadline.BETWEEN_STEPS, slowest)


def _is_waiting(status: JobStatus, rank: int) -> bool:
    """Returns whether a rank is inside an ordinary step, where it may spin."""
    is_inside = status.enter_seq[rank] > status.exit_seq[rank]
    return bool(is_inside and status.phase[rank] == Phase.STEP)


def _name_pause(ranks: Ranks, rank: int) -> str:
    """Returns the name of a rank's declared pause; "" outside one."""
    state = ranks.states[rank]
    declared = state["pauses"]["name"] if "pauses" in state else ""
    return declared or _PAUSE_NAMES.get(Phase(state.get("phase", Phase.STEP)), "")


def follow_job(
    stall: Stall, longest: Longest, position: Position, context: Context
) -> tuple[Stall, Longest]:
    """Continues a stall, or else learns its length and begins the next."""
    now = context.now
    phase = stall.position.phase
    has_opened_monitor = phase == deadline.UNMONITORED and context.ranks.has_monitor()
    if has_opened_monitor:  # all of the time so far was start-up
        phase = deadline.STARTUP
        stall = stall._replace(since=context.ranks.launched_at)
    is_starting = phase == position.phase == deadline.STARTUP
    if position.mark == stall.position.mark or is_starting:
        return stall._replace(position=position, seen_at=now), longest

    lengths = [(phase, now - stall.since)]
    if phase in deadline.LOOP_PHASES:  # an evaluation that prints excuses no later hang
        lengths = [(phase, stall.longest_idle if stall.sample else stall.age)]
    if position.phase in deadline.LOOP_PHASES:  # these may have fallen between reports
        known = *deadline.FIRST_PHASES, *deadline.LOOP_PHASES
        lengths += [(name, 0.0) for name in known]
    states = context.ranks.states.values()
    for pauses in (state["pauses"] for state in states if "pauses" in state):
        lengths += [(name, max(x)) for name, x in pauses["lengths"].items()]
    longest = dict(longest)
    if not any(map(has_left, states)):  # else an exit has ended the phase early
        for name, seconds in lengths:
            longest[name] = max(seconds, longest.get(name, 0.0))
    return Stall(position, now, now), longest


def sample_ranks(
    stall: Stall,
    status: JobStatus,
    suspects: Collection[int],
    is_overdue: bool,
    context: Context,
) -> Stall:
    """Reads the ranks' counters, and records the progress that they show.

    If there are `suspects`, only their work counts. Stacks are slow to read, so they
    show the ranks that wait only once the phase `is_overdue`.
    """
    now = context.now
    states = context.ranks.states
    ranks = set(suspects or states)
    launches = sum(x["pauses"]["launches"] for x in states.values() if "pauses" in x)
    reports = context.read_stacks() if is_overdue else context.read_stats()
    sample = Sample(now, reports, launches, int(status.exit_seq.sum()))
    last = stall.sample or sample
    start = stall.window_start or sample

    def pair_with(
        earlier: Sample,
    ) -> list[tuple[int, RankDiagnostics, RankDiagnostics]]:
        known = ranks & earlier.reports.keys() & sample.reports.keys()
        return [(rank, earlier.reports[rank], sample.reports[rank]) for rank in known]

    window = now - start.time
    has_data = any(_has_transferred(a, b, window) for _, a, b in pair_with(start))
    is_saving = any(has_moving_save(state) for state in states.values())
    has_advanced = has_data or is_saving or sample.launches != last.launches
    is_active = has_advanced or (sample.steps != last.steps and not suspects)
    workers = {rank for rank in reports if not _is_waiting(status, rank)}
    if is_overdue and reports:
        awaited, activity = find_awaited(reports, status)
        if len(awaited) < len(reports):
            stall = stall._replace(awaited=awaited)
        if activity == Activity.WAITING:
            is_active |= _may_compute_on_devices(status, context)
            awaited = ()
        workers &= set(awaited)
    for rank, before, after in pair_with(last):
        is_active |= _has_printed(before, after)
        is_active |= rank in workers and _has_computed(before, after, now - last.time)
    stall = stall._replace(
        advanced_at=now if has_advanced else stall.advanced_at,
        active_at=now if is_active else stall.active_at,
        sample=sample,
        window_start=sample if has_data or window >= TRANSFER_WINDOW_S else start,
    )
    return stall._replace(longest_idle=max(stall.longest_idle, stall.idle))


def _may_compute_on_devices(status: JobStatus, context: Context) -> bool:
    """Returns whether a wait of all ranks may be for a long evaluation.

    That has no sign on the host. Steps do not grow, and a dead link ends any work.
    """
    is_in_step = (status.enter_seq > status.exit_seq).all()
    return not (is_in_step or np.isinf(context.probe_links()).any())


def _has_transferred(
    before: RankDiagnostics, after: RankDiagnostics, seconds: float
) -> bool:
    change = abs(after.transfers.total - before.transfers.total)
    return change > MIN_BYTES_PER_S * max(seconds, TRANSFER_WINDOW_S)


def _has_computed(
    before: RankDiagnostics, after: RankDiagnostics, seconds: float
) -> bool:
    """Returns whether a rank has used a CPU between two samples, or was denied one."""
    ran = after.stats.cpu_time - before.stats.cpu_time
    waited = after.stats.runqueue_wait - before.stats.runqueue_wait
    return ran > MIN_CPU_CORES * seconds or ran + waited > BUSY_CORES * seconds


def _has_printed(before: RankDiagnostics, after: RankDiagnostics) -> bool:
    """Returns whether a rank's main thread has added to its log between two samples."""
    has_written = after.transfers.main_written != before.transfers.main_written
    return has_written and after.stats.log_bytes != before.stats.log_bytes
