"""Turns the rows of a log, which may repeat or skip steps, into one time per step.

Shape suffixes in names: r is the row, t the step.
"""

import math

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.times import StepTimes

Rows = dict[str | int, np.ndarray]
"""float[r], NaN where unknown: "step"; "seconds" (per step) or "clock"; and optionally
"loss", "input" (the wait since the last row) and, by rank, its own seconds."""

MAX_STEPS = 2_000_000  # to expand rows into; more are probably tokens or samples
STALL_RATIO = 1.15  # of a row's step time to its neighbors'
MIN_TICKS = 20  # of a clock that counts whole seconds, between two rows


def to_step_times(rows: Rows, name: str) -> tuple[StepTimes, tuple[str, ...]]:
    """Returns the step times of the file `name`, and notes on how they were derived."""
    notes: list[str] = []
    rows = _merge_repeats(rows, notes)
    ranks = tuple(sorted(key for key in rows if isinstance(key, int)))
    if "clock" in rows:
        rows = _thin_to_clock(_select(rows, np.isfinite(rows["clock"])), notes)
        count_r = np.diff(rows["step"], prepend=np.inf)
        total_r = np.diff(rows["clock"], prepend=np.inf)
        rows["seconds"] = np.where(count_r > 0, total_r / np.maximum(count_r, 1), 0)
        if restarts := np.count_nonzero(rows["seconds"][1:] <= 0):
            notes.append(f"skipped {restarts} rows where the step or time goes back")
        if np.count_nonzero(count_r < 0) > 5 + len(count_r) / 10:
            raise UserError(
                f"{name} goes back to an earlier step all the time, as if several jobs "
                "wrote into it; keep the rows of one"
            )
    else:
        rows = _select(rows, rows["seconds"] > 0)
        count_r = _count_steps(rows["step"], are_means="input" in rows)
    known_r = rows["seconds"] > 0
    rows = _select(rows, known_r)
    count_r = count_r[known_r].astype(np.int64)
    if not len(count_r):
        raise UserError(f"{name} has no row with a positive step time")
    if count_r.sum(dtype=float) > max(MAX_STEPS, len(count_r)):
        rows["seconds"] = rows["seconds"] * count_r
        count_r = np.ones_like(count_r)
        notes.append(f"there are over {MAX_STEPS:,} steps, so each row counts as one")
    elif ranks and count_r.max() > 1:
        count_r = np.ones_like(count_r)
        notes.append("rows with times by rank are samples, so each counts as one step")
    elif count_r.max() > 1:
        notes.append(f"a row is the mean of about {np.median(count_r):.0f} steps")
    own = np.stack([rows[rank] for rank in ranks], 1) if ranks else None
    return _expand(rows, count_r)._replace(own=own, ranks=ranks or None), tuple(notes)


def _select(rows: Rows, which: np.ndarray | slice) -> Rows:
    return {key: x_r[which] for key, x_r in rows.items()}


def _merge_repeats(rows: Rows, notes: list[str]) -> Rows:
    """Merges neighboring rows of one step, keeping each column's first value."""
    rows = _select(rows, np.isfinite(rows["step"]))
    firsts = np.flatnonzero(np.diff(rows["step"], prepend=-1))
    size = len(rows["step"])
    if len(firsts) < size:
        notes.append(f"merged {size - len(firsts):,} rows that repeat a step")

    def merge(x_r: np.ndarray) -> np.ndarray:
        index_r = np.where(np.isnan(x_r), size, np.arange(size))
        return np.append(x_r, np.nan)[np.minimum.reduceat(index_r, firsts)]

    return {key: merge(x_r) for key, x_r in rows.items()}


def _thin_to_clock(rows: Rows, notes: list[str]) -> Rows:
    """Drops the rows whose time stamps are too close together to give a step time."""
    gap_r = np.diff(rows["clock"]).clip(0)
    if not gap_r.any():
        return rows
    if np.all(rows["clock"] % 1 == 0):
        usual = np.minimum(gap_r, np.median(gap_r) + 1).mean()
        stride = min(math.ceil(MIN_TICKS / usual), max(len(gap_r) // 4, 1))
        if stride > 1:
            notes.append(f"times are whole seconds, so one row in {stride} is used")
        return _select(rows, slice(None, None, stride))
    in_burst_r = gap_r < min(0.01, gap_r.mean() / 20)
    if 0.5 <= in_burst_r.mean() and np.count_nonzero(~in_burst_r) > 3:
        notes.append("rows were written in bursts, so the last of each is used")
        return _select(rows, np.append(~in_burst_r, True))
    return rows


def _count_steps(step_r: np.ndarray, are_means: bool) -> np.ndarray:
    """Returns the steps that each row covers; irregular rows may be samples."""
    gap_r = np.diff(step_r, prepend=0)
    gaps, counts = np.unique(gap_r[1:], return_counts=True)
    is_regular = 2 * counts.max(initial=0) >= max(len(step_r) - 1, 1)
    interval = max(gaps[counts.argmax()], 1) if is_regular else 1
    if are_means:
        interval = gaps.max(initial=1)
    return np.where(gap_r > 0, gap_r, step_r).clip(1, interval)


def _expand(rows: Rows, count_r: np.ndarray) -> StepTimes:
    """Divides each row's time among its steps.

    The excess of one or two rows over their neighbors is a stall, and so goes to a
    row's first step. A morphological opening removes such peaks, but no level shift.
    """
    mean_r = rows["seconds"]
    end_r = np.cumsum(count_r)
    lowest = sliding_window_view(np.pad(mean_r, 2, "reflect"), 3).min(1)
    usual_r = sliding_window_view(lowest, 3).max(1)
    usual_r = np.where(mean_r > STALL_RATIO * usual_r, usual_r, mean_r)
    seconds_t = np.repeat(usual_r, count_r)
    seconds_t[end_r - count_r] = mean_r + (count_r - 1) * (mean_r - usual_r)
    steps_t = np.repeat(rows["step"] - end_r, count_r) + np.arange(1, end_r[-1] + 1)
    times = StepTimes(steps_t.astype(np.int64), seconds_t)
    if "loss" in rows:
        loss_t = np.full(len(steps_t), np.nan)
        loss_t[end_r - 1] = rows["loss"]
        times = times._replace(loss=loss_t)
    if "input" in rows:
        fraction_t = np.repeat(rows["input"] / (count_r * mean_r), count_r)
        times = times._replace(causes={"input": (fraction_t * seconds_t)[:, None]})
    return times
