"""Correlates hardware events (XID errors, OOM kills, link errors) with job faults.

An event alone never triggers a restart. When a fault does, recent events are added to
the diagnosis, and slots with broken hardware are evicted.
"""

from collections.abc import Mapping, Sequence
from signal import SIGKILL
from typing import Any, NamedTuple

from jaxlab.health.decoding import decode
from jaxlab.health.hardware.events import OOM_KIND, HardwareEvent, Verdict
from jaxlab.health.protocol import AgentInfo, RankStates
from jaxlab.health.steer import SLOW_KINDS, Action, Job, Slot, SteerConfig, next_members
from jaxlab.health.supervisor.actions import Record
from jaxlab.health.types import Diagnosis, Kind
from jaxlab.system.host_devices import count_slot_gpus

CORRELATION_WINDOW_S = 300.0
"""Seconds in which an event can explain a fault; lasting ones repeat each minute."""
RELOG_AFTER_S = 3600.0
"""Seconds without a repetition after which an event is logged as new again."""
HANG_KINDS = {Kind.NONCOMM_HANG, Kind.COMM_HANG}
MAX_CITED_EVENTS = 4


class HostEvent(NamedTuple):
    """A hardware event and the host that reported it."""

    host: str
    node: str
    """The host's node name in the cluster scheduler."""
    slots: int
    event: HardwareEvent
    gpus_per_slot: int = 1

    @property
    def slot(self) -> int | None:
        """The index of the slot that has the event's GPU; None without a GPU."""
        gpu = self.event.slot
        return None if gpu is None else gpu // self.gpus_per_slot

    def affected_slots(self) -> list[Slot]:
        """Returns the affected slots; none for a GPU that the job does not use."""
        index = self.slot
        if index is None or self.slots == 1:
            return [Slot(self.host, i) for i in range(self.slots)]
        return [Slot(self.host, index)] if index < self.slots else []

    def __str__(self) -> str:
        return f"{self.host}: {self.event.text}"


def parse_host_events(
    host: str, agent: AgentInfo, report: Mapping[str, Any]
) -> list[HostEvent]:
    """Parses a report's events; raises KeyError, TypeError or ValueError if invalid."""
    events = decode(list[HardwareEvent], report.get("facts", ()))
    gpus = count_slot_gpus(len(agent.gpus), agent.slots)
    return [HostEvent(host, agent.node, agent.slots, event, gpus) for event in events]


class EventRecord(NamedTuple):
    """An event, with the generation and time of its latest occurrence."""

    host_event: HostEvent
    generation: int
    time: float


History = Mapping[tuple[object, ...], EventRecord]
"""The latest occurrence of each hardware event of a job."""


def add_events(
    history: History, host_events: Sequence[HostEvent], generation: int, now: float
) -> tuple[History, list[Record]]:
    """Returns the history with these events, and the log's records of the new ones."""
    records = []
    for host_event in host_events:
        event = host_event.event
        key = host_event.host, event.kind, event.verdict, event.slot, event.pid
        if key not in history or now - history[key].time >= RELOG_AFTER_S:
            records.append(_describe_event(host_event))
        history = {**history, key: EventRecord(host_event, generation, now)}
    return history, records


def _describe_event(host_event: HostEvent) -> Record:
    event = host_event.event
    fields = {
        "host": host_event.host,
        "node": host_event.node,
        "reason": event.text,
        "kind": event.kind,
        "verdict": event.verdict,
        "slot": host_event.slot,
        "pid": event.pid,
    }
    text = "" if event.verdict == "note" else str(host_event)
    return Record("hardware", text, fields)


def find_broken_slots(history: History, now: float, config: SteerConfig) -> set[Slot]:
    """Returns the slots whose hardware was recently reported as broken."""
    return {
        slot
        for record in history.values()
        if record.host_event.event.verdict == "broken"
        and now - record.time < config.readmit_after
        for slot in record.host_event.affected_slots()
    }


def _recent_events(
    history: History, job: Job, states: RankStates, now: float
) -> list[tuple[HostEvent, set[int]]]:
    return [
        (record.host_event, ranks)
        for record in history.values()
        if record.generation == job.generation
        and now - record.time < CORRELATION_WINDOW_S
        if (ranks := _affected_ranks(record.host_event, job.members, states))
    ]


