"""Deterministic batching: a batch is a pure function of (seed, step, rows).

A run therefore resumes exactly from its step number, and neither the number of hosts
nor gradient accumulation changes which sequences a step trains on.

The order of the batches depends on Grain's permutation.

Shape suffixes: a micro-batches, b examples per micro-batch.
"""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator, Sequence
from fractions import Fraction
from functools import lru_cache, partial
from typing import TYPE_CHECKING

import numpy as np

from jaxlab.data.long_rows import gather_batch
from jaxlab.data.packing import Overlong, find_spans
from jaxlab.data.sequences import (
    Batch,
    Format,
    Selection,
    Sequences,
    index_epochs,
    index_sequences,
)
from jaxlab.data.sharded_array import TokenArray
from jaxlab.data.token_files import MixedCorpus, Tokens
from jaxlab.errors import ConfigError, UserError

if TYPE_CHECKING:
    import grain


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
    pack_len: int | None = None,
    shards: int = 1,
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
        pack_len: the tokens to which sequences are filled, if fewer than `length`. A
            longer conversation gets a sequence of its own, and its batch another shape;
            see `data.long_rows`.
        shards: the equal parts into which the devices divide a micro-batch's rows. It
            matters only for the shape of such a batch.

    Returns:
        Batches of shape [accumulate, len(rows), length], unless `pack_len` is given.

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
    form = Format(length, eos, overlong, share_prefixes, pack_len)
    index = partial(index_epochs, form, shuffle_documents)
    corpora = [index(tokens, flags, documents, epochs is not None)]
    for name, _, other in mix:
        starts = None
        if shuffle_documents:
            starts = other.find_short_documents(form.usual_length)
        try:
            corpora.append(index(other.train, other.flags("train"), starts, False))
        except UserError as error:
            raise UserError(f"{name}: {error}") from None
    fractions = _get_fractions(mix)
    stop = math.inf
    if epochs is not None:
        stop = _count_examples(corpora[0].size, epochs, fractions[0])
    examples_ab = np.arange(batch).reshape(accumulate, -1)

    @lru_cache(maxsize=4 * len(corpora))
    def epoch_seed(corpus: int, epoch: int) -> int:
        entropy = [seed, epoch, corpus] if corpus else [seed, epoch]
        return int(np.random.SeedSequence(entropy).generate_state(1)[0])

    @lru_cache(maxsize=2 * len(corpora))
    def arrange(corpus: int, epoch: int) -> Sequences:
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

    def select(examples: np.ndarray) -> Selection:
        located = np.array([locate(k) for k in examples.ravel().tolist()])
        pairs, source_of = np.unique(located[:, :2], axis=0, return_inverse=True)
        sources = [arrange(corpus, epoch) for corpus, epoch in pairs.tolist()]
        shape = examples.shape
        return Selection(
            sources, source_of.reshape(shape), located[:, 2].reshape(shape)
        )

    def load(step: int) -> Batch:
        # Grain's shuffle().batch() would compute the global batch on every host.
        first = offset + step * batch
        return gather_batch(form, select, first + examples_ab, rows, shards)

    return grain.MapDataset.range(sys.maxsize // batch).map(load)


def count_sequences(
    tokens: Tokens,
    length: int,
    overlong: Overlong = "truncate",
    epochs: float | None = None,
    share_prefixes: bool = False,
    pack_len: int | None = None,
) -> int:
    """Returns the number of training sequences in one epoch, or in `epochs` of them.

    The arguments are those of `train_batches`. An epoch of a mixture is one pass over
    its main corpus, and includes the sequences of the others.

    Raises:
        UserError: there is no sequence to train on.
    """
    form = Format(length, None, overlong, share_prefixes, pack_len)
    index = partial(index_epochs, form, False)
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
    pack_len: int | None = None,
    shards: int = 1,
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
        pack_len: as in `train_batches`. It applies only if all conversations are read,
            so it changes neither a sample nor the targets of plain text.
        shards: as in `train_batches`.

    Returns:
        Batches of shape [1, len(rows), length], unless `pack_len` applies.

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

    form = Format(length, eos, overlong, share_prefixes)
    source = index_sequences(form, tokens, flags, True)
    if not source.size:
        form = form._replace(overlong="split")
        source = index_sequences(form, tokens, flags, True)
    if not source.size:
        raise UserError(f"no held-out pair fits into {length} tokens: raise --seq-len")

    size = source.size
    if limit is not None:
        size = min(size, limit * batch)
    if max_sequences is not None:
        size = min(size, max_sequences)
    if pack_len and flags is not None and limit is None and size == source.size:
        form = form._replace(pack_len=pack_len)
        source = index_sequences(form, tokens, flags, True)
        size = source.size
    sequences = source.size
    sample = np.arange(size)
    if spread and size < sequences:
        sample = _sample_sequences(sequences, size)
    if subsample is not None and subsample < size:
        sample = sample[_sample_sequences(size, subsample)]
        size = subsample

    def select(positions: np.ndarray) -> Selection:
        # The index `sequences` gives only padding.
        sampled = sample.take(positions, mode="clip")
        indices = np.where(positions < size, sampled, sequences)
        return Selection([source], np.zeros_like(indices), indices)

    def load(index: int) -> Batch:
        positions_1b = index * batch + np.arange(batch)[None, :]
        return gather_batch(form, select, positions_1b, rows, shards)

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
