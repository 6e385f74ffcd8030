"""Finds ranks that the others wait for, by comparing each with its peers."""

import numpy as np

from jaxlab.health.detectors.step_times.history import (
    Anomaly,
    Table,
    find_cause,
    find_outliers,
    find_spans,
    is_sustained,
    make_anomaly,
    measure_excess,
)
from jaxlab.system.durations import format_seconds

FRACTION = 0.1  # of the step time, for a rank that is slow throughout
FRACTION_MOVING = 0.15  # higher, since the slowest of many noisy ranks always lags
MIN_LAG_S = 0.01  # per step; ranks that share CPUs take turns by less
MIN_Z = 5.0  # standard errors by which a rank must be slower; takes 25 steps
MIN_UNITS = 2  # that a straggler must cost
EAGER_S = 0.9  # that a sustained one must cost; wandering hosts lose less
MIN_UNITS_MOVING = 5  # higher, since no one rank confirms it
MIN_LATE = 0.6  # of the steps; noise makes a rank late in half of them at most
MAX_SPACING = 5  # steps per lagging one; rarer lags are reported as stalls
EXPLAINED = 0.7  # of the lag, to name one rank; the others' noise adds the rest
MINOR = 0.2  # of a lag, below which a rank's part in it is taken for noise
MIN_TURNS = 3  # stragglers in a row that count as a moving one; two may be chance
Group = tuple[tuple[int, ...], slice]  # columns that are slow together, and the rows


def find_stragglers(
    table: Table, unit: float, min_steps: int, eager: bool
) -> list[Anomaly]:
    """Returns steady stragglers, and then those that are brief, sporadic or moving.

    Args:
        table: the steps.
        unit: seconds that scale the smallest loss worth reporting.
        min_steps: in how many steps the job must have waited.
        eager: a sustained lag counts too, though short steps have lost little by it.
    """
    sums = table.sums
    anomalies = []
    unexplained_r = sums["usual_lag"].copy()
    groups = _group_spans(_find_steady_ranks(table, MIN_UNITS * unit, eager))
    for columns, rows in _drop_turns(table, groups):
        anomalies.append(_describe_straggler(table, rows, columns))
        unexplained_r[rows] = 0.0
    for rows in find_spans(
        unexplained_r, sums["level"], FRACTION_MOVING, MIN_UNITS * unit
    ):
        lag = sums["lag"][rows].sum()
        lagging = sums["lagging"][rows].sum()
        count = sums["count"][rows].sum()
        is_frequent = lagging >= max(min_steps, count / MAX_SPACING)
        if not is_frequent or lag < MIN_LAG_S * min(unit, 1) * lagging:
            continue
        excess_n = sums["excess"][rows].sum(0)
        columns = find_outliers(excess_n)
        if excess_n.max() < EXPLAINED * lag:  # no rank explains it
            if lag < MIN_UNITS_MOVING * unit or count < 2 * min_steps:
                continue
            others = np.delete(excess_n, columns).max(initial=0.0)
            is_group = len(columns) > 1 and others < MINOR * excess_n.max()
            columns = columns if is_group and excess_n.max() > MINOR * lag else ()
        anomalies.append(_describe_straggler(table, rows, columns))
    return anomalies


def _find_steady_ranks(
    table: Table, min_lost: float, eager: bool
) -> list[tuple[int, slice]]:
    """Returns the columns and rows in which one rank is late in most steps."""
    sums = table.sums
    spans = []
    gain_rn = sums["excess"] - FRACTION * sums["seconds"][:, None]
    for column in np.flatnonzero((gain_rn > 0).any(0)).tolist():
        excess_r = sums["excess"][:, column]
        for rows in find_spans(excess_r, sums["seconds"], FRACTION, min_lost):
            z = excess_r[rows].sum() / np.sqrt(sums["square"][rows, column].sum())
            late = sums["late"][rows, column].sum() / sums["count"][rows].sum()
            if z >= MIN_Z and late >= MIN_LATE:
                spans.append((column, rows))
        if eager:  # the z-score cannot reach `MIN_Z` in so few steps
            for rows in find_spans(excess_r, sums["seconds"], FRACTION_MOVING, EAGER_S):
                late = sums["late"][rows, column].sum()
                is_steady = late >= MIN_LATE * sums["count"][rows].sum()
                if is_steady and is_sustained(late, sums["seconds"][rows].sum()):
                    spans.append((column, rows))
    return spans


def _group_spans(spans: list[tuple[int, slice]]) -> list[Group]:
    """Groups ranks that are slow in about the same rows, such as a host or a stage."""
    groups: list[tuple[set[int], slice]] = []
    for column, rows in sorted(spans, key=lambda span: span[1].start - span[1].stop):
        for columns, longest in groups:
            shared = min(rows.stop, longest.stop) - max(rows.start, longest.start)
            if 2 * shared > longest.stop - longest.start:
                columns.add(column)
                break
        else:
            groups.append(({column}, rows))
    return [(tuple(sorted(columns)), rows) for columns, rows in groups]


def _drop_turns(table: Table, groups: list[Group]) -> list[Group]:
    """Removes the straggler groups that are really one straggler that moves.

    A group is a set of ranks and the rows in which they are slow. Groups are removed if
    at least `MIN_TURNS` different sets of ranks are slow within one span of lost time,
    and no group accounts for half of the time that the job waits in that span.
    """
    if len(groups) < MIN_TURNS:
        return groups
    lag_r = table.sums["usual_lag"]
    for span in find_spans(lag_r, table.sums["level"], FRACTION_MOVING, 0.0):
        inside = [
            x for x in groups if span.start < x[1].stop and x[1].start < span.stop
        ]
        largest = max((lag_r[rows].sum() for _, rows in inside), default=0.0)
        if len({x[0] for x in inside}) >= MIN_TURNS and largest < lag_r[span].sum() / 2:
            groups = [x for x in groups if x not in inside]
    return groups


def _describe_straggler(table: Table, rows: slice, columns: tuple[int, ...]) -> Anomaly:
    excess_rn = table.sums["excess"][rows]
    count = table.sums["count"][rows].sum()
    lag = table.sums["lag"][rows].sum()
    steady = max((excess_rn[:, column].sum() for column in columns), default=0.0)
    moving = len(columns) != 1 and steady < EXPLAINED * lag
    lost = lag if moving else steady
    added = {}
    for name, x_rn in table.causes.items():
        more_rn = measure_excess(x_rn[rows])
        more = more_rn[:, columns].sum(0).max() if columns else more_rn.max(1).sum()
        added[name] = float(more)
    added.pop("peers", None)
    delay = f"{format_seconds(lost / count)} per step slower than the rest"
    symptom = f"taken turns being {delay}" if moving else f"been {delay}"
    if not columns:
        symptom = f"the ranks have {symptom}"
    return make_anomaly("straggler", table, rows, lost)._replace(
        columns=columns,
        symptom=symptom,
        cause=find_cause(added, steady if columns else lag),
        moving=bool(moving),
    )
