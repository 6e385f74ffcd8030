"""Sequence packing of conversations by best-fit decreasing.

Conversations are placed longest first, each in the sequence where it leaves the least
free space. Those longer than a sequence are truncated, dropped or split (`Overlong`).
The result depends only on the token file, the lengths and that choice.

With a `pack_len`, sequences are filled only to so many positions. A conversation that
needs more has a sequence to itself, which may be as long as `length`.

A chunk of n targets takes n positions: a conversation's last token is not an input.
"""

import functools
from typing import Any, Literal, NamedTuple

import numpy as np

from jaxlab.data.encode import DOCUMENT_START, IN_LOSS
from jaxlab.data.sharded_array import ShardedArray, TokenArray

Overlong = Literal["auto", "truncate", "drop", "split"]
"""The treatment of a conversation that is longer than a sequence.

"truncate" keeps it up to the end of the last response that fits, and drops it if none
does. "split" makes chunks that do not attend to each other, so a response may lose its
prompt; it alone keeps conversations with nothing in the loss. Plain text is always
split. "auto" truncates too, but the trainer refuses it if much is lost.
"""

LENGTH_UNIT = 16
"""With a `pack_len`, lengths are multiples of this, for tensor parallelism."""
_SCAN_SIZE = 2**24  # flags scanned at a time


class Spans(NamedTuple):
    """Offsets of the documents of a token file, and of its runs of loss tokens."""

    document_starts: np.ndarray
    loss_starts: np.ndarray  # a run ends with its document at the latest
    loss_stops: np.ndarray


class Packing(NamedTuple):
    """An assignment of chunks of a token file to sequences."""

    starts: np.ndarray  # int64, offset of each chunk's first input, grouped by sequence
    sizes: np.ndarray  # int64, length of each chunk
    bounds: np.ndarray  # int64; sequence i has chunks bounds[i] to bounds[i + 1]
    length: int  # the greatest length of a sequence
    groups: np.ndarray  # int64; the chunks of a group can take each other's slots
    lengths: np.ndarray  # int64, the length of each sequence
    cut: int = 0  # number of conversations that were split
    truncated: int = 0  # conversations that lost their last turns
    dropped: int = 0  # overlong conversations, or pairs, that were dropped
    without_loss: int = 0  # conversations dropped because nothing is in the loss
    lost_targets: int = 0  # loss tokens in what was truncated or dropped
    shared: int = 0  # positions that shared prefixes save

    @property
    def sequences(self) -> int:
        """The number of sequences."""
        return len(self.bounds) - 1

    @property
    def padding(self) -> float:
        """The fraction of positions that are padding."""
        used = int(self.sizes.sum()) - self.shared
        return 1 - used / max(int(self.lengths.sum()), 1)

    def __str__(self) -> str:
        text = f"packed into {self.sequences:,} sequences, {self.padding:.1%} padding"
        if self.shared:
            saved = self.shared / self.sizes.sum()
            text += f"; shared prefixes save {saved:.1%} of the tokens"
        if self.cut:
            text += f"; {self.cut:,} longer than {self.length} tokens are split"
        if self.truncated or self.dropped:
            text += (
                f"; of those longer than {self.length} tokens, {self.truncated:,} are"
                f" truncated at a turn and {self.dropped:,} dropped, with"
                f" {self.lost_targets:,} response tokens"
            )
        if self.without_loss:
            text += f"; {self.without_loss:,} with nothing in the loss are dropped"
        return text


def pack(
    flags: TokenArray,
    length: int,
    overlong: Overlong = "split",
    pack_len: int | None = None,
) -> Packing:
    """Packs the conversations that `flags` (see `data.encode`) delimit."""
    starts, sizes, counts = select_chunks(flags, length, overlong)
    sequences = fit_best(sizes, min(pack_len or length, length))
    lengths = choose_lengths(sizes, length, pack_len)
    packing = arrange(starts, sizes, sequences, length, groups=sizes, lengths=lengths)
    return packing._replace(**counts)


