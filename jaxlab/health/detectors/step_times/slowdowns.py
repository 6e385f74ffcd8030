"""Finds level shifts and drift of the step time, by comparing it with its past.

Binary segmentation cuts the run into pieces of constant step time. A jump between two
pieces is a level shift, and starts a new baseline. Between jumps, the rise above the
fastest piece so far is drift.
"""

import heapq
import itertools
import math

import numpy as np

from jaxlab.health.detectors.step_times.history import (
    WASTE,
    Anomaly,
    Table,
    find_cause,
    is_sustained,
    make_anomaly,
)
from jaxlab.system.durations import format_seconds

SHIFT_RATIO = 1.15  # smallest ratio of step times that is a sudden slowdown
DRIFT_RATIO = 1.1  # smallest ratio of step times that is a gradual one
MIN_STEPS = 8  # in a piece
BASELINE_STEPS = 16  # that a piece needs to serve as a baseline
BASELINE_S = 0.25  # that a piece must last to serve as a baseline
MAX_PIECES = 64
_CHI2_MEDIAN = 0.455  # of a squared standard normal variable


def find_slowdowns(table: Table, unit: float, eager: bool) -> list[Anomaly]:
    """Returns the level shifts, and the worst drift; see `find_stragglers`."""
    shifts = []
    drifts = []
    before: slice | None = None
    for regime in _group_pieces(table, _split_rows(table)):
        rows = slice(regime[0].start, regime[-1].stop)
        if before and _level(table, regime[0]) >= SHIFT_RATIO * _level(table, before):
            shifts.append(_describe_slowdown("slowdown", table, before, rows, rows))
        settled = [piece for piece in regime if _is_baseline(table, piece)]
        if not settled:
            continue
        before = settled[-1]
        best = min(settled, key=lambda piece: _level(table, piece))
        if _level(table, before) >= DRIFT_RATIO * _level(table, best):
            rows = slice(best.stop, before.stop)
            drifts.append(_describe_slowdown("drift", table, best, rows, before))
    drift = max(filter(None, drifts), key=lambda anomaly: anomaly.lost, default=None)

    def matters(anomaly: Anomaly) -> bool:
        # A burst of load slows down the hosts, but rarely the collectives alone.
        if eager and anomaly.kind == "slowdown" and anomaly.cause == "peers":
            if is_sustained(anomaly.end - anomaly.start, anomaly.seconds):
                return True
        return anomaly.lost >= (2 if anomaly.cause in WASTE else 5) * unit

    return [anomaly for anomaly in (*shifts, drift) if anomaly and matters(anomaly)]


def _level(table: Table, rows: slice) -> float:
    return float(table.sums["level"][rows].sum() / table.sums["count"][rows].sum())


def _is_baseline(table: Table, rows: slice) -> bool:
    count, seconds = (table.sums[name][rows].sum() for name in ("count", "level"))
    return bool(count >= BASELINE_STEPS and seconds >= BASELINE_S)


def _split_rows(table: Table) -> list[slice]:
    """Cuts the rows where that most reduces the squared error of the log step time."""
    count_r = table.sums["count"]
    if len(count_r) < 2 * MIN_STEPS:
        return []
    log_r = np.log(table.sums["level"] / count_r)
    # Capped, or small changes among millions of old steps would use up all the cuts.
    weight_r = np.minimum(count_r, MIN_STEPS)
    scaled_r = np.diff(log_r) ** 2 / (1 / weight_r[1:] + 1 / weight_r[:-1])
    min_gain = max(25 * float(np.median(scaled_r)) / _CHI2_MEDIAN, 0.1)
    weights = np.append(0.0, np.cumsum(weight_r))
    totals = np.append(0.0, np.cumsum(weight_r * log_r))
    cuts = [0, len(count_r)]
    candidates = []

    def propose_cut(low: int, high: int) -> None:
        left = weights[low + 1 : high] - weights[low]
        whole = weights[high] - weights[low]
        total = totals[high] - totals[low]
        residual = totals[low + 1 : high] - totals[low] - total * left / whole
        gain = residual**2 * whole / (left * (whole - left))
        gain[np.minimum(left, whole - left) < MIN_STEPS] = 0.0
        if gain.max(initial=0.0) > min_gain:
            at = low + 1 + int(gain.argmax())
            heapq.heappush(candidates, (-gain.max(), low, at, high))

    propose_cut(*cuts)
    while candidates and len(cuts) <= MAX_PIECES:
        _, low, at, high = heapq.heappop(candidates)
        cuts.append(at)
        propose_cut(low, at)
        propose_cut(at, high)
    return [slice(*pair) for pair in itertools.pairwise(sorted(cuts))]


def _group_pieces(table: Table, pieces: list[slice]) -> list[list[slice]]:
    """Groups the pieces between jumps. A jump that takes a few steps counts once."""
    regimes = [pieces[:1]] if pieces else []
    rising = False
    for previous, piece in itertools.pairwise(pieces):
        jump = _measure_jump(table, previous, piece)
        if jump > 0 and rising and not _is_baseline(table, regimes[-1][-1]):
            regimes[-1][-1] = slice(regimes[-1][-1].start, piece.stop)
        elif jump:
            regimes.append([piece])
        else:
            regimes[-1].append(piece)
        rising = jump > 0
    return regimes


def _measure_jump(table: Table, a: slice, b: slice) -> float:
    """Returns the log of the step time in the rows `b` over that in the rows `a`.

    `b` follows `a` directly. The result is 0 if the change is too small to be a level
    shift, or if the step time changes gradually and not at the boundary.
    """
    jump = math.log(_level(table, b) / _level(table, a))
    if abs(jump) < math.log(SHIFT_RATIO):
        return 0.0
    # On a slope, the quarters that touch differ by a quarter as much.
    end = slice(a.stop - max((a.stop - a.start) // 4, 1), a.stop)
    start = slice(b.start, b.start + max((b.stop - b.start) // 4, 1))
    local = math.log(_level(table, start) / _level(table, end))
    return jump if abs(jump) > math.log(1.5) or local / jump > 0.6 else 0.0


def _describe_slowdown(
    kind: str, table: Table, before: slice, rows: slice, now: slice
) -> Anomaly | None:
    """Returns the anomaly of a level shift or a drift.

    The result is None if no time was lost, or if waiting for a straggler explains more
    than half of the lost time.

    Args:
        kind: "slowdown" or "drift".
        table: the steps.
        before: the rows that give the earlier, faster step time.
        rows: the affected rows, over which the lost time is summed.
        now: the rows that give the new step time. For a level shift they are `rows`,
            and for a drift they are the end of `rows`.
    """
    count_r = table.sums["count"]
    scale = count_r[rows].sum() / count_r[before].sum()

    def measure_increase(x_r: np.ndarray) -> float:
        return float(np.mean(x_r[rows].sum(0) - scale * x_r[before].sum(0)))

    lost = measure_increase(table.sums["level"])
    if lost <= 0 or measure_increase(table.sums["usual_lag"]) > lost / 2:
        return None
    old = _level(table, before)
    new = _level(table, now)
    change = (
        f"{100 * (new / old - 1):.0f} %" if new < 2 * old else f"{new / old:.1f} times"
    )
    verb = "been" if now == rows else "gradually become"
    levels = f"{format_seconds(new)}, up from {format_seconds(old)}"
    added = {name: measure_increase(x_rn) for name, x_rn in table.causes.items()}
    return make_anomaly(kind, table, rows, lost)._replace(
        symptom=f"steps have {verb} {change} slower ({levels})",
        cause=find_cause(added, lost),
    )
