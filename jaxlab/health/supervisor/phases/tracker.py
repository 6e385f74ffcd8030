"""Times the work outside a job's steps, and checks overdue ranks for progress."""

import math
import statistics
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.slow_link import classify_hang
from jaxlab.health.protocol import RankStates, has_left
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.diagnostics.stack_report import format_ranks
from jaxlab.health.supervisor.phases import history, timeouts
from jaxlab.health.supervisor.phases.activity import Activity
from jaxlab.health.supervisor.phases.history import Lengths
from jaxlab.health.supervisor.phases.stall import (
    WATCH_FRACTION,
    Hang,
    RankPhase,
    Sample,
    Stall,
    detect_hang,
    select_phase,
    update_stall,
)
from jaxlab.health.supervisor.phases.timeouts import FIRST_PHASES
from jaxlab.health.types import Diagnosis, JobStatus, Kind, Phase
from jaxlab.system.durations import format_seconds

SAMPLES_UNTIL_OVERDUE = 10
"""`Timeouts.overdue` divided by this is the time between samples."""
MAX_SAMPLE_INTERVAL_S = 60.0
_STALL_PREFIX = "a stall in "
"""Before a phase's name, the key of the lengths of hangs that have ended in it."""
_PAUSE_NAMES = {Phase.CHECKPOINT: "checkpoint", Phase.EVALUATION: "evaluation"}


class Overdue(NamedTuple):
    """A warning about a phase that takes unusually long, whether or not it hangs."""

    phase: str
    ranks: tuple[int, ...]
    """The ranks that the others wait for; () if none stands out."""
    text: str


class Phases(NamedTuple):
    """The phases of one generation."""

    earlier: Lengths
    """The lengths of the phases in previous generations."""
    own: Lengths = {}
    """The lengths in this generation."""
    timed: Lengths = {}
    """Of those, the ones that no rank times itself."""
    running: Mapping[str, float] = {}
    """The age of the one that is being timed."""
    seconds_before_monitor: Mapping[int, float] = {}
    by_rank: Mapping[int, RankPhase] = {}
    stall: Stall | None = None
    hang: Hang | None = None
    sampled_at: float = -math.inf
    warned_ages: Mapping[str, float] = {}

    @property
    def lengths(self) -> Lengths:
        """The lengths so far, including this generation's."""
        return history.append_lengths(self.earlier, self.own)

    def has_limit(self) -> bool:
        """Returns whether a rank is in a phase whose timeout the user has set."""
        return any(phase.timeouts.is_set for phase in self.by_rank.values())


def update_phases(
    phases: Phases,
    status: JobStatus,
    has_baseline: bool,
    retried: str,
    context: Context,
) -> Phases:
    """Takes the ranks' latest state, and samples them if that is due.

    `has_baseline` is whether the step time is known. `retried` names the phase in which
    the job was last restarted, unless it has got further since.
    """
    states = context.ranks.states
    names = _name_phases(states, status, has_baseline)
    phases, ages = _measure_ages(phases, status, names, context)
    phases = _update_lengths(phases, states, names, ages, has_baseline)
    if not context.ranks.has_monitor() and timeouts.STARTUP not in phases.earlier:
        names = {}  # it may be an uninstrumented program that trains
    limits = {
        name: timeouts.compute_timeouts(
            name,
            phases.lengths.get(name, ()),
            context.settings.detect,
            name == retried,
            phases.lengths.get(_STALL_PREFIX + name, ()),
        )
        for name in set(names.values())
    }
    by_rank = {rank: RankPhase(x, ages[rank], limits[x]) for rank, x in names.items()}
    phases = phases._replace(by_rank=by_rank)

    warning_ages = []
    for phase in by_rank.values():
        warning_age = _find_warning_age(phases, phase)
        if phase.age >= WATCH_FRACTION * warning_age:
            warning_ages.append(warning_age)
    if not warning_ages:
        return phases._replace(stall=None, warned_ages={})
    interval = min(min(warning_ages) / SAMPLES_UNTIL_OVERDUE, MAX_SAMPLE_INTERVAL_S)
    if context.now - phases.sampled_at < interval:
        return phases
    stall = sample_ranks(phases.stall, by_rank, status, context)
    return phases._replace(stall=stall, sampled_at=context.now)


def pop_warning(phases: Phases, size: int) -> tuple[Phases, Overdue | None]:
    """Returns a warning once a phase is overdue, and whenever its age doubles."""
    if phases.stall is None:
        return phases, None
    phase = select_phase(phases.stall, phases.by_rank)
    warned_age = phases.warned_ages.get(phase.name, 0.0)
    if phase.age < max(_find_warning_age(phases, phase), 2 * warned_age):
        return phases, None
    text = f"the job has spent {format_seconds(phase.age)} in {phase.name}"
    if lengths := phases.lengths.get(phase.name):
        usual = statistics.median_low(lengths)
        text += f" (usually {format_seconds(usual) if usual >= 1 else 'under 1 s'})"
    ranks = phases.stall.awaited.ranks
    phases = phases._replace(warned_ages={**phases.warned_ages, phase.name: phase.age})
    if len(ranks) == size:
        return phases, Overdue(phase.name, (), text)
    text += f", and waits for {format_ranks(ranks)}"
    return phases, Overdue(phase.name, ranks, text)


