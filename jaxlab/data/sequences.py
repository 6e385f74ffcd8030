"""Divides a token file into sequences, and gathers them into the arrays of a batch.

Sequence i is `tokens[i * length : i * length + length + 1]`, with targets shifted by
one. Conversations are packed instead (`data.packing`, `data.prefixes`). For training,
each epoch also changes which documents share a sequence (`data.shuffle`).

Shape suffixes: a micro-batches, b examples per micro-batch, t sequence positions.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from jaxlab.data import prefixes
from jaxlab.data.encode import IN_LOSS
from jaxlab.data.packing import Overlong, Packing, choose_usual_length
from jaxlab.data.sharded_array import ShardedArray, TokenArray
from jaxlab.data.shuffle import ShuffledText, shuffle_packing
from jaxlab.errors import UserError


class Batch(NamedTuple):
    """The token sequences of one step, each array [micro-batches, examples, length]."""

    inputs_abt: np.ndarray  # int32
    targets_abt: Any  # int32, the token after each input; or `PairTargets`
    mask_abt: np.ndarray  # float32, the loss weight of each target
    segments_abt: Any  # int32 ids of documents and of padding; `PrefixTree`; or None


class PairTargets(NamedTuple):
    """The targets of preference pairs; the mask is -1 in a rejected answer."""

    tokens: Any  # int32, the token after each input
    pairs: Any  # int32, the pair's index in its token file; -1 for padding
    reference: Any  # float32, the pair's log-odds under the reference model, or 0
    chosen_reference: Any = None  # likewise its chosen answer's log-probability


class Format(NamedTuple):
    """The arguments of `train_batches` that decide what a sequence holds."""

    length: int
    eos: int | None
    overlong: Overlong
    share_prefixes: bool
    pack_len: int | None = None

    @property
    def usual_length(self) -> int:
        """The length of the sequences that have no long row."""
        return choose_usual_length(self.length, self.pack_len)


class Sequences(NamedTuple):
    """The sequences of one corpus; indices from `size` on give only padding."""

    size: int
    gather: Callable[[np.ndarray], Batch]
    """Returns the sequences of these indices, all as long as the longest of them."""
    measure: Callable[[int], int]
    """Returns the length of the sequence of an index."""


class Selection(NamedTuple):
    """Sequences of several corpora or epochs; both arrays have the same shape."""

    sources: Sequence[Sequences]
    source_of: np.ndarray
    """The index of each sequence's source."""
    indices: np.ndarray
    """The index of each sequence in its source."""

    def measure(self) -> np.ndarray:
        """Returns the length of each sequence."""
        pairs = zip(self.source_of.flat, self.indices.flat, strict=True)
        lengths = [self.sources[source].measure(index) for source, index in pairs]
        return np.reshape(lengths, self.indices.shape)

    def gather(self) -> Batch:
        """Returns the sequences, which must have one length."""
        if len(self.sources) == 1:
            return self.sources[0].gather(self.indices)
        source_of = self.source_of.ravel()
        indices = self.indices.ravel()
        parts = [
            self.sources[source].gather(indices[source_of == source])
            for source in np.unique(source_of).tolist()
        ]
        order = source_of.argsort(kind="stable").argsort().reshape(self.indices.shape)
        return join_arrays(parts, lambda arrays: np.concatenate(arrays)[order])


class Epochs(NamedTuple):
    """The training sequences of one corpus, of which each epoch has `size`."""

    size: int
    arrange: Callable[[Any], Sequences]
    """Returns an epoch's sequences, given its seed; None: packed ones unshuffled."""


def index_epochs(
    form: Format,
    shuffle: bool,
    tokens: TokenArray,
    flags: TokenArray | None,
    documents: np.ndarray | None,
    pad_last: bool,
) -> Epochs:
    """Returns a corpus's training sequences; raises UserError if it has none."""
    if shuffle and flags is not None:
        epochs = _index_packs(form, tokens, flags)
    else:
        sequences = index_sequences(form, tokens, flags, pad_last)
        epochs = Epochs(sequences.size, lambda seed: sequences)
        if shuffle and documents is not None:
            epochs = _index_shuffled_text(form, tokens, documents, epochs.size)
    if epochs.size <= 0:
        raise _explain_no_sequences(form, tokens, flags)
    return epochs


def _index_packs(form: Format, tokens: TokenArray, flags: TokenArray) -> Epochs:
    length, _, overlong, share, pack_len = form
    examples, packing = prefixes.pack_examples(
        tokens, flags, length, overlong, share, pack_len
    )
    # Shuffling keeps the size in each slot. The last entry is that of padding.
    lengths = np.append(packing.lengths, form.usual_length)

    def measure(index: Any) -> int:
        return int(lengths.take(index, mode="clip").max())

    def arrange(seed: int | None) -> Sequences:
        arranged = packing if seed is None else shuffle_packing(packing, seed)

        def gather(indices: np.ndarray) -> Batch:
            length = measure(indices)
            return _gather_packed(form, examples, flags, arranged, indices, length)

        return Sequences(packing.sequences, gather, measure)

    return Epochs(packing.sequences, arrange)


def _index_shuffled_text(
    form: Format, tokens: TokenArray, documents: np.ndarray, size: int
) -> Epochs:
    ids = tokens[:]  # from a bucket, each document would otherwise cost a request

    def arrange(seed: int) -> Sequences:
        return _index_text(form, ShuffledText(ids, documents, seed), size)

    return Epochs(size, arrange)


