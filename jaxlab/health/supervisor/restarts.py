"""The stages that end a generation: stopping, saving, waiting and backing off.

A signal to the supervisor terminates the job, and is passed on to the workers. If only
a host (drained or preempted) or a single worker is asked to stop, all workers receive
SIGTERM, and the job restarts afterwards. They get a grace period to checkpoint, and are
then killed. The ranks that survive a crash get the same period for their exception
handlers. A declared checkpoint extends it by up to `CHECKPOINT_GRACE_S`, and a save of
jaxlab's writer for as long as it is moving; see `system.save_reports`.
"""

import math
from collections.abc import Mapping

from jaxlab.health import retries, steer
from jaxlab.health.protocol import CHECKPOINT_GRACE_S, WorkerState, is_saving
from jaxlab.health.steer import Action, Job
from jaxlab.health.supervisor import accounting
from jaxlab.health.supervisor.actions import DrainOutput, Kill, Launch, Signal
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.diagnostics import activity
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
MAX_EXIT_S = 600.0
"""Seconds for which a restart waits for a killed rank, if no spare can replace it."""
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
        if now < stop.deadline and not stop.is_extended:
            return state
        if (extended := _extend_for_saves(stop, context)) is not None:
            return state._replace(stage=extended)
    context.add(DrainOutput(LAST_OUTPUT_S), Kill())
    if stop.is_final:
        return finish(state, STOPPED, context)
    deadline = max(now, stop.since + context.settings.grace)
    deadline += compute_host_timeout(state, context)
    return state._replace(stage=WaitingForHosts(stop, deadline))


def _extend_for_saves(stop: Stopping, context: Context) -> Stopping | None:
    """Returns a stop that is past its grace period, or None unless a rank saves."""
    now = context.now
    ranks = context.ranks
    is_first = not stop.is_extended
    if is_first:
        stop = stop._replace(
            deadline=stop.deadline + CHECKPOINT_GRACE_S,
            is_extended=True,
            extended_at_step=ranks.slowest_step(),
            last_save=_find_last_save(context),
        )
    if not ranks.list_writers(now, stop.last_save):
        has_trained_on = ranks.slowest_step() != stop.extended_at_step
        if has_trained_on or now >= stop.deadline or not ranks.is_whole(now):
            return None
        running = ranks.select_running(now).values()
        is_known = now - stop.in_orbax_at < MAX_CHECK_INTERVAL_S
        if not (is_known or any(map(is_saving, running))):
            if not any(map(activity.is_in_orbax, context.read_stacks().values())):
                return None
            stop = stop._replace(in_orbax_at=now)
    if is_first:
        text = f"the job is still saving, and gets up to {CHECKPOINT_GRACE_S:g} s more"
        context.record("waiting", text + "; a second signal kills it" * stop.is_final)
    return stop


def _find_last_save(context: Context) -> int:
    """Returns the number of the next save, which may be waiting for the pending one.

    A program that trains on could keep saving forever, so no later one is awaited.
    """
    return context.ranks.count_saves() + 1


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
    deadline = now + CHECKPOINT_GRACE_S
    stage = Saving(then, now, deadline, grace_until, now, _find_last_save(context))
    return state._replace(stage=stage)


def wait_for_saves(state: State, stage: Saving, context: Context) -> State:
    """Kills the workers once they have had their time, or only wait for a lost rank."""
    now = context.now
    waited = now - stage.since
    writers = context.ranks.list_writers(now, stage.last_save)
    savers = {} if writers else _list_savers(state, stage, context)
    is_working = bool(savers)
    if savers and now - stage.checked_at >= min(waited / 4, MAX_CHECK_INTERVAL_S):
        stage, is_working = _check_savers(stage, savers, context)
    if writers or is_working:
        if waited >= QUIET_WAIT_S and not stage.is_logged:
            ranks = format_list([*writers, *savers])
            context.record("waiting", f"rank {ranks} may be saving")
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
    """Launches the next generation at the deadline, once its devices are free."""
    now = context.now
    if context.observation.signal:
        return finish(state, STOPPED, context)
    if now < stage.deadline:
        return state
    restart = stage.restart
    busy = context.observation.busy - state.job.absent
    if hosts := sorted(busy & {slot.host for slot in restart.action.members}):
        return _wait_for_devices(state, stage, hosts, context)
    downtime = Downtime(detection=restart.detection, isolation=now - restart.since)
    state = state._replace(account=state.account._replace(open_restart=downtime))
    job = steer.apply_restart(state.job, restart.action, now, state.account.step)
    if not restart.is_counted:
        job = job._replace(restarts=state.job.restarts)
    context.add(Launch(job, restart.action.reason))
    return start_generation(state, job, now)


def _wait_for_devices(
    state: State, stage: BackingOff, hosts: list[str], context: Context
) -> State:
    """Waits for the killed ranks on `hosts` to exit, or lets spares replace them."""
    waited = context.now - stage.deadline
    if waited < QUIET_WAIT_S:
        return state
    action = stage.restart.action
    job = state.job._replace(absent=state.job.absent | context.observation.busy)
    evicted = tuple(job.members.index(slot) for slot in action.evict)
    members = steer.next_members(job, evicted, context.settings.steer)
    is_overdue = waited > MAX_EXIT_S
    enough = max(context.settings.steer.least, 1) if is_overdue else len(action.members)
    text = f"a killed rank on {format_list(hosts)} has not exited"
    if len(members) >= enough:
        context.record("spare", f"{text}, so the job starts without that host")
        restart = stage.restart._replace(action=action._replace(members=members))
        return state._replace(stage=stage._replace(restart=restart))
    if is_overdue:
        return finish(state, give_up(f"{text} in {MAX_EXIT_S:g} s"), context)
    if not stage.is_logged:
        context.record("waiting", f"{text}, and may still hold its devices")
    return state._replace(stage=stage._replace(is_logged=True))


def finish(state: State, ending: Ending, context: Context) -> State:
    """Records the job's last event, after its last output."""
    account = state.account
    if ending.code:
        account = account._replace(open_restart=None)  # it did not recover
    context.add(DrainOutput(FINAL_OUTPUT_S))
    account, _ = accounting.pop_window(account, state.job.generation, context)
    context.record(ending.event, ending.text)
    return state._replace(account=account, stage=Finished(ending.code))
