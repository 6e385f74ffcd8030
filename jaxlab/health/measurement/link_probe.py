"""Measures all-pairs latency between ranks, to find slow links.

A probe sends a payload from i to j, which acknowledges it with a few bytes. Only i
reads a clock, so clocks need not agree. As the payload goes one way, `delay[i, j]`
mostly reflects the link from i to j. `classify_matrix` interprets the result.

`ppermute_probe` runs between steps and uses JAX's collectives, and thus the training
network. `tcp_probe` connects the agents directly, outside the program.
"""

import collections
import functools
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

Round = tuple[tuple[int, int], ...]  # (source, destination), each rank at most once


def all_pairs_schedule(n: int) -> list[Round]:
    """Returns rounds of disjoint pairs in which every rank probes every other.

    Uses the circle method for round-robin tournaments: 2 (n - 1) rounds for even n, and
    2 n for odd n, where one rank sits out each round. Raises ValueError if n < 1.
    """
    if n < 1:
        raise ValueError(f"n is {n}; it must be at least 1")
    size = n + n % 2
    ring = list(range(size))
    rounds = []
    for _ in range(size - 1):
        pairs = [(ring[k], ring[size - 1 - k]) for k in range(size // 2)]
        forward = tuple((i, j) for i, j in pairs if max(i, j) < n)
        rounds += [forward, tuple((j, i) for i, j in forward)]
        ring = [ring[0], ring[-1], *ring[1:-1]]
    return [r for r in rounds if r]


def sampled_schedule(n: int, group: int) -> list[Round]:
    """Returns a shorter schedule: all pairs within groups, representatives across.

    The n ranks form consecutive groups of `group`, such as racks; the last may be
    smaller. The first rank of each is paired with the other groups. There are about
    2 (group + n / group) rounds, fewest near group = sqrt(n): 252 for 4096 ranks in
    groups of 64, where all pairs would take 8190. Raises ValueError if n or group is
    below 1.
    """
    if group < 1:
        raise ValueError(f"group is {group}; it must be at least 1")
    groups = [range(a, min(a + group, n)) for a in range(0, n, group)]
    rounds: dict[int, list[tuple[int, int]]] = {}
    for members in groups:
        for k, pairs in enumerate(all_pairs_schedule(len(members))):
            rounds.setdefault(k, []).extend((members[i], members[j]) for i, j in pairs)
    representatives = [members[0] for members in groups]
    between = [
        tuple((representatives[i], representatives[j]) for i, j in pairs)
        for pairs in all_pairs_schedule(max(len(groups), 1))
    ]
    return [*map(tuple, rounds.values()), *between]


@functools.lru_cache(maxsize=1024)
def _make_round_trip(mesh: Mesh, names: tuple[str, ...], pairs: Round) -> Callable:
    """Returns a jitted round trip for all pairs: the payload out, four bytes back."""

    def body(payload: jax.Array) -> jax.Array:
        received = jax.lax.ppermute(payload, names, pairs)
        # The reply depends on the whole payload, or XLA might send only part of it.
        reply = received.max(axis=1)
        return jax.lax.ppermute(reply, names, [(j, i) for i, j in pairs])

    spec = P(mesh.axis_names)
    return jax.jit(jax.shard_map(body, mesh=mesh, in_specs=spec, out_specs=spec))


@functools.lru_cache(maxsize=16)
def _make_barrier(mesh: Mesh) -> Callable:
    psum = functools.partial(jax.lax.psum, axis_name=mesh.axis_names)
    spec = P(mesh.axis_names)
    return jax.jit(jax.shard_map(psum, mesh=mesh, in_specs=spec, out_specs=P()))


def _time_when_ready(array: jax.Array) -> float:
    array.block_until_ready()
    return time.perf_counter()


def _check_rounds(rounds: Sequence[Round], n: int) -> None:
    for pairs in rounds:
        ranks = [rank for pair in pairs for rank in pair]
        if len(set(ranks)) < len(ranks) or not all(0 <= rank < n for rank in ranks):
            raise ValueError(f"not disjoint pairs of {n} ranks: {pairs}")


def _gather_delays(
    seconds: dict[tuple[Any, int], float], rank_of: dict[Any, int], n: int
) -> np.ndarray:
    """Builds the matrix from each process's seconds by (local device, destination).

    A process contributes only its own rows, so memory grows as n^2 rather than n^3.
    """
    sources = collections.defaultdict(list)  # each process's ranks
    for process, rank in sorted({(d.process_index, i) for d, i in rank_of.items()}):
        sources[process].append(rank)
    own = sources[jax.process_index()]
    rows = np.full((max(map(len, sources.values())), n), np.nan)
    for (device, j), value in seconds.items():
        cell = own.index(rank_of[device]), j
        rows[cell] = np.fmax(rows[cell], value)
    gathered = multihost_utils.process_allgather(rows.astype(np.float32))
    delay = np.full((n, n), np.nan)
    for process, ranks in sources.items():
        delay[ranks] = np.fmax(delay[ranks], gathered[process][: len(ranks)])
    return delay


def choose_payload_bytes(platform: str) -> int:
    """Returns a payload size whose transfer takes longer than launching it."""
    return 2**18 if platform == "cpu" else 2**26


def ppermute_probe(
    mesh: Mesh,
    nbytes: int = 262144,
    reps: int = 5,
    *,
    axis: str | None = None,
    rounds: Sequence[Round] | None = None,
    retries: int = 3,
) -> np.ndarray:
    """Measures all-pairs latency with `ppermute`: a payload out, a tiny reply back.

    All processes must call this together, between steps; it hangs if collectives hang.
    A late receiver inflates a measurement, so the minimum of `reps` is used. Pairs that
    are still slow are measured again, since noise is transient and a slow link is not.

    Args:
        mesh: includes devices of every process. A rank here is a device; for one rank
            per process, pass a mesh with one device of each.
        nbytes: payload size.
        reps: measurements per pair, after one run that compiles.
        axis: if set, ranks are the positions along this mesh axis; all slices are
            measured at once, and each cell has their maximum. By default, ranks are all
            devices in mesh order.
        rounds: the pairs to measure; by default all, from `all_pairs_schedule`.
        retries: maximum number of times to repeat the rounds that have a pair above
            twice the median. Stops early if none of these pairs gets faster.

    Returns:
        float64[n, n] delays in seconds from row to column, identical on all processes;
        NaN where not measured, as on the diagonal.

    Raises:
        ValueError: `nbytes` < 4, `reps` < 1, `retries` < 0, an unknown axis, or a round
            whose pairs are not disjoint.

    Examples:
        >>> import jax
        >>> from jaxlab.health import ppermute_probe
        >>> ppermute_probe(jax.sharding.Mesh(jax.devices()[:2], "rank")).shape
        (2, 2)
    """
    if nbytes < 4 or reps < 1 or retries < 0:
        raise ValueError(
            f"{nbytes} bytes, {reps} reps, {retries} retries: need at least 4, 1 and 0"
        )
    if axis is not None and axis not in mesh.axis_names:
        raise ValueError(f"the mesh has no axis {axis!r}: {mesh.axis_names}")
    if axis is None:
        names = mesh.axis_names
        n = mesh.size
    else:
        names = (axis,)
        n = mesh.shape[axis]
    if rounds is None:
        rounds = all_pairs_schedule(n)
    rounds = [tuple(pairs) for pairs in rounds if pairs]
    _check_rounds(rounds, n)
    rank_of = _assign_ranks(mesh, axis)
    payload = _make_payload(mesh, width=nbytes // 4)
    scalar = _make_payload(mesh, width=1)
    fastest: dict[tuple[Any, int], float] = {}  # by source device and destination

    def measure(rounds: Sequence[Round], threads: ThreadPoolExecutor) -> np.ndarray:
        """Measures the rounds, and returns the lowest delays so far of all pairs."""
        calls = []
        for pairs in rounds:
            call = _make_round_trip(mesh, names, pairs)
            jax.block_until_ready(call(payload))  # compiles, if necessary
            calls.append((dict(pairs), call))
        # The rounds are interleaved, so that a burst of noise does not bias one pair.
        for destination_of, call in calls * reps:
            jax.block_until_ready(_make_barrier(mesh)(scalar))
            for device, seconds in _time_round_trip(call, payload, threads).items():
                destination = destination_of.get(rank_of[device])
                if destination is not None:
                    pair = (device, destination)
                    fastest[pair] = min(fastest.get(pair, np.inf), seconds)
        return _gather_delays(fastest, rank_of, n)

    local = [d for d in rank_of if d.process_index == jax.process_index()]
    # Override any mesh that the caller has set.
    with jax.set_mesh(mesh), ThreadPoolExecutor(max(len(local), 1)) as threads:
        delay = measure(rounds, threads)
        if not rounds:
            return delay  # all NaN, so it has no median
        for _ in range(retries):
            # All processes have the same matrix, and so choose the same rounds.
            is_slow = delay > 2 * np.nanmedian(delay)
            suspect = [pairs for pairs in rounds if any(is_slow[p] for p in pairs)]
            if not suspect:
                break
            before = delay
            delay = measure(suspect, threads)
            got_faster = delay < 0.8 * before
            if not got_faster[is_slow].any():
                break  # the slow pairs stayed slow, so it was not noise
    return delay


def _assign_ranks(mesh: Mesh, axis: str | None) -> dict[Any, int]:
    """Returns each device's position along `axis`, or in mesh order if that is None."""
    rank_of = {}
    for position, (index, device) in enumerate(np.ndenumerate(mesh.devices)):
        if axis is None:
            rank_of[device] = position
        else:
            rank_of[device] = int(index[mesh.axis_names.index(axis)])
    return rank_of


def _make_payload(mesh: Mesh, width: int) -> jax.Array:
    """Returns int32[devices, width], with one row on each device."""
    sharding = NamedSharding(mesh, P(mesh.axis_names))
    ones = np.broadcast_to(np.int32(1), (mesh.size, width))
    return jax.make_array_from_callback(
        ones.shape, sharding, lambda index: np.array(ones[index])
    )


def _time_round_trip(
    call: Callable[..., Any], payload: jax.Array, threads: ThreadPoolExecutor
) -> dict[Any, float]:
    """Runs one round; returns the seconds until each local device has its result."""
    begin = time.perf_counter()
    shards = call(payload).addressable_shards
    # One thread per shard, since one may be ready long before another.
    ends = threads.map(_time_when_ready, [shard.data for shard in shards])
    return {shard.device: end - begin for shard, end in zip(shards, ends, strict=True)}
