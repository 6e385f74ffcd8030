"""All decisions of the supervisor, as one pure function.

`decide` reads no clock, socket or file, and never waits. A wait is a stage of the state
(see `state`), and the reply to a request is part of a later observation.

    Running --- a request to stop, a straggler, growth ---> Stopping
       |                                                        |
       | a crash, a hang, the job's end                         v
       v                                                 WaitingForHosts
     Saving ---> BackingOff <-----------------------------------+
       |             |
       v             +---> Running, in the next generation
    Finished

A stage that needs stacks or link delays is interrupted by `Investigating`. A signal to
the supervisor, and giving up, lead to `Finished` too.
"""

from collections.abc import Sequence

from jaxlab.health.supervisor import accounting, hardware_history, restarts, running
from jaxlab.health.supervisor.actions import Effect
from jaxlab.health.supervisor.context import Context, MissingReply
from jaxlab.health.supervisor.observation import Observation, join_observations
from jaxlab.health.supervisor.state import (
    BackingOff,
    Investigating,
    Running,
    Saving,
    Stage,
    State,
    Stopping,
    WaitingForHosts,
)

REPLY_TIMEOUT_S = 15.0
"""Seconds after which a decision is taken without the reply that it has asked for."""


def decide(state: State, observation: Observation) -> tuple[State, list[Effect]]:
    """Returns the next state, and the actions to execute in their order."""
    if state.backlog is not None:
        observation = join_observations(state.backlog, observation)
    stage = state.stage
    fresh = observation._replace(replies={})  # others are late, and so outdated
    if not isinstance(stage, Investigating):
        return _try_decision(state._replace(backlog=None), fresh, observation.now)

    # The interrupted decision is taken on its own observation, and the news waits.
    state = state._replace(backlog=fresh)
    if stage.request not in observation.replies and observation.now < stage.deadline:
        return state, []
    reply = observation.replies.get(stage.request)
    seen = stage.seen._replace(replies={**stage.seen.replies, stage.request: reply})
    return _try_decision(state._replace(stage=stage.interrupted), seen, observation.now)


def needs_no_reports(before: Stage, after: Stage, todo: Sequence[Effect]) -> bool:
    """Returns whether the next decision is due as soon as `todo` has been executed.

    That is so after a request, and when a wait begins, since it may be over already.
    """
    if isinstance(after, Investigating):
        return bool(todo)
    if isinstance(before, Investigating):
        before = before.interrupted
    return not isinstance(after, Running | type(before))


def _try_decision(
    state: State, observation: Observation, now: float
) -> tuple[State, list[Effect]]:
    """Runs the current stage, or else requests the reply that it lacks."""
    context = Context(observation, state.settings)
    try:
        return _run_stage(_add_news(state, context), context), context.actions
    except MissingReply as missing:
        deadline = now + REPLY_TIMEOUT_S
        stage = Investigating(missing.request, deadline, state.stage, observation)
        return state._replace(stage=stage), [missing.request]


def _run_stage(state: State, context: Context) -> State:
    match stage := state.stage:
        case Running():
            return running.watch_job(state, context)
        case Stopping():
            return restarts.wait_for_exits(state, stage, context)
        case WaitingForHosts():
            return restarts.wait_for_hosts(state, stage, context)
        case Saving():
            return restarts.wait_for_saves(state, stage, context)
        case BackingOff():
            return restarts.back_off(state, stage, context)
        case _:
            return state


def _add_news(state: State, context: Context) -> State:
    """Takes what counts in every stage: hosts, steps, checkpoints, hardware events."""
    observation = context.observation
    job = state.job
    hardware, records = hardware_history.add_events(
        state.hardware, observation.host_events, job.generation, context.now
    )
    context.add(*records)
    account = accounting.add_samples(state.account, context.ranks, observation.samples)

    slots = *job.members, *job.spares, *(slot for slot, _ in job.evicted)
    known_hosts = {slot.host for slot in slots}
    new_slots = [slot for slot in observation.slots if slot.host not in known_hosts]
    job = job._replace(absent=observation.absent, spares=(*job.spares, *new_slots))
    has_saved = any("saved" in x for x in context.ranks.states.values())
    if has_saved and not state.is_adopted:  # else a restart's cost is unknown
        job = job._replace(has_checkpoints=True)
    return state._replace(job=job, account=account, hardware=hardware)
