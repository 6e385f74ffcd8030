"""The recovery policy: given a diagnosis, continue, profile, restart or give up.

`choose_recovery` is a pure function. The supervisor executes its action and then calls
`apply_restart`.

A *generation* is the span between two restarts. A *slot* can run one process: it is a
host and an index on that host. A process's *rank* is the position of its slot in the
current generation. Unused slots are spares. To *evict* a slot is to restart the job
without it. It becomes a spare again once it has passed a test, because machines get
repaired and diagnoses can be wrong. `retries` has the rule for giving up.

A hang is ended at the deadline of `supervisor.deadline`. Slow ranks are killed only
once they have cost more than a restart would (the ski-rental rule). Unless the program
declares checkpoints, the slowdown must also have lasted `evict_after`.

A crash or hang restarts the job in place. A slot is evicted only for a fault that a
restart does not cure: a slowdown, a dead link, corruption, or a failure that repeats.

C4 (arXiv 2406.04594) also isolates a faulty node and restarts the job. The rules for
when to do so, and their thresholds, are ours.

If a slot keeps failing because the program raises an error, only a spare replaces it.
The job does not shrink for that, since it could hide a bug.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from jaxlab.health import retries
from jaxlab.health.decoding import decode
from jaxlab.health.retries import Attempt, Retries
from jaxlab.health.types import Diagnosis, Kind
from jaxlab.system.auto import AutoFields, auto, is_auto


class Slot(NamedTuple):
    """Capacity for one worker process on a host."""

    host: str
    index: int

    def __str__(self) -> str:
        return f"{self.host}:{self.index}"


class Suspicion(NamedTuple):
    """A fault that has not cleared yet."""

    diagnosis: Diagnosis
    since: float
    """The time of its first diagnosis."""
    sightings: int = 1
    """The number of consecutive diagnoses."""


class Job(NamedTuple):
    """The policy's state; all times are seconds on one clock."""

    members: tuple[Slot, ...]
    """Slots in use, by rank."""
    spares: tuple[Slot, ...] = ()
    generation: int = 0
    evicted: tuple[tuple[Slot, float], ...] = ()
    """Evicted slots, with the time of eviction."""
    crashes: tuple[tuple[Slot, float], ...] = ()
    """Slot and time of the latest crashes and hangs, while they hit the same slots."""
    restarts: tuple[tuple[float, int], ...] = ()
    """Time and step of each restart."""
    absent: frozenset[str] = frozenset()
    """Unresponsive hosts, whose slots cannot be used until they return."""
    suspicion: Suspicion | None = None
    asked: Literal["", "profile", "probe"] = ""
    """The last measurement that was requested to localize `suspicion`."""
    evictions: tuple[float, ...] = ()
    """Times of all evictions, including those of readmitted slots."""
    has_checkpoints: bool = False
    """Whether the program has declared a checkpoint, in any generation."""
    retries: Retries = Retries()
    probation: tuple[Slot, ...] = ()
    """Readmitted slots with which the job has not yet run at its healthy speed."""
    barred: tuple[Slot, ...] = ()
    """Evicted slots that no test can clear: they corrupted data or failed probation."""
    corrupt: tuple[Slot, ...] = ()
    """Barred slots that corrupted data, and so do not even fill in for a lost host."""
    suspects: tuple[tuple[int, Slot, float], ...] = ()
    """The rank, slot and slowdown of each straggler that has just been evicted."""
    workload: tuple[tuple[int, float], ...] = ()
    """The seconds per step by which a rank is late on any slot, by rank."""


