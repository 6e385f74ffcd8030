"""Evaluation during training: the held-out loss and a generated sample."""

import itertools
from collections.abc import Container, Iterable
from typing import NamedTuple

import chex
import jax
import numpy as np
import optax

from jaxlab import data
from jaxlab.core import sampling
from jaxlab.core.state import State
from jaxlab.core.step import mean_loss
from jaxlab.data.chat import list_stop_ids
from jaxlab.data.tokenizer import Tokenizer, decode_completion, split_prompt
from jaxlab.errors import UserError
from jaxlab.redaction import redact_urls
from jaxlab.system import allocator, coordination
from jaxlab.training.loop.input_pipeline import open_held_out
from jaxlab.training.loop.reference import summarize_pairs
from jaxlab.training.program import Program

_AGREEMENT_TIMEOUT_MS = 10_000
_failure_numbers = itertools.count()


class EvalResult(NamedTuple):
    """Metrics by tag, and the generated sample or ""."""

    scores: dict[str, float]
    sample: str
    failure: str = ""
    """The reason why the sample, or the metrics too, are missing."""


def evaluate(
    program: Program,
    tokens: data.Tokens,
    batches: Iterable[data.Batch],
    state: State,
    tag: str = "",
) -> EvalResult:
    """Computes the metrics and a sample; returns a failure instead of raising it.

    A failure on only some processes is raised: the others are then waiting in a
    collective, and could not take part in a save. With `tag`, the result has only the
    loss, under that name.
    """
    scores: dict[str, float] = {}
    try:
        allocator.release_free_memory()
        params = program.weights(state)
        scores = _compute_scores(program, params, batches, state)
        if tag:
            return EvalResult({tag: scores["eval/loss"]}, "")
        scores |= _score_mixture(program, params, tokens, scores["eval/loss"])
        allocator.release_free_memory()
        question = data.first_eval_prompt(tokens)
        sample = generate_sample(program, params, tokens.tokenizer, question)
    except Exception as error:  # such as a lack of memory, or the user's model code
        task = "sample" if scores else "evaluation"
        if not _has_failed_everywhere(task):
            raise
        kind = "" if isinstance(error, UserError) else f"{type(error).__name__}: "
        reason = str(error).strip().partition("\n")[0]
        return EvalResult(scores, "", f"the {task} failed ({kind}{reason})")
    return EvalResult(scores, sample)


def _has_failed_everywhere(task: str) -> bool:
    if jax.process_count() > 1:
        key = f"jaxlab/failed-{task}/{next(_failure_numbers)}"
        try:
            coordination.get_client().wait_at_barrier(key, _AGREEMENT_TIMEOUT_MS)
        except jax.errors.JaxRuntimeError:
            return False
    return True


def _compute_scores(
    program: Program,
    params: chex.ArrayTree,
    batches: Iterable[data.Batch],
    state: State,
) -> dict[str, float]:
    """Evaluates the merged model, and each replica if they train independently."""
    sums = []
    replica_sums = []
    for batch in batches:
        # Only one program is in flight. On CPU, the collectives of many would take all
        # of XLA's threads and deadlock, and an accelerator would hold all the batches.
        sums.append(jax.block_until_ready(program.evaluate(params, batch)))
        if program.evaluate_each is not None:
            replicas = state.params if state.ema is None else state.ema
            each = program.evaluate_each(replicas, batch, state.frozen)
            replica_sums.append(jax.block_until_ready(each))
    _, count, *pair_sums = np.sum(jax.device_get(sums), axis=0, dtype=np.float64)
    if not count:
        raise UserError(
            "its batches have no token in the loss; raise --evaluate.batches"
        )
    scores = {"eval/loss": mean_loss(sums)[0]}
    if pair_sums:
        scores |= summarize_pairs(sums)
    if replica_sums:
        scores |= program.strategy.eval_metrics(replica_sums)
    return scores


def _score_mixture(
    program: Program, params: chex.ArrayTree, tokens: data.Tokens, main_loss: float
) -> dict[str, float]:
    """Returns the loss of each corpus of a mixture that has its own held-out data."""
    options = program.run.data
    if not tokens.mix or options.validation is not None:
        return {}
    scores = {_name_corpus_loss(options.corpus, ()): main_loss}
    for name, _, corpus in tokens.mix:
        try:
            batches = open_held_out(program, tokens, corpus)()
        except UserError:  # it is too small to hold anything out
            continue
        sums = [jax.block_until_ready(program.evaluate(params, x)) for x in batches]
        if any(count for _, count in jax.device_get(sums)):
            scores[_name_corpus_loss(name, scores)] = mean_loss(sums)[0]
    return scores


def _name_corpus_loss(corpus: str, taken: Container[str]) -> str:
    """Returns the metric tag for the loss of one corpus of a mixture.

    The tag is `eval/loss/NAME`, where NAME is the last component of the corpus's path,
    without the secrets of a URL. If that tag is `taken`, -2, -3 and so on is appended.
    """
    path = redact_urls(corpus).rstrip("/")
    tag = f"eval/loss/{path.rpartition('/')[2]}"
    numbered = (f"{tag}-{number}" for number in itertools.count(2))
    return next(x for x in itertools.chain([tag], numbered) if x not in taken)


def generate_sample(
    program: Program,
    params: optax.Params,
    tokenizer: Tokenizer,
    question: np.ndarray | list[int] | None = None,
) -> str:
    """Returns `run.sample`'s prompt, or the ids `question`, with a completion."""
    options = program.run.sample
    if not options.tokens:
        return ""
    if question is None:
        prompt, space = split_prompt(tokenizer, options.prompt)
        prefix = options.prompt
    else:
        prompt = [int(i) for i in question]
        space = ""
        prefix = tokenizer.decode(question)
    inherited = program.run.init.read_stop_ids(program.run.out)
    generated = sampling.get_generate_fn(program.model, program.run.seq_len)(
        params,
        [prompt or [tokenizer.eos]],
        tokens=options.tokens,
        key=jax.random.key(program.run.seed),
        temperature=options.temperature,
        top_k=options.top_k,
        top_p=options.top_p,
        eos=list_stop_ids(tokenizer, inherited),
        vocab=tokenizer.vocab_size,
    )
    completion = decode_completion(tokenizer, prompt, (ids[0] for ids in generated))
    return prefix + completion.removeprefix(space)
