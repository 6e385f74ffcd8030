"""Splits step time by cause, for one rank and then across ranks; pure functions.

A step lasts from the end of the previous one until its own output is ready. While a
device runs it, the time is the device's whatever the host does, so work that overlaps
with the device costs nothing. The rest goes to what the training thread was doing.

A launched step may also be waiting for another rank, which only the comparison of the
ranks shows. So each rank also reports its host's work for a step, overlapped or not.
A rank that did the same work as the one it waited for has lost that time to the work.

The split has these limits:

- Python code delays the monitor's clock by up to 5 ms a step, and native code for as
  long as it holds the GIL. That time can count as `device`. Only the supervisor reports
  a hang that holds the GIL.
- On CPU, a program with callbacks or a small loop runs inside its call, so the Python
  code before it counts as `device`.
- Host work cannot always be distinguished from a wait for the device, as in
  `float(loss)`. If such work fills the step on all ranks, the rank that launches its
  steps last can be named.
- A loader that waits for a background thread counts as working, even if that thread
  waits for the device. One rank's slow loader can then be reported as the whole job's.

Shape suffixes in names: t is the step, n the rank.
"""

import bisect
import collections
import functools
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
MAY_WAIT = " may wait"
"""A part of an input section that uses the device, so may wait for earlier steps."""
READY_DELAY_S = 0.01  # by which the GIL may delay the record of a ready output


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
    work: Mapping[str, float] = {}
    """Seconds by cause that the host worked for this step; see `split_work`."""
    is_busy: bool = False
    """Whether `Monitor.background_work` may have slowed it down."""


class Sweep(NamedTuple):
    """State of `split_steps` or `split_work`."""

    time: float
    """The end of the last step."""
    active: tuple[str, ...] = ()
    """The activities at that time, the innermost last."""
    later: tuple[Event, ...] = ()
    """Events after that time."""


class _Span(NamedTuple):
    """The time between two events."""

    start: float
    end: float
    active: tuple[str, ...]


def split_steps(
    sweep: Sweep, events: Iterable[Event], ends: Sequence[float]
) -> tuple[Sweep, list[dict[str, float]]]:
    """Returns the seconds by cause of consecutive steps that end at the given times."""
    sweep, spans_by_step = _find_spans(sweep, events, ends)
    steps = []
    for spans in spans_by_step:
        seconds: dict[str, float] = {}
        for start, end, active in spans:
            cause = _choose_cause(active)
            seconds[cause] = seconds.get(cause, 0.0) + end - start
        steps.append(seconds)
    return sweep, steps


def split_work(
    sweep: Sweep, events: Iterable[Event], launches: Sequence[float]
) -> tuple[Sweep, list[dict[str, float]]]:
    """Returns the seconds by cause that the host worked from each launch to the next.

    Work that overlaps with the device counts, however many steps the host is ahead.
    Time in which the host may have been blocked, as in `float(loss)`, does not.

    Args:
        sweep: the state, which is not shared with `split_steps`.
        events: the new events.
        launches: when each step's last call returned.
    """
    host_events = []
    ready_times = []
    for time, name, begins in (*sweep.later, *events):
        if name != IN_FLIGHT:
            host_events.append((time, name, begins))
        elif not begins:
            ready_times.append(time)
    ready_times.sort()
    sweep, spans_by_step = _find_spans(sweep._replace(later=()), host_events, launches)
    unused = [(time, IN_FLIGHT, False) for time in ready_times if time > sweep.time]
    sweep = sweep._replace(later=(*sweep.later, *unused))

    elapsed = collections.defaultdict(lambda: np.zeros(len(launches)))
    unblocked = collections.defaultdict(lambda: np.zeros(len(launches)))
    for t, spans in enumerate(spans_by_step):
        for span in spans:
            cause = _choose_cause(span.active)
            elapsed[cause][t] += span.end - span.start
            unblocked[cause][t] += _measure_unblocked(span, cause, ready_times)

    steps: list[dict[str, float]] = [{} for _ in launches]
    for cause in sorted(elapsed.keys() - {"device", "peers"}):
        work_t = _estimate_work(elapsed[cause], unblocked[cause])
        for t in np.flatnonzero(work_t):
            steps[t][cause] = float(work_t[t])
    return sweep, steps


