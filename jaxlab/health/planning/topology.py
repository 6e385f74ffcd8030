"""Orders devices so that ring collectives avoid slow links.

The slowest link of a ring limits a collective's speed (C4, arXiv 2406.04594, plans
traffic for that reason). Plans minimize first the slowest link used, then the sum over
links. The input order is kept unless another is better. The paper chooses paths through
the network, which a JAX program cannot do; ordering the ranks is our substitute.

`delay` is float[n, n] in seconds from source (row) to destination (column), as measured
by `ppermute_probe`. The diagonal is ignored. inf means unreachable; such a link is
never used. NaN means not measured, and is replaced by the reverse direction or, failing
that, by the slowest measured link. With `both_ways` (the default), a link costs the
slower of its two directions, since XLA may run its rings either way.

A node whose links are all slow is in every ring, and can only be evicted. XLA's Gloo
collectives (on CPU) follow the mesh order; NCCL and TPUs choose their own rings, so a
plan may have no effect there.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType
from numpy.typing import ArrayLike

from jaxlab.health.planning.ring_search import (
    Cost,
    PerAxis,
    best_ring,
    bottleneck_lower_bound,
    check_reachable,
    evaluate_grid,
    evaluate_ring,
    format_unreachable,
    is_better,
    link_delays,
    minimize_bottleneck,
    search_swaps,
    select_best,
)

EXACT_GRID = 9
"""Largest multi-axis mesh, in devices, for which all arrangements are tried."""
_MIN_KICKS = 3
_KICK_BUDGET = 400
"""Random kicks times nodes. Larger searches get fewer kicks, since each costs more."""

AxisWeights = Sequence[float | int] | np.ndarray | None


def ring_cost(
    delay: ArrayLike, order: Sequence[int] | np.ndarray, *, both_ways: bool = True
) -> Cost:
    """Returns the delay of a ring's slowest link, and the sum over its links.

    Each node in `order`, int[n], sends to the next, and the last to the first. `delay`
    and `both_ways` are as in `plan_order`.

    Raises:
        ValueError: `delay` is invalid, or `order` is not a permutation of its nodes.
    """
    edge = link_delays(delay, both_ways)
    nodes = np.asarray(order, int)
    if sorted(nodes.tolist()) != list(range(len(edge))):
        raise ValueError(
            f"order {tuple(order)} is not a permutation of {len(edge)} nodes"
        )
    return evaluate_ring(nodes, edge, edge)


def plan_order(
    delay: ArrayLike, *, both_ways: bool = True, noise: float = 0.0, seed: int = 0
) -> tuple[int, ...]:
    """Returns the ring order that minimizes the slowest link, and then the sum.

    The result is exact up to `ring_search.EXACT_RING` nodes. Above that, it bisects on
    the slowest link with a local search (2-opt and Or-opt, with restarts).

    Args:
        delay: float[n, n] seconds from row to column; inf: unreachable; NaN: unknown.
        both_ways: a link costs the slower of its two directions. Pass False if traffic
            is known to flow only from each node to the next.
        noise: relative measurement noise. Orders whose slowest links differ by less are
            compared by their sums, and the input order is kept unless it gains more.
        seed: seeds the restarts; the result is deterministic.

    Returns:
        The nodes in ring order from node 0; 0, 1, 2, ... unless another is better.

    Raises:
        ValueError: `delay` is invalid, or no ring avoids all unreachable links.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.health import plan_order, ring_cost
        >>> delay = np.ones((4, 4))
        >>> delay[0, 1] = 50.0
        >>> ring_cost(delay, plan_order(delay))
        Cost(worst=1.0, total=4.0)
    """
    edge = link_delays(delay, both_ways)
    check_reachable(edge, both_ways)
    ring = plan_grid(edge, [len(edge)], both_ways=both_ways, noise=noise, seed=seed)
    return tuple(ring.tolist())


def plan_grid(
    delay: ArrayLike,
    shape: Sequence[int],
    *,
    weights: AxisWeights = None,
    both_ways: bool = True,
    noise: float = 0.0,
    seed: int = 0,
) -> np.ndarray:
    """Arranges nodes in a mesh to minimize the slowest link, and then the sum.

    The result is exact for one axis of up to `ring_search.EXACT_RING` nodes, and for
    several axes with up to `EXACT_GRID` nodes in total. Above that, it reorders whole
    slices along each axis, and then swaps nodes.

    Every line along an axis of size above 1 is a ring. `weights`, float[axes], scale
    each axis's delays: larger for more traffic, by default all 1. The other arguments
    are as in `plan_order`.

    Returns:
        int[shape]; `arange(n).reshape(shape)` unless another arrangement is better.

    Raises:
        ValueError: as for `plan_order`, or `shape` or `weights` does not fit.
    """
    edge = link_delays(delay, both_ways)
    shape = tuple(shape)
    links, successors = _axis_links(edge, shape, weights)
    cost = partial(evaluate_grid, links=links, successors=successors)
    identity = np.arange(len(edge))
    if len(links) == 1:
        planned = best_ring(links[0], links[0], noise, seed)
    elif len(edge) <= EXACT_GRID:
        planned = _exhaustive_grid(len(edge), links, successors, noise)
    else:
        planned = _search_grid(identity, shape, links, successors, noise, seed)
    before = cost(identity)
    after = cost(planned)
    if not math.isfinite(after.worst):
        plan = f"mesh of shape {shape}" if shape[1:] else f"ring over {len(edge)} nodes"
        raise ValueError(format_unreachable(edge, f"no {plan}"))
    return (planned if is_better(after, before, noise) else identity).reshape(shape)


def plan_mesh(
    devices: Sequence[Any],
    delay: ArrayLike,
    shape: Sequence[int],
    names: Sequence[str],
    *,
    hosts: Sequence[int] | np.ndarray | None = None,
    weights: AxisWeights = None,
    both_ways: bool = True,
    noise: float = 0.1,
    seed: int = 0,
) -> jax.sharding.Mesh:
    """Builds a mesh whose rings avoid slow links; see `plan_grid`.

    Put the axis with the most traffic last, where consecutive devices are neighbours;
    `weights` can prioritize it further. If the trailing axes span exactly one host,
    each host's devices stay together.

    `devices` keep their order unless another is better. `delay` is float[n, n] seconds
    between devices, or between hosts (0 within a host). `hosts`, int[n], gives each
    device's row in it: by default one row per device if the counts match, and otherwise
    one per process, by `process_index`. `shape` and `names` are the mesh's axis sizes
    and names; the other arguments are as in `plan_grid`.

    Returns:
        A mesh with `AxisType.Auto` axes. All processes must build the same mesh, so
        pass the same `delay` on each.

    Raises:
        ValueError: as for `plan_grid`, or `delay` fits neither devices nor processes.
    """
    edge = link_delays(delay, both_ways)
    n = len(devices)
    if hosts is None and len(edge) == n:
        hosts = range(n)
    elif hosts is None:
        processes = [device.process_index for device in devices]
        rows = {p: row for row, p in enumerate(sorted(set(processes)))}
        if len(rows) != len(edge):
            raise ValueError(
                f"delay is for {len(edge)} nodes; there are {n} devices in "
                f"{len(rows)} processes"
            )
        hosts = [rows[p] for p in processes]
    elif len(hosts) != n or not all(0 <= h < len(edge) for h in hosts):
        raise ValueError(f"hosts must name a row of delay for each of {n} devices")
    row = np.asarray(hosts, int)
    plan = partial(plan_grid, both_ways=both_ways, noise=noise, seed=seed)
    grid = _plan_devices(edge, row, tuple(shape), weights, plan)
    placed = np.empty(n, object)
    placed[:] = [devices[i] for i in grid.ravel()]
    axis_types = (AxisType.Auto,) * grid.ndim
    return jax.sharding.Mesh(
        placed.reshape(grid.shape), tuple(names), axis_types=axis_types
    )


def _plan_devices(
    edge: np.ndarray,
    row: np.ndarray,
    shape: tuple[int, ...],
    weights: AxisWeights,
    plan: Callable[..., np.ndarray],
) -> np.ndarray:
    """Plans the device grid, given each device's row in the delay matrix `edge`."""
    n = len(row)
    for axis in range(1, len(shape)):
        block = math.prod(shape[axis:])
        if block < 2 or n % block:
            continue
        hosts = row.reshape(-1, block)
        aligned = (hosts == hosts[:, :1]).all() and len(set(hosts[:, 0])) == len(hosts)
        if aligned and math.prod(shape[:axis]) == len(hosts):
            used = hosts[:, 0]
            leading_weights = None if weights is None else weights[:axis]
            between = edge[np.ix_(used, used)]
            placed = plan(between, shape[:axis], weights=leading_weights)
            return np.arange(n).reshape(-1, block)[placed.ravel()].reshape(shape)
    return plan(edge[np.ix_(row, row)], shape, weights=weights)


