"""Finds jumps of the training loss that are far beyond its usual fluctuation."""

from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxlab.health.detectors.step_times.history import Anomaly

MEMORY = 128  # earlier values from which the fluctuation is taken
MIN_VALUES = 12
MAX_LOSS = 1e30  # larger ones are clipped, so that their differences do not overflow
ONSET = 3  # the latest values, which may be the start of the spike


class Losses(NamedTuple):
    """The known values of the loss; all arrays are [k]."""

    values: np.ndarray = np.zeros(0)
    positions: np.ndarray = np.zeros(0, int)
    labels: np.ndarray = np.zeros(0, int)
    clock: np.ndarray = np.zeros(0)
    """Seconds since the start of the run."""


def find_loss_spikes(losses: Losses, initial: float, first: int = 0) -> list[Anomaly]:
    """Returns the spikes that start at index `first` or later.

    A spike exceeds the recent median by a fifth, by three times the largest earlier
    rise, and by 5 % of the progress since the run's `initial` loss; the last rule keeps
    a loss near zero from spiking all the time. The time lost is that until recovery.
    """
    is_finite = np.isfinite(losses.values)
    losses = Losses(*(x[is_finite] for x in losses))
    values = np.minimum(losses.values, MAX_LOSS)
    first = max(int(is_finite[:first].sum()), MIN_VALUES)
    if len(values) <= first:
        return []
    at = np.arange(first, len(values))
    rises = np.append(np.zeros(MEMORY), np.diff(values))
    largest = sliding_window_view(rises, MEMORY).max(1)[at - ONSET - 1]
    recent = sliding_window_view(values, 9)
    # The minimum rules out most values, without the memory that their medians take.
    is_candidate = values[at] > recent.min(1)[at - 9] + 3 * largest
    at = at[is_candidate]
    largest = largest[is_candidate]
    usual = np.median(recent[at - 9], axis=1)
    margin = np.max(
        [0.2 * np.abs(usual), 3 * largest, 0.05 * np.abs(initial - usual)], 0
    )
    spikes = []
    end = 0
    for i in np.flatnonzero(values[at] > usual + margin):
        start = int(at[i])
        if start < end:
            continue
        recovered = values[start:] <= usual[i] + margin[i] / 2
        end = start + int(recovered.argmax()) if recovered.any() else len(values)
        peak = losses.values[start:end].max()
        spikes.append(
            _describe(losses, start, end, f"from {usual[i]:.3g} to {peak:.3g}")
        )
    return spikes


def find_divergences(losses: Losses, first: int = 0) -> list[Anomaly]:
    """Returns an anomaly for each run of non-finite losses from index `first` on.

    A run that starts within `MEMORY` values of an earlier non-finite loss belongs to
    the same problem, and is not reported again.
    """
    is_finite = np.append(np.isfinite(losses.values), True)
    at = np.flatnonzero(~is_finite)
    starts = at[(np.diff(at, prepend=-2 * MEMORY) > MEMORY) & (at >= first)].tolist()
    return [
        _describe(losses, i, i + int(is_finite[i:].argmax()), "to NaN or infinity")
        for i in starts
    ]


def _describe(losses: Losses, start: int, end: int, change: str) -> Anomaly:
    lost = float(np.ptp(losses.clock[max(start - 1, 0) : end + 1]))
    span = int(losses.positions[start]), int(losses.positions[end - 1]) + 1
    labels = int(losses.labels[start]), int(losses.labels[end - 1])
    symptom = f"the loss spiked {change}"
    return Anomaly("loss_spike", (), *span, labels, lost, lost, symptom)