def update_hang(phases: Phases, status: JobStatus, context: Context) -> Phases:
    """Sets the current hang, if any, and remembers one that has just ended."""
    hang = None
    # Once a rank has left its loop, the others may be writing the job's results.
    if phases.stall is not None and not (status.phase == Phase.DONE).any():
        stall_alone = context.settings.detect.stall_alone
        if not context.ranks.has_monitor():  # it may have lost it, and be training
            stall_alone = math.inf
        phase = select_phase(phases.stall, phases.by_rank)
        hang = detect_hang(phases.stall, phase, stall_alone)
    if phases.hang is not None and hang is None:
        ended = {_STALL_PREFIX + phases.hang.phase: [phases.hang.age]}
        phases = phases._replace(timed=history.append_lengths(phases.timed, ended))
    return phases._replace(hang=hang)


def _find_warning_age(phases: Phases, phase: RankPhase) -> float:
    """Returns the age in seconds at which a phase gets its first warning.

    That is the age at which the phase is overdue. If only earlier generations have
    timed the phase, the warning comes no later than for a new phase.
    """
    if phase.name in phases.own:
        return phase.timeouts.overdue
    return min(phase.timeouts.overdue, timeouts.NEW_OVERDUE_S)


def _name_phases(
    states: RankStates, status: JobStatus, has_baseline: bool
) -> dict[int, str]:
    """Returns the phase of each running rank that is outside the ordinary steps."""
    has_stepped = status.exit_seq.any() or (status.phase == Phase.DONE).any()
    names = {}
    for rank, state in states.items():
        phase = Phase(status.phase[rank])
        if has_left(state) or (has_stepped and "phase" not in state):
            continue
        if phase == Phase.DONE:
            names[rank] = timeouts.AFTER_LOOP
        elif phase == Phase.STARTING:
            has_entered = status.enter_seq[rank] > 0
            names[rank] = timeouts.COMPILATION if has_entered else timeouts.STARTUP
        elif phase != Phase.STEP:
            declared = state["pauses"]["name"] if "pauses" in state else ""
            names[rank] = declared or _PAUSE_NAMES.get(phase, timeouts.UNDECLARED)
        elif not has_baseline:
            names[rank] = timeouts.FIRST_STEPS
    return names


def _measure_ages(
    phases: Phases, status: JobStatus, names: Mapping[int, str], context: Context
) -> tuple[Phases, dict[int, float]]:
    """Returns the ages of the ranks' phases; start-up begins with the launch."""
    ages = {rank: context.now - float(status.progress[rank]) for rank in names}
    before_monitor = dict(phases.seconds_before_monitor)
    for rank, name in names.items():
        if "phase" not in context.ranks.states[rank]:
            before_monitor[rank] = ages[rank]
        elif name == timeouts.STARTUP and name not in phases.timed:
            ages[rank] += before_monitor.get(rank, 0.0)
    return phases._replace(seconds_before_monitor=before_monitor), ages


def _update_lengths(
    phases: Phases,
    states: RankStates,
    names: Mapping[int, str],
    ages: Mapping[int, float],
    has_baseline: bool,
) -> Phases:
    """Times a phase until its last rank has left; ranks time their own pauses."""
    running: dict[str, float] = {}
    # Ranks that are further ahead only wait, so their time is not their phase's.
    if name := next((x for x in FIRST_PHASES if x in names.values()), None):
        age = min(ages[rank] for rank in names if names[rank] == name)
        running[name] = max(age, phases.running.get(name, 0.0))
    timed = phases.timed
    if not any(map(has_left, states.values())):  # else an exit has cut the phase short
        ended = {x: [age] for x, age in phases.running.items() if x not in running}
        timed = history.append_lengths(timed, ended)
    if has_baseline and timeouts.STARTUP in timed:
        # These are over too, even if they fell between two reports.
        timed = {name: [0.0] for name in FIRST_PHASES} | timed
    pauses = [x["pauses"]["lengths"] for x in states.values() if "pauses" in x]
    own = history.select_slowest([timed, *pauses])
    return phases._replace(running=running, timed=timed, own=own)


def sample_ranks(
    stall: Stall | None,
    by_rank: Mapping[int, RankPhase],
    status: JobStatus,
    context: Context,
) -> Stall | None:
    """Returns a stall after another sample of the ranks, which are in these phases."""
    reports = context.read_stacks()
    states = context.ranks.states
    running = [rank for rank, state in states.items() if not has_left(state)]
    if not running or not reports.keys() >= set(running):
        return stall  # a host is late; the next interval covers this one
    launches = sum(x["pauses"]["launches"] for x in states.values() if "pauses" in x)
    wrapped_launches = int(status.exit_seq[list(by_rank)].sum())
    sample = Sample(
        time=context.now,
        reports={rank: reports[rank] for rank in running},
        in_step=frozenset(np.flatnonzero(status.enter_seq > status.exit_seq).tolist()),
        launches=launches + wrapped_launches,
        steps=int(status.exit_seq.sum()),
    )
    new = update_stall(stall, sample, by_rank)
    if new.awaited.activity == Activity.HOST or new.advanced_at == sample.time:
        return new
    sample = sample._replace(dead_links=_find_dead_links(context))
    return update_stall(stall, sample, by_rank)


def _find_dead_links(context: Context) -> Diagnosis | None:
    delay = context.probe_links()
    if not np.isinf(delay).any():  # a slow link is no reason to end a phase
        return None
    diagnosis = classify_hang(delay, context.settings.detect)
    return diagnosis if diagnosis.kind == Kind.COMM_HANG else None
