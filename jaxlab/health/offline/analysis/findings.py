"""Runs the detectors over a recorded run of any length, and words the results."""

import numpy as np

from jaxlab.health.detectors.step_times import history, loss_spikes
from jaxlab.health.detectors.step_times.anomalies import (
    choose_unit,
    is_ongoing,
    run_detectors,
)
from jaxlab.health.detectors.step_times.history import CONTEXT, Anomaly, Table
from jaxlab.health.detectors.step_times.sentences import (
    describe_anomaly,
)
from jaxlab.health.detectors.step_times.stalls import FRACTION, MAX_RHYTHM, SERIES_UNITS
from jaxlab.health.detectors.step_times.times import Finding, StepTimes, slice_times
from jaxlab.health.offline.analysis.overlaps import BASELINE_STEPS, subtract_overlaps
from jaxlab.health.offline.analysis.recurring import Stalls, subtract_planned_work
from jaxlab.health.offline.records import Located
from jaxlab.system.durations import format_seconds

MAX_ROWS = 2**17
"""Rows of the detectors' table. A longer run's steps are merged, to bound memory."""
RHYTHM_FRACTION = 1 / 3
"""The fraction of the time that stalls with a period of at most `MAX_RHYTHM` steps must
cost to be reported. It is high, since such stalls are usually the program's own
work."""
MIN_RISE = {"slowdown": 1.1, "drift": 1.06}
"""The factor by which the step time must have risen to confirm a slowdown or a drift.
These factors are below the detectors' own, since this check only confirms a finding."""
SMALL_RATIO = 5
"""A slowdown or drift is checked for being a mere fluctuation only if it loses at most
1 / `SMALL_RATIO` of its steps' time."""
MIN_ROWS = 3
"""The log rows that are needed before and after a rise of the step time. Three is the
smallest number whose median ignores one stall."""
SAME_COST = 0.05
"""Two estimates of the time that a series of stalls loses count as equal if they differ
by less than this fraction. They differ at all because they use different baselines."""
MIN_SHARED = 0.01
"""A message mentions the time that it shares with other findings only from this
fraction of its cost on. Less would vanish when the numbers are rounded."""
_CHUNK = 2**15


def locate_findings(
    times: StepTimes, series: list[Stalls], brief: bool = False, resolution: int = 1
) -> list[Located]:
    """Returns a run's findings, the most costly first; no second counts in two.

    Args:
        times: the run's steps.
        series: its recurring stalls, which noise may hide from the detectors.
        brief: see `find_anomalies`.
        resolution: the number of steps that share one measurement.
    """
    anomalies = _detect_anomalies(times, brief)
    missed = {}
    for stalls in series:
        anomaly = _describe_series(times, stalls)
        causes = _list_causes(times, stalls)
        if anomaly and not any(_explains(x, anomaly, causes) for x in anomalies):
            missed[anomaly] = stalls
    if missed:
        seconds_t = times.seconds.copy()
        for stalls in missed.values():
            seconds_t[stalls.positions] -= stalls.lost
        anomalies = _detect_anomalies(times._replace(seconds=seconds_t), brief)
    anomalies = [x for x in anomalies if _has_enough_rows(x, times, resolution)]
    anomalies += _detect_loss_spikes(times)
    located = []
    for anomaly, lost in subtract_overlaps(times, anomalies, missed):
        finding = _describe(anomaly, lost, times)
        located.append(Located(finding, anomaly.start, anomaly.end))
    return sorted(located, key=lambda x: -x.finding.seconds_lost)


