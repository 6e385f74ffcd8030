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
    # If one corpus of a mixture needs its documents isolated, all get segment ids.
    corpora = [tokens, *(other.tokens for other in tokens.mix)]
    ends = [document_end(run, program.model, corpus) for corpus in corpora]
    eos = next((end for end in ends if end is not None), None)
    shuffles = run.data.order_version != 1
    training = data.train_batches(
        tokens.train,
        length=run.seq_len,
        batch=run.batch_size,
        seed=run.seed,
        rows=local,
        accumulate=run.grad_accum_steps,
        eos=eos,
        offset=offset,
        flags=tokens.flags("train"),
        overlong=run.data.overlong,
        # An island starts anywhere in the stream, so it runs past the last epoch's end.
        epochs=None if run.island else run.epochs,
        mix=tokens.mix,
        documents=tokens.find_short_documents(run.seq_len) if shuffles else None,
        shuffle_documents=shuffles,
    )
    tokens = select_held_out(tokens, run.evaluate.holdout_fraction)
    held_out = data.eval_batches(
        tokens.eval,
        length=run.seq_len,
        batch=rows,
        rows=local,
        eos=eos,
        limit=run.evaluate.batches or None,
        flags=tokens.flags("eval"),
        overlong=run.data.overlong,
    )
    prefetched = stack.enter_context(
        data.prefetch(training, start=start, threads=run.data.threads)
    )
    put = partial(put_batch, program.mesh, rows=rows, local=local)

    def read_held_out() -> Iterator[data.Batch]:
        with data.prefetch(held_out, threads=run.data.threads) as batches:
            yield from map(put, batches)

    return map(put, prefetched), read_held_out
