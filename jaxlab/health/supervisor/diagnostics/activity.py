"""Compares the stacks of stalled ranks, to find those that the others wait for.

C4 (arXiv 2406.04594) finds the faulty rank as the one that does not reach a collective.
Outside the steps nobody counts collectives, so the stacks show which ranks have.
"""

import collections
import enum
import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from jaxlab.health.protocol import WorkerState
from jaxlab.health.supervisor.diagnostics import stack_report
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.diagnostics.stacks import Frame, Thread
from jaxlab.health.types import JobStatus, Phase

_COMPILER = re.compile(
    r"/jax/_src/.*\b(compiler|compilation_cache|partial_eval|mlir)\.py"
)
_BARRIER = re.compile(
    r"/jaxlab/system/coordination\.py|/orbax/.*/(multihost|signaling_client)\.py"
)
_HOST_COLLECTIVE = re.compile(r"/jax/experimental/multihost_utils\.py")
# A jitted function has no frame, so that of a library which wraps it is the innermost.
_JIT_WRAPPER = re.compile(r"-packages/(equinox|flax)/")
_THREAD_WAIT = re.compile(r"/(threading|selectors)\.py")
# An event loop in selectors.py may be waiting for a bucket, and so is not idle.
_IDLE = re.compile(r"/(threading|concurrent/futures/thread)\.py|/jaxlab/health/")

Stack = tuple[Frame, ...]


class Activity(enum.IntEnum):
    """A rank's occupation, in the order in which ranks wait for each other."""

    HOST = 0
    """The rank works on the host, which includes compilation."""
    UNCLEAR = 1
    """A native call that may wait for a lock or for the devices."""
    WAITING = 2
    """A wait for its devices or its peers, during which it may spin."""


class Awaited(NamedTuple):
    """The ranks that the others wait for; all of them if none stands out."""

    ranks: tuple[int, ...]
    activity: Activity


def read_stack(report: RankDiagnostics) -> Stack:
    """Returns the Python frames of a rank's main thread; () if they are unknown."""
    threads = _list_threads(report)
    return _select_python(threads[0]) if threads else ()


def _list_threads(report: RankDiagnostics) -> tuple[Thread, ...]:
    return next((p.threads for p in report.processes if p.threads), ())


def _select_python(thread: Thread) -> Stack:
    return tuple(frame for frame in thread.stack if frame.line)


def classify_ranks(
    reports: Mapping[int, RankDiagnostics], in_step: Collection[int]
) -> dict[int, Activity]:
    """Returns each rank's activity; the ranks `in_step` have an unfinished step."""
    return {rank: _classify_rank(x, rank in in_step) for rank, x in reports.items()}


def _classify_rank(report: RankDiagnostics, is_in_step: bool) -> Activity:
    stack = read_stack(report)
    if not stack:
        return Activity.UNCLEAR
    if any(_COMPILER.search(frame.file) for frame in stack):
        return Activity.HOST
    if is_in_barrier(report) or stack_report.JAX_SOURCE.search(stack[0].file):
        return Activity.WAITING
    is_blocked = stack_report.is_waiting_in_jax(report)
    if is_blocked and (is_in_step or _JIT_WRAPPER.search(stack[0].file)):
        return Activity.WAITING
    return Activity.UNCLEAR if is_blocked or is_in_step else Activity.HOST


def find_awaited(reports: Mapping[int, RankDiagnostics], status: JobStatus) -> Awaited:
    """Returns the ranks of `reports` that the others probably wait for.

    These are the ranks with the lowest `Activity`. If that activity does not show which
    of them are merely waiting, two rules narrow them down. Ranks outside the ordinary
    steps are preferred, and a majority that shares one stack is taken to be waiting.
    """
    in_step = {r for r in reports if status.enter_seq[r] > status.exit_seq[r]}
    activities = classify_ranks(reports, in_step)
    activity = min(activities.values())
    ranks = [rank for rank in sorted(reports) if activities[rank] == activity]
    if activity == Activity.WAITING:
        return Awaited(tuple(ranks), activity)
    if activity == Activity.HOST and len(ranks) < len(reports):
        return Awaited(tuple(ranks), activity)
    # The barrier is not JAX's. Those that wait have left the phase, or share a stack.
    ranks = [rank for rank in ranks if status.phase[rank] != Phase.STEP] or ranks
    stacks = {rank: read_stack(reports[rank]) for rank in ranks}
    [(common, count)] = collections.Counter(stacks.values()).most_common(1)
    if len(ranks) / 2 < count < len(ranks):
        ranks = [rank for rank in ranks if stacks[rank] != common]
    return Awaited(tuple(ranks), activity)


def is_blocked(report: RankDiagnostics | None, state: WorkerState) -> bool:
    """Returns whether a rank waits in JAX or a barrier, or has ended and is idle."""
    if report is None or not read_stack(report):  # its counters are all that is known
        is_inside = state.get("enter_seq", 0) > state.get("exit_seq", 0)
        return is_inside and state.get("phase") == Phase.STEP
    if is_in_barrier(report) or stack_report.is_waiting_in_jax(report):
        return True
    stacks = filter(None, map(_select_python, _list_threads(report)))
    return bool(state["code"]) and all(_IDLE.search(x[0].file) for x in stacks)


def is_in_orbax(report: RankDiagnostics) -> bool:
    """Returns whether a rank's main thread saves with orbax, or waits for its save."""
    return any("/orbax/checkpoint/" in frame.file for frame in read_stack(report))


def is_in_barrier(report: RankDiagnostics | None) -> bool:
    """Returns whether a rank, or a thread that it waits for, needs all its peers."""
    if report is None or not (stack := read_stack(report)):
        return False
    innermost = [stack[0]]
    if _THREAD_WAIT.search(stack[0].file):  # as for an asynchronous save
        stacks = map(_select_python, _list_threads(report))
        innermost = [frames[0] for frames in stacks if frames]
    is_in_collective = any(_HOST_COLLECTIVE.search(frame.file) for frame in stack)
    return is_in_collective or any(_BARRIER.search(frame.file) for frame in innermost)
