"""The supervisor's released classes, each of which held state and called the roster.

They wrap the pure functions that have replaced them.
"""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from time import time
from typing import Any

import numpy as np

from jaxlab.health.protocol import RankStates
from jaxlab.health.steer import Action, Job, Slot, SteerConfig
from jaxlab.health.supervisor import (
    actions,
    debugger,
    dumps,
    effects,
    hardware_history,
    profile_requests,
    root_cause,
    uninstrumented,
)
from jaxlab.health.supervisor.context import Context, Settings
from jaxlab.health.supervisor.membership import STACK_DUMP_TIMEOUT_S, Roster
from jaxlab.health.supervisor.observation import Observation, Ranks
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.types import DetectConfig, Diagnosis, JobStatus
from jaxlab.system.auto import auto


class _BlockingContext(Context):
    """A context that waits for the ranks' diagnostics, from anything like a roster."""

    roster: Any

    def get_reply(self, request: actions.Request) -> Any:
        if isinstance(request, actions.ReadStacks):
            return self.roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S, native=False)
        return self.roster.collect_diagnostics(0.0)


@contextlib.contextmanager
def _open_context(
    now: float,
    ranks: Ranks,
    roster: Any = None,
    event_log: Any = None,
    step: int = 0,
    **settings: Any,
) -> Iterator[Context]:
    """Yields a context, and executes its actions afterwards."""
    context = _BlockingContext(Observation(now, ranks), Settings(**settings))
    context.roster = roster
    yield context
    for action in context.actions:
        if isinstance(action, actions.Profile):
            roster.request_profile(*action)
        elif isinstance(action, actions.WriteStacks):
            dumps.write_report(context.settings.folder, *action)
        else:
            effects.write_files(action, event_log, context.settings.folder, step)


class DebuggerTracker:
    """Tracks until when a debugger has paused the job; see `debugger`."""

    def __init__(self, event_log: EventLog) -> None:
        self._event_log = event_log
        self._until = -np.inf

    def is_active(self, now: float) -> bool:
        """Returns whether a debugger paused the job within the last second."""
        return debugger.is_debugging(self._until, now)

    def record_pause(self, reason: str, until: float) -> None:
        """Records that the job is paused until `until`, which may be in the future."""
        with _open_context(until, Ranks(), event_log=self._event_log) as context:
            self._until = debugger.extend_pause(self._until, until, reason, context)

    def discount_pause(
        self, status: JobStatus, states: RankStates, now: float
    ) -> JobStatus:
        """Returns `status` with the time paused in a debugger counted as progress."""
        ranks = Ranks(states=states)
        with _open_context(now, ranks, event_log=self._event_log) as context:
            self._until, status = debugger.discount_pause(self._until, status, context)
        return status


class HardwareHistory:
    """The latest occurrence of each hardware event; see `hardware_history`."""

    def __init__(self, event_log: EventLog) -> None:
        self._event_log = event_log
        self._history: hardware_history.History = {}

    def record(
        self,
        host_events: list[hardware_history.HostEvent],
        job: Job,
        step: int,
        now: float,
    ) -> None:
        """Records the events and empties the list."""
        self._history, records = hardware_history.add_events(
            self._history, host_events, job.generation, now
        )
        for event, text, fields in records:
            self._event_log.record(event, step, text, **fields)
        host_events.clear()

    def broken_slots(self, now: float, config: SteerConfig) -> set[Slot]:
        """Returns the slots whose hardware was recently reported as broken."""
        return hardware_history.find_broken_slots(self._history, now, config)

    def annotate_diagnosis(
        self, diagnosis: Diagnosis, job: Job, states: RankStates, now: float
    ) -> Diagnosis:
        """Appends the recent events that may explain a diagnosis to its evidence."""
        return hardware_history.annotate_diagnosis(
            self._history, diagnosis, job, states, now
        )

    def evict_broken_slots(
        self,
        job: Job,
        action: Action,
        states: RankStates,
        now: float,
        config: SteerConfig,
    ) -> tuple[Job, Action]:
        """Adjusts the result of `steer.decide` at time `now` for hardware events."""
        return hardware_history.evict_broken_slots(
            self._history, job, action, states, now, config
        )


