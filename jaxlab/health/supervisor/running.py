"""The stage in which the job runs: checks it for each kind of event in turn."""

import math

import numpy as np

from jaxlab.health import steer
from jaxlab.health.steer import Action
from jaxlab.health.supervisor import (
    detection,
    exits,
    hangs,
    hardware_history,
    readmission,
    responses,
    restarts,
    root_cause,
)
from jaxlab.health.supervisor.context import Context, MissingReply
from jaxlab.health.supervisor.observation import HOST_TIMEOUT_S
from jaxlab.health.supervisor.root_cause import Finding
from jaxlab.health.supervisor.state import Ending, State
from jaxlab.health.types import Diagnosis, JobStatus, Phase, format_list
from jaxlab.system.auto import is_auto

JOIN_S = 60.0
"""Seconds after their launch by which ranks that use JAX should have joined the job."""
LOST_HOST_S = 300.0
"""Seconds for which watch mode waits for a silent host while other ranks run."""
LAST_WORK_S = 7200.0
"""Seconds for which the others may write their results after a crash at the end."""
UNJOINED = (
    "no rank has called jax.distributed.initialize() to join the others, "
    "so each trains alone and takes itself for process 0"
)
DONE = Ending("done", "all processes are done", 0)


def watch_job(state: State, context: Context) -> State:
    """Handles a stop, the job's end, lost hosts, a crash, spare slots or a fault."""
    observation = context.observation
    watch_only = context.settings.watch_only
    if observation.signal:
        return restarts.begin_stop(state, observation.signal, context)
    if observation.stopping and not watch_only:
        reason = f"rank {format_list(observation.stopping)} was asked to stop"
        return restarts.begin_stop(state, reason, context)
    codes = context.ranks.exit_codes()
    if _has_unjoined_ranks(context):
        has_stepped = state.account.first_step_at is not None
        if has_stepped and not watch_only:
            return restarts.end_generation(state, restarts.give_up(UNJOINED), context)
        is_overdue = context.now - context.ranks.launched_at >= JOIN_S
        # Ranks that exit may have found nothing to do, and late ones may yet join.
        is_suspect = has_stepped or is_overdue or 0 in codes
        if is_suspect and not state.has_warned_of_joining:
            context.record("warning", UNJOINED)
            state = state._replace(has_warned_of_joining=True)
    if all(code == 0 for code in codes):
        return restarts.end_generation(state, DONE, context)

    detectors, status = detection.read_status(state.detectors, context)
    departures = exits.update_departures(state.departures, context)
    state = state._replace(detectors=detectors, departures=departures)
    if observation.unreported:
        return _handle_lost_hosts(state, context)
    state = state._replace(lost_since=math.inf)
    if any(codes):
        return _handle_crash(state, status, context)
    if expired := exits.find_expired(departures, context):
        fate = "did not finish within the timeout of jax.distributed.initialize"
        crash = root_cause.analyze_early_exit(expired, fate, state.job, context)
        return responses.recover(state, crash, context)
    if not watch_only:
        state = _readmit_slots(state, context)
        state, growth = _consider_growth(state, status, context)
        if growth is not None:
            return restarts.begin_stop(state, growth.reason, context, growth)
    num_actions = len(context.actions)
    try:
        return _handle_faults(state, status, context)
    except MissingReply:
        raise
    except Exception as error:  # the supervisor's own fault must not end the job
        del context.actions[num_actions:]
        if not state.has_warned_of_error:
            context.record("warning", f"hangs and stragglers may be missed: {error!r}")
        account = state.account._replace(
            samples=dict.fromkeys(state.account.samples, ())
        )
        return state._replace(account=account, has_warned_of_error=True)


def _has_unjoined_ranks(context: Context) -> bool:
    """Returns whether several ranks all use JAX, and it connects none of them."""
    states = context.ranks.states.values()
    are_all_known = len(states) == context.ranks.size > 1
    return are_all_known and all(x.get("is_unjoined") for x in states)


def _handle_lost_hosts(state: State, context: Context) -> State:
    """Restarts without silent hosts, unless the job must wait for them."""
    ranks = context.observation.unreported
    text = f"no report of rank {format_list(ranks)} for {HOST_TIMEOUT_S:g} s"
    lost = Finding(root_cause.make_crash(ranks, text))
    state = state._replace(lost_since=min(state.lost_since, context.now))
    waited = context.now - state.lost_since
    if context.settings.watch_only:
        codes = enumerate(context.ranks.exit_codes())
        is_running = any(code is None and rank not in ranks for rank, code in codes)
        if is_running and waited <= LOST_HOST_S:
            return responses.report(state, lost, context)
        return responses.recover(state, lost, context)
    timeout = restarts.compute_host_timeout(state, context)
    if restarts.has_too_few_slots(state.job, context) and waited < timeout:
        return state
    return responses.respond(state, lost.diagnosis, True, context)


