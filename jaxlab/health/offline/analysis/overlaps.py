"""Divides lost time among the anomalies that claim it, so that their costs add up.

The anomalies are removed from the run one after another, the most specific first. Each
costs what its detector measured, less what the earlier removals have already saved.

Shape suffixes in names: t is the step, n the rank.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times.history import (
    WASTE,
    Anomaly,
    mark_stalls,
    measure_excess,
)
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.analysis.recurring import (
    Stalls,
    measure_usual,
    subtract_planned_work,
)

ORDER = (*WASTE, "periodic_stall", "stall", "straggler", "drift", "slowdown")
MIN_REST = 0.1  # of its cost, below which an anomaly only repeats the others
BASELINE_STEPS = 256  # before a slowdown, with which it is compared


class _Run(NamedTuple):
    seconds: np.ndarray
    own: np.ndarray | None


def subtract_overlaps(
    times: StepTimes, anomalies: list[Anomaly], series: Mapping[Anomaly, Stalls]
) -> Iterator[tuple[Anomaly, float]]:
    """Yields each anomaly with the seconds that only it counts.

    Args:
        times: the run's steps.
        anomalies: the detectors' results.
        series: further anomalies, with their stalls. The detectors did not see those.
    """
    seconds_t = subtract_planned_work(times)
    for anomaly, stalls in series.items():
        seconds_t[stalls.positions] -= stalls.lost
        yield anomaly, anomaly.lost
    before = _Run(seconds_t, times.own)
    rest = _Run(seconds_t.copy(), None if times.own is None else times.own.copy())
    named: set[int] = set()
    of_time = [anomaly for anomaly in anomalies if anomaly.kind in ORDER]
    for anomaly in sorted(of_time, key=lambda x: (ORDER.index(x.kind), -x.lost)):
        saving_t = _measure_saving(anomaly, rest, times)
        overlap = _measure_saving(anomaly, before, times).sum() - saving_t.sum()
        lost = anomaly.lost - float(np.clip(overlap, 0, anomaly.lost))
        if lost >= MIN_REST * anomaly.lost or not named.issuperset(anomaly.columns):
            _remove_anomaly(anomaly, saving_t, rest, times)
            named.update(anomaly.columns)
            yield anomaly, lost
    # A loss spike costs the time until the loss recovers, whatever else went wrong.
    for anomaly in anomalies:
        if anomaly.kind == "loss_spike":
            steps = _find_recovery(anomaly, times)
            lost = min(anomaly.lost, float(rest.seconds[steps].sum()))
            rest.seconds[steps] = 0.0
            yield anomaly, lost


def _measure_saving(anomaly: Anomaly, run: _Run, times: StepTimes) -> np.ndarray:
    """Returns the seconds that each of an anomaly's steps would save without it."""
    steps = slice(anomaly.start, anomaly.end)
    seconds_t = run.seconds[steps]
    if anomaly.kind in WASTE:
        assert times.causes is not None
        spent_tn = np.nan_to_num(times.causes[anomaly.kind][steps])
        saving_t = spent_tn.max(1)
        if run.own is not None and times.own is not None:
            # Ranks that waste time at once, for whatever cause, delay the job once.
            own_tn = np.nan_to_num(run.own[steps])
            original_tn = np.nan_to_num(times.own[steps])
            saved_t = original_tn.max(1) - own_tn.max(1)
            reached_t = own_tn.max(1) - (own_tn - spent_tn).max(1)
            saving_t = np.maximum(saving_t - saved_t, reached_t)
        return np.minimum(saving_t, seconds_t)
    if anomaly.kind == "straggler":
        assert run.own is not None
        excess_tn = measure_excess(run.own[steps]).clip(0)
        columns = list(anomaly.columns) or slice(None)
        return np.minimum(excess_tn[:, columns].max(1), seconds_t)
    first = max(anomaly.start - BASELINE_STEPS, 0)
    around_t = run.seconds[first : anomaly.end + BASELINE_STEPS]
    usual_t = measure_usual(around_t)
    is_stall_t = mark_stalls(around_t, usual_t)
    level_t = np.where(is_stall_t, usual_t, around_t)
    own_steps = slice(anomaly.start - first, anomaly.end - first)
    if anomaly.kind in ("stall", "periodic_stall"):
        return seconds_t - level_t[own_steps]
    return level_t[own_steps] - np.median(level_t[: max(own_steps.start, 1)])


def _remove_anomaly(
    anomaly: Anomaly, saving_t: np.ndarray, rest: _Run, times: StepTimes
) -> None:
    steps = slice(anomaly.start, anomaly.end)
    rest.seconds[steps] -= saving_t
    if rest.own is None:
        return
    if anomaly.kind in WASTE:
        assert times.causes is not None
        rest.own[steps] -= np.nan_to_num(times.causes[anomaly.kind][steps])
    else:
        excess_tn = measure_excess(rest.own[steps]).clip(0)
        rest.own[steps] -= np.minimum(excess_tn, saving_t.clip(0)[:, None])


def _find_recovery(anomaly: Anomaly, times: StepTimes) -> slice:
    """Returns the steps between the known losses on both sides of a spike."""
    assert times.loss is not None
    is_known_t = times.loss > -np.inf
    earlier_t = is_known_t[: anomaly.start][::-1]
    later_t = is_known_t[anomaly.end :]
    start = anomaly.start - (int(earlier_t.argmax()) if earlier_t.any() else -1)
    end = anomaly.end + (int(later_t.argmax()) + 1 if later_t.any() else 0)
    return slice(start, end)