def _detect_anomalies(times: StepTimes, brief: bool) -> list[Anomaly]:
    """Summarizes the steps in parts, which bounds the memory, and judges them."""
    count = len(times.steps)
    width = -(-count // MAX_ROWS)
    parts = []
    for start in range(0, count, _CHUNK):
        first = max(start - CONTEXT, 0)
        part = slice_times(times, slice(first, start + _CHUNK + CONTEXT))
        rows = slice(start - first, start - first + _CHUNK)
        table, stalls = history.summarize_steps(part, first, rows)
        parts.append((_merge_rows(table, width), stalls))
    table, stalls = map(history.join_tables, zip(*parts, strict=True))
    anomalies = run_detectors(table, stalls, brief)
    return [x for x in anomalies if not _is_fluctuation(x, table)]


def _is_fluctuation(anomaly: Anomaly, table: Table) -> bool:
    """Returns whether a small slowdown or drift is only a return to the usual speed.

    The detectors compare with the latest level of the step time, which in a noisy log
    may be a dip of a few fast steps. This function compares with a longer stretch
    before the anomaly, and requires a rise by `MIN_RISE`.
    """
    if anomaly.kind not in MIN_RISE or anomaly.lost > anomaly.seconds / SMALL_RATIO:
        return False

    def measure_level(start: int, end: int) -> float:
        first, stop = np.searchsorted(table.start, (start, end))
        rows = slice(min(first, stop - 1), stop)
        return table.sums["level"][rows].sum() / table.sums["count"][rows].sum()

    quarter = (anomaly.end - anomaly.start) // 4
    before = measure_level(anomaly.start - max(quarter, BASELINE_STEPS), anomaly.start)
    start = anomaly.start if anomaly.kind == "slowdown" else anomaly.end - quarter
    return bool(measure_level(start, anomaly.end) < MIN_RISE[anomaly.kind] * before)


def _has_enough_rows(anomaly: Anomaly, times: StepTimes, resolution: int) -> bool:
    """Returns whether a slowdown or drift rests on enough separate measurements.

    A log may have only one row for every `resolution` steps, but the detectors take
    each of those steps for a measurement of its own. So the anomaly must span about
    `MIN_ROWS` rows, and a slowdown needs as many rows before it. The median step time
    must also have risen by `MIN_RISE`. Other kinds of anomaly always pass.
    """
    if resolution == 1 or anomaly.kind not in MIN_RISE:
        return True
    least = MIN_ROWS * resolution - resolution // 2
    if anomaly.end - anomaly.start < least:
        return False
    if anomaly.kind == "slowdown" and anomaly.start < least:
        return False
    first = max(anomaly.start - 2 * least, 0)
    before = np.nanmedian(times.seconds[first : max(anomaly.start, least)])
    start = anomaly.start if anomaly.kind == "slowdown" else anomaly.end - least
    after = np.nanmedian(times.seconds[start : anomaly.end])
    return bool(after >= MIN_RISE[anomaly.kind] * before)


def _merge_rows(table: Table, width: int) -> Table:
    if width == 1 or not len(table.start):
        return table
    return history.merge_rows(table, np.arange(0, len(table.start), width))


def _detect_loss_spikes(times: StepTimes) -> list[Anomaly]:
    if times.loss is None or not len(at := np.flatnonzero(times.loss > -np.inf)):
        return []
    known = slice(None) if len(at) == len(times.loss) else at  # a slice is no copy
    clock = np.nancumsum(times.seconds)[known]
    losses = loss_spikes.Losses(times.loss[known], at, times.steps[known], clock)
    initial = float(min(losses.values[0], loss_spikes.MAX_LOSS))
    divergences = loss_spikes.find_divergences(losses)
    return divergences + loss_spikes.find_loss_spikes(losses, initial)


def _describe_series(times: StepTimes, stalls: Stalls) -> Anomaly | None:
    """Returns the anomaly of recurring stalls, if they pass its thresholds."""
    assert stalls.period is not None
    seconds_t = subtract_planned_work(times)
    start = int(stalls.positions[0])
    end = int(stalls.positions[-1]) + 1
    lost = float(stalls.lost.sum())
    usual = (seconds_t[start:end].sum() - lost) / (end - start)
    seconds = float(lost + usual * (end - start + stalls.period - 1))
    fraction = RHYTHM_FRACTION if stalls.period <= MAX_RHYTHM else FRACTION
    unit = choose_unit(float(seconds_t.sum()))
    if lost < max(fraction * seconds, SERIES_UNITS * unit):
        return None
    length = format_seconds(lost / stalls.bursts)
    symptom = f"the job has stalled for {length} every {stalls.period} steps"
    labels = int(times.steps[start]), int(times.steps[end - 1])
    return Anomaly("periodic_stall", (), start, end, labels, lost, seconds, symptom)


def _list_causes(times: StepTimes, stalls: Stalls) -> set[str]:
    """Returns the causes that rise in the stalled steps by half of their lost time."""
    causes = set()
    for name, spent_tn in (times.causes or {}).items():
        stalled = np.nan_to_num(spent_tn[stalls.positions])
        before = np.nan_to_num(spent_tn[(stalls.positions - 1).clip(0)])
        if (stalled - before).max(1).sum() >= stalls.lost.sum() / 2:
            causes.add(name)
    return causes


def _explains(anomaly: Anomaly, series: Anomaly, causes: set[str]) -> bool:
    """Returns whether a detector's anomaly already covers a series of stalls.

    An anomaly that has one of `causes`, or that names ranks but no cause, must overlap
    the series and lose at least half as much time. Any other anomaly must have the same
    period as the series, and about the same cost.

    Args:
        anomaly: a result of the detectors.
        series: the anomaly of the recurring stalls.
        causes: the causes that rise in the stalled steps; see `_list_causes`.
    """
    shared = min(anomaly.end, series.end) - max(anomaly.start, series.start)
    if anomaly.cause in causes or (anomaly.columns and not anomaly.cause):
        return shared > 0 and anomaly.lost >= series.lost / 2
    # The detector's series may have a false period, or count noise with it.
    has_period = anomaly.symptom.split()[-2:] == series.symptom.split()[-2:]
    return has_period and abs(anomaly.lost - series.lost) < SAME_COST * series.lost


def _describe(anomaly: Anomaly, lost: float, times: StepTimes) -> Finding:
    """Returns the finding for an anomaly, with `lost` seconds as its cost.

    `lost` is the part of `anomaly.lost` that no other finding counts. If the two differ
    noticeably, the message gives both parts.
    """
    if anomaly.kind != "loss_spike":
        ongoing = is_ongoing(anomaly, len(times.steps))
        finding = describe_anomaly(anomaly._replace(lost=lost), times.rank_ids, ongoing)
        if anomaly.lost - lost < MIN_SHARED * anomaly.lost:
            return finding
        shared = format_seconds(anomaly.lost - lost)
        message = f"{finding}, besides {shared} that other findings count"
        return finding._replace(message=message)
    assert times.loss is not None
    ongoing = not np.isfinite(times.loss[anomaly.end :]).any()
    finding = describe_anomaly(anomaly, (), ongoing)
    message = finding.message
    if ongoing:
        message += f" after {format_seconds(anomaly.lost)}"
    if anomaly.lost - lost >= MIN_SHARED * anomaly.lost > 0:
        message += f", of which {format_seconds(lost)} are in no other finding"
    return finding._replace(seconds_lost=lost, message=message)
