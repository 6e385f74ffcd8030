"""The stages that end a generation: stopping, saving, waiting and backing off.

A signal to the supervisor terminates the job, and is passed on to the workers. If only
a host (drained or preempted) or a single worker is asked to stop, all workers receive
SIGTERM, and the job restarts afterwards. They get a grace period to checkpoint, and are
then killed. The ranks that survive a crash get the same period for their exception
handlers. A declared checkpoint extends it by up to `CHECKPOINT_GRACE_S`.
"""

import math
from collections.abc import Mapping

from jaxlab.health import retries, steer
from jaxlab.health.protocol import CHECKPOINT_GRACE_S, WorkerState
from jaxlab.health.steer import Action, Job
from jaxlab.health.supervisor import accounting
from jaxlab.health.supervisor.actions import DrainOutput, Kill, Launch, Signal
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.phases import activity
from jaxlab.health.supervisor.reporting.event_log import Downtime
from jaxlab.health.supervisor.state import (
    EXIT_STOPPED,
    BackingOff,
    Ending,
    Finished,
    Restart,
    Saving,
    State,
    Stopping,
    WaitingForHosts,
    start_generation,
)
from jaxlab.health.types import Kind, Phase, format_list

STEPS_TO_STOP = 3
"""Steps until the ranks have agreed on a step to save, and have reached it."""
QUIET_WAIT_S = 3.0
"""Seconds for which a restart waits for a save before it logs that."""
MAX_CHECK_INTERVAL_S = 2.0
"""Maximum seconds between two readings of the stacks of ranks that may be saving."""
LAST_OUTPUT_S = 1.0
"""Seconds for which the rest of a generation's output is displayed."""
FINAL_OUTPUT_S = 60.0
"""The same, at the job's end."""
STOPPED = Ending("stopped", "the job was stopped before it completed", EXIT_STOPPED)


def begin_stop(
    state: State, reason: str, context: Context, action: Action | None = None
) -> State:
    """Asks the workers to save and exit, on a request or for the restart `action`."""
    signal = context.observation.signal
    seconds = context.settings.grace
    if action is not None:
        seconds += STEPS_TO_STOP * state.detectors.step_time()
    text = f"{reason}: the processes have {round(seconds, 1):g} s to save; "
    text += "a second signal kills them" if signal else "then restarting"
    context.record("stop", text)
    context.add(Signal(signal or "SIGTERM"))
    stop = Stopping(reason, bool(signal), context.now, context.now + seconds, action)
    return state._replace(stage=stop)


def wait_for_exits(state: State, stop: Stopping, context: Context) -> State:
    """Kills the workers once they have exited, or have had their time to save."""
    now = context.now
    if context.observation.signal and not stop.is_final:
        return begin_stop(state, context.observation.signal, context)
    if not context.ranks.all_exited():
        step = context.ranks.slowest_step()
        has_trained_on = stop.is_extended and step != stop.extended_at_step
        is_saving = context.ranks.is_saving(now) and not has_trained_on
        if now < stop.deadline and (is_saving or not stop.is_extended):
            return state
        if is_saving and not stop.is_extended:
            text = "the job is still saving, and gets up to "
            text += f"{CHECKPOINT_GRACE_S:g} s more"
            if stop.is_final:
                text += "; a second signal kills it"
            context.record("waiting", text)
            deadline = stop.deadline + CHECKPOINT_GRACE_S
            stop = stop._replace(
                deadline=deadline, is_extended=True, extended_at_step=step
            )
            return state._replace(stage=stop)
    context.add(DrainOutput(LAST_OUTPUT_S), Kill())
    if stop.is_final:
        return finish(state, STOPPED, context)
    deadline = max(now, stop.since + context.settings.grace)
    deadline += compute_host_timeout(state, context)
    return state._replace(stage=WaitingForHosts(stop, deadline))


def compute_host_timeout(state: State, context: Context) -> float:
    """Returns the seconds for which a job with too few slots waits for its hosts."""
    elapsed = context.now - state.account.goodput.started_at
    return max(context.settings.gather, retries.compute_outage_limit(elapsed))


def has_too_few_slots(job: Job, context: Context) -> bool:
    """Returns whether the reachable slots are too few to run the job."""
    config = context.settings.steer
    return len(steer.next_members(job, (), config)) < max(config.least, 1)


def wait_for_hosts(state: State, stage: WaitingForHosts, context: Context) -> State:
    """Restarts a job that has stopped, once there are enough slots."""
    if context.observation.signal:
        return finish(state, STOPPED, context)
    now = context.now
    stop = stage.stop
    job = state.job
    account, _ = accounting.pop_window(state.account, job.generation, context)
    state = state._replace(account=account)
    if stop.action and job.has_checkpoints:
        saves = [x.get("saved", -math.inf) for x in context.ranks.states.values()]
        state = state._replace(has_failed_to_save=all(at < stop.since for at in saves))

    action = stop.action
    if action is None or job.absent & {slot.host for slot in action.members}:
        if not has_too_few_slots(job, context):
            members = steer.next_members(job, (), context.settings.steer)
            action = Action("restart", stop.reason, members)
        elif now < stage.deadline:
            return state
        else:
            return finish(
                state, give_up(f"too few processes left: {stop.reason}"), context
            )

    attempt = accounting.describe_attempt(
        context.ranks, account.has_monitor, stop.since
    )
    is_growth = stop.action is not None and job.suspicion is None
    if stop.action is None:
        config = context.settings.steer
        job, action = steer.limit_restart(job, action, attempt, now, config)
        if action.kind == "give_up":
            return finish(state, give_up(action.reason), context)
        context.record("restart", action.reason)
    else:
        job = job._replace(retries=retries.record_progress(job.retries, attempt))
    if is_growth:
        context.record("grow", action.reason)
    restart = Restart(action, stop.since, is_counted=not is_growth)
    return _begin_backoff(state._replace(job=job), restart, context)