def choose_usual_length(length: int, pack_len: int | None) -> int:
    """Returns the length of a sequence that is filled to `pack_len` positions."""
    return min(round_up(pack_len or length), length)


def choose_lengths(sizes: np.ndarray, length: int, pack_len: int | None) -> np.ndarray:
    """Returns the length of a sequence with a row of each size.

    Each length needs a compilation, so a long row gets `length` or one of its halvings.
    """
    usual = choose_usual_length(length, pack_len)
    halvings = (round_up(length >> n) for n in range(1, length.bit_length()))
    choices = np.unique([usual, length, *(x for x in halvings if usual < x < length)])
    return choices[np.searchsorted(choices, sizes)]


def round_up(length: int, multiple: int = LENGTH_UNIT) -> int:
    """Returns the least multiple that is at least `length`."""
    return -(-length // multiple) * multiple


def select_chunks(
    flags: TokenArray, length: int, overlong: Overlong
) -> tuple[np.ndarray, np.ndarray, dict[str, Any]]:
    """Returns the chunks' starts and sizes, and the counts of `Packing`."""
    spans = find_spans(flags)
    document_starts = spans.document_starts
    kept = np.diff(document_starts, append=len(flags))
    counts = {}
    if overlong != "split":
        kept, counts = _fit_documents(spans, kept, length, overlong)
    targets = np.maximum(kept - 1, 0)
    num_chunks = -(-targets // length)
    # Chunk k of a conversation starts k * length tokens into it.
    first_chunk = np.repeat(num_chunks.cumsum() - num_chunks, num_chunks)
    skipped = (np.arange(len(first_chunk)) - first_chunk) * length
    starts = np.repeat(document_starts, num_chunks) + skipped
    sizes = np.minimum(np.repeat(targets, num_chunks) - skipped, length)
    return starts, sizes, counts | {"cut": int((num_chunks > 1).sum())}


def arrange(
    starts: np.ndarray,
    sizes: np.ndarray,
    sequences: np.ndarray,
    length: int,
    groups: np.ndarray,
    lengths: np.ndarray,
) -> Packing:
    """Returns the packing that has each chunk in the sequence of that index.

    Sequences are ordered by the file offset of their longest chunk. `lengths` has the
    length of each chunk's sequence.
    """
    longest_first = np.lexsort((starts, -sizes))
    longest = longest_first[np.unique(sequences[longest_first], return_index=True)[1]]
    rank = np.empty_like(longest)
    rank[np.argsort(starts[longest])] = np.arange(len(longest))
    sequences = rank[sequences]
    order = np.lexsort((starts, sequences))
    bounds = np.searchsorted(sequences[order], np.arange(len(longest) + 1))
    lengths = lengths[order][bounds[:-1]]
    return Packing(starts[order], sizes[order], bounds, length, groups[order], lengths)


def _fit_documents(
    spans: Spans, sizes: np.ndarray, length: int, overlong: Overlong
) -> tuple[np.ndarray, dict[str, int]]:
    """Applies `overlong` to the documents, and counts what is lost.

    Args:
        spans: the result of `find_spans`.
        sizes: each document's number of tokens.
        length: the sequence length.
        overlong: "drop" drops a conversation that does not fit into a sequence; any
            other value keeps the responses that do.

    Returns:
        The number of tokens to keep of each document, which is 0 if it is dropped, and
        the counts of `Packing`.
    """
    starts, loss_starts, loss_stops = spans
    # Document d has the runs first[d] to last[d], and keeps those before end[d].
    first, last = np.searchsorted(loss_starts, [starts, starts + sizes])
    before_run = np.concatenate([[0], np.cumsum(loss_stops - loss_starts)])
    is_plain = before_run[last] - before_run[first] == sizes
    is_overlong = (sizes - 1 > length) & ~is_plain
    fitting = np.searchsorted(loss_stops, starts + length + 1, "right")
    end = np.where(is_overlong, first if overlong == "drop" else fitting, last)
    kept = np.where(is_overlong, np.append([0], loss_stops)[end] - starts, sizes)

    not_a_target = np.isin(starts, loss_starts)  # a document's first token
    targets = before_run[last] - before_run[first] - not_a_target
    kept_targets = np.maximum(before_run[end] - before_run[first] - not_a_target, 0)
    return np.where(kept_targets > 0, kept, 0), {
        "truncated": int((is_overlong & (kept_targets > 0)).sum()),
        "dropped": int(((targets > 0) & (kept_targets == 0)).sum()),
        "without_loss": int((targets == 0).sum()),
        "lost_targets": int((targets - kept_targets).sum()),
    }


def measure_longest_conversation(flags: TokenArray | None) -> int:
    """Returns the positions that the longest conversation needs; 0 for plain text."""
    if flags is None or not len(flags):
        return 0
    starts = find_spans(flags).document_starts
    sizes = np.diff(starts, append=len(flags))
    has_prompt = flags[starts] & IN_LOSS == 0  # else it is plain text, which is split
    return int(sizes[has_prompt].max(initial=1)) - 1


def find_spans(flags: TokenArray) -> Spans:
    """Scans flags in bounded memory; offset 0 starts a document whatever its flag."""
    return _scan_once(flags) if isinstance(flags, ShardedArray) else _scan(flags)


def _scan(flags: TokenArray) -> Spans:
    parts = [[np.zeros(0, np.int64)] * 3]
    previous = False  # whether the token before the block is in the loss
    for offset in range(0, len(flags), _SCAN_SIZE):
        block = flags[offset : offset + _SCAN_SIZE]
        is_start = block & DOCUMENT_START > 0
        in_loss = block & IN_LOSS > 0
        is_start[0] |= offset == 0
        after_loss = np.append(previous, in_loss[:-1])
        continues = in_loss & after_loss & ~is_start
        marks = is_start, in_loss & ~continues, after_loss & ~continues
        parts.append([offset + np.flatnonzero(mark) for mark in marks])
        previous = bool(in_loss[-1])
    starts, loss_starts, loss_stops = map(np.concatenate, zip(*parts, strict=True))
    if previous:
        loss_stops = np.append(loss_stops, [len(flags)])
    return Spans(starts, loss_starts, loss_stops)


_scan_once = functools.lru_cache(maxsize=16)(_scan)  # each scan downloads the flags


def fit_best(sizes: np.ndarray, length: int) -> np.ndarray:
    """Returns the sequence index of each chunk, by best-fit decreasing.

    One that exceeds `length` gets a sequence to itself. Chunks of equal size, and
    sequences with equal free space, are processed together.
    """
    sizes = np.minimum(sizes, length)
    counts = np.bincount(sizes)
    assignment = [np.zeros(0, np.int64)]
    by_free_space: dict[int, list[np.ndarray]] = {}
    free_sizes = total = 0  # bit r of `free_sizes`: a sequence has r free positions

    def record_free(sequences: np.ndarray, free: int) -> None:
        nonlocal free_sizes
        if free and len(sequences):
            by_free_space.setdefault(free, []).append(sequences)
            free_sizes |= 1 << free

    for size in np.flatnonzero(counts)[::-1].tolist():
        remaining = int(counts[size])
        while remaining:
            if fitting := free_sizes >> size:
                free = size + (fitting & -fitting).bit_length() - 1
                free_sizes ^= 1 << free
                candidates = np.concatenate(by_free_space.pop(free))
            else:
                free = length
                candidates = total + np.arange(-(-remaining // (length // size)))
                total += len(candidates)
            capacity = free // size
            full, rest = divmod(min(remaining, capacity * len(candidates)), capacity)
            assignment.append(np.repeat(candidates[:full], capacity))
            record_free(candidates[:full], free - capacity * size)
            if rest:
                assignment.append(np.repeat(candidates[full], rest))
                record_free(candidates[full : full + 1], free - rest * size)
            record_free(candidates[full + (rest > 0) :], free)
            remaining -= full * capacity + rest
    sequences = np.empty(len(sizes), np.int64)
    sequences[np.argsort(-sizes, kind="stable")] = np.concatenate(assignment)
    return sequences