def _explain_no_sequences(
    form: Format, tokens: TokenArray, flags: TokenArray | None
) -> UserError:
    length = form.usual_length if flags is None else form.length
    if flags is not None and len(tokens) > 1:
        return UserError(
            f"no conversation has a response that fits into sequence length {length}"
            f" (--data.overlong {form.overlong}): raise --seq-len"
        )
    if not len(tokens):
        return UserError(
            "cannot train on the training split, which has 0 tokens: the entire corpus"
            " is held out, by its file names or by --data.validation"
        )
    return UserError(
        f"sequence length {length} exceeds the training split, which"
        f" has {len(tokens)} tokens: choose a shorter length or a larger corpus"
    )


def index_sequences(
    form: Format, tokens: TokenArray, flags: TokenArray | None, pad_last: bool
) -> Sequences:
    """Returns the unshuffled sequences; `pad_last` keeps a text's partial one."""
    if flags is not None:
        return _index_packs(form, tokens, flags).arrange(None)
    targets = len(tokens) - 1
    length = form.usual_length
    count = -(-targets // length) if pad_last else targets // length
    return _index_text(form, tokens, count)


def _index_text(
    form: Format, tokens: TokenArray | ShuffledText, size: int
) -> Sequences:
    gather = partial(_gather_text, tokens, form)
    return Sequences(size, gather, lambda index: form.usual_length)


def join_arrays(parts: Sequence[Any], join: Callable[[Any], np.ndarray]) -> Any:
    """Joins the corresponding arrays of nested named tuples, without importing JAX."""
    if isinstance(first := parts[0], tuple):
        fields: Any = (join_arrays(field, join) for field in zip(*parts, strict=True))
        return type(first)(*fields)
    return None if first is None else join(parts)


def _gather_text(
    tokens: TokenArray | ShuffledText, form: Format, sequences_ab: np.ndarray
) -> Batch:
    """Gathers sequences of plain text, padding past the end of `tokens`."""
    length = form.usual_length
    eos = form.eos
    sequences = sequences_ab.ravel()
    if isinstance(tokens, ShardedArray | ShuffledText):
        inputs, targets = _read_rows(tokens, sequences, length)
    else:
        inputs = _gather_rows(tokens[:-1], sequences, length)
        targets = _gather_rows(tokens[1:], sequences, length)
    remaining = len(tokens) - 1 - sequences * length  # targets from each start on
    valid = np.arange(length) < remaining[:, None]
    mask = valid.astype(np.float32)
    shape_abt = (*sequences_ab.shape, length)
    segments_abt = None
    if eos is not None:
        is_eos = inputs == eos
        segments = np.cumsum(is_eos, axis=1, dtype=np.int32) - is_eos + 1
        segments_abt = np.where(valid, segments, 0).reshape(shape_abt)
        mask[is_eos] = 0  # the target belongs to the next document
    inputs, targets, mask = (x.reshape(shape_abt) for x in (inputs, targets, mask))
    return Batch(inputs, targets, mask, segments_abt)


def _gather_packed(
    form: Format,
    examples: prefixes.Examples,
    flags: TokenArray,
    packing: Packing,
    sequences_ab: np.ndarray,
    length: int,
) -> Batch:
    """Gathers sequences of packed conversations or pairs."""
    sequences = sequences_ab.ravel().tolist()
    layouts = [prefixes.lay_out(examples, packing, i, length) for i in sequences]
    shape_abt = (*sequences_ab.shape, length)
    offsets, indices, rows, tree = join_arrays(
        layouts, lambda x: np.reshape(x, shape_abt)
    )
    valid = rows > 0
    used = offsets[valid]
    inputs = np.zeros(shape_abt, np.int32)
    targets = np.zeros(shape_abt, np.int32)
    inputs[valid], targets[valid] = examples.ids[np.stack([used, used + 1])]
    mask = np.zeros(shape_abt, np.float32)
    mask[valid] = flags[used + 1] & IN_LOSS > 0
    if examples.starts_nr.shape[1] == 2:
        mask[valid & (rows % 2 == 0)] *= -1
        targets = PairTargets(targets, indices, *np.zeros((2, *shape_abt), np.float32))
    segments = None if form.eos is None else rows
    return Batch(inputs, targets, mask, tree if form.share_prefixes else segments)


def _read_rows(
    tokens: ShardedArray | ShuffledText, rows: np.ndarray, length: int
) -> tuple[np.ndarray, np.ndarray]:
    """Returns zero-padded inputs and targets, with one ranged read per sequence."""
    starts = rows * length
    sizes = (len(tokens) - starts).clip(0, length + 1)
    present = np.arange(length + 1) < sizes[:, None]
    windows = np.zeros(present.shape, np.int32)
    windows[present] = tokens.read(starts, sizes)
    return windows[:, :-1] * present[:, 1:], windows[:, 1:].copy()


def _gather_rows(tokens: np.ndarray, rows: np.ndarray, length: int) -> np.ndarray:
    """Returns int32[len(rows), length]; row i is tokens[i * length :], zero-padded."""
    count = len(tokens) // length
    if rows.max() < count:
        # Fancy indexing copies entire rows and releases the GIL.
        table = tokens[: count * length].reshape(count, length)
        return table[rows].astype(np.int32)
    padded = np.zeros((len(rows), length), np.int32)
    for row, start in zip(padded, (rows * length).tolist(), strict=True):
        chunk = tokens[start : start + length]
        row[: len(chunk)] = chunk
    return padded
