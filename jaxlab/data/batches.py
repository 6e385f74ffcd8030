"""Deterministic batching: a batch is a pure function of (seed, step, rows).

A run therefore resumes exactly from its step number, and neither the number of hosts
nor gradient accumulation changes which sequences a step trains on.

Sequence i is `tokens[i * length : i * length + length + 1]`, with targets shifted by
one. Conversations are packed instead (`data.packing`, `data.prefixes`). For training,
each epoch also changes which documents share a sequence (`data.shuffle`).

The order of the batches depends on Grain's permutation.

Shape suffixes: a micro-batches, b examples per micro-batch, t sequence positions.
"""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jaxlab.data import prefixes
from jaxlab.data.encode import IN_LOSS
from jaxlab.data.packing import Overlong, Packing, find_spans
from jaxlab.data.sharded_array import ShardedArray, TokenArray
from jaxlab.data.shuffle import ShuffledText, shuffle_packing
from jaxlab.data.token_files import MixedCorpus, Tokens
from jaxlab.errors import ConfigError, UserError

if TYPE_CHECKING:
    import grain


class Batch(NamedTuple):
    """The token sequences of one step, each array [micro-batches, examples, length]."""

    inputs_abt: np.ndarray  # int32
    targets_abt: Any  # int32, the token after each input; or `PairTargets`
    mask_abt: np.ndarray  # float32, the loss weight of each target
    segments_abt: Any  # int32 document ids from 1, 0 for padding; `PrefixTree`; or None


class PairTargets(NamedTuple):
    """The targets of preference pairs; the mask is -1 in a rejected answer."""

    tokens: Any  # int32, the token after each input
    pairs: Any  # int32, the pair's index in its token file; -1 for padding
    reference: Any  # float32, the pair's log-odds under the reference model, or 0


class _Format(NamedTuple):
    """The arguments of `train_batches` that decide what a sequence holds."""

    length: int
    eos: int | None
    overlong: Overlong
    share_prefixes: bool


class _Sequences(NamedTuple):
    """The sequences of one corpus; indices from `size` on give only padding."""

    size: int
    gather: Callable[[np.ndarray], Batch]


class _Epochs(NamedTuple):
    """The training sequences of one corpus, of which each epoch has `size`."""

    size: int
    arrange: Callable[[Any], _Sequences]
    """Returns an epoch's sequences, given its seed; None: packed ones unshuffled."""


