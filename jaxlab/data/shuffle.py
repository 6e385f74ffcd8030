"""Shuffles the documents that share a sequence, so that a file's order does not matter.

Shuffling only the sequences would leave each document beside its neighbors in the file.
In a file that is sorted by label, a sequence would then have a single label.
"""

import numpy as np

from jaxlab.data.packing import Packing


def shuffle_packing(packing: Packing, seed: int) -> Packing:
    """Permutes the chunks of each of `Packing.groups` among their slots.

    Packing depends only on sizes and shared prefixes, which a group has in common, so
    this is the packing of a shuffled file. It has the same number of sequences.
    """
    slots = np.argsort(packing.groups, kind="stable")
    chunks = np.lexsort((_draw_keys(len(slots), seed), packing.groups))
    order = np.empty_like(slots)
    order[slots] = chunks
    return packing._replace(starts=packing.starts[order], sizes=packing.sizes[order])


class ShuffledText:
    """A view of plain text whose documents are concatenated in a random order."""

    def __init__(self, tokens: np.ndarray, starts: np.ndarray, seed: int) -> None:
        """Shuffles the documents that begin at the offsets `starts`, the first at 0."""
        order = np.argsort(_draw_keys(len(starts), seed), kind="stable")
        sizes = np.diff(starts, append=len(tokens))[order]
        self._tokens = tokens
        self._starts = sizes.cumsum() - sizes
        self._shifts = starts[order] - self._starts

    def __len__(self) -> int:
        return len(self._tokens)

    def read(self, starts: np.ndarray, sizes: np.ndarray) -> np.ndarray:
        """Returns the concatenation of `sizes[i]` tokens from each `starts[i]` on."""
        earlier = sizes.cumsum() - sizes
        positions = np.repeat(starts - earlier, sizes) + np.arange(sizes.sum())
        documents = np.searchsorted(self._starts, positions, "right") - 1
        return self._tokens[positions + self._shifts[documents]]


def _draw_keys(count: int, seed: int) -> np.ndarray:
    """Returns random sort keys; NumPy keeps only its raw streams across versions."""
    return np.random.PCG64(seed).random_raw(count)
