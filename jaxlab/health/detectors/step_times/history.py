"""Reduces step times to the additive statistics that the detectors read.

A row of a `Table` sums one or more consecutive steps. A whole run is judged with one
row per step; a stream merges rows as they age, so its size grows with the logarithm of
the run's length.

Shape suffixes in names: t is the step, r the row, n the rank.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxlab.health.detectors.step_times.times import StepTimes, slice_times

PLANNED = ("checkpoint", "evaluation", "pause")
"""Causes that are intended work, and so are subtracted from the step time."""
WASTE = {"compilation": 0.1, "gc": 0.05, "input": 0.2}
"""Causes that are lost time in themselves, and the fraction at which that matters."""
CONTEXT = 4
"""Steps on each side from which a step's usual duration is taken."""
START_UP = 5
"""Number of first steps that may compile or be slow."""
MIN_STALL_S = 0.05  # shorter delays are the operating system's scheduling
ROWS_PER_OCTAVE = 32
SUSTAINED_STEPS = 15  # with `CONTEXT`, a rank is then named within 20 steps
SUSTAINED_S = 4.0  # short steps lose little each, so a burst of load spans many


class Table(NamedTuple):
    """Statistics of runs of steps, in seconds unless noted."""

    start: np.ndarray
    """int[r]: the position of the row's first step, which never restarts."""
    labels: np.ndarray
    """int[r, 2]: the numbers of its first and last step."""
    sums: Mapping[str, np.ndarray]
    """[r] or [r, n] by name; see `summarize_steps`."""
    causes: Mapping[str, np.ndarray]
    """[r, n] by cause."""


class Anomaly(NamedTuple):
    """A detector's result, before duplicates are removed and it is put into words."""

    kind: str
    columns: tuple[int, ...]
    """The responsible ranks' columns."""
    start: int
    end: int
    """Positions of the first affected step, and of the one after the last."""
    labels: tuple[int, int]
    lost: float
    seconds: float
    """Duration of the affected steps, `lost` included."""
    symptom: str
    """The predicate of the sentence, or a whole clause if there are no `columns`."""
    cause: str | None = None
    moving: bool = False
    """Whether the slowest rank changes from step to step."""


def make_anomaly(kind: str, table: Table, rows: slice, lost: float) -> Anomaly:
    """Returns an anomaly that covers `rows`, as yet without ranks or words."""
    first = rows.start
    last = rows.stop - 1
    sums = table.sums
    start = int(table.start[first])
    end = int(table.start[last] + sums["count"][last])
    labels = int(table.labels[first, 0]), int(table.labels[last, 1])
    seconds = float(sums["seconds"][rows].sum())
    return Anomaly(kind, (), start, end, labels, float(lost), seconds, "")


def is_sustained(steps: int | float, seconds: float) -> bool:
    """Returns whether an anomaly outlasts a burst of load, whatever it has cost."""
    return bool(steps >= SUSTAINED_STEPS and seconds >= SUSTAINED_S)


def median_of_others(x_tn: np.ndarray) -> np.ndarray:
    """Returns each rank's median over all other ranks, [T, n]; NaN means missing.

    Uses the lower median, so that if two of three ranks are slow, both stand out.
    """
    x_tn = np.asarray(x_tn, np.float64)
    if x_tn.shape[1] < 2:
        return np.full(x_tn.shape, np.nan)
    ordered = np.sort(x_tn, axis=1)  # NaN last
    count = np.isfinite(ordered).sum(1, keepdims=True)
    k = np.maximum(count - 2, 0) // 2  # among the count - 1 others
    low, high = (np.take_along_axis(ordered, k + i, 1) for i in (0, 1))
    others = np.where(x_tn <= low, high, low)
    return np.where(np.isfinite(x_tn) & (count > 1), others, np.nan)


def measure_excess(x_tn: np.ndarray) -> np.ndarray:
    """Returns each rank's time less the median of the others'; 0 where unknown."""
    return _fill_unknown(x_tn - median_of_others(x_tn))


def sum_planned_work(times: StepTimes) -> np.ndarray:
    """Returns each rank's seconds in the causes `PLANNED`; one column if none has."""
    causes = times.causes or {}
    planned = (_fill_unknown(causes[name]) for name in PLANNED if name in causes)
    return sum(planned, np.zeros((len(times.steps), 1)))


def mark_stalls(seconds_t: np.ndarray, usual_t: np.ndarray) -> np.ndarray:
    """Returns a mask of the steps that take at least twice their usual time."""
    return seconds_t - usual_t >= np.maximum(usual_t, MIN_STALL_S)


