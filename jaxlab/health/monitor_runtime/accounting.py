"""Splits step time by cause, for one rank and then across ranks; pure functions.

A step lasts from the end of the previous one until its own output is ready. While a
device runs it, the time is the device's whatever the host does, so work that overlaps
with the device costs nothing. The rest goes to what the training thread was doing.

Shape suffixes in names: t is the step, n the rank.
"""

import bisect
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times.times import StepTimes

Event = tuple[float, str, bool]
"""A time, the name of an activity, and whether it begins or ends."""

CAUSES = ("input", "compilation", "gc", "checkpoint", "host", "device", "peers")
PAUSES = ("checkpoint", "evaluation", "pause")
"""Planned work, which includes everything that happens inside it."""
IN_FLIGHT = " in flight"
"""The activity from the launch of a computation until its output is ready."""
INLINE = " inline"
"""A part of a step function in which a computation ran, at an unknown time."""


class RankStep(NamedTuple):
    """One step of one rank."""

    epoch: int
    """The number of times that the step counter has restarted."""
    number: int
    end: float
    """Unix time."""
    causes: Mapping[str, float]
    """Seconds by cause, which sum to the step time."""
    loss: float = math.nan
    """NaN if unknown; infinite if the recorded loss was not finite."""
    compiled: Sequence[Any] = (0.0, "")
    """The seconds and the function of its longest compilation."""


class Sweep(NamedTuple):
    """State of `split_steps`."""

    time: float
    """The end of the last step."""
    active: tuple[str, ...] = ()
    """The activities at that time, the innermost last."""
    later: tuple[Event, ...] = ()
    """Events after that time."""


def split_steps(
    sweep: Sweep, events: Iterable[Event], ends: Sequence[float]
) -> tuple[Sweep, list[dict[str, float]]]:
    """Returns the seconds by cause of consecutive steps that end at the given times."""
    ordered = sorted((*sweep.later, *events), key=lambda event: event[0])
    now = sweep.time
    active = list(sweep.active)
    position = 0
    steps = []
    for end in ends:
        seconds: dict[str, float] = {}
        stop = bisect.bisect(ordered, end, position, key=lambda event: event[0])
        for time, name, begins in (*ordered[position:stop], (end, "", False)):
            if time > now:
                cause = _choose_cause(active)
                seconds[cause] = seconds.get(cause, 0.0) + time - now
                now = time
            if begins:
                active.append(name)
            elif name in active:
                del active[-1 - active[::-1].index(name)]
        position = stop
        steps.append(seconds)
    return Sweep(now, tuple(active), tuple(ordered[position:])), steps


def _choose_cause(active: list[str]) -> str:
    if IN_FLIGHT in active:
        return "device"
    innermost = next((name for name in reversed(active) if name != INLINE), "host")
    if innermost == "host" and INLINE in active:
        innermost = "device"
    return next((name for name in reversed(active) if name in PAUSES), innermost)


def combine_ranks(by_rank: Sequence[Sequence[RankStep | None]]) -> StepTimes:
    """Joins the same steps of all ranks, and separates out the waits for peers.

    None stands for a step that a rank has not reported; rank 0 has reported all.
    """
    first = [step for step in by_rank[0] if step is not None]
    end_tn = np.full((len(first), len(by_rank)), np.nan)
    loss_t = np.array([step.loss for step in first], np.float64)
    causes = {name: np.zeros_like(end_tn) for name in CAUSES}
    for n, steps in enumerate(by_rank):
        for t, step in enumerate(steps):
            if step is None:
                continue
            end_tn[t, n] = step.end
            if step.loss == math.inf:
                loss_t[t] = math.inf
            for name, seconds in step.causes.items():
                if name not in causes:
                    causes[name] = np.zeros_like(end_tn)
                causes[name][t, n] = seconds
    for x_tn in causes.values():
        x_tn[np.isnan(end_tn)] = np.nan
    total_tn = np.sum(list(causes.values()), axis=0)
    seconds_t = total_tn[:, 0]
    if len(by_rank) > 1:
        causes |= _separate_waits(causes, total_tn, end_tn)
        middle_t = (np.isfinite(total_tn).sum(1) // 2)[:, None]
        seconds_t = np.take_along_axis(np.sort(total_tn, axis=1), middle_t, 1)[:, 0]
    return StepTimes(
        np.array([step.number for step in first], np.int64),
        seconds_t,
        np.maximum(total_tn - causes["peers"], 0.0),
        causes,
        loss_t,
    )


def _separate_waits(
    causes: Mapping[str, np.ndarray], total_tn: np.ndarray, end_tn: np.ndarray
) -> dict[str, np.ndarray]:
    """Returns the host, device and peers times with the waits moved to the last.

    With a collective in the step, all ranks finish together, and the one that started
    last did not wait. If they start together and finish apart instead, they meet after
    the step, and the early ones wait on the host.
    """

    def highest(x_tn: np.ndarray) -> np.ndarray:
        return np.nanmax(x_tn, axis=1, keepdims=True)

    def spread(x_tn: np.ndarray) -> np.ndarray:
        return highest(x_tn) + highest(-x_tn)

    host_tn, device_tn, peers_tn = (causes[k] for k in ("host", "device", "peers"))
    idle_tn = total_tn - device_tn - peers_tn
    meet_after = spread(end_tn - device_tn) < spread(end_tn) / 4
    in_step_tn = np.minimum(device_tn + highest(-device_tn), highest(idle_tn) - idle_tn)
    in_step_tn *= ~meet_after
    after_tn = np.minimum(host_tn, highest(device_tn) - device_tn) * meet_after
    return {
        "host": host_tn - after_tn,
        "device": device_tn - in_step_tn,
        "peers": peers_tn + in_step_tn + after_tn,
    }
