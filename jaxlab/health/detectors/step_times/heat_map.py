"""The heat map of ranks by steps, for the monitor's card and for `jaxlab analyze`.

It shows the quantity by which the detectors find stragglers.

Shape suffixes in names: t is the step, c the column, n the rank, r the map's row.
"""

import math
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times.history import measure_excess, sum_planned_work
from jaxlab.health.detectors.step_times.times import StepTimes

FULL_COLOR = 0.5
"""The fraction of a step that gets the darkest color: a rank at half speed has it."""
HEAT_COLORS = "#fff8ec", "#fdbb84", "#e34a33", "#8f0000"
UNKNOWN_COLOR = "#c8c8c8"
LEVELS = 16


class HeatMap(NamedTuple):
    """The lag of the slowest rank in each row, as a fraction of the step time."""

    fraction_rc: np.ndarray
    """NaN if none of the row's ranks has reported."""
    ranks_per_row: int


def measure_lags(times: StepTimes) -> np.ndarray:
    """Returns the seconds that each rank is behind the others; NaN if it is missing."""
    assert times.own is not None
    # A rank that writes more of a checkpoint is not slow.
    excess_tn = measure_excess(times.own - sum_planned_work(times))
    # A lead must not cancel a lag, or ranks that take turns would not show.
    return np.where(np.isfinite(times.own), excess_tn.clip(0), np.nan)


def make_heat_map(lag_cn: np.ndarray, step_c: np.ndarray, max_rows: int) -> HeatMap:
    """Returns the map for each column's mean lags and mean step time."""
    fraction_nc = lag_cn.T / np.maximum(step_c, 1e-9)
    per_row = math.ceil(len(fraction_nc) / max_rows)
    firsts = np.arange(0, len(fraction_nc), per_row)
    return HeatMap(np.fmax.reduceat(fraction_nc, firsts), per_row)


def make_palette() -> np.ndarray:
    """Returns the colors from no lag to `FULL_COLOR`, as uint8[LEVELS, 3]."""
    anchors = np.array([_parse_color(color) for color in HEAT_COLORS])
    at = np.linspace(0, len(anchors) - 1, LEVELS)
    channels = [np.interp(at, np.arange(len(anchors)), x) for x in anchors.T]
    return np.rint(channels).T.astype(np.uint8)


def paint_cells(heat: HeatMap) -> np.ndarray:
    """Returns the map as an RGB image with one pixel a cell, uint8[r, c, 3]."""
    colors = np.vstack([make_palette(), _parse_color(UNKNOWN_COLOR)])
    level_rc = np.rint(np.clip(heat.fraction_rc / FULL_COLOR, 0, 1) * (LEVELS - 1))
    return colors[np.nan_to_num(level_rc, nan=LEVELS).astype(int)]


def _parse_color(color: str) -> np.ndarray:
    return np.frombuffer(bytes.fromhex(color.removeprefix("#")), np.uint8)
