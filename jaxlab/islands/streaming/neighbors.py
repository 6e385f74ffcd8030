"""Chooses each island's neighbors from the names of the live islands.

The islands form a ring in the order of their names' hashes, so the graph is connected.
A pseudo-random matching adds a third neighbor, with which an update reaches n islands
in about log(n) exchanges. An island that joins or leaves changes only a few edges.

Slow islands come last in the ring. They only follow their neighbors, and would cut the
others off from each other.
"""

import hashlib
import itertools
from collections.abc import Collection, Mapping
from typing import NamedTuple

MAX_NEIGHBORS = 3
PLAIN_RING_SIZES = (5, 6)
"""The group sizes in which the third neighbor is only a spare. Exchanging with that
neighbor would only make each estimate older. With four islands, the third neighbor does
lower the loss, since every update then arrives in one exchange."""


class Neighbors(NamedTuple):
    """The islands with which one exchanges."""

    regular: tuple[str, ...] = ()
    spare: tuple[str, ...] = ()
    """In a small group, the third neighbor, which bypasses a weak part of the ring."""

    def to_ids(self, ids: Mapping[str, str]) -> Neighbors:
        """Replaces the names by the IDs of the islands' current processes."""
        return Neighbors(*(tuple(ids[name] for name in names) for names in self))


def choose_neighbors(
    name: str, others: Collection[str], slow: Collection[str] = ()
) -> Neighbors:
    """Returns the neighbors of the island `name`; each of them chooses it too."""
    ring = sorted({name, *others}, key=lambda x: (x in slow, hash_names(x)))
    edges = {frozenset(pair) for pair in itertools.pairwise([*ring, ring[0]])}
    adjacent = tuple(sorted(x for x in others if frozenset((name, x)) in edges))
    matched: tuple[str, ...] = ()
    unmatched = set(ring)
    for pair in sorted(itertools.combinations(ring, 2), key=lambda x: hash_names(*x)):
        if unmatched.issuperset(pair) and frozenset(pair) not in edges:
            unmatched -= set(pair)
            if name in pair:
                matched = tuple(set(pair) - {name})
    if len(ring) in PLAIN_RING_SIZES:
        return Neighbors(adjacent, matched)
    return Neighbors(tuple(sorted(adjacent + matched)))


def hash_names(*names: str) -> int:
    """Returns a hash that all hosts agree on, whatever the order of the names."""
    digest = hashlib.blake2b(" ".join(sorted(names)).encode(), digest_size=8)
    return int.from_bytes(digest.digest())