@dataclass(frozen=True)
class SteerConfig(AutoFields):
    """Thresholds for restarts, evictions and giving up."""

    confirm: int = 2
    """consecutive diagnoses that confirm a hang; a straggler needs only one, since its
    detector has already seen many slow steps
    """
    sizes: tuple[int, ...] | None = None
    """process counts that the job can run with; see --sizes"""
    least: int = 1
    """minimum number of processes; with fewer, the job gives up"""
    crashes: int = 2
    """consecutive crashes or hangs of a slot (a host's process) in an hour after which
    a spare replaces it; without one, it is evicted only if a restart has not helped
    """
    evictions_per_hour: int = 4
    """maximum number of evictions per hour; further restarts keep their slots"""
    restarts_per_hour: int | float = math.inf
    """restarts within an hour after which the job gives up, whatever its progress"""
    without_progress: int = 3
    """restarts that fail at the same point after which the job gives up; 0: never
    restart a job that has failed
    """
    readmit_after: float = 1800.0
    """seconds between tests of an evicted slot, which becomes a spare once it passes"""
    gain: float = 0.1
    """minimum net speedup, as a fraction, for which a straggler is evicted"""
    settle: float = 0.2
    """seconds for which a hang must persist, so that newer reports confirm it"""
    evict_after: float = auto(180.0)
    """minimum seconds of a slowdown before a restart, if the program declares no
    checkpoints; 0: restart whatever the cost. If set, it also ends a rank that is
    frozen, or hangs while the others wait in a step, after so many seconds
    """
    grow_after: float = 0.0
    """seconds for which more slots must have been usable before the job restarts on
    them; it also waits until the restart pays off. inf: never grow
    """
    mtbf: float = 10800.0
    """expected seconds between faults, to space the trainer's snapshots; inf: none"""


class Action(NamedTuple):
    """An instruction for the supervisor."""

    kind: Literal["continue", "profile", "probe", "reorder", "restart", "give_up"]
    """A profile traces a few steps on all ranks, a probe measures each link's delay,
    and a reorder restarts the same slots in an order that avoids `links`."""
    reason: str = ""
    members: tuple[Slot, ...] = ()
    """Slots of the next generation, by rank; for "reorder", still in the old order."""
    evict: tuple[Slot, ...] = ()
    links: tuple[tuple[int, int], ...] = ()
    """Slow links between ranks, for "reorder" to avoid."""
    slowdown: float = 1.0
    """The slowdown that the eviction is to end."""


class Situation(NamedTuple):
    """The job at the time of a diagnosis."""

    now: float
    """In seconds, always on the same clock."""
    step: int = 0
    """The last completed step."""
    slowdown: float = 1.0
    """The current step time divided by the healthy one."""
    restart_cost: float = 0.0
    """The seconds that a restart would take to get back to `step`."""
    attempt: Attempt | None = None
    """This generation; by default it has reached `step`, where 0 means unknown."""
    is_final: bool = False
    """Whether the fault is past its deadline, or cannot end by itself."""


CONTINUE = Action("continue")
SLOW_KINDS = {Kind.NONCOMM_SLOW, Kind.COMM_SLOW}
REPORT_PAUSE_S = 20.0
"""Seconds beyond the hang timeout after which a pause of all ranks is reported."""
HOUR_S = 3600
"""The sliding window of `SteerConfig`'s limits on crashes, evictions and restarts."""
BLIND_NOTICE = (
    "the program shows neither step numbers nor saves, so it is restarted as in a "
    "loop, with a backoff and no limit but --recovery.restarts-per-hour"
)


def choose_recovery(
    job: Job,
    diagnosis: Diagnosis,
    situation: Situation,
    config: SteerConfig | None = None,
) -> tuple[Job, Action]:
    """Returns the new state and the action for a diagnosis of this generation."""
    now, step, _, _, attempt, is_final = situation
    config = config or SteerConfig()
    if attempt is None:
        launched_at = job.restarts[-1][0] if job.restarts else 0.0
        attempt = Attempt(now - launched_at, step or None, is_blind=not step)
    if diagnosis.kind == Kind.HEALTHY:
        return job._replace(suspicion=None, asked=""), CONTINUE
    job = _update_suspicion(job, diagnosis, now)
    if diagnosis.kind in SLOW_KINDS:
        return _handle_slowdown(job, situation, config)
    if diagnosis.kind == Kind.CRASH:
        job, action = _handle_crash(job, diagnosis, attempt, now, config)
    else:
        job, action = _handle_hang(job, attempt, now, is_final, config)
    if action.kind != "restart":
        return job, action
    return limit_restart(job, action, attempt, now, config)


