"""Bottleneck travelling-salesman search: the ring with the fastest slowest link.

`worst` and `total` are float[n, n] link costs, for the bottleneck and for the sum. They
are equal for a simple ring, and differ if a node stands for a slice of a mesh.
Diagonals are 0; inf means unreachable.
"""

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

EXACT_RING = 12
"""Largest number of nodes that is ordered exactly; above it, by local search."""
_KICKED_NODES = 4
"""Nodes that a kick rotates; a kick of two would be undone by the next swap."""
_MIN_IMPROVEMENT = 1e-9
"""A smaller decrease of the sum may be rounding error."""


class Cost(NamedTuple):
    """A plan's slowest link and sum over links, in seconds; compared in that order."""

    worst: float
    total: float


PerAxis = tuple[np.ndarray, ...]
CostFn = Callable[[np.ndarray], Cost]


def link_delays(delay: ArrayLike, both_ways: bool) -> np.ndarray:
    """Validates a delay matrix, zeroes its diagonal and fills in its NaN entries."""
    edge = np.array(delay, float)
    if edge.ndim != 2 or edge.shape[0] != edge.shape[1] or not len(edge):
        raise ValueError(f"delay has shape {edge.shape}; it must be [n, n]")
    np.fill_diagonal(edge, 0.0)
    if (edge < 0).any():
        i, j = np.argwhere(edge < 0)[0]
        raise ValueError(f"delay[{i}, {j}] is {edge[i, j]} s; it cannot be negative")
    missing = np.isnan(edge)
    edge[missing] = edge.T[missing]
    if both_ways:
        edge = np.maximum(edge, edge.T)
    off_diagonal = ~np.eye(len(edge), dtype=bool)
    measured = edge[off_diagonal & np.isfinite(edge)]
    if len(edge) > 1 and not measured.size:
        raise ValueError(f"delay has no finite entry between {len(edge)} nodes")
    return np.where(np.isnan(edge), measured.max(initial=0.0), edge)


def quantize_delays(delay: np.ndarray, ratio: float = 3.0) -> np.ndarray:
    """Rounds measured delays, towards their median, to it times a power of `ratio`.

    Links that differ only by noise then cost the same, which keeps plans stable and
    their search short. A link that was not measured (NaN) counts as the median.
    """
    usable = np.isfinite(delay) & (delay > 0) & ~np.eye(len(delay), dtype=bool)
    median = float(np.median(delay[usable])) if usable.any() else 1.0
    level = np.trunc(np.log(np.where(usable, delay, median) / median) / np.log(ratio))
    return np.where(np.isinf(delay), np.inf, median * ratio**level)


def check_reachable(edge: np.ndarray, both_ways: bool) -> None:
    """Raises ValueError if a node has too few reachable links to be in a ring."""
    n = len(edge)
    reach = np.isfinite(edge) & ~np.eye(n, dtype=bool)
    required = 2 if both_ways and n > 2 else min(1, n - 1)
    for i in range(n):
        for links, direction in ((reach[i], "reaches"), (reach[:, i], "is reached by")):
            if links.sum() < required:
                others = np.flatnonzero(links).tolist()
                raise ValueError(
                    f"node {i} {direction} only {others or 'none'} of {n} nodes; "
                    f"a ring needs {required}: exclude this node"
                )


def format_unreachable(edge: np.ndarray, subject: str) -> str:
    """Formats the error for when every plan needs an unreachable link."""
    unreachable = [f"{i}->{j}" for i, j in np.argwhere(np.isinf(edge))]
    more = ", ..." if len(unreachable) > 6 else ""
    links = ", ".join(unreachable[:6]) + more
    return f"{subject} was found without the unreachable {links}"


def select_best(plans: Iterable[np.ndarray], cost: CostFn, noise: float) -> np.ndarray:
    """Returns the plan with the least sum among those with a near-best bottleneck."""
    costs = [(cost(plan), plan) for plan in plans]
    limit = (1 + noise) * min(c.worst for c, _ in costs)
    candidates = [(c.total, c.worst, i) for i, (c, _) in enumerate(costs)]
    return costs[min(t for t in candidates if t[1] <= limit)[2]][1]


def is_better(candidate: Cost, current: Cost, noise: float) -> bool:
    """Returns whether a plan improves the bottleneck, or else the sum, beyond noise."""
    keep = 1 - noise
    return candidate.worst < keep * current.worst or (
        candidate.worst <= current.worst and candidate.total < keep * current.total
    )


