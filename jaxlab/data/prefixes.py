"""Packs rows that begin alike, so that a sequence holds their common prefix once.

Such a sequence is a prefix tree in depth-first order. Only positions before a row's
first target in the loss are shared, so each target keeps a position of its own.

An example is a conversation, or the two rows of a preference pair, which always share
a sequence.

Shape suffixes: n examples, r rows of an example, t sequence positions.
"""

import itertools
from typing import Any, NamedTuple

import numpy as np

from jaxlab.data import packing
from jaxlab.data.packing import Overlong, Packing
from jaxlab.data.report import IN_LOSS, PAIR_ROW_START
from jaxlab.data.sharded_array import TokenArray

MIN_GROUP_PREFIXES = (64, 16)
"""Rows are grouped if they have so many more tokens in common than their parent group.
Each value is tried, since small groups can also leave more padding."""
MAX_GROUP_DEPTH = 4
"""Groups within groups, such as a template, a system prompt and a quoted document."""


class PrefixTree(NamedTuple):
    """Takes the place of the segment ids in sequences whose rows share prefixes.

    Both arrays are int32, with the shape of the inputs.
    """

    positions: Any
    """A token's position in its row."""
    stops: Any
    """The tokens from this one up to that index attend to it."""


class Examples(NamedTuple):
    """The examples of a token file, in its order."""

    ids: TokenArray
    starts_nr: np.ndarray
    """The offset of each row's first input."""
    sizes_nr: np.ndarray
    prompts_n: np.ndarray
    """The first positions of an example, which its rows share, and other rows may."""

    @property
    def positions_n(self) -> np.ndarray:
        """The positions that an example needs in a sequence of its own."""
        repeats = self.sizes_nr.shape[1] - 1
        return self.sizes_nr.sum(axis=1) - repeats * self.prompts_n

    def read_prompt(self, index: int) -> bytes:
        """Returns the ids of an example's prompt, in a form that sorts."""
        start = self.starts_nr[index, 0]
        return self.ids[start : start + self.prompts_n[index]].tobytes()

    def count_common(self, first: bytes, second: bytes) -> int:
        """Returns the number of ids with which two prompts begin alike."""
        size = min(len(first), len(second))
        difference = int.from_bytes(first[:size]) ^ int.from_bytes(second[:size])
        return (8 * size - difference.bit_length()) // (8 * self.ids.dtype.itemsize)


class Layout(NamedTuple):
    """The positions of one sequence."""

    offsets_t: np.ndarray
    """The offset of the input in the token file."""
    examples_t: np.ndarray
    """The index of the example; -1 for padding."""
    rows_t: np.ndarray
    """The number of the row in the sequence, from 1; 0 for padding."""
    tree: PrefixTree


def has_pairs(flags: TokenArray | None) -> bool:
    """Returns whether the documents are preference pairs; either all are, or none."""
    return flags is not None and bool((flags[:1] & PAIR_ROW_START).any())


def index_pairs(tokens: TokenArray, flags: TokenArray, share: bool) -> Examples:
    """Returns a token file's preference pairs; only with `share` they have prompts."""
    starts_nr = np.flatnonzero(flags[:] & PAIR_ROW_START).reshape(-1, 2)
    sizes_nr = np.diff(starts_nr.ravel(), append=len(flags)).reshape(-1, 2) - 1
    pairs = Examples(tokens[:], starts_nr, sizes_nr, np.zeros(len(starts_nr), np.int64))
    if not share:
        return pairs
    prompts_nr = _measure_prompts(flags, starts_nr, sizes_nr)
    chosen = pairs._replace(prompts_n=prompts_nr[:, 0])
    rejected = pairs._replace(starts_nr=starts_nr[:, 1:], prompts_n=prompts_nr[:, 1])
    common = [
        pairs.count_common(chosen.read_prompt(i), rejected.read_prompt(i))
        for i in range(len(starts_nr))
    ]
    return pairs._replace(prompts_n=np.array(common, np.int64))


