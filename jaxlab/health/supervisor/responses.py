"""Responds to a diagnosis: locates the fault, reports it, and restarts the job.

`steer.choose_recovery` is the policy. These functions give it the cost of a restart,
read the stacks before the workers are killed, and hold it back in watch mode.
"""

import math

from jaxlab.health import steer
from jaxlab.health.steer import SLOW_KINDS, Action, Job
from jaxlab.health.supervisor import (
    accounting,
    debugger,
    detection,
    hardware_history,
    restarts,
    root_cause,
)
from jaxlab.health.supervisor.actions import AnnounceWarning, DrainOutput
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.progress import estimate_restart_cost
from jaxlab.health.supervisor.root_cause import Finding
from jaxlab.health.supervisor.state import Restart, State, identify_fault
from jaxlab.health.types import Diagnosis, Kind, Phase, format_list, format_ms

REPEAT_WARNING_S = 300.0
"""Seconds in which a fault that comes and goes is reported only once."""
_FATAL_ACTIONS = "restart", "give_up"


def respond(
    state: State, diagnosis: Diagnosis, is_final: bool, context: Context
) -> State:
    """Responds to a diagnosis of the current generation."""
    while True:
        diagnosis = _annotate(state, diagnosis, context)
        if _is_ignored(state, diagnosis):
            return state
        job, action = _apply_policy(state, Finding(diagnosis), is_final, context)
        if action.kind in _FATAL_ACTIONS:  # the last chance to read the ranks' stacks
            return _investigate(state, diagnosis, is_final, context)
        if action.kind not in ("profile", "probe"):
            break
        detectors, located = detection.locate(
            state.detectors, diagnosis, action.kind, context
        )
        state = state._replace(job=job, detectors=detectors)
        if located is None:
            break
        diagnosis = located
    return _execute(state, Finding(diagnosis), job, action, context)


def recover(state: State, crash: Finding, context: Context) -> State:
    """Restarts a job that has failed, or in watch mode ends with its exit code."""
    if not context.settings.watch_only:
        return _respond_to_finding(state, crash, True, context)
    codes = context.ranks.exit_codes()
    codes = [*(codes[rank] for rank in crash.diagnosis.ranks), *codes]
    code = next(filter(None, codes), 1)
    ending = restarts.give_up("the job has failed", code if code > 0 else 128 - code)
    return restarts.end_generation(report(state, crash, context), ending, context)


def _respond_to_finding(
    state: State, finding: Finding, is_final: bool, context: Context
) -> State:
    annotated = finding._replace(diagnosis=_annotate(state, finding.diagnosis, context))
    job, action = _apply_policy(state, annotated, is_final, context)
    return _execute(state, finding, job, action, context)


def _annotate(state: State, diagnosis: Diagnosis, context: Context) -> Diagnosis:
    return hardware_history.annotate_diagnosis(
        state.hardware, diagnosis, state.job, context.ranks.states, context.now
    )


def _is_ignored(state: State, diagnosis: Diagnosis) -> bool:
    if diagnosis.kind in (Kind.HEALTHY, Kind.UNKNOWN) and not state.job.suspicion:
        return True
    has_no_remedy = diagnosis.kind == Kind.COMM_SLOW and state.has_no_better_order
    return has_no_remedy or identify_fault(diagnosis) in state.suppressed


def _suppress(state: State, diagnosis: Diagnosis) -> State:
    return state._replace(suppressed=state.suppressed | {identify_fault(diagnosis)})


def _apply_policy(
    state: State, finding: Finding, is_final: bool, context: Context
) -> tuple[Job, Action]:
    """Returns the policy's result, with slow and broken slots evicted too."""
    now = context.now
    config = context.settings.steer
    account = state.account
    diagnosis = finding.diagnosis
    broken = hardware_history.find_broken_slots(state.hardware, now, config)
    if any(state.job.members[rank] in broken for rank in diagnosis.ranks):
        is_final = True
    stall = state.detectors.watch.stall
    attempt = accounting.describe_attempt(
        context.ranks,
        account.has_monitor,
        now if diagnosis.kind == Kind.CRASH else stall.since,  # waits for hangs vary
        diagnosis.ranks,
        finding.is_program_error,
    )
    if diagnosis.kind in (Kind.NONCOMM_HANG, Kind.COMM_HANG):
        attempt = attempt._replace(stalled=stall.idle)
    is_slow = diagnosis.kind in SLOW_KINDS
    cost = estimate_cost(state, is_slow, context)
    if is_slow and state.detectors.stragglers.lost >= cost:
        cost = 0.0  # the time before the diagnosis was lost too
    slow_fault = state.detectors.slow_fault
    slowdown = _estimate_slowdown(state, diagnosis if is_slow else slow_fault, context)
    situation = steer.Situation(
        now,
        step=account.step,
        slowdown=slowdown,
        restart_cost=cost,
        attempt=attempt,
        is_final=is_final,
    )
    job, action = steer.choose_recovery(state.job, diagnosis, situation, config)
    if slow_fault and not is_slow and action.kind == "restart":
        action = steer.replace_straggler(job, action, slow_fault, now, slowdown, config)
    return hardware_history.evict_broken_slots(
        state.hardware, job, action, context.ranks.states, now, config
    )


