"""The stages that end a generation: stopping, saving, waiting and backing off.

A signal to the supervisor terminates the job, and is passed on to the workers. If only
a host (drained or preempted) or a single worker is asked to stop, all workers receive
SIGTERM, and the job restarts afterwards. They get a grace period to checkpoint, and are
then killed. Neither a stop nor a restart kills a save that is still writing, for up to
`CHECKPOINT_GRACE_S`.
"""

import math

from jaxlab.health import retries, steer
from jaxlab.health.protocol import CHECKPOINT_GRACE_S
from jaxlab.health.steer import Action, Job
from jaxlab.health.supervisor import accounting
from jaxlab.health.supervisor.actions import DrainOutput, Kill, Launch, Signal
from jaxlab.health.supervisor.context import Context, Reports
from jaxlab.health.supervisor.node.saves import MIN_BYTES
from jaxlab.health.supervisor.phases.activity import is_blocked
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

STEPS_TO_STOP = 3
"""Steps until the ranks have agreed on a step to save, and have reached it."""
QUIET_WAIT_S = 3.0
"""Seconds for which a restart waits for a save before it logs that."""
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
        is_saving = context.ranks.is_saving(now, is_stopping=True)
        if now < stop.deadline and (is_saving or not stop.is_extended):
            return state
        if is_saving and not stop.is_extended:
            text = "the job is still saving, and gets up to "
            text += f"{CHECKPOINT_GRACE_S:g} s more"
            if stop.is_final:
                text += "; a second signal kills it"
            context.record("waiting", text)
            deadline = stop.deadline + CHECKPOINT_GRACE_S
            stop = stop._replace(deadline=deadline, is_extended=True)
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
    return len(steer.next_members(job, (), context.now, config)) < max(config.least, 1)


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
            members = steer.next_members(job, (), now, context.settings.steer)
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
    stage = Saving(then, context.now, context.now + CHECKPOINT_GRACE_S)
    return state._replace(stage=stage)


def wait_for_saves(state: State, stage: Saving, context: Context) -> State:
    """Kills the workers once no rank is saving, or no save can finish any more."""
    now = context.now
    waited = now - stage.since
    is_saving = now < stage.deadline and context.ranks.is_saving(now, is_stopping=False)
    has_lost_rank = any(context.ranks.exit_codes()) or context.observation.unreported
    if is_saving and has_lost_rank and now - stage.checked_at >= waited / 4:
        is_saving = not _are_saves_blocked(context)
        stage = stage._replace(checked_at=now)
    if is_saving:
        if waited >= QUIET_WAIT_S and not stage.is_logged:
            text = "a rank may still be saving, and gets up to "
            context.record("waiting", f"{text}{CHECKPOINT_GRACE_S:g} s")
            stage = stage._replace(is_logged=True)
        return state._replace(stage=stage)
    if isinstance(stage.then, Ending):
        return finish(state, stage.then, context)
    context.add(Kill())
    return _begin_backoff(state, stage.then, context)


def _are_saves_blocked(context: Context) -> bool:
    """Returns whether the ranks that have lately written only wait for a lost one.

    One reading could catch a save between two files, so a second has to agree.
    """
    savers = {rank: x for rank, x in context.ranks.states.items() if x.get("saving")}

    def are_blocked(reports: Reports) -> bool:
        return all(
            rank in reports and is_blocked(reports[rank], state)
            for rank, state in savers.items()
        )

    if not are_blocked(first := context.read_stacks()):
        return False
    if not are_blocked(second := context.read_stacks(number=1)):
        return False
    moved = (second[r].transfers.total - first[r].transfers.total for r in savers)
    return max(moved) < MIN_BYTES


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