def _estimate_work(elapsed_t: np.ndarray, unblocked_t: np.ndarray) -> np.ndarray:
    """Estimates the seconds that the host really worked on an activity, in each step.

    `elapsed_t` is the activity's whole duration, which is an upper bound. `unblocked_t`
    is the part in which the host cannot have been waiting for the device, which is a
    lower bound.
    """
    # Outputs also become ready in the middle of real work. The steps in which that
    # happens early, or not at all, show how long the work takes. Unusually long steps
    # do other work, such as a save, and show nothing about the rest.
    is_usual_t = elapsed_t <= 1.25 * np.median(elapsed_t)
    usual = np.quantile(unblocked_t[is_usual_t], 0.9)
    return np.clip(usual, unblocked_t, elapsed_t)


def _measure_unblocked(span: _Span, cause: str, ready_times: Sequence[float]) -> float:
    """Returns the seconds of a span in which the host did not wait for the device."""
    is_loading = cause == "input" and MAY_WAIT not in span.active
    if is_loading or cause in ("gc", "compilation"):
        return span.end - span.start
    # A wait ends when an output is ready, so none follows the span's last output.
    count = bisect.bisect(ready_times, span.end + READY_DELAY_S)
    last_ready = ready_times[count - 1] if count else -math.inf
    return max(span.end - max(span.start, last_ready), 0.0)


def _find_spans(
    sweep: Sweep, events: Iterable[Event], ends: Sequence[float]
) -> tuple[Sweep, list[list[_Span]]]:
    """Returns the spans of consecutive steps that end at the given times."""
    ordered = sorted((*sweep.later, *events), key=lambda event: event[0])
    now = sweep.time
    active = list(sweep.active)
    position = 0
    steps = []
    for end in ends:
        spans = []
        stop = bisect.bisect(ordered, end, position, key=lambda event: event[0])
        for time, name, begins in (*ordered[position:stop], (end, "", False)):
            if time > now:
                spans.append(_Span(now, time, tuple(active)))
                now = time
            if begins:
                active.append(name)
            elif name in active:
                del active[-1 - active[::-1].index(name)]
        position = stop
        steps.append(spans)
    return Sweep(now, tuple(active), tuple(ordered[position:])), steps


@functools.lru_cache(maxsize=1024)
def _choose_cause(active: tuple[str, ...]) -> str:
    if IN_FLIGHT in active:
        return "device"
    sections = [name for name in reversed(active) if name not in (INLINE, MAY_WAIT)]
    innermost = sections[0] if sections else "host"
    if innermost == "host" and INLINE in active:
        innermost = "device"
    return next((name for name in sections if name in PAUSES), innermost)


