"""Divides the held-out tokens into validation and holdout, and plans their use."""

import math
from typing import NamedTuple

import numpy as np

from jaxlab import config, data
from jaxlab.data.packing import find_spans
from jaxlab.data.prefixes import has_pairs
from jaxlab.data.sharded_array import ShardedArray, TokenArray
from jaxlab.errors import ConfigError, UserError

MIN_ROWS = 20
"""Fewer conversations than this rank checkpoints mostly by chance."""
MIN_TOKENS = 1000
"""The minimum for plain text, which counts tokens since one document may be a book."""
STEPS_PER_BATCH = 5
"""Steps for each batch of the held-out curve; such a batch costs a third of a step."""
MIN_INTERVAL = 100
"""The fewest steps between evaluations, which also cost a snapshot and a sample."""


class Schedule(NamedTuple):
    """The steps between evaluations, and between the points of the curve; 0: none."""

    every: int
    curve_every: int = 0
    curve_batches: int | None = None
    """The micro-batches of a point; None: all those of an evaluation."""


def plan_evaluations(run: config.Run, tokens: data.Tokens, limit: int = 0) -> Schedule:
    """Returns the schedule of a run whose evaluations read up to `limit` sequences."""
    if run.evaluate.every is not None:
        return Schedule(run.evaluate.every)
    sequences = min(len(tokens.eval) / run.seq_len, limit or math.inf)
    cost = STEPS_PER_BATCH * math.ceil(sequences / run.batch_size)
    unit = run.checkpoint.every or MIN_INTERVAL  # so that evaluations rank checkpoints
    every = unit * math.ceil(max(MIN_INTERVAL, 2 * cost) / unit)
    tenth = max(math.ceil(run.steps / 10), STEPS_PER_BATCH)
    if every <= tenth:
        return Schedule(every)
    affordable = tenth // STEPS_PER_BATCH * run.grad_accum_steps
    return Schedule(every, tenth, affordable if cost > tenth else None)


def describe_few_rows(run: config.Run, tokens: data.Tokens) -> str | None:
    """Returns a warning if little data decides between several checkpoints."""
    saves_often = 0 < run.checkpoint.every < run.steps
    evaluates_often = 0 < plan_evaluations(run, tokens).every < run.steps
    if not (run.checkpoint.keep_best and saves_often and evaluates_often):
        return None
    tokens = select_held_out(tokens, run.evaluate.holdout_fraction)
    flags = tokens.flags("eval")
    if flags is None:
        count = len(tokens.eval)
        unit = "tokens"
        minimum = MIN_TOKENS
    else:
        count = len(find_spans(flags).document_starts)
        unit = "rows"
        minimum = MIN_ROWS
    if count >= minimum:
        return None
    return (
        f"too few held-out {unit} ({count}) decide which checkpoint is the best; "
        "raise --data.eval-fraction, or pass --data.validation"
    )


def check_scorable(tokens: data.Tokens) -> None:
    """Raises `UserError` if the held-out loss needs more than the trained model."""
    if has_pairs(tokens.flags("eval")):
        raise UserError(
            "preference pairs are scored against the base model, which only `jaxlab "
            "train` does: see eval/accuracy in the run's metrics.jsonl, or evaluate on "
            "conversations with --corpus"
        )


def select_held_out(
    tokens: data.Tokens, fraction: float, holdout: bool = False
) -> data.Tokens:
    """Returns `tokens` with only the validation split as `eval`, or only the holdout.

    The holdout is about the last `fraction` of the held-out tokens. It starts with a
    document, unless plain text has no boundary near that point.
    """
    if not fraction:
        return tokens
    ids = tokens.eval
    flags = tokens.flags("eval")
    target = round(len(ids) * (1 - fraction))
    if flags is None:
        reach = min(target // 2, (len(ids) - target) // 2, 2**20)
        nearby = ids[target - reach : target + reach]
        starts = target - reach + 1 + np.flatnonzero(nearby == tokens.tokenizer.eos)
        starts = starts if len(starts) else np.array([target])
    else:
        starts = find_spans(flags)[0]
    starts = starts[(starts >= 2) & (starts <= len(ids) - 2)]
    if not len(starts):
        raise ConfigError(
            f"evaluate.holdout_fraction is {fraction}, but the held-out data is too "
            "small to divide; raise data.eval_fraction, or set it to 0"
        )
    start = int(starts[abs(starts - target).argmin()])

    def select(array: TokenArray) -> TokenArray:
        if isinstance(array, ShardedArray):
            return array.split(start)[holdout]  # a slice would read it
        return array[start:] if holdout else array[:start]

    meta = tokens.meta
    if flags is not None:
        meta = meta | {"flags": meta["flags"] | {"eval": select(flags)}}
    return tokens._replace(eval=select(ids), meta=meta)