def limit_restart(
    job: Job, restart: Action, attempt: Attempt, now: float, config: SteerConfig
) -> tuple[Job, Action]:
    """Records a failed attempt; returns `restart`, or the action of giving up."""
    job = job._replace(retries=retries.record_failure(job.retries, attempt, now))
    reason = retries.find_reason_to_give_up(job.retries, config.without_progress)
    if _has_used_restarts(job, now, config):
        reason = f"{config.restarts_per_hour:g} restarts within an hour"
    if reason:
        return job, Action("give_up", f"{reason}; the last: {restart.reason}")
    if attempt.is_blind:
        return job, restart._replace(reason=f"{restart.reason}; {BLIND_NOTICE}")
    if (count := len(retries.list_repeats(job.retries, attempt))) > 1:
        text = f"{restart.reason}; failure {count} at this point"
        return job, restart._replace(reason=text)
    return job, restart


def _has_used_restarts(job: Job, now: float, config: SteerConfig) -> bool:
    return sum(now - at < HOUR_S for at, _ in job.restarts) >= config.restarts_per_hour


def _get_suspicion(job: Job) -> Suspicion:
    assert job.suspicion is not None
    return job.suspicion


def _handle_hang(
    job: Job, attempt: Attempt, now: float, is_final: bool, config: SteerConfig
) -> tuple[Job, Action]:
    """Confirms and locates a hang, freeze or corruption, and restarts when due."""
    fault, since, sightings = _get_suspicion(job)
    reason = str(fault)
    has_settled = bool(job.asked) or now - since >= config.settle
    is_confirmed = is_final or (sightings >= config.confirm and has_settled)
    if not is_confirmed or fault.kind == Kind.UNKNOWN:
        return job, CONTINUE
    if fault.kind == Kind.COMM_HANG and not fault.links and job.asked != "probe":
        return job._replace(asked="probe"), Action("probe", reason)

    faulty = fault.ranks or _cover_links(fault.links)
    if _affects_all_ranks(job, fault):
        faulty = ()
    if fault.kind == Kind.CORRUPT:
        return _restart_without(job, faulty, now, config, reason)
    has_own_limit = not (
        is_auto(config, "evict_after") or _affects_all_ranks(job, fault)
    )
    if not (is_final or (has_own_limit and now - since >= config.evict_after)):
        return job, CONTINUE
    if fault.kind == Kind.COMM_HANG and faulty:  # the probe has found a dead link
        return _restart_without(job, faulty, now, config, reason)
    # A program's own stall repeats at its step too, so only the last retry evicts.
    failures = len(retries.list_repeats(job.retries, attempt)) + 1
    is_in_loop = fault.kind == Kind.NONCOMM_HANG and attempt.has_stepped
    may_be_own = is_in_loop and failures < config.without_progress
    return _restart_in_place(job, faulty, attempt, may_be_own, now, config)


def _has_cost_a_restart(
    job: Job, now: float, lost: float, cost: float, config: SteerConfig
) -> bool:
    """Returns whether a fault has lost at least as much time as a restart costs.

    This is the ski-rental rule; `lost` and `cost` are in seconds. If the program
    declares no checkpoints, the fault must also have lasted `config.evict_after`
    seconds. If that setting is 0, the result is always True.
    """
    if not config.evict_after:
        return True
    is_short = now - _get_suspicion(job).since < config.evict_after
    if is_short and not job.has_checkpoints:  # the cost is then only a guess
        return False
    return lost >= cost


def decide_growth(
    job: Job, members: tuple[Slot, ...], waited: float, cost: float, config: SteerConfig
) -> bool:
    """Returns whether to restart on `members`, which have been usable for `waited` s.

    Assumes that throughput is proportional to the number of processes. `cost` is that
    of the restart, in seconds.
    """
    if len(members) <= len(job.members) or job.suspicion or waited < config.grow_after:
        return False
    # By the ski-rental rule, grow once the idle slots have cost as much as a restart.
    return waited * (1 - len(job.members) / len(members)) >= cost


def should_report(job: Job, now: float = 0.0) -> bool:
    """Returns whether to report the suspected fault before any action is taken.

    A pause of all ranks may be an evaluation, so it must be unusually long by `now`.
    """
    if job.suspicion is None:
        return False
    diagnosis, since, sightings = job.suspicion
    if diagnosis.kind in SLOW_KINDS:
        return True
    if _affects_all_ranks(job, diagnosis):
        is_long = now - since >= REPORT_PAUSE_S
        return is_long or diagnosis.kind == Kind.FROZEN
    return sightings > 1 and bool(diagnosis.ranks or diagnosis.links)


