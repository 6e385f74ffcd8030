"""The input pipelines of a run, from token files to global arrays on the mesh."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

from jaxlab import data
from jaxlab.core.model import document_end
from jaxlab.parallel.host_batch import local_rows, put_batch
from jaxlab.training.inputs.held_out import select_held_out
from jaxlab.training.program import Program


def open_input_pipelines(
    program: Program, tokens: data.Tokens, start: int, offset: int, stack: ExitStack
) -> tuple[Iterator, Callable[[], Iterator]]:
    """Returns the training batches from `start` on, and a factory of held-out ones."""
    run = program.run
    rows = run.batch_size // run.grad_accum_steps
    local = local_rows(program.mesh, rows)
    shuffles = run.data.order_version != 1
    training = data.train_batches(
        tokens.train,
        length=run.seq_len,
        batch=run.batch_size,
        seed=run.seed,
        rows=local,
        accumulate=run.grad_accum_steps,
        eos=_find_document_end(program, tokens),
        offset=offset,
        flags=tokens.flags("train"),
        overlong=run.data.overlong,
        # An island starts anywhere in the stream, so it runs past the last epoch's end.
        epochs=None if run.island else run.epochs,
        mix=tokens.mix,
        documents=tokens.find_short_documents(run.seq_len) if shuffles else None,
        shuffle_documents=shuffles,
    )
    validation = select_held_out(tokens, run.evaluate.holdout_fraction)
    read_held_out = open_held_out(program, tokens, validation)
    prefetched = stack.enter_context(
        data.prefetch(training, start=start, threads=run.data.threads)
    )
    put = partial(put_batch, program.mesh, rows=rows, local=local)
    return map(put, prefetched), read_held_out


def open_held_out(
    program: Program, tokens: data.Tokens, corpus: data.Tokens
) -> Callable[[], Iterator[data.Batch]]:
    """Returns a factory of the held-out batches of one corpus of the run's `tokens`.

    Each is as large as a micro-batch, which is known to fit. Their size does not change
    which sequences they hold.

    Raises:
        UserError: the corpus has no held-out token in the loss.
    """
    run = program.run
    rows = run.batch_size // run.grad_accum_steps
    local = local_rows(program.mesh, rows)
    held_out = data.eval_batches(
        corpus.eval,
        length=run.seq_len,
        batch=rows,
        rows=local,
        eos=_find_document_end(program, tokens),
        max_sequences=program.eval_sequences or None,
        flags=corpus.flags("eval"),
        overlong=run.data.overlong,
        spread=run.evaluate.version > 1,
    )
    put = partial(put_batch, program.mesh, rows=rows, local=local)

    def read_held_out() -> Iterator[data.Batch]:
        with data.prefetch(held_out, threads=run.data.threads) as batches:
            yield from map(put, batches)

    return read_held_out


def _find_document_end(program: Program, tokens: data.Tokens) -> int | None:
    # If one corpus of a mixture needs its documents isolated, all get segment ids.
    corpora = [tokens, *(other.tokens for other in tokens.mix)]
    ends = [document_end(program.run, program.model, corpus) for corpus in corpora]
    return next((end for end in ends if end is not None), None)
