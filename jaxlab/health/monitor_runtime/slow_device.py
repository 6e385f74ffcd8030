"""Finds a slow device with a short profile.

If a step contains a collective, all devices finish it together, so the hosts' clocks
cannot tell which one the others waited for. A profile can: that device spends the least
time in collectives (C4, arXiv:2406.04594).

Shape suffixes in names: t is the step, n the rank.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jaxlab.health._compat import capture_profile_if_free, is_capturing
from jaxlab.health.detectors.step_times.times import Finding, StepTimes
from jaxlab.health.measurement.profiler import read_runs
from jaxlab.health.types import format_list
from jaxlab.system.durations import format_seconds

MIN_FRACTION = 0.1  # of the step time, for a wait to matter
MIN_WAIT_S = 0.01  # devices that share CPUs take turns by less


class DeviceWaits(NamedTuple):
    """Seconds per step that each rank was found to wait for a slow device."""

    wait_n: np.ndarray
    device_n: np.ndarray
    """The rank's device time without that wait."""


def measure_collectives(wait_for_steps: Callable[[], object]) -> dict[int, float]:
    """Returns each local device's median seconds in collectives per step, by id.

    Profiles until `wait_for_steps` returns. The result is empty if the steps have no
    collectives, or the program uses the profiler itself.
    """
    if is_capturing():
        return {}
    with capture_profile_if_free() as profiles:
        wait_for_steps()
    programs = [
        {
            # The first and last execution may be incomplete.
            device: float(np.median([sum(x.seconds.values()) for x in runs[1:-1]]))
            for device, runs in by_device.items()
            if len(runs) > 2
        }
        for profile in profiles
        for by_device in read_runs(profile).values()
    ]
    busiest = max(programs, key=lambda seconds: sum(seconds.values()), default={})
    return busiest if any(busiest.values()) else {}


def find_waits(
    by_rank: Sequence[Mapping[int, float]],
    times: StepTimes,
    hidden_n: np.ndarray | float = 0.0,
) -> DeviceWaits | None:
    """Returns the ranks' waits, from each one's profile and the recent steps.

    `hidden_n` is each rank's time in collectives that `times` counts as host work.
    """
    assert times.causes is not None
    least_n = np.array([min(seconds.values()) for seconds in by_rank])
    # The last device to arrive waits for none, so its time is the communication itself.
    wait_n = np.maximum(least_n - least_n.min() - hidden_n, 0.0)
    busy_tn = times.causes["device"] + times.causes["peers"]
    busy_tn = busy_tn[np.isfinite(busy_tn).all(1)]
    if not len(busy_tn) or wait_n.max() < _min_wait(times):
        return None
    return DeviceWaits(wait_n, np.median(busy_tn, axis=0) - wait_n)


def apply_waits(
    waits: DeviceWaits, times: StepTimes
) -> tuple[DeviceWaits | None, StepTimes]:
    """Counts the profiled waits for a slow device as "peers" instead of "device".

    Returns:
        The `waits` to apply to the next steps, and the corrected `times`. The former is
        None once the waits have fallen to half of what was profiled, which shows that
        the device has recovered.
    """
    assert times.causes is not None and times.own is not None
    device_tn = times.causes["device"]
    peers_tn = times.causes["peers"]
    wait_tn = np.clip(device_tn + peers_tn - waits.device_n, 0.0, waits.wait_n)
    moved_tn = np.clip(wait_tn - peers_tn, 0.0, device_tn)
    moved = {"device": device_tn - moved_tn, "peers": peers_tn + moved_tn}
    times = times._replace(own=times.own - moved_tn, causes={**times.causes, **moved})
    lasts = np.median(np.nanmax(wait_tn, axis=1)) > waits.wait_n.max() / 2
    return (waits if lasts else None), times


def describe_slow_devices(
    by_rank: Sequence[Mapping[int, float]], times: StepTimes, since: int
) -> Finding | None:
    """Names the devices that most others wait for, if they are not whole ranks."""
    seconds = {device: x for devices in by_rank for device, x in devices.items()}
    usual = float(np.median(list(seconds.values())))
    least = min(seconds.values())
    delay = usual - least
    slow = {device for device, x in seconds.items() if x < least + delay / 2}
    ranks = tuple(rank for rank, devices in enumerate(by_rank) if slow & set(devices))
    if delay < _min_wait(times) or all(slow >= set(by_rank[rank]) for rank in ranks):
        return None
    fraction = min(delay / np.median(times.seconds), 1.0)
    last = int(times.steps[-1])
    ids = format_list(sorted(slow))
    who = f"devices {ids} have" if len(slow) > 1 else f"device {ids} has"
    message = (
        f"{who} been {format_seconds(delay)} per step slower than the other devices "
        f"since step {since:,}; this costs {100 * fraction:.0f} % of the run since then"
    )
    lost = delay * max(last - since + 1, 1)
    return Finding("straggler", ranks, since, last, lost, message, "device")


def _min_wait(times: StepTimes) -> float:
    return max(MIN_FRACTION * float(np.median(times.seconds)), MIN_WAIT_S)