def _estimate_slowdown(
    state: State, fault: Diagnosis | None, context: Context
) -> float:
    """Returns the factor by which the job would be faster without a slow `fault`.

    A rank that was always late may be so by its work. Only a spare can test that
    without a second restart, so the job shrinks only for a slowdown that was measured.
    """
    measured = state.detectors.slowdown()
    ranks = fault.ranks if fault else ()
    members = steer.next_members(state.job, ranks, context.settings.steer)
    if len(members) < len(state.job.members):
        return measured
    return max(measured, state.detectors.stragglers.speedup)


def estimate_cost(state: State, is_running: bool, context: Context) -> float:
    """Returns the seconds that a restart costs; a running job may save first."""
    account = state.account
    states = context.ranks.states.values()
    phases = {x.get("phase") for x in states}
    if is_running and Phase.CHECKPOINT in phases:
        return math.inf
    worked_until = context.now
    if account.first_step_at is not None:
        worked_until = account.stepped_at
    elif state.job.suspicion:
        worked_until = state.job.suspicion.since
    elif not is_running:
        worked_until -= state.detectors.watch.stall.idle
    cost = estimate_restart_cost(
        states, context.ranks.launched_at, account.first_step_at, worked_until
    )
    seconds = cost.startup
    if not (is_running and _will_save(state, cost.is_declared, context)):
        seconds += cost.unsaved
    if Phase.DONE in phases:  # the other ranks may be writing the job's results
        seconds = max(seconds, context.settings.steer.evict_after)
    return seconds


def _will_save(state: State, has_declared: bool, context: Context) -> bool:
    """Returns whether the running job is expected to save when asked to stop.

    A program that has declared a checkpoint, in this generation (`has_declared`) or an
    earlier one, is expected to save if all its ranks handle stop requests, unless it
    failed to save when the supervisor last asked. Any other program is assumed to save
    only while no fault is suspected, that is, when the job is stopped in order to grow.
    """
    if not (has_declared or state.job.has_checkpoints):
        return state.job.suspicion is None
    listens = all(x.get("listens") for x in context.ranks.states.values())
    return listens and not state.has_failed_to_save


def _investigate(
    state: State, diagnosis: Diagnosis, is_final: bool, context: Context
) -> State:
    """Finds the cause of a fault that ends the generation, and then decides again."""
    ranks = diagnosis.ranks
    have_left = bool(ranks) and {*ranks} <= state.departures.left_at.keys()
    if diagnosis.kind == Kind.NONCOMM_HANG and have_left:
        if not any(context.ranks.states[rank]["timeout"] for rank in ranks):
            # JAX does not connect the ranks, so the others may just have more to do.
            return _suppress(state, diagnosis)
        fate = "wait in a collective"
        crash = root_cause.analyze_early_exit(ranks, fate, state.job, context)
        return recover(state, crash, context)
    finding = root_cause.analyze(diagnosis, state.job, state.account.step, context)
    if finding.diagnosis.kind == Kind.HEALTHY:
        until = debugger.extend_pause(
            state.detectors.paused_until,
            context.now + debugger.DEBUGGER_RECHECK_S,
            "a process is paused in a debugger",
            context,
        )
        return state._replace(detectors=state.detectors._replace(paused_until=until))
    if context.settings.watch_only:
        state = _suppress(state, diagnosis)
    return _respond_to_finding(state, finding, is_final, context)


