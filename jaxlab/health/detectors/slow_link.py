"""Locates slow links, senders and receivers in an all-pairs delay matrix (C4).

A slow cell is a slow link, a slow row a slow sender, and a slow column a slow receiver.
Delays are compared as ratios, so their unit does not matter.

Outliers are found by forward search, which tolerates faults in up to half of the cells.
The fastest half is assumed healthy. The next fastest cell is added repeatedly until one
is too far above the mean so far; it and all slower cells are outliers. The threshold
depends on the spread of the healthy cells, shrunk towards a prior because a few cells
estimate it poorly. This test and its thresholds are our choice.
"""

import math
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from jaxlab.health.types import DetectConfig, Diagnosis, Kind, format_list

_PRIOR_COUNT = 10.0  # pseudo-count of the configured spread, in cells
_LINE_FRACTION = 0.75  # fraction of its measured cells that makes a row or column slow
_MIN_LINE_CELLS = 2  # a single slow cell may be due to its sender or its receiver
_SCATTERED_FRACTION = 0.25  # more isolated slow cells suggest topology, not faults


class FaultyCells(NamedTuple):
    """The faulty rows, columns and single cells of a matrix."""

    rows: tuple[int, ...]
    columns: tuple[int, ...]
    points: tuple[tuple[int, int], ...]
    """Single cells outside these rows and columns."""


class _SearchResult(NamedTuple):
    """The result of the forward search. All values are logarithms."""

    typical: float
    """The mean of the healthy cells."""
    limit: float
    """The margin by which a healthy cell may exceed that mean."""
    cutoff: float
    """The smallest outlier, or infinity if there is none."""


def cover_faulty_cells(bad: np.ndarray, measured: np.ndarray) -> FaultyCells:
    """Greedily covers the bad cells with few rows, columns and single cells.

    Both masks are bool[n, n], and `measured` includes `bad`. The row or column with the
    most bad cells (rows win ties) is selected first, and its cells are removed. It
    needs at least two remaining bad cells, and three quarters of its measured ones.
    """
    bad = bad.copy()
    measured = measured.copy()
    # A line is a row (axis 0) or a column (axis 1). These three are indexed by axis.
    selected: tuple[list[int], list[int]] = ([], [])
    bad_counts = [bad.sum(axis=1), bad.sum(axis=0)]
    measured_counts = [measured.sum(axis=1), measured.sum(axis=0)]
    while True:
        scores = []
        for hits, cells in zip(bad_counts, measured_counts, strict=True):
            qualifies = (hits >= _MIN_LINE_CELLS) & (hits >= _LINE_FRACTION * cells)
            scores.append(np.where(qualifies, hits, 0))
        best_scores = [score.max(initial=0) for score in scores]
        axis = int(np.argmax(best_scores))
        if best_scores[axis] == 0:
            break
        # Parallel lines share no cell, so all the best ones are removed at once.
        lines = np.flatnonzero(scores[axis] == best_scores[axis])
        selected[axis].extend(lines.tolist())
        _clear_lines(bad, bad_counts, axis, lines)
        _clear_lines(measured, measured_counts, axis, lines)
    rows, columns = selected
    points = tuple((int(i), int(j)) for i, j in np.argwhere(bad))
    return FaultyCells(tuple(sorted(rows)), tuple(sorted(columns)), points)


def _clear_lines(
    mask: np.ndarray, counts: list[np.ndarray], axis: int, lines: np.ndarray
) -> None:
    """Clears rows or columns of `mask` in place, and updates its sums in `counts`."""
    view = mask if axis == 0 else mask.T
    counts[1 - axis] -= view[lines].sum(axis=0)
    counts[axis][lines] = 0
    view[lines] = False


