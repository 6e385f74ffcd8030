"""Pairing tables, which assign each replica its partner in each round.

A table is int[rows, stages, replicas]. A round uses one row, which gives every
replica's partner in each stage. A replica paired with itself has a bye and skips the
stage. Groups of 2^k replicas take k stages (a butterfly).

Rows are sampled without replacement and reshuffled after each pass. A fixed order
resonates with the momentum and diverges (see tests/optim/test_pairing.py, 16 replicas).

Shape suffixes: r rows, s stages, n replicas.
"""

import functools

import jax
import numpy as np

MAX_ROWS = 32
"""Limit on generated rows: more barely improve mixing, and each adds compile time."""
MAX_NEIGHBORS = 4
"""Limit on the rows of `neighbor_table`; each costs one value per parameter."""
CANDIDATE_TABLES = 64
PROBE_VECTORS = 8
PROBE_PASSES = 3
"""`neighbor_table` rates each candidate by the variance left in random vectors after
these passes over its rows. Checkpoints depend on its choice, so all three are fixed."""


def round_robin(axis_size: int, rows: np.ndarray | None = None) -> np.ndarray:
    """Returns a round-robin tournament (circle method), in which each pair occurs once.

    Args:
        axis_size: number of replicas.
        rows: indices of the rows to build; None: all.

    Returns:
        int32[rows, axis_size]. There are `axis_size - 1` rows, or, if `axis_size` is
        odd, `axis_size` rows with one bye each.
    """
    seats = axis_size + axis_size % 2
    circle = max(seats - 1, 1)  # all but the last seat, which stays in the middle
    row_r1 = (np.arange(circle) if rows is None else np.asarray(rows))[:, None]
    own_n = np.arange(axis_size)
    # Row r pairs i and j if i + j = 2 r modulo `circle`. That is odd, so each pair is
    # in exactly one row, and only seat r is left over.
    table = (2 * row_r1 - own_n) % circle
    table = np.where(table == own_n, seats - 1, table)  # paired with the middle seat
    table = np.where(own_n == seats - 1, row_r1, table)
    table = np.where(table >= axis_size, own_n, table)  # the empty seat: a bye
    return table.astype(np.int32)


