"""Accounts for a run's lines, time and loss, whatever the detectors' thresholds."""

import numpy as np

from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.analysis.recurring import Stalls
from jaxlab.health.offline.records import StallTotals, Summary, Trace


def summarize_trace(trace: Trace, series: list[Stalls], others: Stalls) -> Summary:
    """Returns the totals of a run with these recurring and other stalls."""
    times = trace.times
    seconds_t = np.where(np.isfinite(times.seconds), times.seconds, 0.0)
    launches = trace.slice_launches()
    above = sum(_sum_above_median(seconds_t[steps]) for steps in launches)
    ranks = max(len(times.rank_ids), 1)
    causes = {k: float(np.nansum(x)) / ranks for k, x in (times.causes or {}).items()}
    is_repeated_t = np.concatenate([_find_repeated(times.steps[x]) for x in launches])
    return Summary(
        unit=trace.unit,
        steps=len(times.steps),
        ranks=ranks,
        seconds=float(seconds_t.sum()),
        median_seconds=_find_median(seconds_t),
        seconds_above_median=above,
        seconds_by_cause=causes,
        lines=trace.lines,
        epochs=trace.epochs,
        restarts=int(np.count_nonzero(np.diff(times.steps) <= 0)),
        launches=len(launches),
        relative=trace.is_relative,
        repeated_steps=int(is_repeated_t.sum()),
        repeated_seconds=float(seconds_t[is_repeated_t].sum()),
        recurring_stalls=tuple(_sum_stalls(stalls, times) for stalls in series),
        other_stalls=_sum_stalls(others, times) if len(others.lost) else None,
        losses=trace.losses.logged,
        first_nonfinite_loss_step=trace.losses.first_nonfinite_step,
        notes=trace.notes,
    )


def _find_median(seconds_t: np.ndarray) -> float:
    return float(np.median(seconds_t[seconds_t > 0])) if seconds_t.any() else 0.0


def _sum_above_median(seconds_t: np.ndarray) -> float:
    return float((seconds_t - _find_median(seconds_t)).clip(0).sum())


def _find_repeated(steps_t: np.ndarray) -> np.ndarray:
    """Returns a mask of the steps that were lost by resuming from an earlier step."""
    lowest_later_t = np.minimum.accumulate(steps_t[:0:-1])[::-1]
    return np.append(steps_t[:-1] >= lowest_later_t, False)


def _sum_stalls(stalls: Stalls, times: StepTimes) -> StallTotals:
    longest = stalls.lost.argmax()
    return StallTotals(
        period=stalls.period,
        count=stalls.bursts,
        seconds=float(stalls.lost.sum()),
        first_step=int(times.steps[stalls.positions[0]]),
        last_step=int(times.steps[stalls.positions[-1]]),
        longest_seconds=float(stalls.lost[longest]),
        longest_step=int(times.steps[stalls.positions[longest]]),
    )
