"""Chooses the tokens to train although the embedding and the output head are frozen.

Many base models have never seen the tokens of their chat template. No adapter in the
layers can make a frozen head predict such a token, so the model would never end a turn.
"""

import dataclasses

import numpy as np

from jaxlab import config, data
from jaxlab.core.lora import plan_tuning
from jaxlab.core.model import build_model
from jaxlab.system import logs
from jaxlab.training import saved_run
from jaxlab.training.inputs import adapters

logger = logs.get_logger(__name__)

_SAMPLE_TOKENS = 2**20


def choose_trainable_tokens(
    run: config.Run, tokens: data.Tokens, resumes: bool
) -> config.Run:
    """Sets `trainable_tokens` unless the user has; a run that resumes keeps its own."""
    freezes = run.lora.rank or run.trainable is not None
    if not freezes or not _is_open(run, resumes):
        return run
    if resumes:
        previous = saved_run.load_config(saved_run.to_folder(run.out))
        return dataclasses.replace(run, trainable_tokens=previous.trainable_tokens)
    if run.init.path is None or not _has_frozen_head(run, tokens.tokenizer.vocab_size):
        return run
    ids = _find_untrained(run.init, _list_special_tokens(tokens))
    known = set(run.trainable_tokens or ())
    if not set(ids) - known:
        return run
    ids = sorted({*ids, *known})
    logger.info(
        "the corpus has special tokens that the base model may not have learned, so "
        f"their rows are trained too: --trainable-tokens {' '.join(map(str, ids))}"
    )
    return dataclasses.replace(run, trainable_tokens=tuple(ids))


def _is_open(run: config.Run, resumes: bool) -> bool:
    """Returns whether jaxlab may choose `trainable_tokens`, as the user has not set it.

    That is so if the field is None, or if its tokens were only taken over from
    `init.adapter`. A run with an adapter that `resumes` is assumed to have taken them
    over.
    """
    if run.trainable_tokens is None:
        return True
    if run.init.adapter is None or not run.trainable_tokens:
        return False
    return resumes or set(run.trainable_tokens) == adapters.inspect_adapter(run).tokens


def _has_frozen_head(run: config.Run, vocab: int) -> bool:
    if not isinstance(run.model, config.GPT):
        return False
    model = build_model(config.resolve_model(run.model, vocab), vocab)
    roles = plan_tuning(run, model, model.shapes).roles
    head = roles["embedding" if run.model.tied else "output"]
    return not (head.trained or head.adapted)


def _list_special_tokens(tokens: data.Tokens) -> list[int]:
    """Returns the special tokens that occur near the start of any training corpus.

    A token is special if it decodes to no text.
    """
    corpora = [tokens, *(other.tokens for other in tokens.mix)]
    ids = np.unique(np.concatenate([x.train[:_SAMPLE_TOKENS] for x in corpora]))
    # Twice, since some decoders drop a leading space.
    return [x for x in ids.tolist() if not tokens.tokenizer.decode([x, x])]


def _find_untrained(init: config.Init, ids: list[int]) -> list[int]:
    if not saved_run.is_run(init.path):
        return init.find_untrained_tokens(ids)
    # Inspecting a run's head would take a second restore. So assume that the run has
    # trained no special token but EOS, which ends every document.
    base = data.load_tokenizer(saved_run.to_folder(init.path or ""))
    return [token for token in ids if token != base.eos]
