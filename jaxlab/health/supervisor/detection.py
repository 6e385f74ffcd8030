"""Runs the detectors of hangs and stragglers on the agents' reports."""

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from jaxlab.health import steer
from jaxlab.health.detectors import slow_link, straggler
from jaxlab.health.detectors.baseline import init_baseline, update_baseline
from jaxlab.health.detectors.hang import detect_stall
from jaxlab.health.steer import Certainty, Job
from jaxlab.health.supervisor import decisions
from jaxlab.health.supervisor.accounting import StepAccount
from jaxlab.health.supervisor.debugger import DebuggerTracker
from jaxlab.health.supervisor.membership import FirstExits, Roster
from jaxlab.health.supervisor.phases import history
from jaxlab.health.supervisor.phases.stall import Hang
from jaxlab.health.supervisor.phases.tracker import Overdue, PhaseTracker
from jaxlab.health.supervisor.phases.undeclared import TransferTracker
from jaxlab.health.supervisor.profile_requests import ProfileRequests
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.supervisor.uninstrumented import (
    UninstrumentedDetector,
    probe_starvation,
)
from jaxlab.health.supervisor.watchdog import Watchdog
from jaxlab.health.types import (
    Baseline,
    DetectConfig,
    Diagnosis,
    JobStatus,
    Kind,
    Window,
    format_list,
    format_ms,
)
from jaxlab.system.auto import is_auto
from jaxlab.system.durations import format_seconds

WINDOW_PERIOD_S = 0.4
"""Minimum seconds between two runs of the straggler test."""
_STALL_KINDS = {Kind.FROZEN, Kind.NONCOMM_HANG, Kind.COMM_HANG}
_UNKNOWN_STEP_S = 1.0
_SMOOTHING_S = 5.0
_STARVATION_PROBE_S = 2.0


class Memory(NamedTuple):
    """The detectors' knowledge of earlier generations."""

    phase_lengths: history.Lengths
    restarted_phase: Mapping[int, str] = {}
    """The phase whose hang last caused a restart, by the job's step at that time."""
    healthy_steps: tuple[tuple[int, float], ...] = ()
    """Each generation's number of processes and healthy step time, oldest first."""


def expect_step_time(memory: Memory, n: int) -> float:
    """Returns the healthy step time with `n` processes; NaN if none is known.

    The program's steps may have grown since it last had that many, so no more is
    expected than a linear speedup over the last generation.
    """
    if not memory.healthy_steps:
        return math.nan
    last_n, last_step = memory.healthy_steps[-1]
    return max(dict(memory.healthy_steps).get(n, last_step), last_step * last_n / n)


