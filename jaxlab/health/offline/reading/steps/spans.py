"""Divides the time of each row among the steps that it stands for.

Shape suffixes in names: r is the row.
"""

from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxlab.health.offline.reading.rows import Meaning

STALL_RATIO = 1.15
"""A row holds a stall if its step time exceeds the level of its neighbors by this
factor. If that excess were spread over all of the row's steps, it would pass for a
slowdown."""
LEVEL_ROWS = 3
"""The consecutive slow rows that count as a new level of the step time, and not as
stalls. Two are too few, since an evaluation and a checkpoint may each lengthen one."""
HIGH_LEVEL_ROWS = 5
"""Replaces `LEVEL_ROWS` for a level that is over `HIGH_RATIO` times its surroundings,
since such rows may be a run of stalls."""
HIGH_RATIO = 2
"""The ratio from which the detectors call a single step a stall."""


class Spans(NamedTuple):
    """The steps that each row stands for; all arrays are [r]."""

    steps: np.ndarray
    usual: np.ndarray
    """The seconds of each of them."""
    extra: np.ndarray
    """Further seconds of one of them, which stalled."""
    stalls_last: bool = False
    """Whether that is the row's own step, and not the first after the row before."""


def divide_rows(
    value_r: np.ndarray, count_r: np.ndarray, meaning: Meaning, tick: float = 0.0
) -> Spans:
    """Returns the spans, in which a brief excess over the neighbors is a stall.

    Args:
        value_r: the durations.
        count_r: the number of steps that each row stands for.
        meaning: the steps that a duration covers.
        tick: the clock's resolution. An excess within its rounding is no stall.
    """
    if count_r.max() == 1:
        return Spans(count_r, value_r, np.zeros(len(value_r)))
    if meaning == "total":
        value_r = value_r / count_r
    # A row of one step among longer ones is an epoch's first, which sets no level.
    is_level_r = (count_r > 1) | (count_r.mean() <= 2) | (tick > 0)
    levels = value_r[is_level_r] + tick / count_r[is_level_r] / 2
    narrow = _remove_peaks(levels, LEVEL_ROWS)
    wide = _remove_peaks(levels, HIGH_LEVEL_ROWS)
    levels = np.where(narrow > HIGH_RATIO * wide, wide, narrow)
    usual_r = levels[(np.cumsum(is_level_r) - 1).clip(0)]
    is_stall_r = value_r > STALL_RATIO * usual_r + 2 * tick / count_r
    usual_r = np.where(is_stall_r, usual_r, value_r)
    if meaning == "sample":
        return Spans(count_r, usual_r, value_r - usual_r, stalls_last=True)
    return Spans(count_r, usual_r, count_r * (value_r - usual_r))


def _remove_peaks(values: np.ndarray, width: int) -> np.ndarray:
    """Returns the morphological opening, which keeps levels of `width` values."""
    padded = np.pad(values, width - 1, "reflect")
    lowest = sliding_window_view(padded, len(values) + width - 1).min(0)
    return sliding_window_view(lowest, len(values)).max(0)