def _axis_links(
    edge: np.ndarray, shape: tuple[int, ...], weights: AxisWeights
) -> tuple[PerAxis, PerAxis]:
    """Returns the weighted delays and each cell's successor, for axes of size > 1."""
    n = len(edge)
    if math.prod(shape) != n or min(shape, default=1) < 1:
        raise ValueError(f"a mesh of shape {shape} does not hold {n} nodes")
    factors = [1.0] * len(shape) if weights is None else list(weights)
    if len(factors) != len(shape) or not all(0 < w < math.inf for w in factors):
        raise ValueError(f"weights {factors} must have one positive value per axis")
    cells = np.arange(n).reshape(shape)
    used = [axis for axis, size in enumerate(shape) if size > 1]
    links = tuple(factors[axis] * edge for axis in used)
    return links, tuple(np.roll(cells, -1, axis).ravel() for axis in used)


def _exhaustive_grid(
    n: int, links: PerAxis, successors: PerAxis, noise: float
) -> np.ndarray:
    """Tries all arrangements, with node 0 fixed since rotations cost the same."""
    if not links:
        return np.arange(n)
    grids = np.array([(0, *rest) for rest in itertools.permutations(range(1, n))])
    used = [e[grids, grids[:, s]] for e, s in zip(links, successors, strict=True)]
    flat = np.concatenate(used, axis=1)
    worst = flat.max(1)
    total = flat.sum(1)
    near_best = worst <= (1 + noise) * worst.min()
    return grids[near_best][np.lexsort((worst[near_best], total[near_best]))[0]]