def _handle_crash(state: State, status: JobStatus, context: Context) -> State:
    """Reports a crash at once, and acts when the other ranks' work has ended."""
    crash = state.crash
    if crash is None:
        dead = tuple(np.flatnonzero(~status.alive).tolist())
        if not dead:
            return state  # the exits have not settled yet
        crash = root_cause.analyze_crash(
            root_cause.make_crash(dead), state.job, context
        )
        if (cause := _find_stall_behind(state, crash, context)) is not None:
            return responses.respond(state, cause, True, context)
        state = responses.report(state, crash, context)._replace(crash=crash)
    config = context.settings.steer
    states = context.ranks.states
    ranks = crash.diagnosis.ranks
    is_killed = any((states[rank]["code"] or 0) < 0 for rank in ranks)
    is_last_work = context.settings.watch_only or exits.has_failed_at_end(states, ranks)
    if is_last_work or (config.evict_after and not is_killed):
        limit = LAST_WORK_S if is_last_work else config.evict_after
        departures, waits = exits.wait_for_last_work(state.departures, limit, context)
        if waits:
            return state._replace(departures=departures)
    return responses.recover(state, crash, context)


def _find_stall_behind(
    state: State, crash: Finding, context: Context
) -> Diagnosis | None:
    """Returns the hang that made the other ranks' collectives time out, if any."""
    job = state.job
    if not crash.is_follow_on or context.settings.watch_only:
        return None
    if state.account.has_monitor and context.ranks.completed_step() is None:
        if absentees := root_cause.find_absentees(context):
            return absentees
    if job.suspicion is None or not steer.should_report(job):
        return None
    cause = job.suspicion.diagnosis
    is_stall = cause.kind not in steer.SLOW_KINDS and cause.scope != "all"
    return cause if is_stall and len(cause.ranks) < len(job.members) else None


def _readmit_slots(state: State, context: Context) -> State:
    """Tests evicted slots, and ends the probation of those that have kept up."""
    config = context.settings.steer
    broken = hardware_history.find_broken_slots(state.hardware, context.now, config)
    job, tested_at = readmission.check_evicted_slots(
        state.job, state.tested_at, broken, context
    )
    if not state.detectors.is_on_probation:
        untried = tuple(slot for slot in job.probation if slot not in job.members)
        job = job._replace(probation=untried)
    if state.detectors.has_run(*readmission.TRIAL):
        job = job._replace(suspects=())
    return state._replace(job=job, tested_at=tested_at)


def _consider_growth(
    state: State, status: JobStatus, context: Context
) -> tuple[State, Action | None]:
    """Returns a restart of the healthy job on more slots, once that pays off."""
    now = context.now
    job = state.job
    config = context.settings.steer
    members = steer.next_members(job, (), config)
    added = [slot for slot in members if slot not in job.members]
    broken = hardware_history.find_broken_slots(state.hardware, now, config)
    if len(members) <= len(job.members) or not broken.isdisjoint(added):
        return state._replace(usable_since=math.inf), None
    state = state._replace(usable_since=min(state.usable_since, now))
    # A program that reports no steps stays in STARTING, without a heartbeat.
    is_training = (status.phase == Phase.STEP) | np.isnan(status.heartbeat)
    if state.departures.left_at or not is_training.all():
        return state, None
    cost = responses.estimate_cost(state, True, context)
    if not steer.decide_growth(job, members, now - state.usable_since, cost, config):
        return state, None
    return state, Action("restart", f"{format_list(added)} can join the job", members)


def _handle_faults(state: State, status: JobStatus, context: Context) -> State:
    """Runs the detectors, and responds to their warning and their diagnosis."""
    cost = responses.estimate_cost(state, False, context)
    if not is_auto(context.settings.steer, "evict_after"):
        cost = max(cost, context.settings.steer.evict_after)
    detectors, account, verdict = detection.diagnose(
        state.detectors, state.account, state.job, status, cost, context
    )
    warning = None
    if verdict is None or verdict.diagnosis.kind not in hangs.STALL_KINDS:
        watch, warning = hangs.pop_warning(detectors.watch, status, context)
        detectors = detectors._replace(watch=watch)
    state = state._replace(detectors=detectors, account=account)
    if warning is not None:
        phase, ranks, text, links = warning
        lines = root_cause.describe_stacks(text, state.job, account.step, context)
        context.record(
            "overdue", text, phase=phase, ranks=ranks, links=links, lines=lines
        )
    if verdict is None:
        return state
    if reviewed := readmission.review_eviction(state, verdict.diagnosis, context):
        return reviewed
    return responses.respond(state, verdict.diagnosis, verdict.is_final, context)
