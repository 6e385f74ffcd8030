"""Logs a job's faults with their causes, and without repeating itself."""

import math
from collections.abc import Callable

from jaxlab.health.steer import Job
from jaxlab.health.supervisor import decisions
from jaxlab.health.supervisor.accounting import StepAccount
from jaxlab.health.supervisor.hardware_history import HANG_KINDS, HardwareHistory
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.phases.tracker import Overdue
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.supervisor.root_cause import Finding, RootCauseAnalyzer
from jaxlab.health.types import (
    Diagnosis,
    JobStatus,
    Kind,
)

REPEAT_WARNING_S = 300.0
"""Seconds in which a fault that comes and goes is reported only once."""
JOIN_S = 60.0
"""Seconds after their launch by which ranks that use JAX should have joined the job."""


class FaultReporter:
    """Explains and logs the diagnoses of one generation."""

    def __init__(
        self,
        job: Job,
        roster: Roster,
        event_log: EventLog,
        account: StepAccount,
        analyzer: RootCauseAnalyzer,
        hardware: HardwareHistory,
        clock: Callable[[], float],
    ) -> None:
        self._job = job
        self._roster = roster
        self._event_log = event_log
        self._account = account
        self._analyzer = analyzer
        self._hardware = hardware
        self._clock = clock
        self._warned_at: dict[decisions.FaultKey, float] = {}
        self._has_warned_of_joining = False

    def annotate(self, diagnosis: Diagnosis) -> Diagnosis:
        """Adds the hardware events that may explain a diagnosis."""
        states = self._roster.rank_states
        now = self._clock()
        return self._hardware.annotate_diagnosis(diagnosis, self._job, states, now)

    def analyze(self, diagnosis: Diagnosis) -> Finding:
        """Collects the ranks' stacks, and finds the cause of a fault."""
        status = self._roster.job_status()
        step = self._account.step
        return self._analyzer.analyze(diagnosis, self._job, status, self._clock(), step)

    def report(self, state: decisions.State, finding: Finding) -> decisions.State:
        """Logs a warning once in a while, and a root cause once."""
        now = self._clock()
        diagnosis = self.annotate(finding.diagnosis)
        kind, ranks, links = key = diagnosis[:3]
        is_recent = now - self._warned_at.get(key, -math.inf) < REPEAT_WARNING_S
        is_known = is_recent or key == state.reported
        if is_known and not finding.lines:
            return state
        if kind in HANG_KINDS and not finding.lines:
            located = self.analyze(diagnosis).diagnosis
            diagnosis = located if located.kind == kind else diagnosis
        if kind != Kind.CRASH:
            self._roster.announce_warning()
        self._warned_at[key] = now
        fields = {"kind": kind, "ranks": ranks, "links": links}
        self._event_log.record(
            "diagnosis",
            self._account.step,
            str(diagnosis),
            **fields,
            lines=finding.lines,
        )
        return state._replace(reported=key, last_report=str(diagnosis))

    def warn_of_unjoined_ranks(self, now: float) -> None:
        """Warns, once, if several ranks use JAX without being connected by it."""
        states = self._roster.rank_states.values()
        if self._has_warned_of_joining or len(states) < 2:
            return
        is_overdue = now - self._account.started_at >= JOIN_S
        has_run = self._account.first_step_at is not None
        has_run |= any(state["code"] == 0 for state in states)
        if (is_overdue or has_run) and all(x.get("is_unjoined") for x in states):
            self._has_warned_of_joining = True
            text = (
                "no rank has called jax.distributed.initialize() to join the others, "
                "so each trains alone and takes itself for process 0"
            )
            self._event_log.record("warning", self._account.step, text)

    def warn(self, warning: Overdue, status: JobStatus, now: float) -> None:
        """Logs an overdue phase with all ranks' stacks."""
        phase, ranks, text = warning
        step = self._account.step
        lines = self._analyzer.describe_stacks(text, self._job, status, now, step)
        self._event_log.record(
            "overdue", step, text, phase=phase, ranks=ranks, lines=lines
        )
