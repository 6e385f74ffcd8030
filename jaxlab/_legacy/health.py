"""A detector and a cost function that neither the supervisor nor the planners use."""

import numpy as np
from numpy.typing import ArrayLike

from jaxlab.health.planning.ring_search import Cost, link_delays
from jaxlab.health.planning.topology import AxisWeights, _axis_links, _grid_cost
from jaxlab.health.types import Baseline, Diagnosis, Kind, format_ms


def detect_slow_from_start(baseline: Baseline) -> Diagnosis:
    """Finds ranks that have been stragglers from the start; UNKNOWN during warm-up.

    `detect_slow` compares each rank with its own history, so it misses these. The
    supervisor does not call this, because slower hosts may be intended.
    """
    if baseline.center is None:
        return Diagnosis(Kind.UNKNOWN, evidence="the baseline is not ready")
    cfg = baseline.cfg
    center = baseline.center
    scale = baseline.scale
    assert scale is not None
    n = len(center) // 3 - 1
    lag = np.fmin(center[n : 2 * n], center[2 * n : 3 * n])
    margin = cfg.min_slowdown * baseline.step
    ranks = np.flatnonzero(lag > margin)
    if not len(ranks):
        return Diagnosis(Kind.HEALTHY, evidence="no rank is later than others")
    worst = float(lag[ranks].max())
    return Diagnosis(
        Kind.NONCOMM_SLOW,
        ranks=tuple(ranks.tolist()),
        scope="rank",
        evidence="the others have waited for it from the start, "
        f"{format_ms(worst)} of each step of {format_ms(baseline.step)}",
        confidence=float(1 - 0.5 * margin / lag[ranks].min()),
    )


def grid_cost(
    delay: ArrayLike,
    grid: ArrayLike,
    *,
    weights: AxisWeights = None,
    both_ways: bool = True,
) -> Cost:
    """Returns the slowest link over all rings of a mesh, and the sum over their links.

    `grid` is a permutation of the nodes in the mesh's shape; every line along an axis
    of size above 1 is a ring. `weights`, float[axes], scale each axis's delays: larger
    for more traffic, by default all 1. `delay` and `both_ways` are as in `plan_order`.

    Raises:
        ValueError: `delay`, `grid` or `weights` is invalid.
    """
    edge = link_delays(delay, both_ways)
    grid = np.asarray(grid, int)
    if sorted(grid.ravel().tolist()) != list(range(len(edge))):
        raise ValueError(f"the grid is not a permutation of {len(edge)} nodes")
    return _grid_cost(grid.ravel(), *_axis_links(edge, grid.shape, weights))