def _fill_unknown(x: np.ndarray) -> np.ndarray:
    return np.where(np.isfinite(x), x, 0.0)


def _subtract_planned_work(times: StepTimes) -> tuple[StepTimes, np.ndarray]:
    """Returns the times without planned work, and a mask of the steps to judge."""
    causes = times.causes or {}
    causes = {k: _fill_unknown(x) for k, x in causes.items() if k not in PLANNED}
    zeros_tn = np.zeros((len(times.steps), max(len(times.rank_ids), 1)))
    planned_tn = sum_planned_work(times)
    planned_t = planned_tn.max(1)
    seconds_t = np.maximum(_fill_unknown(times.seconds) - planned_t, 1e-9)
    own_tn = zeros_tn if times.own is None else times.own - planned_tn
    # If only some ranks do the planned work, the others wait in this step or the next.
    uneven_t = np.ptp(planned_tn, axis=1) > 0.25 * seconds_t
    skip_t = uneven_t | np.append(False, uneven_t[:-1])
    # A first evaluation compiles, and so does the first step after a rollback.
    compiles_t = causes.get("compilation", zeros_tn).max(1) > 0
    restarts_t = np.append(False, np.diff(times.steps) <= 0)
    skip_t |= compiles_t & ((planned_t > 1e-3) | restarts_t)
    rest = times._replace(seconds=seconds_t, own=own_tn, causes=causes)
    return rest, ~skip_t & np.isfinite(times.seconds) & (times.seconds > 0)


def summarize_steps(times: StepTimes, first: int, rows: slice) -> tuple[Table, Table]:
    """Returns two tables with one row per step: the steps, and the stalls among them.

    `rows` selects the steps from `times`, and `first` is the position in the run of
    `times`' first step. A step's *usual* duration is the median of the steps around it,
    and a stall takes at least twice as long. The first table's `sums` are below; [n]
    marks those with a value per rank.

        count      steps
        seconds    step time, without planned work (`PLANNED`)
        level      the same, with the usual duration in place of a stall
        excess     [n] a rank's `StepTimes.own` less the median of the other ranks'
        square     [n] the square of `excess`
        late       [n] steps in which `excess` is over 5 % of the step
        lag        the largest `excess`, which the job waits for
        usual_lag  the same, but at most the usual duration, so that no stall dominates
        lagging    steps in which `lag` is over 10 % of the step
        NAME       for each name in `WASTE`, steps in which that cause exceeds its
                   fraction of the step

    The table of stalls has the sums `count`, `seconds`, `lost` (`seconds` less the
    usual duration) and `excess`. Its `excess` and `causes` are the increases over their
    medians in the surrounding steps.
    """
    times, judged_t = _subtract_planned_work(times)
    position_t = first + np.flatnonzero(judged_t)
    times = slice_times(times, judged_t)
    assert times.own is not None and times.causes is not None
    seconds_t = times.seconds
    causes = times.causes
    length = len(position_t)
    around_tw = np.zeros((0, 2 * CONTEXT + 1), int)
    if length:
        padded = np.pad(np.arange(length), CONTEXT, "reflect")
        around_tw = sliding_window_view(padded, 2 * CONTEXT + 1)
    usual_t = np.sort(seconds_t[around_tw], axis=1)[:, CONTEXT]
    stalled_t = mark_stalls(seconds_t, usual_t)
    excess_tn = measure_excess(times.own)
    excess_tn = np.clip(excess_tn, -seconds_t[:, None], seconds_t[:, None])
    lag_t = excess_tn.max(1, initial=0.0)
    sums = {
        "count": np.ones(length),
        "seconds": seconds_t,
        "level": np.where(stalled_t, usual_t, np.maximum(seconds_t, usual_t / 4)),
        "excess": excess_tn,
        "square": excess_tn**2,
        "late": 1.0 * (excess_tn > 0.05 * seconds_t[:, None]),
        "lag": lag_t,
        "usual_lag": np.minimum(lag_t, usual_t),
        "lagging": 1.0 * (lag_t > 0.1 * seconds_t),
    }
    for name in WASTE.keys() & causes.keys():
        sums[name] = 1.0 * (causes[name].max(1) > WASTE[name] * seconds_t)
    starting_t = (position_t < START_UP) & (
        stalled_t | (sums.get("compilation", 0) > 0)
    )
    wanted_t = (position_t >= first + rows.start) & (position_t < first + rows.stop)
    wanted_t &= ~starting_t
    steps = Table(position_t, np.stack([times.steps] * 2, axis=1), sums, causes)

    at = np.flatnonzero(wanted_t & stalled_t)

    def subtract_usual(x_tn: np.ndarray) -> np.ndarray:
        return x_tn[at] - np.sort(x_tn[around_tw[at]], axis=1)[:, CONTEXT]

    stall_sums = {
        "count": np.ones(len(at)),
        "seconds": seconds_t[at],
        "lost": (seconds_t - usual_t)[at],
        "excess": subtract_usual(excess_tn),
    }
    added = {name: subtract_usual(x_tn) for name, x_tn in causes.items()}
    stalls = Table(position_t[at], steps.labels[at], stall_sums, added)
    return select_rows(steps, wanted_t), stalls