def _affects_all_ranks(job: Job, diagnosis: Diagnosis) -> bool:
    return diagnosis.scope == "all" or len(diagnosis.ranks) == len(job.members)


def _update_suspicion(job: Job, diagnosis: Diagnosis, now: float) -> Job:
    """Counts a diagnosis as another sighting of the suspected fault, or a new one."""
    new = Suspicion(diagnosis, now)
    if job.suspicion is None:
        return job._replace(suspicion=new, asked="")
    last, since, sightings = job.suspicion
    is_same = (last.kind, last.ranks) == (diagnosis.kind, diagnosis.ranks)
    if is_same and last.scope == "all" and not diagnosis.links:
        diagnosis = diagnosis._replace(scope="all")  # keep the probe's finding
    # A profile or probe runs only once, so its result confirms the earlier suspicion.
    is_related = (
        last.kind == diagnosis.kind or {last.kind, diagnosis.kind} <= SLOW_KINDS
    )
    if job.asked and is_related and (_is_located(last) or _is_located(diagnosis)):
        is_same = True
        diagnosis = diagnosis if _is_located(diagnosis) else last
    if is_same:
        suspicion = Suspicion(diagnosis, since, sightings + 1)
        return job._replace(suspicion=suspicion)
    asked = job.asked if last.kind == diagnosis.kind else ""
    return job._replace(suspicion=new, asked=asked)


def _is_located(diagnosis: Diagnosis) -> bool:
    return bool(diagnosis.ranks or diagnosis.links)


def _handle_slowdown(
    job: Job, situation: Situation, config: SteerConfig
) -> tuple[Job, Action]:
    """Locates a slowdown, then reorders or evicts if that speeds up the job."""
    now, _, slowdown, restart_cost, _, is_final = situation
    fault, since, _ = _get_suspicion(job)
    reason = str(fault)
    if not _is_located(fault):
        # Step times alone cannot distinguish a straggler from a slow link.
        if not job.asked:
            return job._replace(asked="profile"), Action("profile", reason)
        if fault.kind == Kind.COMM_SLOW and job.asked == "profile":
            return job._replace(asked="probe"), Action("probe", reason)
        return job, CONTINUE  # uniformly slow: nothing to evict

    # The job runs at 1 / slowdown of its healthy speed, and loses the rest.
    lost = (now - since) * (1 - 1 / max(slowdown, 1.0))
    pays = _has_cost_a_restart(job, now, lost, restart_cost, config)
    if not (pays or is_final) or _has_used_restarts(job, now, config):
        return job, CONTINUE  # a slow job still finishes
    if fault.scope == "point":
        return job, Action("reorder", reason, job.members, (), fault.links)
    return job, _evict_if_faster(job, fault.ranks, now, slowdown, config, reason)


def replace_reorder(
    job: Job, reorder: Action, now: float, slowdown: float, config: SteerConfig
) -> Action:
    """Returns the action to take if no order of the ranks avoids the slow links.

    The action evicts at least one end of each link in `reorder.links`, if that is
    allowed and makes the job faster. Otherwise the job continues. `slowdown` is the
    current step time divided by the healthy one.
    """
    ranks = _cover_links(reorder.links)
    return _evict_if_faster(job, ranks, now, slowdown, config, reorder.reason)


def replace_straggler(
    job: Job,
    restart: Action,
    fault: Diagnosis,
    now: float,
    slowdown: float,
    config: SteerConfig,
) -> Action:
    """Extends a restart for another fault, so that it also evicts the slow slots.

    The eviction costs nothing extra. `restart` is returned unchanged if it already
    evicts a slot, if the eviction is not allowed or does not pay, or if too few spares
    can take over.

    Args:
        job: the policy's state.
        restart: the restart that has been decided for the other fault.
        fault: the diagnosis of the slowdown.
        now: the time in seconds.
        slowdown: the current step time divided by the healthy one.
        config: the thresholds.
    """
    ranks = fault.ranks or _cover_links(fault.links)
    eviction = _evict_if_faster(job, ranks, now, slowdown, config, restart.reason)
    if restart.evict or not eviction.evict or len(eviction.members) < len(job.members):
        return restart
    return eviction._replace(reason=f"{restart.reason}; it was also slow: {fault}")


