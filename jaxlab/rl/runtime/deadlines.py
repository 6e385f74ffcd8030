"""Deadlines for a run's processes, which tell a hung one from a slow one.

ZeroMQ's own thread keeps a connection open however long a process compiles or computes.
A process that stays disconnected is therefore frozen, and expires. A connected worker
may still hang, on a GPU for example, so it is compared with the longest that any worker
has taken for the same activity. Until one has finished that activity, none expires.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

Activity = Literal["starting", "loading or compiling", "sampling", "running"]
"""A worker does one of the first three; hosts and trainers are always "running"."""
OVERDUE_S = 60.0
"""The shortest silence that is reported, and the longest disconnection."""
MIN_DEADLINES_S: dict[Activity, float] = {
    "starting": 3600.0,  # unlike the others, this worker may have to download a model
    "loading or compiling": 3600.0,  # or may miss the compilation cache
    "sampling": 300.0,
}
OVERDUE_FACTOR = 3
DEADLINE_FACTOR = 10


class Lapse(NamedTuple):
    """A process that is overdue."""

    name: str
    description: str
    has_expired: bool
    """Whether it is to be restarted."""


@dataclass
class _Silence:
    """The time since a process's last message; all times count from that message."""

    seconds: float = 0.0
    activity: Activity = "running"
    reported_at: float = 0.0
    probe_at: float = 5.0
    disconnected_at: float = math.inf


class Deadlines:
    """Times the silence of each process.

    Args:
        probe: returns whether the process of a name is connected.
        max_batch: the most requests that a worker answers at once.
    """

    def __init__(self, probe: Callable[[str], bool], max_batch: int) -> None:
        self._max_batch = max_batch
        self._patience = 1
        self._probe = probe
        self._silences: dict[str, _Silence] = {}
        self._longest: dict[Activity, float] = {}

    def record(self, name: str, finished: Activity | None = None) -> bool:
        """Records a message from a process; returns whether it had been overdue."""
        silence = self._silences.pop(name, _Silence())
        if finished is not None:
            longest = self._longest.get(finished, 0.0)
            self._longest[finished] = max(longest, silence.seconds)
        return silence.reported_at > 0

    def advance(self, seconds: float, running: Mapping[str, Activity]) -> list[Lapse]:
        """Adds `seconds` to each process's silence; returns the lapses to act on.

        `running` has the current activity of each running process, by name. Processes
        that it does not list are forgotten. A lapse is a process that is overdue, or
        that is to be restarted.
        """
        self._silences = {x: self._silences.get(x, _Silence()) for x in running}
        lapses = []
        for name, silence in list(self._silences.items()):
            silence.seconds += seconds
            if not silence.reported_at:  # after that, its work has been reassigned
                silence.activity = running[name]
            self._check_connection(name, silence)
            if lapse := self._find_lapse(name, silence):
                lapses.append(lapse)
                if lapse.has_expired:
                    del self._silences[name]
        return lapses

    def _check_connection(self, name: str, silence: _Silence) -> None:
        if silence.seconds < silence.probe_at:
            return
        if self._probe(name):
            silence.disconnected_at = math.inf
            # Probes get rarer, since they pile up in a busy process's bounded queue.
            silence.probe_at = 1.1 * silence.seconds
        else:
            silence.disconnected_at = min(silence.disconnected_at, silence.seconds)

    def _find_lapse(self, name: str, silence: _Silence) -> Lapse | None:
        seconds = silence.seconds
        activity = silence.activity
        text = f"{name} has been {activity} for {seconds:.0f} s without a message"
        if seconds - silence.disconnected_at > OVERDUE_S:
            return Lapse(name, f"{name} is frozen or unreachable", has_expired=True)
        if seconds > self._compute_deadline(activity):
            self._patience *= 2  # if the work has become slower, a later try finishes
            return Lapse(name, text, has_expired=True)
        expected = max(self._longest.get(activity, 0.0), silence.reported_at)
        if seconds > max(OVERDUE_S, OVERDUE_FACTOR * expected):
            silence.reported_at = seconds
            return Lapse(name, text, has_expired=False)
        return None

    def _compute_deadline(self, activity: Activity) -> float:
        if activity not in self._longest:
            return math.inf
        longest = self._longest[activity]
        if activity == "sampling":
            # Earlier batches may have had one request, and this one may recompile.
            compiling = self._longest.get("loading or compiling", 0.0)
            longest = self._max_batch * longest + compiling
        deadline = max(MIN_DEADLINES_S[activity], DEADLINE_FACTOR * longest)
        return self._patience * deadline