def pack_examples(
    tokens: TokenArray,
    flags: TokenArray,
    length: int,
    overlong: Overlong,
    share: bool,
    pack_len: int | None = None,
) -> tuple[Examples, Packing]:
    """Packs the conversations or pairs of a token file, which may `share` prefixes.

    A pair that does not fit into a sequence is dropped, whatever `overlong` is.
    """
    if has_pairs(flags):
        examples = index_pairs(tokens, flags, share)
        fits_n = examples.positions_n <= length
        kept = np.flatnonzero(fits_n)
        targets_n = np.add.reduceat(flags[:] & IN_LOSS, examples.starts_nr[:, 0])
        lost = targets_n[~fits_n]
        counts = {"dropped": len(lost), "lost_targets": int(lost.sum())}
    elif not share:
        packed = packing.pack(flags, length, overlong, pack_len)
        order_n1 = np.argsort(packed.starts)[:, None]
        chunks = packed.starts[order_n1], packed.sizes[order_n1]
        return Examples(tokens, *chunks, np.zeros_like(packed.starts)), packed
    else:
        starts, sizes, counts = packing.select_chunks(flags, length, overlong)
        prompts = _measure_prompts(flags, starts, sizes)
        examples = Examples(tokens[:], starts[:, None], sizes[:, None], prompts)
        kept = np.arange(len(starts))
    kept = np.array(sorted(kept.tolist(), key=examples.read_prompt), np.int64)
    neighbors = itertools.pairwise(map(examples.read_prompt, kept.tolist()))
    common = np.array([examples.count_common(*pair) for pair in neighbors], np.int64)
    sizes = examples.positions_n[kept]
    room = min(pack_len or length, length)
    plans = (_bundle(sizes, common, room, x) for x in (length, *MIN_GROUP_PREFIXES))
    # Of equally good plans this takes the first, whose sequences are the most mixed.
    plan = min(plans, key=lambda plan: len(plan.sizes))
    chunks = examples.starts_nr[kept, 0], examples.sizes_nr[kept].sum(axis=1)
    groups = plan.groups * (length + 1) + sizes
    lengths = packing.choose_lengths(sizes, length, pack_len)
    packed = packing.arrange(*chunks, plan.bundles, length, groups, lengths)
    shared = int(packed.sizes.sum() - plan.sizes.sum())
    return examples, packed._replace(shared=shared, **counts)


def _measure_prompts(
    flags: TokenArray, starts: np.ndarray, sizes: np.ndarray
) -> np.ndarray:
    """Returns each row's positions before its first target in the loss."""
    _, loss_starts, loss_stops = packing.find_spans(flags)
    run = np.searchsorted(loss_stops, starts + 1, "right")
    first_target = np.append(loss_starts, len(flags))[run]
    return np.minimum(first_target - starts - 1, sizes - 1).clip(0)


class _Plan(NamedTuple):
    """An assignment of examples to bundles, each of which fits into a sequence."""

    bundles: np.ndarray
    sizes: np.ndarray
    """The positions of each bundle."""
    groups: np.ndarray
    """Each example's innermost group, as the index of a member."""


def _bundle(
    sizes: np.ndarray,
    common: np.ndarray,
    length: int,
    min_prefix: int,
    depth: int = MAX_GROUP_DEPTH,
) -> _Plan:
    """Packs a group of examples: first each of its subgroups, and then their bundles.

    Args:
        sizes: the positions of each example; they are sorted by prompt.
        common: the positions that each example can share with the next.
        length: the positions to which a sequence is filled.
        min_prefix: the further positions that a subgroup must have in common.
        depth: the levels of subgroups to form.
    """
    prefix = int(common.min()) if len(common) else 0
    bundles = np.arange(len(sizes))
    groups = np.full(len(sizes), -1)
    bundle_sizes = sizes.copy()
    is_joined = (common >= prefix + min_prefix) & (depth > 0)
    edges = np.flatnonzero(np.diff(is_joined, prepend=False, append=False))
    for first, last in edges.reshape(-1, 2).tolist():
        members = slice(first, last + 1)
        inner = _bundle(
            sizes[members], common[first:last], length, min_prefix, depth - 1
        )
        bundles[members] = first + inner.bundles
        groups[members] = first + inner.groups
        bundle_sizes[first : first + len(inner.sizes)] = inner.sizes
    direct = np.flatnonzero(groups < 0)
    groups[direct] = direct[:1]
    used, bundles = np.unique(bundles, return_inverse=True)
    rests = bundle_sizes[used] - prefix
    outer = packing.fit_best(rests, max(length - prefix, 1))
    totals = prefix + np.bincount(outer, rests).astype(np.int64)
    return _Plan(outer[bundles], totals, groups)


def lay_out(examples: Examples, packed: Packing, sequence: int, length: int) -> Layout:
    """Returns a sequence's positions; one past the last sequence has only padding."""
    offsets_t = np.zeros(length, np.int64)
    examples_t = np.full(length, -1, np.int32)
    rows_t = np.zeros(length, np.int32)
    positions_t = np.zeros(length, np.int32)
    stops_t = np.arange(1, length + 1, dtype=np.int32)  # padding attends to itself
    bounds = packed.bounds.take([sequence, sequence + 1], mode="clip")
    members = np.searchsorted(examples.starts_nr[:, 0], packed.starts[slice(*bounds)])
    rows = itertools.product(
        sorted(members.tolist(), key=examples.read_prompt),
        range(examples.starts_nr.shape[1]),
    )
    path = np.zeros(0, np.int64)  # the indices of the last row's tokens
    previous = b""
    used = 0
    for number, (index, row) in enumerate(rows, 1):
        prompt = examples.read_prompt(index)
        shared = examples.count_common(previous, prompt)
        positions = np.arange(shared, examples.sizes_nr[index, row])
        own = used + np.arange(len(positions))
        offsets_t[own] = examples.starts_nr[index, row] + positions
        examples_t[own] = index
        rows_t[own] = number
        positions_t[own] = positions
        used += len(own)
        path = np.append(path[:shared], own)
        stops_t[path] = used
        previous = prompt
    return Layout(offsets_t, examples_t, rows_t, PrefixTree(positions_t, stops_t))