def _evict_if_faster(
    job: Job,
    ranks: tuple[int, ...],
    now: float,
    slowdown: float,
    config: SteerConfig,
    reason: str,
) -> Action:
    remaining = next_members(job, ranks, config)
    evictable = _evictable(job, ranks, config)
    # This is the slowdown from running on fewer processes, if throughput is
    # proportional to their number. The straggler must cause a larger one.
    cost = len(job.members) / len(remaining) if evictable else float("inf")
    allowed = _may_evict(job, ranks, now, config)
    if not allowed or slowdown * (1 - config.gain) < cost:
        return CONTINUE
    slots = tuple(job.members[rank] for rank in ranks)
    return Action("restart", reason, remaining, slots, slowdown=slowdown)


def _cover_links(links: tuple[tuple[int, int], ...]) -> tuple[int, ...]:
    """Returns a greedy vertex cover: few ranks that together touch every link."""
    uncovered = list(links)
    cover = []
    while uncovered:
        ends = [rank for link in uncovered for rank in link]
        busiest = max(sorted(set(ends)), key=lambda r: (ends.count(r), r))
        cover.append(busiest)
        uncovered = [link for link in uncovered if busiest not in link]
    return tuple(sorted(cover))


def _handle_crash(
    job: Job, crash: Diagnosis, attempt: Attempt, now: float, config: SteerConfig
) -> tuple[Job, Action]:
    # Shrinking would hide the program's error, unless it only undoes a readmission.
    is_readmitted = any(job.members[rank] in job.probation for rank in crash.ranks)
    may_be_own = attempt.is_program_error and not is_readmitted
    return _restart_in_place(job, crash.ranks, attempt, may_be_own, now, config)


def _restart_in_place(
    job: Job,
    ranks: tuple[int, ...],
    attempt: Attempt,
    may_be_own: bool,
    now: float,
    config: SteerConfig,
) -> tuple[Job, Action]:
    """Restarts after a crash or hang of `ranks`, and replaces slots that keep failing.

    A slot keeps failing if it has failed `config.crashes` times in a row within an
    hour. Such a slot is evicted if the last restart has not cured the failure, unless
    `may_be_own` means that the program itself may be the cause. If `config.crashes` is
    1, the slot is also evicted at its first failure, unless that is an error of the
    program. A slot that keeps failing but is not evicted changes places with a spare,
    if there is one.
    """
    reason = str(_get_suspicion(job).diagnosis)
    slots = [job.members[rank] for rank in ranks]
    earlier = [(s, at) for s, at in job.crashes if s in slots and now - at < HOUR_S]
    job = job._replace(crashes=(*earlier, *((slot, now) for slot in slots)))
    failed = [slot for slot, _ in job.crashes]
    repeated = tuple(r for r in ranks if failed.count(job.members[r]) >= config.crashes)

    is_lasting = retries.is_relapse(job.retries, attempt) and not may_be_own
    if is_lasting or (config.crashes <= 1 and not attempt.is_program_error):
        return _restart_without(job, repeated, now, config, reason)
    members = next_members(job, repeated, config)
    if repeated and len(members) >= len(job.members):
        return job, Action("restart", reason, members)
    return _restart_without(job, (), now, config, reason)


def _evictable(
    job: Job, ranks: tuple[int, ...], config: SteerConfig
) -> tuple[int, ...]:
    """Returns `ranks` if the job can run without them, else ()."""
    remaining = next_members(job, ranks, config)
    return ranks if len(remaining) >= max(config.least, 1) else ()


def _restart_without(
    job: Job, ranks: tuple[int, ...], now: float, config: SteerConfig, reason: str
) -> tuple[Job, Action]:
    if not _may_evict(job, ranks, now, config):
        ranks = ()  # too many faulty slots: suspect the network, or the diagnoses
    ranks = _evictable(job, ranks, config)
    members = next_members(job, ranks, config)
    if len(members) < config.least or not members:
        return job, Action("give_up", f"too few processes are left: {reason}")
    evicted = tuple(job.members[rank] for rank in ranks)
    return job, Action("restart", reason, members, evicted)


def _may_evict(
    job: Job, ranks: tuple[int, ...], now: float, config: SteerConfig
) -> bool:
    recent = [at for at in job.evictions if now - at < HOUR_S]
    return len(recent) + len(ranks) <= config.evictions_per_hour