def give_up(reason: str, code: int = 1) -> Ending:
    """Returns the ending of a job that has failed."""
    return Ending("give_up", reason, code)


def end_generation(state: State, then: Restart | Ending, context: Context) -> State:
    """Restarts or ends the job without a signal, once its saves are over."""
    now = context.now
    if any(context.ranks.exit_codes()) or context.observation.unreported:
        since = min(state.departures.left_at.values(), default=now)
        grace_until = since + context.settings.grace
    else:
        grace_until = -math.inf  # in a hang, no exception handler runs
    stage = Saving(then, now, now + CHECKPOINT_GRACE_S, grace_until, worked_at=now)
    return state._replace(stage=stage)


def wait_for_saves(state: State, stage: Saving, context: Context) -> State:
    """Kills the workers once they have had their time, or only wait for a lost rank."""
    now = context.now
    waited = now - stage.since
    savers = _list_savers(state, stage, context)
    is_saving = bool(savers)
    if savers and now - stage.checked_at >= min(waited / 4, MAX_CHECK_INTERVAL_S):
        stage, is_saving = _check_savers(stage, savers, context)
    if is_saving:
        if waited >= QUIET_WAIT_S and not stage.is_logged:
            context.record("waiting", f"rank {format_list([*savers])} may be saving")
            stage = stage._replace(is_logged=True)
        return state._replace(stage=stage)
    if isinstance(stage.then, Ending):
        return finish(state, stage.then, context)
    context.add(Kill())
    return _begin_backoff(state, stage.then, context)


def _list_savers(
    state: State, stage: Saving, context: Context
) -> dict[int, WorkerState]:
    """Returns the ranks that may have something to save, and still have time to."""
    fault = state.job.suspicion.diagnosis if state.job.suspicion else None
    savers = {}
    for rank, x in context.ranks.select_running(context.now).items():
        is_hung = fault and fault.kind != Kind.CRASH and rank in fault.ranks
        has_no_step = x.get("phase") == Phase.STARTING and not x.get("exit_seq")
        is_declared = x.get("phase") == Phase.CHECKPOINT
        has_time = context.now < (stage.deadline if is_declared else stage.grace_until)
        if has_time and not (is_hung or has_no_step):
            savers[rank] = x
    return savers


def _check_savers(
    stage: Saving, savers: Mapping[int, WorkerState], context: Context
) -> tuple[Saving, bool]:
    """Returns whether any of the ranks does more than wait, by their stacks.

    A copy from a device looks like a collective. So ranks that have been seen working
    may wait for as long again, and a declared checkpoint for the grace period.
    """
    now = context.now
    reports = context.read_stacks()
    stage = stage._replace(checked_at=now)
    if not all(activity.is_blocked(reports.get(r), x) for r, x in savers.items()):
        return stage._replace(worked_at=now), True
    patience = min(stage.worked_at - stage.since, context.settings.grace)
    may_be_copying = any(
        x.get("phase") == Phase.CHECKPOINT
        and not activity.is_in_barrier(reports.get(r))
        for r, x in savers.items()
    )
    if may_be_copying and math.isfinite(stage.grace_until):
        patience = context.settings.grace
    return stage, now - stage.worked_at < patience


def _begin_backoff(state: State, restart: Restart, context: Context) -> State:
    seconds = retries.compute_backoff(state.job.retries) if restart.is_counted else 0.0
    return state._replace(stage=BackingOff(restart, context.now + seconds))


def back_off(state: State, stage: BackingOff, context: Context) -> State:
    """Launches the next generation at the deadline."""
    now = context.now
    if context.observation.signal:
        return finish(state, STOPPED, context)
    if now < stage.deadline:
        return state
    restart = stage.restart
    downtime = Downtime(detection=restart.detection, isolation=now - restart.since)
    state = state._replace(account=state.account._replace(open_restart=downtime))
    job = steer.apply_restart(state.job, restart.action, now, state.account.step)
    if not restart.is_counted:
        job = job._replace(restarts=state.job.restarts)
    context.add(Launch(job, restart.action.reason))
    return start_generation(state, job, now)


def finish(state: State, ending: Ending, context: Context) -> State:
    """Records the job's last event, after its last output."""
    account = state.account
    if ending.code:
        account = account._replace(open_restart=None)  # it did not recover
    context.add(DrainOutput(FINAL_OUTPUT_S))
    account, _ = accounting.pop_window(account, state.job.generation, context)
    context.record(ending.event, ending.text)
    return state._replace(account=account, stage=Finished(ending.code))