def evaluate_ring(order: np.ndarray, worst: np.ndarray, total: np.ndarray) -> Cost:
    """Returns the cost of the ring that visits the nodes in this order."""
    after = np.roll(order, -1)
    return Cost(float(worst[order, after].max()), math.fsum(total[order, after]))


def evaluate_grid(grid: np.ndarray, links: PerAxis, successors: PerAxis) -> Cost:
    """Returns a grid's cost, given each axis's link costs and next cells."""
    used = [e[grid, grid[after]] for e, after in zip(links, successors, strict=True)]
    if not used:
        return Cost(0.0, 0.0)
    flat = np.concatenate(used)
    return Cost(float(flat.max()), math.fsum(flat))


def best_ring(
    worst: np.ndarray, total: np.ndarray, noise: float, seed: int
) -> np.ndarray:
    """Returns the best ring order, starting at node 0.

    Up to `EXACT_RING` nodes it is exact, by Held-Karp (1962) dynamic programming: first
    for the bottleneck, then for the sum over the links that are no slower than it.
    """
    n = len(worst)
    identity = np.arange(n)
    if n <= 3 and (worst == worst.T).all():
        return identity
    if n <= EXACT_RING:
        limit, order = _held_karp(worst, np.maximum)
        if math.isfinite(limit):
            allowed = np.where(worst <= limit * (1 + noise), total, np.inf)
            _, order = _held_karp(allowed, np.add)
        return order
    rng = np.random.default_rng(seed)
    symmetric = (worst == worst.T).all()
    nearest = np.partition(worst + np.diag(np.full(n, np.inf)), 1, axis=1)
    bound = max(bottleneck_lower_bound(worst), nearest[:, 1 if symmetric else 0].max())
    # With asymmetric delays, reversing a segment changes its cost and 2-opt gets stuck
    # sooner, so it needs more restarts.
    kicks = max(10, min(60 if symmetric else 200, 2000 // n))
    search = partial(_search_ring, rng=rng, kicks=kicks)
    cost = partial(evaluate_ring, worst=worst, total=total)
    firsts = [0, *(int(rng.integers(n)) for _ in range(min(2, 400 // n)))]
    runs = [
        minimize_bottleneck(start, (total,), (worst,), bound, noise, cost, search)
        for start in [identity, *(_nearest_neighbour(total, i) for i in firsts)]
    ]
    order = select_best(runs, cost, noise)
    return np.roll(order, -int(np.argmin(order)))


def _held_karp(edge: np.ndarray, combine: Callable) -> tuple[float, np.ndarray]:
    """Finds the optimal ring exactly; `combine` extends a path's cost by a link."""
    n = len(edge) - 1  # node 0 starts and ends the ring; the others are mask bits
    between = edge[1:, 1:]
    cost = np.full((1 << n, n), np.inf)
    cost[1 << np.arange(n), np.arange(n)] = edge[0, 1:]
    absent = [[k for k in range(n) if not mask >> k & 1] for mask in range(1 << n)]
    for mask in range(1, (1 << n) - 1):
        extended = combine(cost[mask][:, None], between).min(0)
        for k in absent[mask]:
            cost[mask | 1 << k, k] = extended[k]
    mask = (1 << n) - 1
    ends = combine(cost[mask], edge[1:, 0])
    last = int(ends.argmin())
    best = float(ends[last])
    order = [last]
    if not math.isfinite(best):
        return best, np.arange(n + 1)
    while mask := mask & ~(1 << last):
        last = int(combine(cost[mask], between[:, last]).argmin())
        order.append(last)
    return best, np.array([0, *(k + 1 for k in reversed(order))])


def bottleneck_lower_bound(edge: np.ndarray) -> float:
    """Returns the minimum spanning tree's slowest link (Prim), a bound for any ring."""
    near = np.minimum(edge, edge.T)
    distance = near[0].copy()
    in_tree = np.zeros(len(edge), bool)
    slowest = 0.0
    in_tree[0] = True
    for _ in range(len(edge) - 1):
        k = int(np.where(in_tree, np.inf, distance).argmin())
        slowest = max(slowest, float(distance[k]))
        in_tree[k] = True
        distance = np.minimum(distance, near[k])
    return slowest


def _nearest_neighbour(edge: np.ndarray, first: int) -> np.ndarray:
    order = [first]
    unvisited = np.ones(len(edge), bool)
    for _ in range(len(edge) - 1):
        unvisited[order[-1]] = False
        choice = np.where(unvisited, edge[order[-1]], np.inf)
        free = np.flatnonzero(unvisited)
        order.append(int(free[choice[free].argmin()]))
    return np.array(order)


def minimize_bottleneck(
    order: np.ndarray,
    totals: tuple[np.ndarray, ...],
    worsts: tuple[np.ndarray, ...],
    lower_bound: float,
    noise: float,
    cost: CostFn,
    search: Callable[[np.ndarray, tuple[np.ndarray, ...]], np.ndarray],
) -> np.ndarray:
    """Minimizes the slowest link by bisection on a threshold, and then the sum.

    `search` only minimizes a sum, so links above the threshold are penalized to cost
    more than any plan without them, and unreachable links more still.

    Args:
        order: the plan to start from, as an array of nodes.
        totals: link costs for the sum: one [n, n] matrix for a ring or a pairing, and
            one per axis for a mesh.
        worsts: link costs for the bottleneck, one matrix for each of `totals`.
        lower_bound: a cost below which no plan's slowest link can be.
        noise: the fraction by which the slowest link may worsen for a lower sum.
        cost: evaluates a plan.
        search: `search(order, matrices)` returns a plan with a low sum of link costs.

    Returns:
        The best plan found.
    """
    levels = np.unique(np.concatenate([w[np.isfinite(w)] for w in worsts]))

    def attempt(limit: float) -> np.ndarray:
        limit = min(limit, float(levels[-1]))
        cells = order.size * len(totals)
        scale = max(
            float(np.where(w <= limit, t, 0.0).max())
            for t, w in zip(totals, worsts, strict=True)
        )
        penalized = tuple(
            np.where(
                w <= limit,
                np.where(np.isfinite(t), t, 0.0) / (scale or 1.0),
                np.where(np.isfinite(w), 2.0 * cells, 4.0 * cells * cells),
            )
            for t, w in zip(totals, worsts, strict=True)
        )
        return search(order, penalized)

    bottom = int(np.searchsorted(levels, lower_bound))
    middle = bottom  # the lower bound is often attained
    while levels[bottom:].size and cost(order).worst > levels[bottom]:
        candidate = attempt(float(levels[middle]))
        order = min(order, candidate, key=cost)
        if cost(candidate).worst > levels[middle]:
            bottom = middle + 1
        top = int(np.searchsorted(levels, cost(order).worst))
        middle = min((bottom + top) // 2, len(levels) - 1)
        if bottom >= top:
            break
    return select_best([order, attempt(cost(order).worst * (1 + noise))], cost, noise)


def _iterate_search(
    plan: np.ndarray,
    improve: Callable[[np.ndarray], np.ndarray],
    kick: Callable[[np.ndarray], np.ndarray],
    cost: CostFn,
    kicks: int,
) -> np.ndarray:
    """Minimizes the sum by iterated local search: improves each kick of the best."""
    best = improve(plan)
    for _ in range(kicks):
        candidate = improve(kick(best))
        if cost(candidate).total < cost(best).total - _MIN_IMPROVEMENT:
            best = candidate
    return best


def _search_ring(
    order: np.ndarray, edges: PerAxis, *, rng: np.random.Generator, kicks: int
) -> np.ndarray:
    """Minimizes a ring's sum by 2-opt, Or-opt and double-bridge kicks."""
    (edge,) = edges

    def kick(best: np.ndarray) -> np.ndarray:
        a, b, c = np.sort(rng.choice(np.arange(1, len(best)), 3, replace=False))
        return np.concatenate([best[:a], best[b:c], best[a:b], best[c:]])

    cost = partial(evaluate_ring, worst=edge, total=edge)
    return _iterate_search(order, partial(_improve_ring, edge=edge), kick, cost, kicks)


def search_swaps(
    grid: np.ndarray,
    links: PerAxis,
    *,
    successors: PerAxis,
    rng: np.random.Generator,
    kicks: int,
) -> np.ndarray:
    """Minimizes a grid's sum by swaps of nodes and random kicks."""

    def kick(best: np.ndarray) -> np.ndarray:
        kicked = best.copy()
        chosen = rng.choice(best.size, _KICKED_NODES, replace=False)
        kicked[chosen] = kicked[np.roll(chosen, 1)]
        return kicked

    improve = partial(_swap_nodes, links=links, successors=successors)
    cost = partial(evaluate_grid, links=links, successors=successors)
    return _iterate_search(grid, improve, kick, cost, kicks)


def _swap_nodes(grid: np.ndarray, links: PerAxis, successors: PerAxis) -> np.ndarray:
    grid = grid.copy()
    cells = np.arange(grid.size)
    predecessors = [np.argsort(after) for after in successors]
    min_gain = max(map(rounding_tolerance, links))
    while True:
        # alone[a, d]: cost of putting node d into cell a while all others stay.
        alone = np.zeros((grid.size, grid.size))
        for edge, after, before in zip(links, successors, predecessors, strict=True):
            alone += edge[grid[before]] + edge[:, grid[after]].T
        placed = alone[:, grid]
        # gain[a, b] is the change in cost if cells a and b swap, so negative is better.
        gain = placed + placed.T - np.diag(placed)[:, None] - np.diag(placed)
        for edge, after in zip(links, successors, strict=True):
            # For neighbours, `placed` counts their link twice before and never after.
            both = edge[grid, grid[after]] + edge[grid[after], grid]
            gain[cells, after] += both
            gain[after, cells] += both
        a, b = np.unravel_index(int(gain.argmin()), gain.shape)
        if gain[a, b] > -min_gain:
            return grid
        grid[[a, b]] = grid[[b, a]]


def rounding_tolerance(edge: np.ndarray) -> float:
    """Returns the largest gain that could be due to rounding error."""
    return 1e-9 + 1e-14 * len(edge) * float(edge.max())


def _improve_ring(order: np.ndarray, edge: np.ndarray) -> np.ndarray:
    min_gain = rounding_tolerance(edge)
    while True:
        between = edge[np.ix_(order, order)]
        moved = _two_opt(order, between, min_gain)
        if moved is None:
            moved = _or_opt(order, between, min_gain)
        if moved is None:
            return order
        order = moved


def _two_opt(
    order: np.ndarray, between: np.ndarray, min_gain: float
) -> np.ndarray | None:
    n = len(order)
    forward = np.diag(between, 1)
    backward = np.diag(between, -1)
    reversal_cost = np.concatenate([[0.0], np.cumsum(backward - forward)])
    after = np.append(forward, between[-1, 0])  # cost of each position's outgoing link
    shifted = np.roll(between, (-1, -1), (0, 1))
    gain = between + shifted - after[:, None] - after
    gain[:-1] += reversal_cost - reversal_cost[1:, None]
    gain[np.tri(n, dtype=bool)] = 0.0
    i, j = np.unravel_index(int(gain.argmin()), gain.shape)
    if gain[i, j] > -min_gain:
        return None
    moved = order.copy()
    moved[i + 1 : j + 1] = moved[i + 1 : j + 1][::-1]
    return moved


def _or_opt(
    order: np.ndarray, between: np.ndarray, min_gain: float
) -> np.ndarray | None:
    """Applies the best move of up to three nodes, reversed or not; None if no gain."""
    n = len(order)
    position = np.arange(n)
    after = between[position, (position + 1) % n]
    before = between[(position + 1) % n, position]
    best = (-min_gain, 0, 0, 0, False)
    for length in range(1, min(3, n - 3) + 1):
        last = (position + length - 1) % n
        left = (position - 1) % n
        right = (last + 1) % n
        freed = between[left, right] - after[left] - after[last]
        reversal_cost = sum(
            (before - after)[(position + k) % n] for k in range(length - 1)
        ) + np.zeros(n)
        offset = (position - position[:, None]) % n  # of the gap from the segment
        allowed = (offset >= length) & (offset <= n - 2)
        successors = (position + 1) % n
        for reverse in (False, True):
            first, final = (last, position) if reverse else (position, last)
            gain = between[:, first].T + between[final][:, successors] - after
            gain = gain + (freed + reverse * reversal_cost)[:, None]
            gain = np.where(allowed, gain, 0.0)
            i, gap = np.unravel_index(int(gain.argmin()), gain.shape)
            if gain[i, gap] < best[0]:
                best = (gain[i, gap], length, int(i), int(gap), reverse)
    _, length, i, gap, reverse = best
    if not length:
        return None
    rolled = np.roll(order, -i)
    segment = rolled[:length]
    rest = rolled[length:]
    k = (gap - i) % n - length + 1
    return np.concatenate([rest[:k], segment[::-1] if reverse else segment, rest[k:]])
