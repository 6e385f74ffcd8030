"""Measures the time since a job last advanced, for `--timeout` and a hang's cost."""

from jaxlab.health.supervisor.membership import STACK_DUMP_TIMEOUT_S, Roster
from jaxlab.health.supervisor.phases.activity import (
    Activity,
    classify_ranks,
    find_awaited,
)
from jaxlab.health.types import Diagnosis, JobStatus, Kind


class Watchdog:
    """Measures the time since the job's last step.

    A program without the monitor reports no steps, so its last output counts instead.
    """

    def __init__(self, roster: Roster, timeout: float, now: float) -> None:
        self.timeout = timeout
        self._roster = roster
        self._position: int | None = None
        self._advanced_at = now
        self._diagnosis: Diagnosis | None = None

    def update(self, now: float, has_monitor: bool, is_excused: bool) -> None:
        """Restarts the timer if the job has advanced, or need not advance now.

        Args:
            now: the current time in seconds.
            has_monitor: whether the program reports its steps.
            is_excused: whether the timeout is suspended, as under a debugger or in a
                phase that has its own limit.
        """
        roster = self._roster
        position = roster.slowest_step() if has_monitor else roster.output_length
        if is_excused or (position is not None and position != self._position):
            self._position = position
            self._advanced_at = now
            self._diagnosis = None

    def measure_silence(self, now: float) -> float:
        """Returns the seconds since the job was launched or has last advanced."""
        return now - self._advanced_at

    def has_expired(self, now: float) -> bool:
        """Returns whether the silence has reached the timeout."""
        return self.measure_silence(now) >= self.timeout

    def diagnose(self, status: JobStatus) -> Diagnosis:
        """Locates the hang by the ranks' stacks, which it reads only once."""
        if self._diagnosis is None:
            self._diagnosis = self._locate_hang(status)
        return self._diagnosis

    def _locate_hang(self, status: JobStatus) -> Diagnosis:
        size = len(status.alive)
        text = f"the job has not advanced for {self.timeout:g} s (--timeout)"
        everyone = Diagnosis(
            Kind.NONCOMM_HANG,
            ranks=tuple(range(size)),
            scope="all",
            evidence=text,
            confidence=1.0,
        )
        reports = self._roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S, native=False)
        if size == 1 or len(reports) < size:  # the ranks cannot all be compared
            return everyone
        in_step = [r for r in reports if status.enter_seq[r] > status.exit_seq[r]]
        ranks, activity = find_awaited(reports, classify_ranks(reports, in_step))
        if len(ranks) < size:  # the other ranks wait for these
            return everyone._replace(ranks=ranks, scope="rank")
        if activity == Activity.HOST:
            return everyone
        # No rank stands out and none works on the host, so communication is stuck.
        return Diagnosis(Kind.COMM_HANG, evidence=text, confidence=1.0)
