"""Requests on-demand profiles and link probes from the ranks, and evaluates them.

This is the supervisor's side; `jaxlab.health.measurement.on_demand` is the ranks' side.
That module imports JAX, so it is imported only when it is needed.
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jaxlab.health import protocol
from jaxlab.health.detectors import slow_link
from jaxlab.health.supervisor.actions import Profile, RecordDelays
from jaxlab.health.supervisor.context import Context
from jaxlab.health.types import Diagnosis, Kind, format_ms

if TYPE_CHECKING:
    from jaxlab.health.measurement.on_demand import ProfileTimes

LEAD_TIME_S = 1.0
"""Seconds between a request and its first step, so that every rank gets it in time."""
PROFILE_DURATION_S = 2.0
"""Seconds that a profile covers; shorter ones are too noisy to identify a rank."""
COOLDOWN_S = 60.0
"""Seconds without further profiles after an inconclusive one."""
RESPONSE_TIMEOUT_S = 60.0
"""Seconds allowed for a reply, in addition to the steps that it waits for."""
PROBE_TIMEOUT_S = 1.0
"""Seconds for which the agents' probe waits for a peer."""


class PendingRequest(NamedTuple):
    """A request that has not been answered yet."""

    id: int
    kind: str
    """One of "learn" (a baseline profile), "profile" and "probe"."""
    deadline: float


class Profiles(NamedTuple):
    """The profile requests and responses of one generation."""

    last_id: int
    pending: PendingRequest | None = None
    responses: tuple[Mapping[str, Any], ...] = ()
    """Those that `evaluate_responses` has yet to read."""
    baseline: "ProfileTimes | None" = None
    has_failed: bool = False
    cooldown_until: float = -math.inf
    """Until this time, another profile would be inconclusive too."""
    delay: np.ndarray = np.zeros((0, 0))
    """Seconds from rank to rank, from the last probe."""


def request(
    profiles: Profiles, kind: str, step_time: float, context: Context
) -> Profiles:
    """Requests a "learn", "profile" or "probe" from a step that no rank has reached."""
    if profiles.pending is not None:
        return profiles
    step = max((x.get("step", 0) for x in context.ranks.states.values()), default=0)
    lead_steps = 2 + math.ceil(LEAD_TIME_S / step_time)
    # One step is added, since the first only marks the start of the second.
    steps = max(math.ceil(PROFILE_DURATION_S / step_time) + 1, 3)
    steps = min(steps, protocol.MAX_PROFILE_STEPS)
    deadline = context.now + RESPONSE_TIMEOUT_S + (lead_steps + steps) * step_time
    pending = PendingRequest(profiles.last_id + 1, kind, deadline)
    context.add(Profile(pending.id, kind, step + lead_steps, steps))
    return profiles._replace(last_id=pending.id, pending=pending)


def request_baseline(
    profiles: Profiles, step_time: float, context: Context
) -> Profiles:
    """Requests a profile of the healthy job, unless one exists or has failed."""
    can_profile = not profiles.has_failed and context.now > profiles.cooldown_until
    if profiles.baseline is None and can_profile:
        return request(profiles, "learn", step_time, context)
    return profiles


def receive_responses(profiles: Profiles, context: Context) -> Profiles:
    """Keeps the new responses, and drops the pending request if it has timed out."""
    if profiles.pending and context.now > profiles.pending.deadline:
        text = f"the ranks did not answer a request ({profiles.pending.kind})"
        context.record("unanswered", text)
        profiles = profiles._replace(pending=None)
    responses = profiles.responses + context.observation.profiles
    return profiles._replace(responses=responses)


def evaluate_responses(
    profiles: Profiles, step_time: float, context: Context
) -> tuple[Profiles, Diagnosis | None]:
    """Returns a new diagnosis from the responses, given the healthy step time."""
    responses = profiles.responses
    profiles = profiles._replace(responses=())
    for body in responses:
        pending = profiles.pending
        try:
            if pending is not None and int(body["id"]) == pending.id:
                profiles = profiles._replace(pending=None)
                return _evaluate(profiles, pending, body, step_time, context)
        except (KeyError, TypeError, ValueError) as error:
            context.record("refused", f"looked: {error!r}")
    return profiles, None


def _evaluate(
    profiles: Profiles,
    answered: PendingRequest,
    body: Mapping[str, Any],
    step_time: float,
    context: Context,
) -> tuple[Profiles, Diagnosis | None]:
    """Validates and evaluates a `messages.ProfileReply`."""
    from jaxlab.health.measurement import on_demand

    if "busy" in body:
        context.record("blind", "the program is profiling itself")
        return profiles._replace(cooldown_until=context.now + COOLDOWN_S), None
    if "failed" in body:
        context.record("blind", f"this program cannot be profiled: {body['failed']}")
        return profiles._replace(has_failed=True), None
    if answered.kind == "probe":
        return _diagnose_links(profiles, body, context)
    times = on_demand.parse_profile(body)
    if answered.kind == "learn" or profiles.baseline is None:
        context.record("learned", f"a healthy step takes {format_ms(step_time)}")
        return profiles._replace(baseline=times), None

    diagnosis = on_demand.compare_profiles(profiles.baseline, times)
    if diagnosis.kind == Kind.COMM_SLOW and "delay" in body:
        profiles, links = _diagnose_links(profiles, body, context)
        diagnosis = links._replace(evidence=f"{diagnosis.evidence}; {links.evidence}")
    context.record("looked", str(diagnosis))
    if not (diagnosis.ranks or diagnosis.links):
        profiles = profiles._replace(cooldown_until=context.now + COOLDOWN_S)
    return profiles, diagnosis


def _diagnose_links(
    profiles: Profiles, body: Mapping[str, Any], context: Context
) -> tuple[Profiles, Diagnosis]:
    delay = protocol.decode_delays(body["delay"])
    context.add(RecordDelays(delay))
    diagnosis = slow_link.classify_matrix(delay, context.settings.detect)
    return profiles._replace(delay=delay), diagnosis


def probe_hosts(
    profiles: Profiles, context: Context
) -> tuple[Profiles, Diagnosis | None]:
    """Locates slow links with the agents' probe; a second one must confirm them."""
    delay = np.minimum(context.probe_links(), PROBE_TIMEOUT_S)
    if slow_link.classify_matrix(delay, context.settings.detect).kind == Kind.COMM_SLOW:
        delay = np.minimum(context.probe_links(number=1), delay)
    profiles = profiles._replace(delay=delay)
    diagnosis = slow_link.classify_matrix(delay, context.settings.detect)
    if diagnosis.kind != Kind.COMM_SLOW:
        return profiles, None
    context.add(RecordDelays(delay))
    return profiles, diagnosis