def annotate_diagnosis(
    history: History, diagnosis: Diagnosis, job: Job, states: RankStates, now: float
) -> Diagnosis:
    """Appends the recent events that may explain a diagnosis to its evidence.

    A hang is attributed to the ranks with broken hardware, whichever ranks stalled.
    """
    if diagnosis.kind in (Kind.HEALTHY, Kind.UNKNOWN):
        return diagnosis
    recent = _recent_events(history, job, states, now)
    if diagnosis.kind in HANG_KINDS:
        broken = {r for e, rs in recent if e.event.verdict == "broken" for r in rs}
        if broken and len(broken) < len(job.members):
            ranks = tuple(sorted(broken))
            diagnosis = diagnosis._replace(ranks=ranks, links=(), scope="rank")
    verdicts = _relevant_verdicts(diagnosis.kind)
    slow = set(diagnosis.ranks) if diagnosis.kind in SLOW_KINDS else set()
    cited = [
        host_event
        for host_event, ranks in recent
        if host_event.event.verdict in verdicts and (not slow or slow & ranks)
    ]
    cited.sort(key=lambda host_event: verdicts.index(host_event.event.verdict))
    texts = [text for text in map(str, cited) if text not in diagnosis.evidence]
    suffix = "".join(f"; {text}" for text in texts[:MAX_CITED_EVENTS])
    return diagnosis._replace(evidence=diagnosis.evidence + suffix)


def evict_broken_slots(
    history: History,
    job: Job,
    action: Action,
    states: RankStates,
    now: float,
    config: SteerConfig,
) -> tuple[Job, Action]:
    """Adjusts the policy's result at time `now` for hardware events.

    A restart evicts broken slots if enough others remain, and at least half of all
    slots; otherwise a shared cause is more likely. An OOM kill does not count as a
    crash of its slot.
    """
    if action.kind != "restart":
        return job, action
    job = _excuse_oom_kills(history, job, states, now)
    broken = find_broken_slots(history, now, config)
    if broken.isdisjoint(action.members):
        return job, action

    # Broken slots must not come back as spares, or by readmission.
    usable = job._replace(
        spares=tuple(slot for slot in job.spares if slot not in broken),
        evicted=tuple((slot, at) for slot, at in job.evicted if slot not in broken),
    )
    excluded = broken.union(action.evict)
    ranks = tuple(rank for rank, slot in enumerate(job.members) if slot in excluded)
    members = next_members(usable, ranks, config)
    if len(members) < max(config.least, 1):
        return job, action
    all_slots = set(job.members).union(job.spares)
    if 2 * len(all_slots & broken) > len(all_slots):
        return job, action

    evicted = list(job.evicted)
    for slot in job.members:
        # `steer.apply_restart` records the action's own evictions.
        if slot in broken and slot not in action.evict:
            evicted.append((slot, now))
    return job._replace(evicted=tuple(evicted)), action._replace(members=members)


def _excuse_oom_kills(
    history: History, job: Job, states: RankStates, now: float
) -> Job:
    """Returns the job without the crashes at time `now` that were OOM kills."""
    excused = set()
    for host_event, ranks in _recent_events(history, job, states, now):
        if host_event.event.kind == OOM_KIND:
            excused.update((job.members[rank], now) for rank in ranks)
    crashes = tuple(crash for crash in job.crashes if crash not in excused)
    return job._replace(crashes=crashes)


def _relevant_verdicts(kind: Kind) -> Sequence[Verdict]:
    """Returns the verdicts that can explain a kind of fault, most likely first."""
    if kind in SLOW_KINDS:
        return "slowed", "broken"
    if kind == Kind.CRASH:
        return "broken", "failed"
    return "broken", "failed", "slowed"


def _affected_ranks(
    host_event: HostEvent, members: Sequence[Slot], states: RankStates
) -> set[int]:
    slots = host_event.affected_slots()
    ranks = {rank for rank, slot in enumerate(members) if slot in slots}
    if host_event.event.pid is not None:
        return {
            r for r in ranks if states.get(r, {}).get("pid") == host_event.event.pid
        }
    if host_event.event.kind == OOM_KIND:  # the cgroup counter names no process
        return {r for r in ranks if states.get(r, {}).get("code") == -SIGKILL}
    return ranks