class ProfileRequests:
    """Tracks the profile requests of one generation; see `profile_requests`."""

    def __init__(
        self, roster: Roster, event_log: EventLog, clock: Callable[[], float]
    ) -> None:
        self._roster = roster
        self._event_log = event_log
        self._clock = clock
        self._profiles = profile_requests.Profiles(int(time()))

    def _open(self, now: float, step: int = 0) -> Any:
        ranks = Ranks(states=self._roster.rank_states)
        return _open_context(now, ranks, self._roster, self._event_log, step)

    @property
    def is_pending(self) -> bool:
        """Whether a response is due that is more informative than step times."""
        return self._profiles.is_pending

    @property
    def cooldown_until(self) -> float:
        """Until this time, another profile would be inconclusive too."""
        return self._profiles.cooldown_until

    @cooldown_until.setter
    def cooldown_until(self, until: float) -> None:
        self._profiles = self._profiles._replace(cooldown_until=until)

    @property
    def delay(self) -> np.ndarray:
        """Seconds from rank to rank, from the last probe."""
        return self._profiles.delay

    def request(
        self, kind: str, now: float, step_time: float, early: bool = False
    ) -> None:
        """Requests a "learn", "profile" or "probe"."""
        with self._open(now) as context:
            self._profiles = profile_requests.request(
                self._profiles, kind, step_time, context, early
            )

    def request_baseline(self, now: float, step_time: float) -> None:
        """Requests a profile of the healthy job, unless one exists or has failed."""
        with self._open(now) as context:
            self._profiles = profile_requests.request_baseline(
                self._profiles, step_time, context
            )

    def request_early(self, diagnosis: Diagnosis, now: float, step_time: float) -> None:
        """Requests a profile once a slowdown's evidence is halfway to an alarm."""
        with self._open(now) as context:
            self._profiles = profile_requests.request_early(
                self._profiles, diagnosis, step_time, context
            )

    def pop_early_result(self) -> Diagnosis | None:
        """Returns and clears the result of an early profile."""
        diagnosis = self._profiles.early_result
        self._profiles = self._profiles._replace(early_result=None)
        return diagnosis

    def expire(self, now: float) -> None:
        """Drops the pending request if it has timed out."""
        with self._open(now) as context:
            self._profiles = profile_requests.receive_responses(self._profiles, context)

    def poll(self, step: int, step_time: float) -> Diagnosis | None:
        """Returns a new diagnosis from the responses, given the healthy step time."""
        profiles = self._profiles._replace(responses=tuple(self._roster.responses))
        self._roster.responses.clear()
        with self._open(self._clock(), step) as context:
            self._profiles, diagnosis = profile_requests.evaluate_responses(
                profiles, step_time, context
            )
        return diagnosis


class RootCauseAnalyzer:
    """Collects diagnostics and writes stack reports; see `root_cause`."""

    def __init__(self, roster: Roster, folder: Path) -> None:
        self._roster = roster
        self._folder = folder

    def _open(self, now: float) -> Any:
        roster = self._roster
        settings: dict[str, Any] = dict(folder=self._folder, workdir=str(Path.cwd()))
        return _open_context(now, roster.ranks, roster, **settings)

    def analyze(
        self, diagnosis: Diagnosis, job: Job, status: JobStatus, now: float, step: int
    ) -> root_cause.Finding:
        """Finds the cause of a fault; the roster's status stands in for `status`."""
        with self._open(now) as context:
            return root_cause.analyze(diagnosis, job, step, context)

    def analyze_crash(self, diagnosis: Diagnosis, job: Job) -> root_cause.Finding:
        """Attributes a crash to the ranks that failed first, and adds their error."""
        with self._open(0.0) as context:
            return root_cause.analyze_crash(diagnosis, job, context)

    def serve_dump_request(
        self, job: Job, status: JobStatus, now: float, step: int
    ) -> None:
        """Writes a stack report if `request_dump` has asked for one."""
        if dumps.pop_request(self._folder):
            reports = self._roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S)
            with self._open(now) as context:
                text = root_cause.format_dump(reports, job, step, context)
            dumps.write_report(self._folder, dumps.DUMP_FILE, text)


class StarvationTracker:
    """Detects CPU starvation; see `uninstrumented.update_starvation`."""

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._state = uninstrumented.Starvation()

    @property
    def slowdown(self) -> float:
        """The estimated slowdown; 1 if there is no evidence."""
        return self._state.slowdown

    def update(
        self, before: uninstrumented.StatsSample, now: uninstrumented.StatsSample
    ) -> Diagnosis:
        """Diagnoses starvation in the interval between two polls."""
        self._state, diagnosis = uninstrumented.update_starvation(
            self._state, before, now, self._patience
        )
        return diagnosis


class UninstrumentedDetector:
    """Polls a roster whose ranks do not report steps; see `uninstrumented.poll`."""

    def __init__(
        self, roster: Any, limit: float, patience: float = DetectConfig.slow_unreported
    ) -> None:
        self._roster = roster
        # As a default, the timeout does not apply if all ranks are idle alike.
        self._config = DetectConfig(
            uninstrumented_timeout=auto(limit), slow_unreported=patience
        )
        self._polls = uninstrumented.Polls()

    @property
    def starvation(self) -> uninstrumented.Starvation:
        """The state with the estimated `slowdown`."""
        return self._polls.starvation

    def poll(self, now: float) -> Diagnosis:
        """Returns the latest diagnosis, after polling the ranks if that is due."""
        ranks = Ranks(states=self._roster.rank_states)
        with _open_context(now, ranks, self._roster, detect=self._config) as context:
            self._polls, diagnosis = uninstrumented.poll(self._polls, context)
        return diagnosis
