"""Requests on-demand profiles and link probes from the ranks, and evaluates them.

This is the supervisor's side; `jaxlab.health.measurement.on_demand` is the ranks' side.
That module imports JAX, so it is imported only when it is needed.
"""

import math
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jaxlab.health import protocol
from jaxlab.health.detectors import slow_link
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.reporting.event_log import EventLog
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
    early: bool = False
    """Whether it was sent before an alarm."""


class ProfileRequests:
    """Tracks the profile requests and responses of one generation."""

    def __init__(
        self, roster: Roster, event_log: EventLog, clock: Callable[[], float]
    ) -> None:
        self._roster = roster
        self._event_log = event_log
        self._clock = clock
        self._request_id = int(time.time())  # above the ids of earlier generations
        self._pending: PendingRequest | None = None
        self._baseline: ProfileTimes | None = None
        self._unprofilable = False
        self._early_result: Diagnosis | None = None
        self._early_cooldown_until = -math.inf
        self.cooldown_until = -math.inf
        """Until this time, another profile would be inconclusive too."""
        self.delay = np.zeros((0, 0))
        """Seconds from rank to rank, from the last probe."""

    @property
    def is_pending(self) -> bool:
        """Whether a response is due that is more informative than step times."""
        return self._pending is not None and not self._pending.early

    def request(
        self, kind: str, now: float, step_time: float, early: bool = False
    ) -> None:
        """Requests a "learn", "profile" or "probe" from a step no rank has reached.

        `early` means that no alarm has been raised yet.
        """
        if self._pending is not None:
            self._pending = self._pending._replace(early=self._pending.early and early)
            return
        states = self._roster.rank_states.values()
        step = max((state.get("step", 0) for state in states), default=0)
        lead_steps = 2 + math.ceil(LEAD_TIME_S / step_time)
        # One step is added, since the first only marks the start of the second.
        steps = max(math.ceil(PROFILE_DURATION_S / step_time) + 1, 3)
        steps = min(steps, protocol.MAX_PROFILE_STEPS)
        deadline = now + RESPONSE_TIMEOUT_S + (lead_steps + steps) * step_time
        self._request_id += 1
        self._pending = PendingRequest(self._request_id, kind, deadline, early)
        self._roster.request_profile(self._request_id, kind, step + lead_steps, steps)

    def request_baseline(self, now: float, step_time: float) -> None:
        """Requests a profile of the healthy job, unless one exists or has failed."""
        can_profile = not self._unprofilable and now > self.cooldown_until
        if self._baseline is None and can_profile:
            self.request("learn", now, step_time)

    def request_early(self, diagnosis: Diagnosis, now: float, step_time: float) -> None:
        """Requests a profile once the evidence of a slowdown is halfway to an alarm.

        The alarm can then identify the straggler immediately. The result is discarded
        if no alarm follows.
        """
        if diagnosis.kind != Kind.HEALTHY or self._baseline is None:
            return
        if diagnosis.confidence >= 0.5:
            self._early_result = None
            self.cooldown_until = -math.inf
        elif self._pending is None and now > self._early_cooldown_until:
            self._early_cooldown_until = now + COOLDOWN_S
            self.request("profile", now, step_time, early=True)

    def pop_early_result(self) -> Diagnosis | None:
        """Returns and clears the result of an early profile."""
        diagnosis = self._early_result
        self._early_result = None
        return diagnosis

    def expire(self, now: float) -> None:
        """Drops the pending request if it has timed out."""
        if self._pending and now > self._pending.deadline:
            text = f"the ranks did not answer a request ({self._pending.kind})"
            self._event_log.record("unanswered", text=text)
            self._pending = None

    def poll(self, step: int, step_time: float) -> Diagnosis | None:
        """Returns a new diagnosis from the responses, given the healthy step time."""
        while self._roster.responses:
            body = self._roster.responses.pop(0)
            try:
                diagnosis = self._handle_response(body, step, step_time)
            except (KeyError, TypeError, ValueError) as error:
                self._event_log.record("refused", text=f"looked: {error!r}")
                continue
            if diagnosis is not None:
                return diagnosis
        return None

    def _handle_response(
        self, body: Mapping[str, Any], step: int, step_time: float
    ) -> Diagnosis | None:
        """Validates and evaluates a `messages.ProfileReply`."""
        from jaxlab.health.measurement import on_demand

        if self._pending is None or int(body["id"]) != self._pending.id:
            return None
        kind = self._pending.kind
        early = self._pending.early
        self._pending = None
        if "busy" in body:
            self.cooldown_until = self._clock() + COOLDOWN_S
            self._event_log.record("blind", text="the program is profiling itself")
            return None
        if "failed" in body:
            self._unprofilable = True
            text = f"this program cannot be profiled: {body['failed']}"
            self._event_log.record("blind", text=text)
            return None
        if kind == "probe":
            return self._diagnose_links(body, step)
        times = on_demand.parse_profile(body)
        if kind == "learn" or self._baseline is None:
            self._baseline = times
            text = f"a healthy step takes {format_ms(step_time)}"
            self._event_log.record("learned", step, text)
            return None
        diagnosis = on_demand.compare_profiles(self._baseline, times)
        if diagnosis.kind == Kind.COMM_SLOW and "delay" in body:
            links = self._diagnose_links(body, step)
            evidence = f"{diagnosis.evidence}; {links.evidence}"
            diagnosis = links._replace(evidence=evidence)
        located = diagnosis.ranks or diagnosis.links
        if early:
            self._early_result = diagnosis if located else None
            return None
        self._event_log.record("looked", step, str(diagnosis))
        if not located:
            self.cooldown_until = self._clock() + COOLDOWN_S
        return diagnosis

    def probe_hosts(self, step: int) -> Diagnosis | None:
        """Locates slow links with the agents' probe; a second one must confirm them."""
        delay = PROBE_TIMEOUT_S
        diagnosis = None
        for _ in range(2):
            delay = np.minimum(delay, self._roster.probe_links(PROBE_TIMEOUT_S))
            self.delay = delay
            diagnosis = slow_link.classify_matrix(delay)
            if diagnosis.kind != Kind.COMM_SLOW:
                return None
        self._event_log.write_delays(step, self.delay)
        return diagnosis

    def _diagnose_links(self, body: Mapping[str, Any], step: int) -> Diagnosis:
        self.delay = protocol.decode_delays(body["delay"])
        self._event_log.write_delays(step, self.delay)
        return slow_link.classify_matrix(self.delay)