def select_rows(table: Table, rows: np.ndarray) -> Table:
    """Selects rows by index or mask."""
    sums, causes = ({k: x[rows] for k, x in part.items()} for part in table[2:])
    return Table(table.start[rows], table.labels[rows], sums, causes)


def join_tables(tables: Sequence[Table]) -> Table:
    """Joins tables in order; a statistic that one of them lacks is zero."""
    start = np.concatenate([table.start for table in tables])
    labels = np.concatenate([table.labels for table in tables])

    def join(parts: list[Mapping[str, np.ndarray]]) -> dict[str, np.ndarray]:
        shapes = {name: x.shape[1:] for part in parts for name, x in part.items()}
        joined = {name: np.zeros((len(start), *x)) for name, x in shapes.items()}
        first = 0
        for table, part in zip(tables, parts, strict=True):
            for name, x in part.items():
                joined[name][first : first + len(x)] = x
            first += len(table.start)
        return joined

    sums = join([table.sums for table in tables])
    causes = join([table.causes for table in tables])
    return Table(start, labels, sums, causes)


def merge_old_rows(table: Table) -> Table:
    """Merges neighbors so that a row's length stays proportional to its age."""
    if len(table.start) < 4 * ROWS_PER_OCTAVE:
        return table
    age_r = table.start[-1] - table.start
    shift_r = np.log2(np.maximum(age_r / ROWS_PER_OCTAVE, 1)).astype(int)
    bin_r = table.start >> shift_r << shift_r
    return merge_rows(table, np.flatnonzero(np.append(True, np.diff(bin_r) > 0)))


def merge_rows(table: Table, firsts: np.ndarray) -> Table:
    """Merges the rows from each index in `firsts` up to the next."""
    lasts = np.append(firsts[1:], len(table.start)) - 1
    labels = np.stack([table.labels[firsts, 0], table.labels[lasts, 1]], axis=1)
    sums, causes = (
        {k: np.add.reduceat(x, firsts) for k, x in part.items()} for part in table[2:]
    )
    return Table(table.start[firsts], labels, sums, causes)


def find_spans(
    lost_r: np.ndarray, seconds_r: np.ndarray, fraction: float, min_lost: float
) -> list[slice]:
    """Returns up to 8 runs of rows that lose `fraction` of their time, and `min_lost`.

    They are the maximum subarrays of `lost - fraction * seconds`, as in a CUSUM test.
    """
    total_r = np.append(0.0, np.cumsum(lost_r - fraction * seconds_r))
    spans = []
    ahead = [(0, len(lost_r))]
    while ahead and len(spans) < 8:
        low, high = ahead.pop()
        part = total_r[low : high + 1]
        stop = int(np.argmax(part - np.minimum.accumulate(part)))
        start = stop - int(np.argmin(part[stop::-1]))
        rows = slice(low + start, low + stop)
        if start < stop and lost_r[rows].sum() >= min_lost:
            spans.append(rows)
            ahead += [(low, rows.start), (rows.stop, high)]
    return spans


def find_outliers(seconds_n: np.ndarray) -> tuple[int, ...]:
    """Returns the indices of the ranks whose value is at least half of the largest.

    If that holds for every rank, no rank stands out, and the result is ().
    """
    columns = np.flatnonzero(seconds_n >= seconds_n.max() / 2)
    return tuple(columns.tolist()) if len(columns) < len(seconds_n) else ()


def find_cause(added: Mapping[str, float], lost: float) -> str | None:
    """Returns the cause that explains at least half of `lost` seconds, or None.

    `added` has the extra seconds of each cause. If several causes qualify, the largest
    wins, but "peers" is chosen only if no other cause qualifies.
    """
    enough = [name for name, seconds in added.items() if seconds >= lost / 2]
    return max(enough, key=lambda name: (name != "peers", added[name]), default=None)