class FaultDetector:
    """Diagnoses one generation; see `Supervisor` for `profile` and `timeout`."""

    def __init__(
        self,
        job: Job,
        roster: Roster,
        event_log: EventLog,
        account: StepAccount,
        memory: Memory,
        config: DetectConfig,
        clock: Callable[[], float],
        profile: bool,
        timeout: float = math.inf,
    ) -> None:
        n = max(len(job.members), 1)
        self._size = n
        self._roster = roster
        self._event_log = event_log
        self._account = account
        self._memory = memory
        self._config = config
        self._profile = profile
        self.phases = PhaseTracker(roster, config, clock, memory.phase_lengths)
        self._phase_hang: Hang | None = None
        self.watchdog = Watchdog(roster, timeout, clock())
        self.certainty: Certainty = "open"
        """The certainty of the last result of `diagnose`."""
        self.slow_fault: Diagnosis | None = None
        """The current slowdown, even if a hang has taken its place as the suspicion."""
        self._transfers = TransferTracker(roster)
        self.baseline = init_baseline(config)
        self._stragglers = straggler.init_slow(n, config)
        self._uninstrumented = UninstrumentedDetector(
            roster,
            config.uninstrumented_timeout,
            config.slow_unreported,
            ends_standstill=not is_auto(config, "uninstrumented_timeout"),
        )
        self.profiles = ProfileRequests(roster, event_log, clock)
        self._exits = FirstExits(roster)
        self.debuggers = DebuggerTracker(event_log)
        self._window_at = 0.0
        self._recent_step = math.nan
        self.is_on_probation = not set(job.probation).isdisjoint(job.members)
        """Whether the job has yet to reach its healthy speed with a readmitted slot."""
        self.healthy_step = math.nan
        """The baseline's step time from before the current slowdown; NaN if unknown."""
        if self.is_on_probation:
            self.healthy_step = expect_step_time(memory, n)

    def export_memory(self) -> Memory:
        """Returns the memory for the next generation."""
        memory = self._memory._replace(phase_lengths=self.phases.lengths)
        if hang := self._phase_hang:
            memory = memory._replace(restarted_phase={self._account.step: hang.phase})
        if not math.isnan(self.healthy_step):
            steps = *memory.healthy_steps, (self._size, self.healthy_step)
            memory = memory._replace(healthy_steps=steps)
        return memory

    @property
    def _has_baseline(self) -> bool:
        return self.baseline.step > 0  # it is NaN until the first steps

    def slowdown(self) -> float:
        """Returns the current step time divided by the healthy one."""
        if not self._has_baseline:
            return self._uninstrumented.starvation.slowdown
        if self.baseline.step > self.healthy_step:  # it has absorbed the slowdown
            return self._recent_step / self.healthy_step
        return self.step_time() / self.baseline.step

    def step_time(self) -> float:
        """Returns the seconds that a step takes now, or a guess if that is unknown."""
        if not self._has_baseline:
            return _UNKNOWN_STEP_S * self._uninstrumented.starvation.slowdown
        excess = float(np.max(self._stragglers.excess, initial=0.0))
        return self.baseline.step + excess

    def read_status(self, now: float) -> JobStatus:
        """Returns the ranks' state, without debugger pauses and follow-on exits."""
        states = self._roster.rank_states
        status = self.debuggers.discount_pause(self._roster.job_status(), states, now)
        if self.debuggers.is_active(now):
            n = len(status.alive)
            self._stragglers = straggler.init_slow(n, self._config)
        return status._replace(alive=self._exits.mask_first_exits(status.alive, now))

    def diagnose(self, job: Job, status: JobStatus, now: float) -> Diagnosis | None:
        """Runs the detectors, most urgent first; None if there is nothing to act on."""
        profiles = self.profiles
        suspected = job.suspicion.diagnosis if job.suspicion else None
        is_slow = suspected is not None and suspected.kind in steer.SLOW_KINDS
        if is_slow or suspected is None:
            self.slow_fault = suspected
        has_slow_steps = is_slow and self._has_baseline
        baseline = self.baseline
        if has_slow_steps:  # a straggler's steps are not hangs
            baseline = baseline._replace(step=self.step_time())
        diagnosis = self._detect_hang(suspected, status, now, baseline)
        if diagnosis.kind == Kind.HEALTHY:
            diagnosis = self._uninstrumented.poll(now)
        diagnosis, self.certainty = self._apply_timeouts(diagnosis, status, now)
        has_cleared = suspected is not None and not has_slow_steps
        if diagnosis.kind != Kind.HEALTHY or has_cleared:
            return diagnosis
        if profiled := profiles.poll(self._account.step, self.baseline.step):
            return profiled
        if now - self._window_at < WINDOW_PERIOD_S:
            return None
        self._window_at = now
        if (window := self._account.pop_window(now)) is None:
            return None
        diagnosis = self._detect_stragglers(job, window, now)
        cooling_down = now < profiles.cooldown_until
        defer = decisions.should_defer(diagnosis, profiles.is_pending, cooling_down)
        return None if defer else diagnosis

    def pop_warning(self) -> Overdue | None:
        """Returns a warning if a phase takes long, even if it shows progress."""
        warning = self.phases.pop_warning()
        if warning is None and (silence := self._uninstrumented.pop_silence()):
            text = (
                f"the job has had no step and no output for {format_seconds(silence)}"
            )
            return Overdue("", (), text)
        return warning

    def locate(self, diagnosis: Diagnosis, kind: str, now: float) -> Diagnosis | None:
        """Profiles or probes to locate a fault; None if the result arrives later."""
        if diagnosis.kind == Kind.COMM_HANG:  # the ranks are stuck, so the agents probe
            delay = self._roster.probe_links()
            self._event_log.write_delays(self._account.step, delay)
            probed = slow_link.classify_hang(delay)
            explained = probed.kind == Kind.COMM_HANG
            return probed if explained else diagnosis._replace(scope="all")
        if early := self.profiles.pop_early_result():
            self._event_log.record("looked", self._account.step, str(early))
            return early
        if not self._profile:
            links = self.profiles.probe_hosts(self._account.step)
            return links or probe_starvation(self._roster, _STARVATION_PROBE_S)
        self.profiles.request(kind, now, self.step_time())
        return None

    def _detect_hang(
        self,
        suspected: Diagnosis | None,
        status: JobStatus,
        now: float,
        baseline: Baseline,
    ) -> Diagnosis:
        """Diagnoses a stall in the ordinary steps, or else a hang in another phase."""
        step_fault = None if self._phase_hang else suspected
        status = self._transfers.excuse_ranks(status, step_fault, now)
        retried = self._memory.restarted_phase.get(self._account.step, "")
        self.phases.update(status, now, self._has_baseline, retried)
        diagnosis = detect_stall(status, now, baseline, self._config, steps_only=True)
        is_stalled = diagnosis.kind != Kind.HEALTHY
        self._phase_hang = None if is_stalled else self.phases.find_hang()
        return self._phase_hang.diagnosis if self._phase_hang else diagnosis

    def _apply_timeouts(
        self, diagnosis: Diagnosis, status: JobStatus, now: float
    ) -> tuple[Diagnosis, Certainty]:
        """Decides whether a hang has timed out. The user's timeouts come first."""
        watchdog = self.watchdog
        has_monitor = self._account.has_monitor
        is_excused = self.phases.has_limit() or self.debuggers.is_active(now)
        watchdog.update(now, has_monitor, is_excused)
        is_stall = diagnosis.kind in _STALL_KINDS
        if watchdog.has_expired(now) and diagnosis.kind != Kind.CORRUPT:
            return diagnosis if is_stall else watchdog.diagnose(status), "final"
        if not is_stall:
            return diagnosis, "open"

        certainty: Certainty = "open"
        has_limit = False
        if hang := self._phase_hang:
            certainty = "certain" if hang.is_certain else "tentative"
            has_limit = hang.has_limit and hang.is_certain
        elif diagnosis.kind == Kind.NONCOMM_HANG and not has_monitor:
            certainty = "final"  # it has outlasted a long timeout of its own
            has_limit = not is_auto(self._config, "uninstrumented_timeout")
        if has_limit:
            return diagnosis, "final"
        if math.isfinite(watchdog.timeout):
            return diagnosis, "tentative"
        return diagnosis, certainty

    def _smooth_step_time(self, window: Window) -> None:
        seconds = float(window.step.sum())
        step = seconds / len(window.step)
        if math.isnan(self._recent_step):
            self._recent_step = step
        weight = min(seconds / _SMOOTHING_S, 1.0)
        self._recent_step += weight * (step - self._recent_step)

    def _detect_stragglers(self, job: Job, window: Window, now: float) -> Diagnosis:
        self._stragglers, diagnosis = straggler.update_slow(
            self._stragglers, window, self.baseline, self._config
        )
        self.baseline = update_baseline(self.baseline, window, diagnosis)
        self._smooth_step_time(window)
        if self.is_on_probation:
            if relapse := self._check_probation(job):
                return diagnosis if diagnosis.ranks else relapse
        elif job.suspicion is None:
            self.healthy_step = self.baseline.step
        elif job.asked and not diagnosis.ranks:
            # The detector accepts a slowdown that it cannot locate as the new normal.
            located = job.suspicion.diagnosis
            limit = self.healthy_step * (1 + self._config.min_slowdown)
            if (located.ranks or located.links) and self._recent_step > limit:
                return located
        if self._profile:
            if self.baseline.center is not None and len(job.members) != 1:
                self.profiles.request_baseline(now, self.step_time())
            self.profiles.request_early(diagnosis, now, self.step_time())
        return diagnosis

    def _check_probation(self, job: Job) -> Diagnosis | None:
        """Blames the readmitted ranks if the job is slower than its healthy speed.

        The straggler test cannot find such a slowdown, because that test learns its
        baseline from this generation, which has been slow from the start. If the job is
        fast enough, the probation ends. The result is None in that case, and also while
        the baseline is still being learned.
        """
        if self.baseline.center is None:
            return None
        step = min(self.baseline.step, self._recent_step)
        limit = self.healthy_step * (1 + self._config.min_slowdown)
        if math.isnan(limit) or step <= limit:
            self.is_on_probation = False
            return None
        ranks = tuple(r for r, slot in enumerate(job.members) if slot in job.probation)
        text = (
            f"with the readmitted rank {format_list(ranks)}, a step takes "
            f"{format_ms(step)} instead of {format_ms(self.healthy_step)}"
        )
        confidence = 1 - 0.5 * limit / step
        return Diagnosis(Kind.NONCOMM_SLOW, ranks, (), "rank", text, confidence)