def classify_matrix(
    delay: np.ndarray,
    cfg: DetectConfig = DetectConfig(),  # noqa: B008  (frozen)
    *,
    baseline: np.ndarray | float | None = None,
) -> Diagnosis:
    """Finds slow or unreachable links, senders and receivers in a delay matrix.

    A delay is slow if it exceeds `cfg.link_ratio` times the typical delay and is an
    outlier at level `cfg.link_false_alarms`. Slow cells scattered over the matrix are
    attributed to the network topology (hosts and racks), not to faults. Pass a baseline
    to distinguish the two, and to detect that all links are slow.

    Args:
        delay: float[n, n], seconds from source (row) to destination (column). The
            diagonal is ignored; NaN: not measured; inf: unreachable.
        cfg: thresholds.
        baseline: healthy delays: a scalar, or float[n, n] (NaN cells are ignored).

    Returns:
        COMM_SLOW, COMM_HANG if a cell is unreachable, HEALTHY, or UNKNOWN if nothing
        was measured. `ranks` has the slow rows and columns, `links` the remaining slow
        cells. `scope` is "row" or "column", whichever explains more cells (the evidence
        lists both); "point" for links only, as always with n = 2; "all"; or "none".

    Raises:
        ValueError: the matrix is not square, or a delay is negative.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.health import classify_matrix
        >>> delay = np.full((4, 4), 1e-3)
        >>> delay[1, 2] = 0.05
        >>> classify_matrix(delay).links
        ((1, 2),)
    """
    delay, measured, reference = _validate(delay, baseline)
    if not measured.any():
        return Diagnosis(Kind.UNKNOWN, evidence="no delay is measured")
    unreachable = measured & np.isinf(delay)
    finite = measured & ~unreachable
    if not finite.any():
        evidence = f"all {int(unreachable.sum())} measured links are unreachable"
        return Diagnosis(Kind.COMM_HANG, scope="all", evidence=evidence, confidence=1.0)
    ratio = delay[finite] / reference[finite]
    # A delay of 0, below the clock's resolution, counts as the shortest one measured.
    shortest = ratio.min(where=ratio > 0, initial=np.inf)
    if not math.isfinite(shortest):
        shortest = 1.0
    log_ratio = np.log(np.maximum(ratio, shortest))

    typical, limit, cutoff = _forward_search(log_ratio, cfg)
    deviation = log_ratio - typical
    unit = f"{1e3 * math.exp(typical):.3g} ms"
    if baseline is not None:
        unit = f"{math.exp(typical):.3g} times the baseline"
        min_log_ratio = math.log(cfg.link_ratio)
        if typical > min_log_ratio:
            return Diagnosis(
                Kind.COMM_HANG if unreachable.any() else Kind.COMM_SLOW,
                scope="all",
                evidence=f"{len(ratio)} delays are usually {unit}",
                confidence=1 - 0.5 * min_log_ratio / typical,
            )
    slow = np.zeros_like(measured)
    slow[finite] = log_ratio >= cutoff
    evidence = f"{len(ratio)} delays, usually {unit}"
    if baseline is None and _is_scattered(slow, measured):
        evidence += (
            f", {int(slow.sum())} of them beyond {math.exp(limit):.3g} times that and "
            "scattered: topology rather than a fault (pass a baseline to be sure)"
        )
        slow[:] = False
    if unreachable.any() or slow.any():
        excess = deviation[slow[finite]]
        confidence = 1.0
        if len(excess):
            # This is 0.5 at the limit, and approaches 1 far above it.
            confidence = 1 - 0.5 * limit / float(np.median(excess))
            evidence += f"; {len(excess)} slow, up to {math.exp(excess.max()):.3g}"
            evidence += f" times that (limit {math.exp(limit):.3g})"
        if unreachable.any():
            confidence = 1.0
            evidence += f"; {int(unreachable.sum())} unreachable"
        return _diagnose_cells(
            slow | unreachable, measured, bool(unreachable.any()), evidence, confidence
        )
    top = float(deviation.max())
    evidence += f", at most {math.exp(top):.3g} times that"
    confidence = float(np.clip(1 - 0.5 * top / limit, 0.5, 1))
    return Diagnosis(Kind.HEALTHY, evidence=evidence, confidence=confidence)


def find_slow_cells(delay: np.ndarray) -> np.ndarray:
    """Returns bool[n, n]: the finite delays that `classify_matrix` finds slow."""
    delay, measured, _ = _validate(delay, None)
    usable = measured & np.isfinite(delay) & (delay > 0)
    slow = np.zeros_like(measured)
    if usable.any():
        log_delay = np.log(delay[usable])
        slow[usable] = log_delay >= _forward_search(log_delay, DetectConfig()).cutoff
    if _is_scattered(slow, measured):
        slow[:] = False
    return slow


