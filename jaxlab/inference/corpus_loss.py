"""Scores a language model on a corpus, in a way that depends on the model alone.

A run, its export and the same weights on the Hub thus read the same rows, in the same
sequences. Only a run's own held-out split is scored with the run's settings.
"""

import contextlib
import dataclasses
import math

from jaxlab import config, data
from jaxlab.data.corpora import BUILTIN_CORPORA
from jaxlab.data.packing import measure_longest_conversation, pack
from jaxlab.errors import UserError
from jaxlab.system import releases
from jaxlab.system.files import absolute_path
from jaxlab.training import trained
from jaxlab.training.inputs import provenance
from jaxlab.training.trained import TrainedModel

TEXT_LENGTH = 512
"""The sequence length for plain text, unless the model's context is shorter."""
BATCH_SIZE = 16
"""Sequences in a batch; a batch of longer ones than `TEXT_LENGTH` has fewer."""


def load_if_trained_on(
    model: TrainedModel, folder: str, corpus: str, tokenizer: str
) -> data.Tokens | None:
    """Returns the run's own corpus with its split; None if `corpus` is another.

    It is the run's own if it has that path, or gives the same training tokens.
    """
    inputs = provenance.read_provenance(folder)
    if inputs is None or corpus in BUILTIN_CORPORA:
        return None
    own_path = absolute_path(model.run.data.corpus)
    options = dataclasses.replace(model.run.data, corpus=corpus, tokenizer=tokenizer)
    model = model._replace(run=dataclasses.replace(model.run, data=options))
    with contextlib.suppress(UserError):  # it cannot be read as the run's corpus was
        tokens = trained.load_held_out(model, corpus)
        train_hash = provenance.identify_split(tokens).train_hash
        has_same_tokens = tokens.content_hash == inputs.corpus.content_hash
        has_same_tokens |= train_hash == inputs.split.train_hash
        if has_same_tokens or absolute_path(corpus) == own_path:
            return tokens
    return None


def select_corpus(model: TrainedModel, corpus: str, tokenizer: str) -> TrainedModel:
    """Returns the model with a config that evaluates it on `corpus`.

    All of the corpus becomes held-out data, except that a built-in corpus keeps its
    usual held-out split. `tokenizer` becomes the config's `data.tokenizer`.
    """
    own = model.run.data
    options = dataclasses.replace(
        own,
        corpus=corpus,
        tokenizer=tokenizer,
        validation=None if corpus in BUILTIN_CORPORA else corpus,
        mix=(),
        release=releases.CURRENT,  # the model's export would read today's files too
    )
    if model.run.evaluate.version > 1:
        options = dataclasses.replace(options, eval_fraction=config.Data.eval_fraction)
    return model._replace(run=dataclasses.replace(model.run, data=options))


def choose_sequences(
    model: TrainedModel, tokens: data.Tokens, context: int, seq_len: int | None
) -> TrainedModel:
    """Returns a model with the sequences in which a named corpus is scored.

    Args:
        model: the result of `select_corpus`.
        tokens: its corpus.
        context: the longest sequence that the model supports.
        seq_len: the length that the user has asked for, if any.
    """
    run = model.run
    options = dataclasses.replace(
        run.data, isolate_documents=False, overlong="truncate"
    )
    length = min(TEXT_LENGTH, context)
    is_built_in = isinstance(model.model, config.GPT)  # another may need its own length
    if seq_len is None and (run.evaluate.version == 1 or not is_built_in):
        options = run.data  # an earlier release's run scores as it did
        length = run.seq_len
    longest = measure_longest_conversation(tokens.flags("eval"))
    if longest > length:
        length = max(length, min(2 ** math.ceil(math.log2(longest)), context))
    run = dataclasses.replace(run, seq_len=seq_len or length, data=options)
    return model._replace(run=run)


def score_corpus(
    model: TrainedModel, tokens: data.Tokens, batches: int
) -> dict[str, object]:
    """Returns the loss of the held-out `tokens`, and what it covers.

    `batches` limits it to a sample of so many times `BATCH_SIZE` sequences; 0: all.
    """
    run = model.run
    halvings = max(math.ceil(math.log2(run.seq_len / TEXT_LENGTH)), 0)
    rows = max(BATCH_SIZE >> halvings, 1)
    limit = batches * BATCH_SIZE // rows
    loss, targets, text_bytes = trained.score_held_out(model, tokens, limit, rows)
    return {
        "eval/loss": loss,
        "perplexity": math.exp(loss),
        "bits_per_byte": loss * targets / text_bytes / math.log(2),
        "targets": targets,
        **_describe_rows(run, tokens, batches * BATCH_SIZE),
    }


def _describe_rows(
    run: config.Run, tokens: data.Tokens, limit: int
) -> dict[str, object]:
    """Returns the rows and sequences of the held-out data, and how many are scored."""
    flags = tokens.flags("eval")
    sequences = math.ceil((len(tokens.eval) - 1) / run.seq_len)
    truncated = dropped = 0
    if flags is not None:
        packing = pack(flags, run.seq_len, run.data.overlong)
        if not packing.sequences:  # as `eval_batches` does
            packing = pack(flags, run.seq_len, "split")
        sequences = packing.sequences
        truncated = packing.truncated
        dropped = packing.dropped + packing.without_loss
    return {
        "rows": tokens.meta.get("documents", {}).get("eval"),
        "rows_truncated": truncated,
        "rows_dropped": dropped,
        "seq_len": run.seq_len,
        "sequences": sequences,
        "sequences_scored": min(sequences, limit or sequences),
    }