def train_batches(
    tokens: TokenArray,
    *,
    length: int,
    batch: int,
    seed: int,
    rows: Sequence[int] | np.ndarray | None = None,
    accumulate: int = 1,
    eos: int | None = None,
    offset: int = 0,
    flags: TokenArray | None = None,
    overlong: Overlong = "truncate",
    epochs: float | None = None,
    mix: Sequence[MixedCorpus] = (),
    documents: np.ndarray | None = None,
    shuffle_documents: bool = True,
    share_prefixes: bool = False,
) -> grain.MapDataset[Batch]:
    """Returns an infinite, shuffled dataset whose item `step` is that step's batch.

    Each epoch is a different permutation of all sequences. Example k of a step has
    index `offset + step * batch + k` in the concatenated epochs, and goes to
    micro-batch `k // (batch // accumulate)`, row `k % (batch // accumulate)`.

    Args:
        tokens: [n] token ids.
        length: sequence length.
        batch: global batch size, over all hosts and micro-batches.
        seed: non-negative shuffle seed.
        rows: the rows of each micro-batch that this host loads, in order; None: all.
        accumulate: gradient accumulation steps.
        eos: end-of-document id. If given, batches have segment ids and targets that
            cross a document boundary are masked.
        offset: data offset in examples, for a run resumed with another batch size.
        flags: `Tokens.flags` of a chat corpus. Conversations are then packed (with
            segment ids if `eos` is given) and the loss covers only assistant turns.
        overlong: for a conversation longer than `length`: "truncate" it after the last
            response that fits, "drop" it, or "split" it into independent chunks.
        epochs: if given, the text's last partial sequence is included, and all examples
            after that many epochs (see `count_sequences`) are masked padding.
        mix: `Tokens.mix`, further corpora. Each is shuffled and repeated on its own,
            and gets its fraction of any run of consecutive examples.
        documents: `Tokens.find_short_documents` of plain text; None: the text is
            chunked into sequences in the order that it has.
        shuffle_documents: whether each epoch draws anew which conversations, or
            `documents`, share a sequence. False gives the batches of jaxlab 0.7.
        share_prefixes: pack a prefix that rows have in common once in each sequence.
            Batches then have a `PrefixTree`, which the built-in model takes as its
            segments. All corpora must have `flags`.

    Returns:
        Batches of shape [accumulate, len(rows), length].

    Raises:
        UserError: the text is shorter than one sequence, or no conversation fits.
        ConfigError: `accumulate` does not divide `batch`.

    Examples:
        >>> import numpy as np
        >>> from jaxlab import data
        >>> batches = data.train_batches(np.arange(999), length=16, batch=8, seed=0)
        >>> batches[500].inputs_abt.shape
        (1, 8, 16)
    """
    import grain
    from grain.experimental import index_shuffle

    if batch % accumulate:
        raise ConfigError(
            f"batch size {batch} must be divisible by the {accumulate} micro-batches"
        )
    index = partial(
        _index_epochs, _Format(length, eos, overlong, share_prefixes), shuffle_documents
    )
    corpora = [index(tokens, flags, documents, epochs is not None)]
    for name, _, other in mix:
        starts = other.find_short_documents(length) if shuffle_documents else None
        try:
            corpora.append(index(other.train, other.flags("train"), starts, False))
        except UserError as error:
            raise UserError(f"{name}: {error}") from None
    fractions = _get_fractions(mix)
    stop = math.inf
    if epochs is not None:
        stop = _count_examples(corpora[0].size, epochs, fractions[0])
    examples_ab = np.arange(batch).reshape(accumulate, -1)
    if rows is not None:
        examples_ab = examples_ab[:, np.asarray(rows)]

    @lru_cache(maxsize=4 * len(corpora))
    def epoch_seed(corpus: int, epoch: int) -> int:
        entropy = [seed, epoch, corpus] if corpus else [seed, epoch]
        return int(np.random.SeedSequence(entropy).generate_state(1)[0])

    @lru_cache(maxsize=2 * len(corpora))
    def arrange(corpus: int, epoch: int) -> _Sequences:
        return corpora[corpus].arrange(epoch_seed(corpus, epoch))

    def locate(example: int) -> tuple[int, int, int]:
        """Returns an example's corpus and epoch, and its sequence's index there."""
        if example >= stop:
            return 0, 0, corpora[0].size
        corpus, ordinal = _interleave(example, fractions) if mix else (0, example)
        count = corpora[corpus].size
        epoch, position = divmod(ordinal, count)
        key = epoch_seed(corpus, epoch)
        return corpus, epoch, index_shuffle(position, count - 1, key, 4)  # 4 rounds

    def load(step: int) -> Batch:
        # Grain's shuffle().batch() would compute the global batch on every host.
        first = offset + step * batch
        located = np.array([locate(first + k) for k in examples_ab.ravel().tolist()])
        index_ab = located[:, 2].reshape(examples_ab.shape)
        pairs, source_of = np.unique(located[:, :2], axis=0, return_inverse=True)
        sources = [arrange(corpus, epoch) for corpus, epoch in pairs.tolist()]
        if len(sources) > 1:
            return _gather_mixed(sources, source_of.reshape(index_ab.shape), index_ab)
        return sources[0].gather(index_ab)

    return grain.MapDataset.range(sys.maxsize // batch).map(load)


def count_sequences(
    tokens: Tokens,
    length: int,
    overlong: Overlong = "truncate",
    epochs: float | None = None,
    share_prefixes: bool = False,
) -> int:
    """Returns the number of training sequences in one epoch, or in `epochs` of them.

    The arguments are those of `train_batches`. An epoch of a mixture is one pass over
    its main corpus, and includes the sequences of the others.

    Raises:
        UserError: there is no sequence to train on.
    """
    index = partial(
        _index_epochs, _Format(length, None, overlong, share_prefixes), False
    )
    sequences = index(tokens.train, tokens.flags("train"), None, epochs is not None)
    passes = 1.0 if epochs is None else epochs
    return _count_examples(sequences.size, passes, _get_fractions(tokens.mix)[0])


def eval_batches(
    tokens: TokenArray,
    *,
    length: int,
    batch: int,
    rows: Sequence[int] | np.ndarray | None = None,
    limit: int | None = None,
    eos: int | None = None,
    flags: TokenArray | None = None,
    overlong: Overlong = "split",
    spread: bool = True,
    max_sequences: int | None = None,
    share_prefixes: bool = False,
    subsample: int | None = None,
) -> grain.MapDataset[Batch]:
    """Returns an unshuffled dataset that covers every target exactly once.

    The last sequence and batch are padded with masked targets, so all batches have the
    same shape. Conversations come in the order of `data.packing`.

    Args:
        tokens: [n] token ids.
        length: sequence length.
        batch: global batch size.
        rows: the rows of each batch that this host loads; None: all.
        limit: maximum number of batches; None: all. Fewer than all are a fixed sample,
            which depends only on `limit * batch` and on the number of sequences.
        eos: as in `train_batches`.
        flags: as in `train_batches`.
        overlong: as in `train_batches`; only "split" covers every target. It is also
            used if no conversation would be left otherwise.
        spread: if false, `limit` takes the first batches instead of a sample.
        max_sequences: like `limit`, but in sequences, so that the sample does not
            depend on `batch`. With both, the lower limit applies.
        share_prefixes: as in `train_batches`.
        subsample: keep only this many of those batches' sequences, from all their
            parts; None: all.

    Returns:
        Batches of shape [1, len(rows), length].

    Raises:
        UserError: there are fewer than two tokens, or none is in the loss.

    Examples:
        >>> import numpy as np
        >>> from jaxlab import data
        >>> batches = data.eval_batches(np.arange(100), length=16, batch=4)
        >>> [int(batch.mask_abt.sum()) for batch in batches]
        [64, 35]
    """
    import grain

    if len(tokens) < 2:
        raise UserError(
            f"the held-out text has {len(tokens)} tokens, too few to evaluate on:"
            " choose a larger eval fraction or corpus"
        )
    if flags is not None and not _has_targets(flags):
        raise UserError(
            "no held-out token is in the loss, as the labels or masks exclude them all:"
            " remove such rows, raise --data.eval-fraction, or pass --data.validation"
        )
    rows_1b = np.arange(batch)[None, :]
    if rows is not None:
        rows_1b = rows_1b[:, np.asarray(rows)]

    form = _Format(length, eos, overlong, share_prefixes)
    sequences, gather = _index_sequences(form, tokens, flags, True)
    if not sequences:
        form = form._replace(overlong="split")
        sequences, gather = _index_sequences(form, tokens, flags, True)
    if not sequences:
        raise UserError(f"no held-out pair fits into {length} tokens: raise --seq-len")

    size = sequences
    if limit is not None:
        size = min(size, limit * batch)
    if max_sequences is not None:
        size = min(size, max_sequences)
    sample = np.arange(size)
    if spread and size < sequences:
        sample = _sample_sequences(sequences, size)
    if subsample is not None and subsample < size:
        sample = sample[_sample_sequences(size, subsample)]
        size = subsample

    def load(index: int) -> Batch:
        positions_1b = index * batch + rows_1b
        indices_1b = sample.take(positions_1b, mode="clip")
        # The index `sequences` gives only padding.
        return gather(np.where(positions_1b < size, indices_1b, sequences))

    return grain.MapDataset.range(-(-size // batch)).map(load)


def _sample_sequences(sequences: int, size: int) -> np.ndarray:
    """Returns one index from each of `size` equal stretches of the sequences.

    Equal distances could match a period of the data, so the offsets are random.
    """
    bounds = np.arange(size + 1) * sequences // max(size, 1)
    # Unlike that of a Generator, this stream is the same in all versions of NumPy.
    return np.random.RandomState(0).randint(bounds[:-1], bounds[1:], dtype=np.int64)


@contextlib.contextmanager
def prefetch(
    dataset: grain.MapDataset[Batch], start: int = 0, *, threads: int = 2
) -> Iterator[Iterator[Batch]]:
    """Prefetches batches in background threads, which stop when the block exits.

    Args:
        dataset: from `train_batches` or `eval_batches`.
        start: the first step.
        threads: each buffers two batches; 0 reads in the calling thread.

    Yields:
        An iterator over dataset[start], dataset[start + 1] and so on.
    """
    import grain

    options = grain.ReadOptions(num_threads=threads, prefetch_buffer_size=2 * threads)
    batches = iter(dataset.to_iter_dataset(options))
    batches.set_state({"next_index": start})
    try:
        yield batches
    finally:
        batches.close()


def _has_targets(flags: TokenArray) -> bool:
    """Returns whether any token but a document's first is in the loss."""
    documents, starts, stops = find_spans(flags)
    return bool((stops - starts > np.isin(starts, documents)).any())


def _get_fractions(mix: Sequence[MixedCorpus]) -> list[Fraction]:
    """Returns each corpus's fraction of the examples that earlier corpora leave over.

    The main corpus comes first, followed by those of `mix`. For example, overall
    fractions of 1/2, 1/4 and 1/4 give 1/2, 1/2 and 1. `_interleave` takes this form.
    """
    fractions = [corpus.fraction for corpus in mix]
    fractions.insert(0, 1 - sum(fractions, Fraction(0)))
    return [fraction / sum(fractions[i:]) for i, fraction in enumerate(fractions)]


def _interleave(example: int, fractions: Sequence[Fraction]) -> tuple[int, int]:
    """Returns the corpus of the example with this index, and its index in that corpus.

    `fractions` comes from `_get_fractions`. Of the first n examples, the first corpus
    takes `ceil(n * fraction)`. The following corpora divide the remaining examples in
    the same way. Integer arithmetic keeps this exact at any step.
    """
    for corpus, fraction in enumerate(fractions):
        taken = -(-example * fraction.numerator // fraction.denominator)
        if (example + 1) * fraction.numerator > taken * fraction.denominator:
            return corpus, taken
        example -= taken
    raise AssertionError("the last fraction is 1")


def _count_examples(sequences: int, epochs: float, fraction: Fraction) -> int:
    """Returns the examples in `epochs` passes over a corpus with this `fraction`."""
    return math.floor(math.ceil(Fraction(str(epochs)) * sequences) / fraction)


def _index_epochs(
    form: _Format,
    shuffle: bool,
    tokens: TokenArray,
    flags: TokenArray | None,
    documents: np.ndarray | None,
    pad_last: bool,
) -> _Epochs:
    if shuffle and flags is not None:
        epochs = _index_packs(form, tokens, flags)
    else:
        sequences = _index_sequences(form, tokens, flags, pad_last)
        epochs = _Epochs(sequences.size, lambda seed: sequences)
        if shuffle and documents is not None:
            epochs = _index_shuffled_text(form, tokens, documents, epochs.size)
    if epochs.size <= 0:
        raise _explain_no_sequences(form, tokens, flags)
    return epochs


def _index_packs(form: _Format, tokens: TokenArray, flags: TokenArray) -> _Epochs:
    length, _, overlong, share = form
    examples, packing = prefixes.pack_examples(tokens, flags, length, overlong, share)

    def arrange(seed: int | None) -> _Sequences:
        arranged = packing if seed is None else shuffle_packing(packing, seed)
        gather = partial(_gather_packed, form, examples, flags, arranged)
        return _Sequences(packing.sequences, gather)

    return _Epochs(packing.sequences, arrange)


def _index_shuffled_text(
    form: _Format, tokens: TokenArray, documents: np.ndarray, size: int
) -> _Epochs:
    ids = tokens[:]  # from a bucket, each document would otherwise cost a request

    def arrange(seed: int) -> _Sequences:
        text = ShuffledText(ids, documents, seed)
        return _Sequences(size, partial(_gather_text, text, form))

    return _Epochs(size, arrange)


def _explain_no_sequences(
    form: _Format, tokens: TokenArray, flags: TokenArray | None
) -> UserError:
    length, _, overlong, _ = form
    if flags is not None and len(tokens) > 1:
        return UserError(
            f"no conversation has a response that fits into sequence length {length}"
            f" (--data.overlong {overlong}): raise --seq-len"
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


def _index_sequences(
    form: _Format, tokens: TokenArray, flags: TokenArray | None, pad_last: bool
) -> _Sequences:
    if flags is not None:
        return _index_packs(form, tokens, flags).arrange(None)
    targets = len(tokens) - 1
    count = -(-targets // form.length) if pad_last else targets // form.length
    return _Sequences(count, partial(_gather_text, tokens, form))


def _gather_mixed(
    corpora: Sequence[_Sequences], corpus_ab: np.ndarray, index_ab: np.ndarray
) -> Batch:
    """Gathers a batch whose examples come from several corpora or epochs."""
    corpus_of = corpus_ab.ravel()
    indices = index_ab.ravel()
    parts = [
        corpora[corpus].gather(indices[corpus_of == corpus])
        for corpus in np.unique(corpus_of).tolist()
    ]
    order_ab = corpus_of.argsort(kind="stable").argsort().reshape(corpus_ab.shape)
    return _join(parts, lambda arrays: np.concatenate(arrays)[order_ab])


def _join(parts: Sequence[Any], join: Callable[[Any], np.ndarray]) -> Any:
    """Joins the corresponding arrays of nested named tuples, without importing JAX."""
    if isinstance(first := parts[0], tuple):
        fields: Any = (_join(field, join) for field in zip(*parts, strict=True))
        return type(first)(*fields)
    return None if first is None else join(parts)


def _gather_text(
    tokens: TokenArray | ShuffledText, form: _Format, sequences_ab: np.ndarray
) -> Batch:
    """Gathers sequences of plain text, padding past the end of `tokens`."""
    length, eos, _, _ = form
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
    form: _Format,
    examples: prefixes.Examples,
    flags: TokenArray,
    packing: Packing,
    sequences_ab: np.ndarray,
) -> Batch:
    """Gathers sequences of packed conversations or pairs."""
    sequences = sequences_ab.ravel().tolist()
    layouts = [prefixes.lay_out(examples, packing, i) for i in sequences]
    shape_abt = (*sequences_ab.shape, packing.length)
    offsets, indices, rows, tree = _join(layouts, lambda x: np.reshape(x, shape_abt))
    valid = rows > 0
    used = offsets[valid]
    inputs = np.zeros(shape_abt, np.int32)
    targets = np.zeros(shape_abt, np.int32)
    inputs[valid], targets[valid] = examples.ids[np.stack([used, used + 1])]
    mask = np.zeros(shape_abt, np.float32)
    mask[valid] = flags[used + 1] & IN_LOSS > 0
    if examples.starts_nr.shape[1] == 2:
        mask[valid & (rows % 2 == 0)] *= -1
        targets = PairTargets(targets, indices, np.zeros_like(mask))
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
