"""Runs the detectors over a whole run, or over a stream of steps.

A finding must matter both as a fraction of the affected steps' time and in seconds.
The detectors count the seconds in *units*. A unit is 1 s, and grows to 10 s between the
fifth and the fiftieth minute of a run, since a long run meets more brief disturbances.
"""

import math
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times import history
from jaxlab.health.detectors.step_times.history import CONTEXT, WASTE, Anomaly, Table
from jaxlab.health.detectors.step_times.loss_spikes import (
    MAX_LOSS,
    MEMORY,
    Losses,
    find_divergences,
    find_loss_spikes,
)
from jaxlab.health.detectors.step_times.sentences import describe_anomaly
from jaxlab.health.detectors.step_times.slowdowns import find_slowdowns
from jaxlab.health.detectors.step_times.stalls import (
    FIRST_STALLS,
    find_stalls,
    find_waste,
)
from jaxlab.health.detectors.step_times.stragglers import find_stragglers
from jaxlab.health.detectors.step_times.times import (
    Finding,
    StepTimes,
    concatenate_times,
    slice_times,
)

RUN_UNITS = 300  # in a run, so that the unit grows from the fifth minute on
MAX_UNIT_S = 10.0  # so that a lost minute still counts in a run of days
BRIEF_UNITS = 50  # in a brief sample, so that the thresholds on fractions decide
MIN_STEPS = 10  # in which the job must have waited for a straggler
MAX_STALLS = 256  # latest stalls that a stream remembers
MAX_REPORTED = 64  # latest reported anomalies that a stream remembers
MAX_REPEATS = 2  # reports of a problem that comes and goes without getting worse


class FindingsState(NamedTuple):
    """State of `update_findings`; `FindingsState()` is the initial one."""

    ranks: tuple[int, ...] = ()
    count: int = 0
    """Steps received."""
    clock: float = 0.0
    """The total seconds of the steps received."""
    judged_at: float = 0.0
    """The clock when the detectors last ran."""
    pending: tuple[StepTimes, ...] = ()
    """Steps that are not yet in `table`, after a few that are, as context."""
    summarized: int = 0
    """Position of the first step that is not in `table`."""
    table: Table | None = None
    stalls: Table | None = None
    losses: Losses = Losses()
    initial_loss: float = math.nan
    current: tuple[Anomaly, ...] = ()
    """The anomalies of the step time when the detectors last ran."""
    reported: tuple[Anomaly, ...] = ()


def find_anomalies(times: StepTimes, *, brief: bool = False) -> list[Finding]:
    """Returns the anomalies of a run, the most costly first.

    Args:
        times: the run's steps.
        brief: the steps are a brief sample, such as a profile. A loss of time then need
            only matter as a fraction, and three steps suffice to name a straggler.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.health import StepTimes, find_anomalies
        >>> own = np.full((100, 4), 0.5)
        >>> own[40:, 3] += 0.25
        >>> [finding] = find_anomalies(StepTimes(np.arange(100), own.max(1), own))
        >>> finding.kind, finding.ranks, finding.first_step, finding.seconds_lost
        ('straggler', (3,), 40, 15.0)
    """
    count = len(times.steps)
    if not count:
        return []
    table, stalls = history.summarize_steps(times, 0, slice(0, count))
    anomalies = run_detectors(table, stalls, brief)
    findings = [
        describe_anomaly(x, times.rank_ids, is_ongoing(x, count)) for x in anomalies
    ]
    findings += _update_losses(FindingsState(), times)[1]
    return sorted(findings, key=lambda finding: -finding.seconds_lost)


