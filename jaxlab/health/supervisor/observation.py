"""The input of `decisions.decide`: a snapshot of the job, and the news since the last.

`membership.Roster` fills it from the agents' messages.
"""

from collections.abc import Iterable, Mapping, Sequence
from signal import SIGKILL
from typing import Any, NamedTuple

from jaxlab.health import messages, protocol
from jaxlab.health.steer import Slot
from jaxlab.health.supervisor.actions import Request
from jaxlab.health.supervisor.hardware_history import HostEvent
from jaxlab.health.supervisor.progress import (
    PrintedCounters,
    StepCount,
    renumber_samples,
    update_counters,
)
from jaxlab.health.types import JobStatus, RankSample

HOST_TIMEOUT_S = 5.0
"""Seconds without a report after which a host is considered dead."""

Samples = Mapping[int, Sequence[RankSample]]
"""Step samples by rank."""


class Ranks(NamedTuple):
    """The reports of the current generation's ranks."""

    size: int = 0
    launched_at: float = 0.0
    states: protocol.RankStates = {}
    """The latest state of each rank that has been reported."""
    step_counts: Mapping[int, StepCount] = {}
    """Each rank's progress, by which the samples' steps count across epochs."""
    printed: PrintedCounters = PrintedCounters()
    """The counters that rank 0 has printed, in all generations."""
    output_length: int = 0
    """The characters of that output."""

    def build_status(self, now: float) -> JobStatus:
        """Returns the states as arrays."""
        return protocol.build_job_status(self.states, self.size, self.launched_at, now)

    def exit_codes(self) -> list[int | None]:
        """Returns each rank's exit code; None if it is running or unreported."""
        return [self.states.get(rank, {}).get("code") for rank in range(self.size)]

    def all_exited(self) -> bool:
        """Returns whether the processes of all ranks are gone."""
        return all(self.states.get(rank, {}).get("exited") for rank in range(self.size))

    def has_monitor(self) -> bool:
        """Returns whether any rank has opened a monitor."""
        return any("phase" in state for state in self.states.values())

    def completed_step(self) -> int | None:
        """Returns the last step that all ranks of this generation have completed."""
        counts = self.step_counts.values()
        if not counts or any(c.last is None or c.is_restored for c in counts):
            return None
        return min(count.total for count in counts)

    def slowest_step(self) -> int | None:
        """Returns the same, but ignores the ranks that have not completed a step."""
        counts = self.step_counts.values()
        steps = [c.total for c in counts if c.last is not None and not c.is_restored]
        return min(steps, default=None)

    def select_running(self, now: float) -> dict[int, protocol.WorkerState]:
        """Returns the ranks whose program can still do something, on a live host."""
        return {
            rank: state
            for rank, state in self.states.items()
            if not (state["exited"] or state["finished"] or state["stopped"])
            and state["told"] >= now - HOST_TIMEOUT_S
        }

    def is_saving(self, now: float) -> bool:
        """Returns whether a stopping job saves, and can complete that."""
        running = self.select_running(now).values()
        is_declared = any(map(protocol.is_saving, running)) and self.is_whole(now)
        return is_declared or any(map(protocol.has_moving_save, running))

    def is_whole(self, now: float) -> bool:
        """Returns whether no rank has been killed or lost."""
        states = self.states.values()
        is_killed = any(state["code"] == -SIGKILL for state in states)
        is_lost = any(
            not x["exited"] and x["told"] < now - HOST_TIMEOUT_S for x in states
        )
        return not (is_killed or is_lost)

    def count_saves(self) -> int:
        """Returns the most saves that jaxlab's writer has started on any rank."""
        reports = (x["saves"] for x in self.states.values() if "saves" in x)
        return max((report["started"] for report in reports), default=0)

    def list_writers(self, now: float, last_save: int) -> list[int]:
        """Returns the ranks with a moving save, up to the number `last_save`."""
        return [
            rank
            for rank, x in self.select_running(now).items()
            if "saves" in x
            and x["saves"]["is_moving"]
            and x["saves"]["ended"] < last_save
        ]


def start_generation(ranks: Ranks, size: int, now: float) -> Ranks:
    """Returns `size` ranks without reports, which continue the step count."""
    count = max(ranks.step_counts.values(), key=lambda c: c.total, default=StepCount())
    count = count._replace(epochs=0, is_restored=count.last is not None)
    step_counts = dict.fromkeys(range(size), count)
    printed = ranks.printed._replace(has_moved=False)
    return Ranks(size, now, {}, step_counts, printed, ranks.output_length)


def add_reports(
    ranks: Ranks, entries: Iterable[messages.WorkerReport], now: float
) -> tuple[Ranks, Samples]:
    """Returns the ranks after a host's report, and their new samples.

    A malformed entry raises KeyError, TypeError or ValueError.
    """
    states = dict(ranks.states)
    counts = dict(ranks.step_counts)
    samples = {}
    for entry in entries:
        rank = int(entry["rank"])
        if not 0 <= rank < ranks.size:
            raise ValueError(f"rank {rank} is not in this generation")
        state, reported = protocol.parse_worker_report(entry, now)
        states[rank] = protocol.merge_rank_state(states.get(rank), state)
        counts[rank], samples[rank] = renumber_samples(counts[rank], reported)
        if output := read_output(entry):
            ranks = ranks._replace(
                printed=update_counters(ranks.printed, output),
                output_length=ranks.output_length + len(output),
            )
    return ranks._replace(states=states, step_counts=counts), samples


def read_output(entry: messages.WorkerReport) -> str:
    """Returns the new output in a report's entry, if that is rank 0's."""
    return str(entry.get("output") or "") if int(entry["rank"]) == 0 else ""


def join_samples(earlier: Samples, later: Samples) -> dict[int, list[RankSample]]:
    """Returns each rank's samples of two consecutive periods."""
    ranks = {**earlier, **later}
    return {rank: [*earlier.get(rank, ()), *later.get(rank, ())] for rank in ranks}


class Observation(NamedTuple):
    """The job at one time. The fields from `samples` on hold only what is new."""

    now: float
    ranks: Ranks
    slots: tuple[Slot, ...] = ()
    """The usable slots of all hosts whose agent has connected."""
    absent: frozenset[str] = frozenset()
    """Hosts that have stopped reporting, or were asked to stop."""
    busy: frozenset[str] = frozenset()
    """Hosts on which a killed rank has yet to exit."""
    unreported: tuple[int, ...] = ()
    """Unfinished ranks without a report for `HOST_TIMEOUT_S`."""
    stopping: tuple[int, ...] = ()
    """Ranks that exited on a stop request, or whose host is stopping."""
    signal: str = ""
    """The name of the signal that has asked the supervisor to stop, if any."""
    samples: Samples = {}
    host_events: tuple[HostEvent, ...] = ()
    profiles: tuple[Mapping[str, Any], ...] = ()
    """The bodies of `messages.ProfileReply`, not yet validated."""
    slot_tests: Mapping[Slot, str] = {}
    """The reason why each tested slot has failed; "" if it has passed."""
    replies: Mapping[Request, Any] = {}


def join_observations(earlier: Observation, later: Observation) -> Observation:
    """Returns the later observation with the news of both."""
    return later._replace(
        samples=join_samples(earlier.samples, later.samples),
        host_events=earlier.host_events + later.host_events,
        profiles=earlier.profiles + later.profiles,
        slot_tests={**earlier.slot_tests, **later.slot_tests},
    )