def random_groups(
    axis_size: int,
    group_size: int,
    rows: int,
    rng: np.random.Generator | np.random.RandomState,
) -> np.ndarray:
    """Samples uniform partitions into groups; leftover replicas have a bye.

    Returns:
        int32[rows, log2(group_size), axis_size].
    """
    stages = group_size.bit_length() - 1
    own = np.arange(axis_size, dtype=np.int32)
    table = np.tile(own, (rows, stages, 1))
    for partner_sn in table:
        members = rng.permutation(axis_size)[: axis_size // group_size * group_size]
        groups = members.reshape(-1, group_size)
        for stage, partner in enumerate(partner_sn):
            partner[groups] = groups[:, np.arange(group_size) ^ (1 << stage)]
    return table


def pairing_table(
    pairing: str | np.ndarray, axis_size: int, seed: int = 0, group_size: int = 2
) -> np.ndarray:
    """Builds the int32[rows, log2(group_size), axis_size] table, deterministically.

    Args:
        pairing: "round_robin" (up to `MAX_ROWS` sampled rows; the same as "random" for
            groups of more than two), "random", or an explicit table, int[rows,
            replicas] or int[rows, stages, replicas].
        axis_size: number of replicas.
        seed: seed for sampling.
        group_size: a power of 2.

    Raises:
        ValueError: for an unknown pairing, or an invalid group size or table.
    """
    rng = np.random.default_rng(seed)
    if not isinstance(pairing, str):
        table = np.asarray(pairing)
        table = table[:, None] if table.ndim == 2 else table
    elif group_size < 2 or group_size & (group_size - 1):
        raise ValueError(f"group_size is {group_size}; it must be a power of 2")
    elif pairing == "round_robin" and group_size == 2:
        rows = rng.permutation(max(axis_size - 1 + axis_size % 2, 1))[:MAX_ROWS]
        table = round_robin(axis_size, np.sort(rows))[:, None]
    elif pairing in ("round_robin", "random"):
        table = random_groups(axis_size, group_size, MAX_ROWS, rng)
    else:
        raise ValueError(
            f"unknown pairing {pairing!r}: choose round_robin, random, all or a table"
        )
    return check_table(table, axis_size)


@functools.cache
def neighbor_table(axis_size: int) -> np.ndarray:
    """Returns a few rows of partners that mix quickly when taken in turn.

    For 2, 4, 8 and 16 replicas they are a hypercube's edges, which reach the exact
    mean. Otherwise they are the best of 64 random tables. Checkpoints of
    `compressed_gossip` depend on the result, int32[rows, axis_size].
    """
    rows = min(max((axis_size - 1).bit_length(), 1), MAX_NEIGHBORS)
    own_n = np.arange(axis_size, dtype=np.int32)
    if axis_size == 2**rows:
        return np.stack([own_n ^ (1 << row) for row in range(rows)])
    rng = np.random.RandomState(0)  # unlike a Generator's, its stream never changes
    start_n = rng.standard_normal((axis_size, PROBE_VECTORS))

    def remaining_variance(table_rn: np.ndarray) -> float:
        x_n = start_n
        for partner_n in np.tile(table_rn, (PROBE_PASSES, 1)):
            x_n = (x_n + x_n[partner_n]) / 2
        # Rounding keeps the last bits of a sum from deciding between equal tables.
        return round(float(x_n.var(0).mean()), 12)

    tables = (
        random_groups(axis_size, 2, rows, rng)[:, 0] for _ in range(CANDIDATE_TABLES)
    )
    return min(tables, key=remaining_variance)


def check_table(table: np.ndarray, axis_size: int) -> np.ndarray:
    """Validates a table's shape and that each row is an involution; casts to int32."""
    table = np.asarray(table)
    if table.ndim != 3 or not len(table) or table.shape[2] != axis_size:
        raise ValueError(
            f"the pairing table has shape {table.shape} instead of "
            f"[rows, stages, {axis_size}]"
        )
    own = np.arange(axis_size)
    for row, stage in np.ndindex(table.shape[:2]):
        partner = table[row, stage]
        in_range = ((partner >= 0) & (partner < axis_size)).all()
        if not in_range or (partner[partner] != own).any():
            raise ValueError(
                f"row {row} of the pairing table (stage {stage}) is invalid: "
                f"{partner.tolist()} is not its own inverse"
            )
    return table.astype(np.int32)


def key_data(seed: int) -> jax.Array:
    """Returns uint32[2] key data for a seed, independent of the default PRNG."""
    return jax.random.key_data(jax.random.key(seed, impl="threefry2x32"))


def row_index(
    key: jax.Array, outer_round: int | np.integer | jax.Array, rows: int
) -> jax.Array:
    """Returns the table row of a (possibly traced) round. `key` is from `key_data`."""
    epoch = outer_round // rows
    position = outer_round % rows
    epoch_key = jax.random.fold_in(
        jax.random.wrap_key_data(key, impl="threefry2x32"), epoch
    )
    return jax.random.permutation(epoch_key, rows)[position]


def partners(
    pairing: str | np.ndarray,
    axis_size: int,
    seed: int,
    outer_round: int,
    *,
    group_size: int = 2,
) -> np.ndarray:
    """Returns each replica's partner in a round, computed on the host.

    All hosts and the compiled program get the same result without communicating.

    Args:
        pairing: "round_robin", "random", or a table int[rows, replicas] or int[rows,
            stages, replicas] whose rows are their own inverse.
        axis_size: number of replicas.
        seed: as passed to `noloco`.
        outer_round: zero-based round index.
        group_size: as passed to `noloco`.

    Returns:
        int32[axis_size], with i at index i if replica i has no partner. For larger
        groups int32[log2(group_size), axis_size], one row per stage.

    Examples:
        >>> from jaxlab.optim import partners
        >>> partners("round_robin", axis_size=2, seed=0, outer_round=0).tolist()
        [1, 0]
    """
    table = pairing_table(pairing, axis_size, seed, group_size)
    row = table[int(row_index(key_data(seed), outer_round, len(table)))]
    return row[0] if len(row) == 1 else row
