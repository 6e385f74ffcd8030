"""The supervisor's decisions, as pure functions of explicit state.

`steer.decide` is the restart policy. These functions add what surrounds it: when to
wait, what to report, when to collect stacks, and watch-only mode. `Supervisor` gathers
their inputs and executes their results.
"""

import math
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from jaxlab.health import steer
from jaxlab.health.steer import CONTINUE, Action, Job, SteerConfig
from jaxlab.health.types import Diagnosis, Kind, format_ms

FaultKey = tuple[object, ...]
"""The kind, ranks and links of a diagnosis, which identify a fault."""


class State(NamedTuple):
    """The state of the supervisor's decisions."""

    job: Job
    waiting_since: float = math.inf
    """When the supervisor started to wait for lost hosts; inf if it is not waiting."""
    last_report: str = ""
    """The text of the last reported diagnosis, for the status file."""
    reported: FaultKey = ()
    """The fault that was last reported, which is not reported again."""
    suppressed: frozenset[FaultKey] = frozenset()
    """Faults that would have caused a restart, were it not for watch-only mode."""
    reorder_failed: bool = False
    """Whether no order of the ranks avoids the slow links."""


class Decision(NamedTuple):
    """The response to a diagnosis."""

    state: State
    action: Action = CONTINUE
    investigate: bool = False
    """Whether to collect stacks first, then decide again with the refined diagnosis."""
    report: bool = False
    recovered: bool = False
    """Whether a fault that was reported has cleared."""


def decide(
    state: State,
    diagnosis: Diagnosis,
    policy: Callable[[Job], tuple[Job, Action]],
    *,
    watch_only: bool = False,
    investigated: bool = False,
    now: float = 0.0,
) -> Decision:
    """Decides how to respond to a diagnosis of the current generation.

    `policy` is `steer.decide` for this diagnosis, as a pure function of the job.
    `watch_only` reports faults without restarting. `investigated` means that the
    diagnosis comes from a root-cause analysis.
    """
    kind = diagnosis.kind
    is_quiet = kind in (Kind.HEALTHY, Kind.UNKNOWN) and not state.job.suspicion
    has_no_remedy = kind == Kind.COMM_SLOW and state.reorder_failed
    is_suppressed = diagnosis[:3] in state.suppressed and not investigated
    if is_quiet or has_no_remedy or is_suppressed:
        return Decision(state)
    job, action = policy(state.job)
    kills_workers = action.kind in ("restart", "give_up")
    if kills_workers and not investigated:  # the last chance to read their stacks
        return Decision(state, investigate=True)
    report = kills_workers or steer.should_report(job, now)
    if watch_only and (kills_workers or action.kind == "reorder"):
        job = state.job._replace(suspicion=job.suspicion, asked=job.asked)
        return Decision(suppress(state._replace(job=job), diagnosis), report=report)
    recovered = kind == Kind.HEALTHY and bool(state.suppressed or state.reported)
    if kind == Kind.HEALTHY:
        state = state._replace(reported=(), suppressed=frozenset())
    return Decision(state._replace(job=job), action, report=report, recovered=recovered)


def describe_recovery(before: float, after: float, min_slowdown: float) -> str:
    """Says how a warning ended, given the baseline step seconds before and after it."""
    if after > before * (1 + min_slowdown):
        return (
            f"steps still take {format_ms(after)} instead of {format_ms(before)}; no "
            "rank or link was found at fault, so this is the new baseline"
        )
    return "the job is making progress again"


def suppress(state: State, diagnosis: Diagnosis) -> State:
    """Returns a state that ignores this fault until the job is healthy again."""
    return state._replace(suppressed=state.suppressed | {diagnosis[:3]})


def start_generation(state: State, job: Job) -> State:
    """Returns the state for a new generation, without the faults of the last one."""
    return State(job, state.waiting_since, state.last_report)


def is_complete(codes: Sequence[int | None]) -> bool:
    """Returns whether every rank has exited with code 0."""
    return bool(codes) and all(code == 0 for code in codes)


def all_exited(codes: Sequence[int | None], lost: Collection[int]) -> bool:
    """Returns whether every rank has exited or is on a lost host."""
    return all(code is not None or rank in lost for rank, code in enumerate(codes))


def has_too_few_slots(job: Job, now: float, config: SteerConfig) -> bool:
    """Returns whether the reachable slots are too few to run the job."""
    return len(steer.next_members(job, (), now, config)) < max(config.least, 1)


def wait_for_hosts(
    state: State, ranks_lost: bool, now: float, timeout: float, config: SteerConfig
) -> tuple[State, bool]:
    """Returns the new state, and whether to keep waiting for lost hosts.

    The supervisor waits only if ranks have been lost (`ranks_lost`) and the remaining
    slots are too few to run the job. It waits for at most `timeout` seconds.
    """
    if ranks_lost and has_too_few_slots(state.job, now, config):
        since = min(state.waiting_since, now)
        if now - since < timeout:
            return state._replace(waiting_since=since), True
    return state._replace(waiting_since=math.inf), False


def decide_after_stop(
    job: Job, reason: str, now: float, deadline: float, config: SteerConfig
) -> Action:
    """Restarts a preempted job, waiting until `deadline` for enough slots."""
    if not has_too_few_slots(job, now, config):
        return Action("restart", reason, steer.next_members(job, (), now, config))
    if now < deadline:
        return CONTINUE
    return Action("give_up", f"too few processes left: {reason}")


def should_defer(
    diagnosis: Diagnosis, profile_pending: bool, cooling_down: bool
) -> bool:
    """Returns whether to set aside a diagnosis that rests on step times alone.

    A pending profile will be more informative. During the cooldown after an
    inconclusive profile, a slowdown without a location would only trigger another.
    """
    located = diagnosis.ranks or diagnosis.links
    repeated = cooling_down and diagnosis.kind in steer.SLOW_KINDS and not located
    return profile_pending or repeated