def update_findings(
    state: FindingsState,
    times: StepTimes,
    *,
    interval: float = 0.5,
    eager: bool = False,
) -> tuple[FindingsState, list[Finding]]:
    """Feeds further steps to the detectors; returns the findings not yet reported.

    The state's size and a call's cost grow only with the logarithm of the run's length.
    A step is judged once four more have followed it. If the ranks change, detection
    starts afresh.

    Args:
        state: `FindingsState()`, or the result of the previous call.
        times: any number of new steps.
        interval: seconds of steps to collect before the detectors run again.
        eager: report as soon in a long run as in a short one, and a sustained
            straggler or slowdown of the collectives before it has cost seconds.
    """
    if not len(times.steps):
        return state, []
    if times.rank_ids != state.ranks:
        state = FindingsState(times.rank_ids)
    state, findings = _update_losses(state, times)
    state = state._replace(
        count=state.count + len(times.steps),
        clock=state.clock + float(np.nansum(times.seconds)),
        pending=(*state.pending, times),
    )
    is_due = state.clock - state.judged_at >= interval or len(state.pending) > 1000
    if not is_due or state.count - CONTEXT <= state.summarized:
        return state, findings
    state = _summarize_pending(state, eager)
    for anomaly in state.current:
        state, is_new = _remember(state, anomaly)
        if is_new:
            ongoing = is_ongoing(anomaly, state.summarized)
            findings.append(describe_anomaly(anomaly, state.ranks, ongoing))
    return state, findings


def _summarize_pending(state: FindingsState, eager: bool) -> FindingsState:
    """Moves the pending steps into the tables, and runs the detectors."""
    pending = concatenate_times(state.pending)
    first = state.count - len(pending.steps)
    end = state.count - CONTEXT
    rows = slice(state.summarized - first, end - first)
    table, stalls = history.summarize_steps(pending, first, rows)
    if state.table is not None and state.stalls is not None:
        table = history.join_tables([state.table, table])
        stalls = history.join_tables([state.stalls, stalls])
    index = np.arange(len(stalls.start))
    kept = (index < FIRST_STALLS) | (index >= len(index) - MAX_STALLS)
    return state._replace(
        judged_at=state.clock,
        pending=(slice_times(pending, np.arange(len(pending.steps))[-2 * CONTEXT :]),),
        summarized=end,
        table=history.merge_old_rows(table),
        stalls=history.select_rows(stalls, kept),
        current=tuple(run_detectors(table, stalls, brief=False, eager=eager)),
    )


def choose_unit(seconds: float, brief: bool = False) -> float:
    """Returns the detectors' unit for a run of this length, or for a brief sample."""
    if brief:
        return min(seconds / BRIEF_UNITS, 1.0)
    return min(max(seconds / RUN_UNITS, 1.0), MAX_UNIT_S)