def classify_hang(delay: np.ndarray, cfg: DetectConfig) -> Diagnosis:
    """Finds the links that block a hung collective: COMM_HANG, HEALTHY or UNKNOWN.

    The arguments are as for `classify_matrix`. Slow links are reported only if none is
    unreachable, since on a busy host any link may be briefly slow.
    """
    finite = np.isfinite(delay)
    if np.isinf(delay).any() and finite.any():
        delay = np.where(finite, np.median(delay[finite]), delay)
    diagnosis = classify_matrix(delay, cfg)
    if diagnosis.kind == Kind.COMM_SLOW:
        diagnosis = diagnosis._replace(kind=Kind.COMM_HANG)
    return diagnosis


def _validate(
    delay: np.ndarray, baseline: np.ndarray | float | None
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Validates the input; returns delays, measured mask and baseline, each [n, n]."""
    delay = np.asarray(delay, np.float64)
    if delay.ndim != 2 or delay.shape[0] != delay.shape[1]:
        raise ValueError(f"the delays have shape {delay.shape}; it must be [n, n]")
    reference = np.asarray(1.0 if baseline is None else baseline, np.float64)
    if reference.shape not in ((), delay.shape):
        raise ValueError(
            f"the baseline has shape {reference.shape}, the delays {delay.shape}"
        )
    reference = np.broadcast_to(reference, delay.shape)
    measured = ~np.isnan(delay) & (reference > 0) & np.isfinite(reference)
    np.fill_diagonal(measured, False)
    negative = measured & (delay < 0)
    if negative.any():
        source, destination = np.argwhere(negative)[0].tolist()
        raise ValueError(f"the delay {source}->{destination} is negative")
    return delay, measured, reference


def _forward_search(log_ratio: np.ndarray, cfg: DetectConfig) -> _SearchResult:
    """Separates the healthy cells from the outliers; see the module's docstring."""
    x = np.sort(log_ratio)
    count = len(x)
    first = (count + 1) // 2
    min_log_ratio = math.log(cfg.link_ratio)
    middle = x[first - 1]
    # Links within a host are much faster than others, and must not widen the spread.
    clipped = np.maximum(x, middle - min_log_ratio) - middle
    # All steps of the search run at once: entry k describes the size[k] fastest cells.
    size = np.arange(first, count + 1)
    mean = np.cumsum(clipped)[first - 1 :] / size
    squares = np.maximum(np.cumsum(clipped**2)[first - 1 :] - size * mean**2, 0.0)
    variance = (_PRIOR_COUNT * cfg.link_spread**2 + squares) / (_PRIOR_COUNT + size - 1)
    # Any cell could raise a false alarm, so they share the level (Bonferroni).
    z_score = -NormalDist().inv_cdf(cfg.link_false_alarms / count)
    # This is a Gaussian prediction limit for the next cell; 1 / size accounts for the
    # error of the mean.
    limit = np.maximum(min_log_ratio, z_score * np.sqrt(variance * (1 + 1 / size)))
    outliers = np.flatnonzero(clipped[first:] > mean[:-1] + limit[:-1])
    if not len(outliers):
        return _SearchResult(float(mean[-1] + middle), float(limit[-1]), math.inf)
    k = outliers[0]
    return _SearchResult(float(mean[k] + middle), float(limit[k]), float(x[first + k]))


def _is_scattered(bad: np.ndarray, measured: np.ndarray) -> bool:
    """Returns whether the isolated bad cells exceed both n and a quarter of all."""
    points = len(cover_faulty_cells(bad, measured).points)
    return points > max(len(bad), int(_SCATTERED_FRACTION * measured.sum()))


def _diagnose_cells(
    bad: np.ndarray, measured: np.ndarray, hang: bool, evidence: str, confidence: float
) -> Diagnosis:
    rows, columns, points = cover_faulty_cells(bad, measured)
    sent = bad[list(rows)].sum()
    received = bad[:, list(columns)].sum()
    scope = "point"
    if rows or columns:
        scope = "row" if sent >= received else "column"
    if rows and columns:
        evidence += f"; row {format_list(rows)} and column {format_list(columns)}"
    kind = Kind.COMM_HANG if hang else Kind.COMM_SLOW
    ranks = tuple(sorted({*rows, *columns}))
    return Diagnosis(kind, ranks, points, scope, evidence, float(confidence))
