"""The class that executed stop requests; `supervisor.restarts` has the stages."""

from typing import NamedTuple

from jaxlab.health.protocol import CHECKPOINT_GRACE_S
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.types import format_list


class StopRequest(NamedTuple):
    """A stop in progress."""

    reason: str
    final: bool
    """Whether the job terminates instead of restarting."""
    since: float
    deadline: float
    """When the remaining workers are killed."""
    exited: bool = False
    is_extended: bool = False
    """Whether a save has kept the workers alive past the deadline."""


class GracefulStop:
    """Executes stop requests; `poll` must be called regularly."""

    def __init__(
        self,
        roster: Roster,
        event_log: EventLog,
        grace: float,
        final_only: bool = False,
    ) -> None:
        """Gives workers `grace` seconds; `final_only` ignores host and worker stops."""
        self._roster = roster
        self._event_log = event_log
        self._grace = grace
        self._final_only = final_only
        self._signal = ""
        self._request: StopRequest | None = None

    def request(self, signal: str) -> None:
        """Requests that the job terminate; safe to call from a signal handler.

        `signal` is the name of the one to pass on; any other text means SIGTERM. A
        second request raises KeyboardInterrupt, to exit immediately.
        """
        if self._signal:
            raise KeyboardInterrupt
        self._signal = signal

    def begin(self, request: StopRequest, step: int) -> None:
        """Asks the workers to save and exit."""
        self._request = request
        seconds = round(request.deadline - request.since, 1)
        text = f"{request.reason}: the processes have {seconds:g} s to save; "
        text += "a second signal kills them" if request.final else "then restarting"
        self._event_log.record("stop", step, text)
        self._roster.terminate_workers(self._signal or "SIGTERM")

    def poll(self, now: float, step: int) -> StopRequest | None:
        """Forwards a new request to the workers, and checks whether they have exited.

        Returns the request in progress until `clear` is called, else None.
        """
        if request := self._new_request(now):
            self.begin(request, step)
        request = self._request
        if request is None or request.exited:
            return request
        if not self._roster.ranks.all_exited() and now < self._kill_time(request, now):
            if now >= request.deadline and not request.is_extended:
                self._report_extension(request, step)
            return self._request
        self._roster.drain_output(1.0)
        self._roster.kill_workers()
        deadline = max(request.deadline, now)
        self._request = request._replace(exited=True, deadline=deadline)
        return self._request

    def _report_extension(self, request: StopRequest, step: int) -> None:
        self._request = request._replace(is_extended=True)
        text = f"the job is still saving, and gets up to {CHECKPOINT_GRACE_S:g} s more"
        if request.final:
            text += "; a second signal kills it"
        self._event_log.record("waiting", step, text)

    def _kill_time(self, request: StopRequest, now: float) -> float:
        """Returns when to kill the workers; later while a checkpoint is in progress."""
        is_saving = self._roster.ranks.is_saving(now, is_stopping=True)
        return request.deadline + CHECKPOINT_GRACE_S * is_saving

    def _new_request(self, now: float) -> StopRequest | None:
        deadline = now + self._grace
        current = self._request
        if self._signal and not (current and current.final):
            exited = current is not None and current.exited
            return StopRequest(self._signal, True, now, deadline, exited)
        ranks = () if current or self._final_only else self._roster.stopping_ranks()
        if not ranks:
            return None
        reason = f"rank {format_list(ranks)} was asked to stop"
        return StopRequest(reason, False, now, deadline)

    def clear(self) -> None:
        """Discards the request, so that the job can restart."""
        self._request = None