def next_members(
    job: Job, without: tuple[int, ...], config: SteerConfig
) -> tuple[Slot, ...]:
    """Returns the next generation's slots, minus some ranks and trimmed to `sizes`.

    Evicted slots fill in only if lost hosts have left too few others to run at all, and
    never if they have corrupted data.
    """
    excluded = {job.members[rank] for rank in without}
    slots = [slot for slot in (*job.members, *job.spares) if slot not in excluded]
    members = _select_usable(slots, job, config)
    if without:
        return members
    reserve = [slot for slot, _ in job.evicted if slot not in job.corrupt]
    for slot in sorted(reserve, key=job.barred.__contains__):
        if len(members) >= max(config.least, 1):
            break
        slots.append(slot)
        members = _select_usable(slots, job, config)
    return members


def _select_usable(
    slots: Sequence[Slot], job: Job, config: SteerConfig
) -> tuple[Slot, ...]:
    """Returns the first slots on responsive hosts, as many as `sizes` allows."""
    available = [slot for slot in dict.fromkeys(slots) if slot.host not in job.absent]
    allowed = [n for n in range(1, len(available) + 1) if n in (config.sizes or (n,))]
    return tuple(available[: max(allowed, default=0)])


def readmit(job: Job, slot: Slot) -> Job:
    """Makes an evicted slot that has passed its test a spare, on probation."""
    return job._replace(
        spares=(*job.spares, slot),
        evicted=tuple(eviction for eviction in job.evicted if eviction[0] != slot),
        probation=(*job.probation, slot),
    )


def acquit(job: Job, ranks: Sequence[int], lag: float) -> Job:
    """Makes the suspects of `ranks` spares, since their work causes `lag` seconds."""
    slots = [slot for rank, slot, _ in job.suspects if rank in ranks]
    workload = dict(job.workload)
    for rank in ranks:
        workload[rank] = workload.get(rank, 0.0) + lag
    return job._replace(
        spares=(*job.spares, *(slot for slot, _ in job.evicted if slot in slots)),
        evicted=tuple(eviction for eviction in job.evicted if eviction[0] not in slots),
        barred=tuple(slot for slot in job.barred if slot not in slots),
        suspects=(),
        workload=tuple(workload.items()),
    )


def apply_restart(job: Job, action: Action, now: float, step: int) -> Job:
    """Returns the state after a restart or reorder at `step`."""
    members = set(action.members)
    all_slots = (*job.spares, *job.members)  # a slot that was replaced waits longest
    still_evicted = [(slot, at) for slot, at in job.evicted if slot not in members]
    newly_evicted = [(slot, now) for slot in action.evict]
    evicted = tuple(still_evicted + newly_evicted)
    assigned = members | {slot for slot, _ in evicted}
    is_corrupt = job.suspicion and job.suspicion.diagnosis.kind == Kind.CORRUPT
    # A slot is barred if it has corrupted data, or has failed again after readmission.
    barred = [slot for slot in action.evict if is_corrupt or slot in job.probation]
    untested = [slot for slot, _ in job.evicted if slot in members]
    slow = action.evict if action.slowdown > 1 else ()
    suspects = [(job.members.index(slot), slot, action.slowdown) for slot in slow]
    return job._replace(
        members=action.members,
        spares=tuple(s for s in all_slots if s not in assigned),
        generation=job.generation + 1,
        evicted=evicted,
        evictions=(*job.evictions, *(now for _ in action.evict)),
        restarts=(*job.restarts, (now, step)),
        suspicion=None,
        asked="",
        probation=(*job.probation, *untested),
        barred=(*job.barred, *barred),
        corrupt=(*job.corrupt, *action.evict) if is_corrupt else job.corrupt,
        suspects=tuple(suspects) or job.suspects,
    )


def to_json(job: Job) -> dict[str, Any]:
    """Serializes the state that another supervisor needs to take the job over."""
    fields = job._replace(suspicion=None, asked="")._asdict()
    return {name: value for name, value in fields.items() if name != "absent"}


def from_json(rows: Mapping[str, Any]) -> Job:
    """Restores a job from the result of `to_json`."""
    transient = "suspicion", "asked", "suspects", "has_checkpoints", "absent"
    return decode(Job, {k: x for k, x in rows.items() if k not in transient})
