"""Finds stalled steps, and time spent on input, compilation or garbage collection."""

import numpy as np

from jaxlab.health.detectors.step_times.history import (
    START_UP,
    WASTE,
    Anomaly,
    Table,
    find_cause,
    find_outliers,
    find_spans,
    make_anomaly,
    select_rows,
)
from jaxlab.system.durations import format_seconds

FRACTION = 0.1  # of the time, for periodic stalls
SERIES_UNITS = 3  # that periodic stalls must cost
MIN_SERIES = 4  # stalls; their three gaps are the fewest that confirm a period
FRACTION_IRREGULAR = 0.25
LONG_STALL_S = 300.0  # a single stall of this length matters in a run of any length
MAX_RHYTHM = 16
"""The longest period, in steps, that is taken for the program's own if all ranks have
had it from the start: gradient accumulation, or a preconditioner's update."""
EXCEPTIONAL = 5  # times the median stall, from which one is no part of their series
FIRST_STALLS = 8  # from which that rhythm is learned
MAX_BLIP_ROWS = 8  # by which noise before a fault may have lengthened its span
_WASTE_RULES = {  # the symptom, the least number of steps, and of units lost
    "compilation": ("recompiled for {} per step", 5, 1),
    "gc": ("paused {} per step for garbage collection", 3, 1),
    "input": ("waited {} per step for data", 3, 2),
}


def find_waste(table: Table, unit: float) -> list[Anomaly]:
    """Returns the spans that lose much time to one of the causes in `WASTE`."""
    anomalies = []
    sums = table.sums
    for name in sorted(WASTE.keys() & table.causes.keys()):
        symptom, min_steps, units = _WASTE_RULES[name]
        spent_rn = table.causes[name]
        lost_r = np.minimum(spent_rn.max(1), sums["seconds"])
        spans = find_spans(lost_r, sums["seconds"], WASTE[name], units * unit)
        spans.sort(key=lambda rows: rows.start)
        per_step_r = lost_r / sums["count"]
        spans = [_trim_onset(per_step_r, rows) for rows in spans]
        # A recent, unrelated pause dilutes the fraction, though the waste continues.
        if spans and _continues(per_step_r, spans[-1]):
            spans[-1] = slice(spans[-1].start, len(lost_r))
        for rows in spans:
            lost = lost_r[rows].sum()
            count = sums["count"][rows].sum()
            # Even a prefetched batch takes a moment to hand over.
            if sums[name][rows].sum() < min_steps or lost < 2e-3 * count:
                continue
            columns = find_outliers(spent_rn[rows].sum(0))
            text = symptom if columns else f"the job has {symptom}"
            anomaly = make_anomaly(name, table, rows, lost)._replace(
                columns=columns,
                symptom=text.format(format_seconds(lost / count)),
                cause=name,
            )
            anomalies.append(anomaly)
    return anomalies


def _trim_onset(per_step_r: np.ndarray, rows: slice) -> slice:
    """Moves the start of the span `rows` past first rows that lose little time.

    `per_step_r` is each row's lost seconds per step. Up to `MAX_BLIP_ROWS` rows are
    dropped, if they lose less than half of the span's mean.
    """
    span = per_step_r[rows]
    is_typical = span[: MAX_BLIP_ROWS + 1] >= span.mean() / 2
    # If none is, the loss grows gradually, and `argmax` keeps the onset.
    return slice(rows.start + int(np.argmax(is_typical)), rows.stop)


def _continues(per_step_r: np.ndarray, rows: slice) -> bool:
    """Returns whether the waste in the span `rows` lasts to the end of the table.

    That is so if fewer rows follow the span than are in it, and each following row
    loses at least half of the span's mean. `per_step_r` is each row's lost seconds per
    step.
    """
    span = per_step_r[rows]
    rest = per_step_r[rows.stop :]
    return len(rest) < len(span) and bool(np.all(rest >= span.mean() / 2))


def find_stalls(table: Table, stalls: Table, unit: float) -> list[Anomaly]:
    """Returns periodic stalls, frequent irregular ones, and single long ones."""
    if not len(stalls.start):
        return []
    lost_s = _subtract_rhythm(stalls)
    # The time without stalls up to each one.
    ends_r = table.start + table.sums["count"]
    clock_r = np.cumsum(table.sums["level"])
    clock_s = np.interp(stalls.start, np.append(0, ends_r), np.append(0.0, clock_r))
    regular = np.flatnonzero(~_find_exceptional(lost_s, clock_s, unit))
    anomalies, in_series = _find_series(
        select_rows(stalls, regular), lost_s[regular], clock_s[regular], unit
    )
    single_s = np.ones(len(lost_s), bool)
    single_s[regular[in_series]] = False
    long = min(max(10 * unit, FRACTION * table.sums["seconds"].sum()), LONG_STALL_S)
    for i in np.flatnonzero(single_s & (lost_s >= long)).tolist():
        symptom = f"stalled for {format_seconds(lost_s[i])}"
        rows = slice(i, i + 1)
        anomalies.append(_describe_stalls("stall", stalls, rows, lost_s[i], symptom))
    return anomalies