def combine_ranks(
    by_rank: Sequence[Sequence[RankStep | None]], previous: StepTimes | None = None
) -> StepTimes:
    """Joins the same steps of all ranks, and separates out the waits for peers.

    Args:
        by_rank: the steps. None stands for one that a rank has not reported; rank 0 has
            reported all.
        previous: the result for the steps before these, if any.
    """
    first = [step for step in by_rank[0] if step is not None]
    end_tn = np.full((len(first), len(by_rank)), np.nan)
    loss_t = np.array([step.loss for step in first], np.float64)
    causes = {name: np.zeros_like(end_tn) for name in CAUSES}
    work = collections.defaultdict(lambda: np.zeros_like(end_tn))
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
            for name, seconds in step.work.items():
                work[name][t, n] = seconds
    for x_tn in causes.values():
        x_tn[np.isnan(end_tn)] = np.nan
    total_tn = np.sum(list(causes.values()), axis=0)
    seconds_t = total_tn[:, 0]
    if len(by_rank) > 1:
        device_tn = causes["device"]
        causes |= _separate_waits(causes, total_tn, end_tn)
        causes |= _restore_hidden_work(causes, work, device_tn - causes["device"])
        causes |= _separate_carried_waits(causes, total_tn, previous)
        middle_t = (np.isfinite(total_tn).sum(1) // 2)[:, None]
        seconds_t = np.take_along_axis(np.sort(total_tn, axis=1), middle_t, 1)[:, 0]
    return StepTimes(
        np.array([step.number for step in first], np.int64),
        seconds_t,
        np.maximum(total_tn - causes["peers"], 0.0),
        causes,
        loss_t,
    )


def measure_hidden_work(
    by_rank: Sequence[Sequence[RankStep | None]], times: StepTimes
) -> np.ndarray:
    """Returns each rank's usual wait per step that `combine_ranks` counted as work."""
    assert times.causes is not None
    busy_tn = times.causes["device"] + times.causes["peers"]
    hidden_tn = np.zeros_like(busy_tn)
    for n, steps in enumerate(by_rank):
        for t, step in enumerate(steps):
            if step is not None:
                busy = step.causes.get("device", 0.0) + step.causes.get("peers", 0.0)
                hidden_tn[t, n] = max(busy - busy_tn[t, n], 0.0)
    return np.median(hidden_tn, axis=0)


def _separate_waits(
    causes: Mapping[str, np.ndarray], total_tn: np.ndarray, end_tn: np.ndarray
) -> dict[str, np.ndarray]:
    """Finds the time that ranks waited for each other, and counts it as "peers".

    With a collective in the step, all ranks finish together, and the rank that started
    last did not wait. The other ranks' extra "device" time is then a wait. If the ranks
    instead start together and finish at different times, they synchronize after the
    step, and the early ranks' wait is part of their "host" time.

    Args:
        causes: the seconds of each cause, [t, n].
        total_tn: each rank's step time.
        end_tn: the time at which each rank's step ended.

    Returns:
        The new values of the causes "host", "device" and "peers".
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


def _restore_hidden_work(
    causes: Mapping[str, np.ndarray],
    work: Mapping[str, np.ndarray],
    wait_tn: np.ndarray,
) -> dict[str, np.ndarray]:
    """Counts a wait as host work if the waiting rank did the same work meanwhile.

    Suppose that all ranks have an equally slow data loader. Rank 0 reads its loss
    before it loads the next batch, so the loading shows as "input". Rank 1 loads while
    its step already waits for rank 0, so the same time shows as "peers". Rank 0 would
    then look like a straggler. This function moves rank 1's time from "peers" to
    "input", so that ranks differ in a cause only as much as their work does.

    No rank gets more of a cause than the rank that lost most to that cause. So work
    that delays no rank still costs nothing.

    Args:
        causes: the seconds of each cause, [t, n].
        work: the seconds that the host worked on each cause, overlapped or not.
        wait_tn: the seconds of waiting that may be moved.

    Returns:
        The new values of "peers", and of the causes that are also in `work`.
    """
    restored = {"peers": causes["peers"]}
    rows = np.arange(len(wait_tn))
    # Unnamed work comes last, since it is the least certain.
    names = sorted(work.keys() & causes.keys(), key=lambda x: (x == "host", x))
    for name in names:
        lost_tn = causes[name]
        worst = rows, np.nanargmax(lost_tn, axis=1)
        most_t1 = lost_tn[worst][:, None]
        worst_work_t1 = np.maximum(work[name][worst][:, None], most_t1)
        # The loss that each rank would have had in the place of the worst one.
        due_tn = most_t1 + work[name] - worst_work_t1
        room_tn = np.minimum(most_t1 - lost_tn, wait_tn)
        moved_tn = np.clip(due_tn - lost_tn, 0.0, room_tn)

        # A rank that runs ahead evens out its slow and its fast batches.
        surplus_tn = np.maximum(due_tn - most_t1, 0.0) * (room_tn > 0)
        unused_tn = room_tn - moved_tn
        fraction_n = surplus_tn.sum(0) / np.maximum(np.nansum(unused_tn, axis=0), 1e-9)
        moved_tn += unused_tn * np.minimum(fraction_n, 1.0)

        wait_tn = np.maximum(wait_tn - moved_tn, 0.0)
        restored[name] = lost_tn + moved_tn
        restored["peers"] = np.maximum(restored["peers"] - moved_tn, 0.0)
    return restored


def _separate_carried_waits(
    causes: Mapping[str, np.ndarray], total_tn: np.ndarray, previous: StepTimes | None
) -> dict[str, np.ndarray]:
    """Counts as "peers" the device time spent waiting for a rank's previous step.

    One rank's step may continue after the collective, as with an evaluation of its own.
    The other ranks then wait for that rank in their next step. Only durations are
    compared, since the hosts' clocks may differ.

    Args:
        causes: the seconds of each cause, [t, n].
        total_tn: each rank's step time.
        previous: the steps just before these, if any.

    Returns:
        The new values of the causes "device" and "peers".
    """

    def excess(x_tn: np.ndarray) -> np.ndarray:
        return x_tn - np.nanmin(x_tn, axis=1, keepdims=True)

    last_n = np.zeros(total_tn.shape[1])
    if previous and previous.causes and len(previous.rank_ids) == len(last_n):
        last_n = np.sum([x_tn[-1] for x_tn in previous.causes.values()], axis=0)
    before_tn = np.vstack([last_n, total_tn[:-1]])
    head_start_tn = np.nan_to_num(excess(-before_tn))
    device_tn = causes["device"]
    longer_tn = np.minimum(excess(total_tn), excess(device_tn))
    wait_tn = np.minimum(head_start_tn, longer_tn)
    return {"device": device_tn - wait_tn, "peers": causes["peers"] + wait_tn}
