"""A read-only array whose elements are stored in many files, local or in a bucket."""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np

from jaxlab import storage
from jaxlab.errors import UserError

_CONCURRENT_FILES = 32  # hides the latency of a bucket
_ITERATED_ELEMENTS = 2**20


class Shard(NamedTuple):
    """Consecutive elements in one file."""

    path: storage.AnyPath
    offset: int  # in bytes
    size: int  # in elements
    dtype: str


class ShardedArray:
    """The concatenation of shards, read by ranges when it is indexed.

    An integer, a slice or an integer array as the index returns NumPy values. Reads are
    thread-safe, and keep no file open.
    """

    def __init__(self, shards: Sequence[Shard], vocab: int | None = None):
        """Concatenates `shards`; reading an id of `vocab` or more is then an error."""
        self.shards = tuple(shard for shard in shards if shard.size)
        self.vocab = vocab
        self.dtype = np.result_type(np.uint8, *{shard.dtype for shard in shards})
        self._bounds = np.cumsum([0, *(shard.size for shard in self.shards)])
        self.shape = (int(self._bounds[-1]),)

    def __len__(self) -> int:
        return self.shape[0]

    def __iter__(self) -> Iterator[np.integer]:
        for start in range(0, len(self), _ITERATED_ELEMENTS):
            yield from self[start : start + _ITERATED_ELEMENTS]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[:], dtype)

    def __getitem__(self, index: int | slice | np.ndarray) -> Any:
        if isinstance(index, slice):
            start, stop, step = index.indices(len(self))
            if step == 1:
                return self.read(np.array([start]), np.array([max(stop - start, 0)]))
            index = np.arange(start, stop, step)
        index = np.asarray(index)
        if index.dtype.kind not in "iu":
            raise IndexError(f"indices must be integers, not {index.dtype}")
        offsets, inverse = np.unique(
            np.where(index < 0, index + len(self), index), return_inverse=True
        )
        if len(offsets) and not 0 <= offsets[0] <= offsets[-1] < len(self):
            raise IndexError(f"index out of range for {len(self)} elements")
        runs = np.flatnonzero(np.diff(offsets, prepend=-2) != 1)
        values = self.read(offsets[runs], np.diff(runs, append=len(offsets)))
        return values[inverse.reshape(index.shape)]

    def select(self, ranges: Iterable[tuple[int, int]]) -> ShardedArray:
        """Returns the (start, stop) ranges end to end, without reading them."""
        parts = []
        for bounds in ranges:
            for shard, first in zip(self.shards, self._bounds.tolist(), strict=False):
                start, stop = (min(max(x - first, 0), shard.size) for x in bounds)
                offset = shard.offset + start * np.dtype(shard.dtype).itemsize
                parts.append(shard._replace(offset=offset, size=stop - start))
        return ShardedArray(parts, self.vocab)

    def read(self, starts: np.ndarray, sizes: np.ndarray) -> np.ndarray:
        """Returns the given ranges end to end, with one batch of requests per file."""
        values = np.empty(int(sizes.sum()), self.dtype)
        ranges: dict[int, list[tuple[int, np.ndarray]]] = {}
        filled = 0
        first_shards = np.searchsorted(self._bounds, starts, "right") - 1
        for start, size, number in np.stack([starts, sizes, first_shards], 1).tolist():
            while size:
                within = start - int(self._bounds[number])
                count = min(size, self.shards[number].size - within)
                target = values[filled : filled + count]
                ranges.setdefault(number, []).append((within, target))
                start = start + count
                size = size - count
                filled = filled + count
                number += 1
        map_files(
            lambda number: self._fill(self.shards[number], ranges[number]),
            ranges,
            remote=any(storage.is_url(self.shards[number].path) for number in ranges),
        )
        return values

    def _fill(self, shard: Shard, ranges: list[tuple[int, np.ndarray]]) -> None:
        width = np.dtype(shard.dtype).itemsize
        starts = [shard.offset + start * width for start, _ in ranges]
        lengths = [len(target) * width for _, target in ranges]
        try:
            blocks = storage.read_ranges(shard.path, starts, lengths)
        except OSError as error:
            reason = error.strerror or error
            raise UserError(f"cannot read {shard.path}: {reason}") from error
        for block, length, (_, target) in zip(blocks, lengths, ranges, strict=True):
            if len(block) != length:
                raise UserError(f"{shard.path} was truncated while in use; restore it")
            target[:] = np.frombuffer(block, shard.dtype)
            if self.vocab is not None and target.max() >= self.vocab:
                raise UserError(
                    f"{shard.path} has the token id {target.max()}, but the vocabulary"
                    f" has {self.vocab} ids: pass the tokenizer that wrote it with"
                    " --data.tokenizer, such as openai-community/gpt2"
                )


TokenArray = np.ndarray | ShardedArray
"""A one-dimensional array of token ids or flags."""


def map_files[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item], remote: bool
) -> list[Result]:
    """Applies a function that does I/O to each item, concurrently if it is `remote`."""
    return [*(_get_pool().map if remote else map)(function, items)]


@functools.cache
def _get_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(_CONCURRENT_FILES, "jaxlab-shards")