def run_detectors(
    table: Table, stalls: Table, brief: bool, eager: bool = False
) -> list[Anomaly]:
    """Returns the anomalies of the step time, each in its most specific description."""
    if not len(table.start):
        return []
    seconds = float(table.sums["seconds"].sum())
    unit = 1.0 if eager else choose_unit(seconds, brief)
    min_steps = min(max(len(table.start) // 2, 3), MIN_STEPS) if brief else MIN_STEPS
    anomalies: list[Anomaly] = []
    for found in (
        find_waste(table, unit),
        find_stalls(table, stalls, unit),
        find_stragglers(table, unit, min_steps, eager),
        find_slowdowns(table, unit, eager),
    ):
        found = [_restate_as_waste(x, table, unit) for x in found]
        anomalies += [x for x in found if not any(_is_same(y, x) for y in anomalies)]
    return anomalies


def _restate_as_waste(anomaly: Anomaly, table: Table, unit: float) -> Anomaly:
    """Replaces a slowdown or straggler by the `find_waste` anomaly that explains it.

    A problem such as slow input can be found both as a slowdown and as waste, and the
    slowdown may reach its threshold first. The warning must not depend on that order.
    So if the anomaly's cause is in `WASTE`, `find_waste` runs again with half the
    `unit`. Its result is used if it describes the same problem and covers at least half
    of the lost time. Otherwise the anomaly is returned unchanged.
    """
    if anomaly.cause not in WASTE or anomaly.kind not in ("slowdown", "straggler"):
        return anomaly
    matches = (x for x in find_waste(table, unit / 2) if _is_same(x, anomaly))
    return next((x for x in matches if x.lost >= anomaly.lost / 2), anomaly)


def _update_losses(
    state: FindingsState, times: StepTimes
) -> tuple[FindingsState, list[Finding]]:
    """Adds the known losses of new steps; returns the spikes that they start."""
    if times.loss is None or not len(at := np.flatnonzero(times.loss > -np.inf)):
        return state, []
    clock = state.clock + np.nancumsum(times.seconds)
    new = Losses(times.loss[at], state.count + at, times.steps[at], clock[at])
    losses = Losses(*map(np.append, state.losses, new, strict=True))
    seen = len(state.losses.values)
    initial = state.initial_loss if seen else float(min(new.values[0], MAX_LOSS))
    kept = Losses(*(x[-MEMORY - 8 :] for x in losses))
    state = state._replace(losses=kept, initial_loss=initial)
    findings = []
    for spike in find_loss_spikes(losses, initial, seen):
        # The rest of a spike that began in an earlier call is no new one.
        earlier = [x.end for x in state.reported if x.kind == spike.kind]
        if not earlier or max(earlier) < losses.positions[max(seen - 8, 0)]:
            ongoing = spike.end > losses.positions[np.isfinite(losses.values)][-1]
            findings.append(describe_anomaly(spike, (), bool(ongoing)))
        if seen:
            state = state._replace(reported=(*state.reported, spike)[-MAX_REPORTED:])
    for run in find_divergences(losses, seen):
        findings.append(describe_anomaly(run, (), bool(run.end > losses.positions[-1])))
    return state, findings


def is_ongoing(anomaly: Anomaly, now: int) -> bool:
    """Returns whether an anomaly lasts until about the position `now`."""
    return now - anomaly.end <= 0.1 * (anomaly.end - anomaly.start) + 1


def _shares_ranks(a: Anomaly, b: Anomaly) -> bool:
    overlap = not set(a.columns).isdisjoint(b.columns)
    return overlap or a.columns == b.columns or (a.moving and b.moving)


def _is_same(a: Anomaly, b: Anomaly) -> bool:
    """Returns whether two anomalies describe one problem."""
    shared = min(a.end, b.end) - max(a.start, b.start)
    if shared <= 0 or "loss_spike" in (a.kind, b.kind):
        return False
    kinds = {a.kind, b.kind}
    start_together = abs(a.start - b.start) <= max(16, shared / 4)
    if "slowdown" in kinds or "drift" in kinds:
        related = kinds <= {"slowdown", "drift"} or (a.cause and a.cause == b.cause)
        return kinds == {"drift"} or bool(related and start_together)
    if len(kinds) == 1 or kinds == {"stall", "periodic_stall"}:
        return _shares_ranks(a, b)
    explains = a.cause == b.cause or None in (a.cause, b.cause)
    return explains and _shares_ranks(a, b) and (bool(a.columns) or start_together)


def _remember(state: FindingsState, anomaly: Anomaly) -> tuple[FindingsState, bool]:
    """Records an anomaly; returns whether to report it."""
    for i, earlier in enumerate(state.reported):
        if _is_same(earlier, anomaly):
            longer = anomaly if anomaly.kind == earlier.kind else earlier
            if longer.moving:  # a steady straggler may split it in two
                longer = earlier._replace(end=max(earlier.end, anomaly.end))
            reported = (*state.reported[:i], *state.reported[i + 1 :], longer)
            return state._replace(reported=reported), False
    if anomaly.end < state.summarized / 2 and state.reported[MAX_REPORTED - 1 :]:
        return state, False  # it may have been reported, and forgotten since

    def measure_step(x: Anomaly) -> float:
        return x.seconds / (x.end - x.start)

    repeats = sum(
        earlier.kind == anomaly.kind
        and _shares_ranks(earlier, anomaly)
        and measure_step(anomaly) < 1.25 * measure_step(earlier)
        for earlier in state.reported
    )
    state = state._replace(reported=(*state.reported, anomaly)[-MAX_REPORTED:])
    return state, repeats < (1 if anomaly.kind == "drift" else MAX_REPEATS)