def _execute(
    state: State, finding: Finding, job: Job, action: Action, context: Context
) -> State:
    """Adopts the policy's result `job`, reports the fault, and carries out `action`."""
    ends_generation = action.kind in (*_FATAL_ACTIONS, "reorder")
    is_due = action.kind in _FATAL_ACTIONS or steer.should_report(job, context.now)
    if context.settings.watch_only and ends_generation:
        job = state.job._replace(suspicion=job.suspicion, asked=job.asked)
        state = _suppress(state, finding.diagnosis)
        action = steer.CONTINUE
    state = state._replace(job=job)
    if finding.diagnosis.kind == Kind.HEALTHY:
        return _report_recovery(state, context)
    if is_due:
        if not finding.lines and job.suspicion:  # it has the results of measurements
            finding = Finding(job.suspicion.diagnosis)
        state = report(state, finding, context)
    if action.kind == "give_up":
        return restarts.end_generation(state, restarts.give_up(action.reason), context)
    if action.kind == "reorder":
        return _reorder(state, action, context)
    return _restart(state, action, context) if action.kind == "restart" else state


def report(state: State, finding: Finding, context: Context) -> State:
    """Logs a warning once in a while, and a root cause once."""
    if finding == state.crash:  # it was reported when it happened
        return state
    diagnosis = _annotate(state, finding.diagnosis, context)
    key = identify_fault(diagnosis)
    is_recent = context.now - state.warned_at.get(key, -math.inf) < REPEAT_WARNING_S
    if (is_recent or key == state.reported) and not finding.lines:
        return state
    if key.kind in hardware_history.HANG_KINDS and not finding.lines:
        located = root_cause.analyze(diagnosis, state.job, state.account.step, context)
        if located.diagnosis.kind == key.kind:
            diagnosis = located.diagnosis
    if key.kind != Kind.CRASH:
        context.add(AnnounceWarning())
    context.record("diagnosis", str(diagnosis), **key._asdict(), lines=finding.lines)
    if _must_keep_slow_ranks(state, diagnosis, context):
        reason = "there is no spare, and --sizes allows no smaller job"
        context.record("resigned", f"the job stays slow: {reason}")
    return state._replace(
        reported=key,
        last_report=str(diagnosis),
        warned_at={**state.warned_at, key: context.now},
    )


def _must_keep_slow_ranks(state: State, fault: Diagnosis, context: Context) -> bool:
    if fault.kind not in SLOW_KINDS or context.settings.watch_only:
        return False
    return not steer.next_members(state.job, fault.ranks, context.settings.steer)


def _report_recovery(state: State, context: Context) -> State:
    if state.reported or state.suppressed:
        before = state.detectors.healthy_step
        after = state.detectors.step_time()
        margin = context.settings.detect.min_slowdown
        context.record("healthy", describe_recovery(before, after, margin))
    return state._replace(reported=None, suppressed=frozenset())


def describe_recovery(before: float, after: float, min_slowdown: float) -> str:
    """Says how a warning ended, given the step seconds before and after it."""
    if after > before * (1 + min_slowdown):
        return (
            f"steps still take {format_ms(after)} instead of {format_ms(before)}; no "
            "rank or link was found at fault, so this is the new baseline"
        )
    return "the job is making progress again"


def _reorder(state: State, reorder: Action, context: Context) -> State:
    """Restarts in an order of the ranks without the slow links, or else evicts."""
    from jaxlab.health.planning import topology

    order = topology.plan_order(state.detectors.profiles.delay, noise=0.5)
    members = tuple(reorder.members[i] for i in order)
    if members != state.job.members:
        return _restart(state, reorder._replace(members=members), context)
    slowdown = state.detectors.slowdown()
    config = context.settings.steer
    eviction = steer.replace_reorder(state.job, reorder, context.now, slowdown, config)
    if eviction.kind == "restart":
        return _restart(state, eviction, context)
    context.record("resigned", f"no rank order avoids it: {reorder.reason}")
    return state._replace(has_no_better_order=True)


def _restart(state: State, action: Action, context: Context) -> State:
    job = state.job
    assert job.suspicion is not None
    excluded = {*action.evict, *(slot for slot, _ in job.evicted)}
    without = [slot for slot in job.members if slot in excluded]
    replaced = [slot for slot in job.members if slot not in action.members]
    where = "on the same slots"
    if without:
        where = f"without {', '.join(map(str, without))}"
    elif replaced:
        where = f"with a spare in place of {format_list(replaced)}"
    context.add(DrainOutput(restarts.LAST_OUTPUT_S))
    context.record(action.kind, f"{where}: {action.reason}", without=without)
    if job.has_checkpoints and job.suspicion.diagnosis.kind in SLOW_KINDS:
        return restarts.begin_stop(state, "the job is slow", context, action)
    since = job.suspicion.since
    progress_at = float(context.ranks.build_status(context.now).progress.max())
    restart = Restart(action, since, detection=max(since - progress_at, 0.0))
    return restarts.end_generation(state, restart, context)
