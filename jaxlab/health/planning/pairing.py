"""Pairs replicas over fast links, for the NoLoCo optimizer (`jaxlab.optim`)."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from jaxlab.health.planning.ring_search import (
    evaluate_grid,
    format_unreachable,
    link_delays,
    minimize_bottleneck,
    quantize_delays,
    search_swaps,
)

EXACT_PAIRS = 12
"""Largest number of nodes that is matched exactly; above it, by local search."""
MAX_ROWS = 32
"""Rows that `choose_pairing` requests at most; each adds compile time."""
_MIN_KICKS = 10
_KICK_BUDGET = 2000
"""Random kicks times nodes. Larger searches get fewer kicks, since each costs more."""


def measure_pairing(
    mesh: Any, axis_name: str = "replica", *, seed: int = 0
) -> str | np.ndarray:
    """Probes the links between replicas, and returns a `pairing` for `noloco`.

    All processes must call it together, and get the same result. Save that with the
    run: another measurement may give another schedule.

    Args:
        mesh: the `jax.sharding.Mesh` that the replicas train on.
        axis_name: its axis of replicas.
        seed: seeds the choice among equally fast pairs.

    Returns:
        A table from `plan_pairs`, which avoids slow links and connects all replicas; or
        "round_robin" if all links are within a factor of three of the median.

    Examples:
        >>> import jax, optax
        >>> from jaxlab import health, optim
        >>> mesh = jax.sharding.Mesh(jax.devices()[:2], "replica")
        >>> pairing = health.measure_pairing(mesh)
        >>> tx = optim.noloco(optax.adam(1e-3), axis_size=2, pairing=pairing)
    """
    from jaxlab.health.measurement import link_probe

    nbytes = link_probe.choose_payload_bytes(mesh.devices.flat[0].platform)
    return choose_pairing(link_probe.ppermute_probe(mesh, nbytes, axis=axis_name), seed)


def choose_pairing(delay: np.ndarray, seed: int = 0) -> str | np.ndarray:
    """Returns the result of `measure_pairing` for measured delays, float[n, n]."""
    n = len(delay)
    cost = link_delays(quantize_delays(delay), both_ways=True)
    if len(np.unique(cost[~np.eye(n, dtype=bool)])) <= 1:
        return "round_robin"  # mixes best
    return plan_pairs(cost, min(n // 2, MAX_ROWS), seed=seed, shuffle=True)


def plan_pairs(
    delay: ArrayLike, rows: int | None = None, *, seed: int = 0, shuffle: bool = False
) -> np.ndarray:
    """Returns a table of pairings over fast links, for `noloco(pairing=...)`.

    Each row is a perfect matching that repeats no earlier pair, and minimizes first the
    slowest pair and then the sum. Slow pairs thus come last or never. Replicas converge
    only if the pairs form a connected graph, so rows are added until they do (half of
    all possible rows always suffice).

    Args:
        delay: float[n, n], as in `plan_order`. A pair costs the slower of its two
            directions, since an exchange waits for both.
        rows: minimum number of rows; by default n // 2.
        seed: seeds the local search, which is used above `EXACT_PAIRS` nodes.
        shuffle: choose among equally fast pairs at random. By default they are chosen
            by index, which keeps to blocks of neighbours and mixes slowly.

    Returns:
        int32[rows, n]: each replica's partner. For odd n, a different replica in each
        row is unpaired, and is listed as its own partner.

    Raises:
        ValueError: `delay` is invalid, `rows` exceeds the number of disjoint matchings,
            or a row would need an unreachable pair.

    Examples:
        >>> from jaxlab.health import plan_pairs
        >>> delay = [[0, 9, 1, 5], [9, 0, 5, 1], [1, 5, 0, 9], [5, 1, 9, 0]]
        >>> plan_pairs(delay).tolist()
        [[2, 3, 0, 1], [3, 2, 1, 0]]
    """
    edge = link_delays(delay, both_ways=True)
    n = len(edge)
    # As in a round-robin tournament, even n has n - 1 rounds, and odd n has n.
    max_rows = max(n - 1 + n % 2, 1)
    min_rows = max(n // 2, 1) if rows is None else rows
    if not 1 <= min_rows <= max_rows:
        raise ValueError(f"rows is {min_rows}; {n} nodes have 1 to {max_rows} rows")
    if n == 1:
        return np.zeros((1, 1), np.int32)
    # For odd n, add a dummy node; its partner is left unpaired.
    unused = np.pad(edge, (0, n % 2))
    rng = np.random.default_rng(seed)
    replicas = np.arange(n)
    table = []
    component = replicas.copy()  # each replica's connected component, by lowest index
    while len(table) < min_rows or component.any():
        order = rng.permutation(len(unused)) if shuffle else np.arange(len(unused))
        pairs = order[_best_pairs(unused[np.ix_(order, order)], rng)]
        if not np.isfinite(unused[pairs[:, 0], pairs[:, 1]]).all():
            subject = f"no row {len(table)} of unused pairs"
            if np.isfinite(edge).all():
                raise ValueError(f"{subject} is left")
            raise ValueError(format_unreachable(edge, subject))
        partner = np.empty(len(unused), int)
        partner[pairs] = pairs[:, ::-1]
        unused[partner, np.arange(len(unused))] = np.inf
        row = np.where(partner[:n] < n, partner[:n], replicas)
        table.append(row)
        for pair in enumerate(row):
            low, high = sorted(component[np.array(pair)])
            component[component == high] = low
    return np.array(table, np.int32)


def _best_pairs(edge: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Returns the best perfect matching, int[n / 2, 2], for even n."""
    n = len(edge)
    if n <= EXACT_PAIRS:
        # This takes two passes: a subset with a slower worst pair but a smaller sum may
        # win once an even slower pair is added.
        limit, pairs = _exact_matching(edge, max)
        if math.isfinite(limit):
            allowed = np.where(edge <= limit, edge, np.inf)
            _, pairs = _exact_matching(allowed, float.__add__)
        return pairs

    off_diagonal = edge + np.diag(np.full(n, np.inf))
    kicks = max(_MIN_KICKS, _KICK_BUDGET // n)
    partners = (np.arange(n) ^ 1,)  # a pair is a ring of two
    cost = partial(evaluate_grid, links=(edge,), successors=partners)
    search = partial(search_swaps, successors=partners, rng=rng, kicks=kicks)
    start = np.array(_greedy_matching(off_diagonal)).ravel()
    # Every node needs a partner, so no matching beats the slowest of their best links.
    bound = float(off_diagonal.min(1).max())
    order = minimize_bottleneck(start, (edge,), (edge,), bound, 0.0, cost, search)
    return order.reshape(-1, 2)


def _exact_matching(
    edge: np.ndarray, combine: Callable[[float, float], float]
) -> tuple[float, np.ndarray]:
    """Finds the optimal matching by dynamic programming over subsets of nodes."""
    best: dict[int, tuple[float, tuple[tuple[int, int], ...]]] = {0: (0.0, ())}
    for mask in range(3, 1 << len(edge)):
        if mask.bit_count() % 2:
            continue
        first = (mask & -mask).bit_length() - 1
        rest = mask & (mask - 1)
        options = []
        for other in range(first + 1, len(edge)):
            if rest >> other & 1:
                value, pairs = best[rest & ~(1 << other)]
                value = combine(value, float(edge[first, other]))
                options.append((value, (*pairs, (first, other))))
        best[mask] = min(options, key=lambda option: option[0])
    value, pairs = best[(1 << len(edge)) - 1]
    return value, np.array(pairs)


def _greedy_matching(edge: np.ndarray) -> list[tuple[int, int]]:
    free = np.ones(len(edge), bool)
    pairs = []
    for index in np.argsort(edge, axis=None, kind="stable"):
        i, j = divmod(int(index), len(edge))
        if i != j and free[i] and free[j]:
            free[[i, j]] = False
            pairs.append((i, j))
    return pairs
