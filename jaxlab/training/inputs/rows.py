"""Adapts a run to the rows of its corpus: shared prefixes, and preference pairs."""

import dataclasses
from functools import partial
from typing import Any

import jax
import numpy as np

from jaxlab import config, data
from jaxlab.core.model import Model, build_model, document_end, takes_segments
from jaxlab.data import packing, prefixes
from jaxlab.data.report import UNUSED_PAIR
from jaxlab.errors import ConfigError
from jaxlab.optimizers import get_inner, replace_inner
from jaxlab.system.auto import is_auto

MAX_SHARED_TOKENS = 2**27
"""More tokens of conversations share no prefixes, since each start reads them all."""
DPO_LR_DIVISOR = 10
"""DPO's gradient sums over an answer's tokens, and its optimum is near the base."""


def has_pairs(tokens: data.Tokens) -> bool:
    """Returns whether a corpus consists of preference pairs."""
    return prefixes.has_pairs(tokens.flags("train"))


def shares_prefixes(run: config.Run, tokens: data.Tokens) -> bool:
    """Returns whether a run's training batches have a `PrefixTree`."""
    # A user's `build` may have changed the functions of a GPT.
    is_built_in = getattr(type(run.model), "build", None) is config.GPT.build
    # A recurrent state cannot branch, and LongRoPE depends on a row's whole length.
    model = run.model
    if isinstance(model, config.GPT) and (model.is_recurrent or model.long_rope):
        return False
    corpora = list_corpora(tokens)
    are_packed = all(corpus.flags("train") is not None for corpus in corpora)
    is_small = sum(len(corpus.train) for corpus in corpora) <= MAX_SHARED_TOKENS
    is_possible = is_built_in and are_packed and (is_small or has_pairs(tokens))
    return run.data.share_prefixes and is_possible


def find_document_end(run: config.Run, model: Model, tokens: data.Tokens) -> int | None:
    """Returns `document_end`; if one corpus of a mixture is isolated, all are."""
    ends = [document_end(run, model, corpus) for corpus in list_corpora(tokens)]
    return next((end for end in ends if end is not None), None)


def count_sequences(
    run: config.Run, tokens: data.Tokens, epochs: float | None = None
) -> int:
    """Returns `data.count_sequences` for a run's settings."""
    share = shares_prefixes(run, tokens)
    options = run.data
    return data.count_sequences(
        tokens, run.seq_len, options.overlong, epochs, share, options.pack_len
    )


def get_usual_length(run: config.Run) -> int:
    """Returns the sequence length of the steps that have no long row."""
    return packing.choose_usual_length(run.seq_len, run.data.pack_len)


def measure_rows(run: config.Run, tokens: data.Tokens) -> np.ndarray:
    """Returns the positions of each row that is trained on; none for plain text."""
    flags = tokens.flags("train")
    if flags is None:
        return np.zeros(0, np.int64)
    if not has_pairs(tokens):
        return packing.select_chunks(flags, run.seq_len, run.data.overlong)[1]
    pairs = prefixes.index_pairs(tokens.train, flags, shares_prefixes(run, tokens))
    return pairs.positions_n[pairs.positions_n <= run.seq_len]


def list_corpora(tokens: data.Tokens) -> list[data.Tokens]:
    """Returns the main corpus, and then those that are mixed with it."""
    return [tokens, *(other.tokens for other in tokens.mix)]


def adapt_to_rows(run: config.Run, tokens: data.Tokens, resumes: bool) -> config.Run:
    """Keeps a new run on TPU from sharing prefixes, and lowers an open rate for DPO.

    Raises:
        ConfigError: the run's settings do not suit its preference pairs.
    """
    if jax.default_backend() == "tpu" and not resumes:  # see `kernels.attention`
        options = dataclasses.replace(run.data, share_prefixes=False)
        run = dataclasses.replace(run, data=options)
    if UNUSED_PAIR in tokens.meta.get("report", {}).get("notes", ()) and not resumes:
        raise ConfigError(
            f"the rows of {run.data.corpus} have a preference pair and a response; for "
            "DPO pass --data.columns chosen=NAME rejected=NAME, or else name the "
            "response's column with response=NAME or messages=NAME"
        )
    others = [tokens.flags("eval"), *(x.tokens.flags("train") for x in tokens.mix)]
    if not (has_pairs(tokens) or any(map(prefixes.has_pairs, others))):
        return run
    if tokens.mix or not (has_pairs(tokens) and prefixes.has_pairs(others[0])):
        raise ConfigError(
            "preference pairs need held-out pairs, and no --data.mix; name all files of"
            " pairs with one glob, and pass only pairs as --data.validation"
        )
    if run.z_loss:
        raise ConfigError(f"z_loss is {run.z_loss}, but must be 0 for preference pairs")
    if not takes_segments(build_model(run.model, tokens.tokenizer.vocab_size).apply):
        raise ConfigError("preference pairs need a model whose apply takes `segments`")
    inner = get_inner(run.optimizer)
    if not (isinstance(inner, config.AdamW | config.Optax) and is_auto(inner, "lr")):
        return run
    inner = dataclasses.replace(inner, lr=round(inner.lr / DPO_LR_DIVISOR, 15))
    return dataclasses.replace(run, optimizer=replace_inner(run.optimizer, inner))


def choose_sharing(run: config.Run, tokens: data.Tokens, device: Any) -> config.Run:
    """Keeps a new run from sharing prefixes if its GPU has less work without them.

    Sharing saves tokens, but needs a dense mask. Without one, the kernel skips the
    other rows of a sequence.
    """
    # Islands on other devices must have the same data settings.
    if run.island or not shares_prefixes(run, tokens):
        return run
    assert isinstance(run.model, config.GPT)
    if not run.model.skips_documents(device):
        return run
    work = partial(_count_epoch_flops, run, tokens)
    if work(share=True) <= work(share=False):
        return run
    options = dataclasses.replace(run.data, share_prefixes=False)
    return dataclasses.replace(run, data=options)


def _count_epoch_flops(run: config.Run, tokens: data.Tokens, *, share: bool) -> float:
    """Counts the FLOPs of an epoch of the main corpus, with causal attention."""
    flags = tokens.flags("train")
    flops_per_token = build_model(run.model, tokens.tokenizer.vocab_size).flops
    assert flags is not None and flops_per_token is not None
    length = run.seq_len
    examples, packed = prefixes.pack_examples(
        tokens.train, flags, length, run.data.overlong, share
    )
    positions = packed.sequences * length
    matmuls = flops_per_token(0)
    attention_per_key = flops_per_token(1) - matmuls
    if run.lora.rank:  # a frozen matrix has no gradient, which is one matmul in three
        matmuls *= 2 / 3
    logits = positions * length / 2
    if not share:
        logits = np.square(examples.sizes_nr.astype(float)).sum() / 2
    return positions * matmuls + logits * attention_per_key
