"""The input pipelines of a run, from token files to global arrays on the mesh."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, partial
from typing import Any

import numpy as np

from jaxlab import data
from jaxlab.parallel.host_batch import count_batch_shards, local_rows, put_local_batch
from jaxlab.training.inputs.held_out import select_held_out
from jaxlab.training.inputs.rows import (
    count_sequences,
    find_document_end,
    get_usual_length,
    has_pairs,
    shares_prefixes,
)
from jaxlab.training.loop.reference import Reference, attach_reference
from jaxlab.training.program import Program

type ReadHeldOut = Callable[..., Iterator[data.Batch]]
"""Returns the held-out sample's batches, or a given number drawn from all of it."""


def open_input_pipelines(
    program: Program,
    tokens: data.Tokens,
    start: int,
    offset: int,
    stack: ExitStack,
    reference: Reference | None = None,
) -> tuple[Iterator, ReadHeldOut]:
    """Returns the training batches from `start` on, and a factory of held-out ones.

    Preference pairs need a `reference`.
    """
    run = program.run
    rows = run.batch_size // run.grad_accum_steps
    local = local_rows(program.mesh, rows)
    training = _index_training(program, tokens, offset, local)
    fraction = run.evaluate.holdout_fraction
    validation = select_held_out(tokens, fraction, run.data.release)
    read_held_out = open_held_out(program, tokens, validation, reference)
    if reference is not None:
        # Wherever they begin, the steps of two epochs have every pair.
        two_epochs = 2 * count_sequences(run, tokens) // run.batch_size + 1
        stop = min(run.steps, start + two_epochs)
        batches = _index_training(program, tokens, offset, None)[start:stop]
        scores = reference.compute("train", tokens, batches)
        training = training.map(partial(attach_reference, scores))
    prefetched = stack.enter_context(
        data.prefetch(training, start=start, threads=run.data.threads)
    )
    return map(partial(put_local_batch, program.mesh), prefetched), read_held_out


def _index_training(
    program: Program, tokens: data.Tokens, offset: int, rows: np.ndarray | None
) -> Any:
    """Returns the run's `data.train_batches`."""
    run = program.run
    shuffles = run.data.order_version != 1
    documents = tokens.find_short_documents(get_usual_length(run)) if shuffles else None
    return data.train_batches(
        tokens.train,
        length=run.seq_len,
        batch=run.batch_size,
        seed=run.seed,
        rows=rows,
        accumulate=run.grad_accum_steps,
        eos=find_document_end(run, program.model, tokens),
        offset=offset,
        flags=tokens.flags("train"),
        overlong=run.data.overlong,
        # An island starts anywhere in the stream, so it runs past the last epoch's end.
        epochs=None if run.island else run.epochs,
        mix=tokens.mix,
        documents=documents,
        shuffle_documents=shuffles,
        share_prefixes=shares_prefixes(run, tokens),
        pack_len=run.data.pack_len,
        shards=count_batch_shards(program.mesh),
    )


def open_held_out(
    program: Program,
    tokens: data.Tokens,
    corpus: data.Tokens,
    reference: Reference | None = None,
) -> ReadHeldOut:
    """Returns a factory of the held-out batches of one corpus of the run's `tokens`.

    Each is as large as a micro-batch, which is known to fit. Their size does not change
    which sequences they hold. Conversations share no prefixes, so that a sample of them
    is that of `jaxlab eval`.

    Raises:
        UserError: the corpus has no held-out token in the loss.
    """
    run = program.run
    rows = run.batch_size // run.grad_accum_steps
    local = local_rows(program.mesh, rows)
    index: Any = partial(
        data.eval_batches,
        corpus.eval,
        length=run.seq_len,
        batch=rows,
        eos=find_document_end(run, program.model, tokens),
        max_sequences=program.eval_sequences or None,
        flags=corpus.flags("eval"),
        overlong=run.data.overlong,
        spread=run.evaluate.version > 1,
        share_prefixes=has_pairs(tokens) and shares_prefixes(run, tokens),
        pack_len=run.data.pack_len,
        shards=count_batch_shards(program.mesh),
    )
    scores = None
    if reference is not None:
        scores = reference.compute("eval", tokens, index())
    put = partial(put_local_batch, program.mesh)

    @cache
    def select(count: int | None) -> Any:
        held_out = index(rows=local, subsample=count and count * rows)
        if scores is None:
            return held_out
        return held_out.map(partial(attach_reference, scores))

    def read_held_out(count: int | None = None) -> Iterator[data.Batch]:
        with data.prefetch(select(count), threads=run.data.threads) as batches:
            yield from map(put, batches)

    select(None)  # raises now if there is nothing to evaluate on
    return read_held_out
