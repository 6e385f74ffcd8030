"""Times the work outside a job's steps, and checks overdue ranks for progress."""

import math
import statistics
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.slow_link import classify_hang
from jaxlab.health.protocol import has_left
from jaxlab.health.supervisor.diagnostics.stack_report import format_ranks
from jaxlab.health.supervisor.membership import STACK_DUMP_TIMEOUT_S, Roster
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
from jaxlab.health.types import DetectConfig, Diagnosis, JobStatus, Kind, Phase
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


class PhaseTracker:
    """Finds overdue and hung phases; `update` must be called regularly."""

    def __init__(
        self,
        roster: Roster,
        config: DetectConfig,
        clock: Callable[[], float],
        earlier: Lengths,
    ) -> None:
        """`earlier` has the lengths of the phases in previous generations."""
        self._roster = roster
        self._config = config
        self._clock = clock
        self._earlier = earlier
        self.lengths = earlier
        """The lengths so far, including this generation's."""
        self._own: Lengths = {}  # of this generation
        self._timed: Lengths = {}  # of those, the ones that no rank times itself
        self._running: dict[str, float] = {}  # the age of the one being timed
        self._phases: dict[int, RankPhase] = {}
        self._stall: Stall | None = None
        self._hang: Hang | None = None
        self._sampled_at = -math.inf
        self._warned_ages: dict[str, float] = {}
        self._seconds_before_monitor: dict[int, float] = {}
        self._is_ending = False

    def update(
        self, status: JobStatus, now: float, has_baseline: bool, retried: str
    ) -> None:
        """Takes the ranks' latest state, and samples them if that is due.

        `has_baseline` is whether the step time is known. `retried` names the phase in
        which the job was last restarted, unless it has got further since.
        """
        names = self._name_phases(status, has_baseline)
        ages = self._measure_ages(status, names, now)
        self._update_lengths(names, ages, has_baseline)
        if not self._has_monitor() and timeouts.STARTUP not in self._earlier:
            names = {}  # it may be an uninstrumented program that trains
        limits = {
            name: timeouts.compute_timeouts(
                name,
                self.lengths.get(name, ()),
                self._config,
                name == retried,
                self.lengths.get(_STALL_PREFIX + name, ()),
            )
            for name in set(names.values())
        }
        self._phases = {r: RankPhase(x, ages[r], limits[x]) for r, x in names.items()}
        self._is_ending = bool((status.phase == Phase.DONE).any())

        warning_ages = []
        for phase in self._phases.values():
            warning_age = self._find_warning_age(phase)
            if phase.age >= WATCH_FRACTION * warning_age:
                warning_ages.append(warning_age)
        if not warning_ages:
            self._stall = None
            self._warned_ages = {}
            return
        interval = min(min(warning_ages) / SAMPLES_UNTIL_OVERDUE, MAX_SAMPLE_INTERVAL_S)
        if now - self._sampled_at >= interval:
            self._sample(status)

    def has_limit(self) -> bool:
        """Returns whether a rank is in a phase whose timeout the user has set."""
        return any(phase.timeouts.is_set for phase in self._phases.values())

    def pop_warning(self) -> Overdue | None:
        """Returns a warning once a phase is overdue, and whenever its age doubles."""
        if self._stall is None:
            return None
        phase = select_phase(self._stall, self._phases)
        warned_age = self._warned_ages.get(phase.name, 0.0)
        if phase.age < max(self._find_warning_age(phase), 2 * warned_age):
            return None
        self._warned_ages[phase.name] = phase.age
        text = f"the job has spent {format_seconds(phase.age)} in {phase.name}"
        if lengths := self.lengths.get(phase.name):
            usual = statistics.median_low(lengths)
            text += f" (usually {format_seconds(usual) if usual >= 1 else 'under 1 s'})"
        ranks = self._stall.awaited.ranks
        if len(ranks) == len(self._roster.rank_states):
            return Overdue(phase.name, (), text)
        return Overdue(
            phase.name, ranks, f"{text}, and waits for {format_ranks(ranks)}"
        )

    def find_hang(self) -> Hang | None:
        """Returns the current hang, if any, and remembers one that has just ended."""
        last = self._hang
        self._hang = self._detect_hang()
        if last is not None and self._hang is None:
            ended = {_STALL_PREFIX + last.phase: [last.age]}
            self._timed = history.append_lengths(self._timed, ended)
        return self._hang

    def _detect_hang(self) -> Hang | None:
        # Once a rank has left its loop, the others may be writing the job's results.
        if self._stall is None or self._is_ending:
            return None
        phase = select_phase(self._stall, self._phases)
        # The program may have lost its monitor since the last run, and be training.
        stall_alone = self._config.stall_alone if self._has_monitor() else math.inf
        return detect_hang(self._stall, phase, stall_alone)

    def _has_monitor(self) -> bool:
        return any("phase" in state for state in self._roster.rank_states.values())

    def _find_warning_age(self, phase: RankPhase) -> float:
        """Returns the age in seconds at which a phase gets its first warning.

        That is the age at which the phase is overdue. If only earlier generations have
        timed the phase, the warning comes no later than for a new phase.
        """
        if phase.name in self._own:
            return phase.timeouts.overdue
        return min(phase.timeouts.overdue, timeouts.NEW_OVERDUE_S)

    def _name_phases(self, status: JobStatus, has_baseline: bool) -> dict[int, str]:
        """Returns the phase of each running rank that is outside the ordinary steps."""
        states = self._roster.rank_states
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
        self, status: JobStatus, names: Mapping[int, str], now: float
    ) -> dict[int, float]:
        """Returns the ages of the ranks' phases; start-up begins with the launch."""
        ages = {rank: now - float(status.progress[rank]) for rank in names}
        for rank, name in names.items():
            if "phase" not in self._roster.rank_states[rank]:
                self._seconds_before_monitor[rank] = ages[rank]
            elif name == timeouts.STARTUP and name not in self._timed:
                ages[rank] += self._seconds_before_monitor.get(rank, 0.0)
        return ages

    def _update_lengths(
        self, names: Mapping[int, str], ages: Mapping[int, float], has_baseline: bool
    ) -> None:
        """Times a phase until its last rank has left; ranks time their own pauses."""
        running: dict[str, float] = {}
        # Ranks that are further ahead only wait, so their time is not their phase's.
        if name := next((x for x in FIRST_PHASES if x in names.values()), None):
            age = min(ages[rank] for rank in names if names[rank] == name)
            running[name] = max(age, self._running.get(name, 0.0))
        ended = {x: [age] for x, age in self._running.items() if x not in running}
        self._running = running
        states = self._roster.rank_states.values()
        if not any(map(has_left, states)):  # else an exit has cut the phase short
            self._timed = history.append_lengths(self._timed, ended)
        if has_baseline and timeouts.STARTUP in self._timed:
            # These are over too, even if they fell between two reports.
            self._timed = {name: [0.0] for name in FIRST_PHASES} | self._timed
        pauses = [state["pauses"]["lengths"] for state in states if "pauses" in state]
        self._own = history.select_slowest([self._timed, *pauses])
        self.lengths = history.append_lengths(self._earlier, self._own)

    def _sample(self, status: JobStatus) -> None:
        reports = self._roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S, native=False)
        self._sampled_at = self._clock()
        states = self._roster.rank_states
        running = [rank for rank, state in states.items() if not has_left(state)]
        if not running or not reports.keys() >= set(running):
            return  # a host is late; the next interval covers this one
        launches = sum(
            x["pauses"]["launches"] for x in states.values() if "pauses" in x
        )
        wrapped_launches = int(status.exit_seq[list(self._phases)].sum())
        in_step = np.flatnonzero(status.enter_seq > status.exit_seq).tolist()
        sample = Sample(
            time=self._sampled_at,
            reports={rank: reports[rank] for rank in running},
            in_step=frozenset(in_step),
            launches=launches + wrapped_launches,
            steps=int(status.exit_seq.sum()),
        )
        stall = update_stall(self._stall, sample, self._phases)
        if stall.awaited.activity != Activity.HOST and stall.advanced_at < sample.time:
            sample = sample._replace(dead_links=self._find_dead_links())
            stall = update_stall(self._stall, sample, self._phases)
        self._stall = stall

    def _find_dead_links(self) -> Diagnosis | None:
        delay = self._roster.probe_links()
        if not np.isinf(delay).any():  # a slow link is no reason to end a phase
            return None
        diagnosis = classify_hang(delay)
        return diagnosis if diagnosis.kind == Kind.COMM_HANG else None