def _search_grid(
    grid: np.ndarray,
    shape: tuple[int, ...],
    links: PerAxis,
    successors: PerAxis,
    noise: float,
    seed: int,
) -> np.ndarray:
    """Reorders slices along each axis, then single nodes, until neither helps."""
    n = grid.size
    rng = np.random.default_rng(seed)
    cost = partial(evaluate_grid, links=links, successors=successors)
    kicks = max(_MIN_KICKS, _KICK_BUDGET // n)
    search = partial(search_swaps, successors=successors, rng=rng, kicks=kicks)
    bound = bottleneck_lower_bound(np.minimum.reduce(links))
    axes = [axis for axis, size in enumerate(shape) if size > 1]
    while True:
        before = cost(grid)
        for axis, edge in zip(axes, links, strict=True):
            moved = _sort_slices(grid, shape, axis, edge, noise, seed)
            grid = select_best([grid, moved], cost, noise)
        moved = minimize_bottleneck(grid, links, links, bound, noise, cost, search)
        grid = select_best([grid, moved], cost, noise)
        if not is_better(cost(grid), before, noise):
            return grid


def _sort_slices(
    grid: np.ndarray,
    shape: tuple[int, ...],
    axis: int,
    edge: np.ndarray,
    noise: float,
    seed: int,
) -> np.ndarray:
    size = shape[axis]
    lines = np.moveaxis(grid.reshape(shape), axis, 0).reshape(size, -1)
    between = edge[lines[:, None], lines]
    order = best_ring(between.max(-1), between.sum(-1), noise, seed)
    rest = shape[:axis] + shape[axis + 1 :]
    return np.moveaxis(lines[order].reshape(size, *rest), 0, axis).ravel()