def _find_costly_spans(
    lost_s: np.ndarray, clock_s: np.ndarray, unit: float
) -> list[slice]:
    gap_s = np.diff(clock_s, prepend=clock_s[0])  # each is charged the time before it
    return find_spans(lost_s, lost_s + gap_s, FRACTION, SERIES_UNITS * unit)


def _find_exceptional(
    lost_s: np.ndarray, clock_s: np.ndarray, unit: float
) -> np.ndarray:
    """Marks each stall that outweighs all those around it, such as one recompilation.

    If such a stall joined a series, it would dominate the mean length and the cause.
    """
    exceptional_s = np.zeros(len(lost_s), bool)
    for rows in _find_costly_spans(lost_s, clock_s, unit):
        lost = lost_s[rows]
        limit = max(lost.sum() / 2, EXCEPTIONAL * np.median(lost[lost > 0]))
        exceptional_s[rows] = lost > limit
    return exceptional_s


def _find_series(
    stalls: Table, lost_s: np.ndarray, clock_s: np.ndarray, unit: float
) -> tuple[list[Anomaly], np.ndarray]:
    """Returns the periodic and the frequent stalls, and a mask of their members."""
    anomalies = []
    in_series_s = np.zeros(len(lost_s), bool)
    for rows in _find_costly_spans(lost_s, clock_s, unit):
        before = rows.start - 1  # the first of a series comes after a long gap
        if before >= 0 and lost_s[before] > np.median(lost_s[rows]) / 2:
            rows = slice(before, rows.stop)
        lost = lost_s[rows].sum()
        count = np.count_nonzero(lost_s[rows])
        if count < MIN_SERIES:
            continue
        seconds = lost + np.ptp(clock_s[rows]) * count / (count - 1)
        period = _find_period(stalls.start[rows])
        length = format_seconds(lost / count)
        if period and lost >= FRACTION * seconds:
            kind = "periodic_stall"
            symptom = f"stalled for {length} every {period} steps"
        elif lost >= max(FRACTION_IRREGULAR * seconds, 10 * unit):
            kind = "stall"
            symptom = f"stalled {count} times for about {length}"
        else:
            continue
        in_series_s[rows] = True
        anomaly = _describe_stalls(kind, stalls, rows, lost, symptom)
        anomalies.append(anomaly._replace(seconds=float(seconds)))
    return anomalies, in_series_s


def _find_period(positions: np.ndarray) -> int | None:
    """Returns the usual number of steps between bursts of stalls, if it is regular."""
    gaps = np.diff(positions[np.append(True, np.diff(positions) > 1)])
    if len(gaps) < 3:
        return None
    period = int(np.median(gaps))
    return period if np.mean(np.abs(gaps - period) <= 0.15 * period) >= 0.7 else None


def _subtract_rhythm(stalls: Table) -> np.ndarray:
    """Returns the seconds that each stall lost, beyond the program's own rhythm.

    A *rhythm* is a stall that all ranks have had from the start of the run, with a
    period of at most `MAX_RHYTHM` steps, as with gradient accumulation. If there is
    one, the median loss of the first stalls is subtracted from every stall, and small
    remainders become 0. Otherwise the losses are returned unchanged.
    """
    lost_s = stalls.sums["lost"]
    first = slice(0, FIRST_STALLS)
    period = _find_period(stalls.start[first])
    if period is None or period > MAX_RHYTHM or stalls.start[0] > START_UP + period:
        return lost_s
    if _describe_stalls("stall", stalls, first, lost_s[first].sum(), "").columns:
        return lost_s
    added_s = lost_s - np.median(lost_s[first])
    return np.where(added_s > lost_s / 4, added_s, 0.0)


def _describe_stalls(
    kind: str, stalls: Table, rows: slice, lost: float, symptom: str
) -> Anomaly:
    rows = slice(*rows.indices(len(stalls.start))[:2])
    excess_n = stalls.sums["excess"][rows].sum(0)
    columns = find_outliers(excess_n) if excess_n.max() >= lost / 2 else ()
    added = {name: float(x[rows].max(1).sum()) for name, x in stalls.causes.items()}
    if not columns:
        symptom = f"the job has {symptom}"
    return make_anomaly(kind, stalls, rows, lost)._replace(
        columns=columns, symptom=symptom, cause=find_cause(added, float(lost))
    )
