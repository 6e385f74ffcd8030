"""Divides the held-out tokens into validation and holdout, and plans their use."""

import itertools
import math
from typing import NamedTuple

import numpy as np

from jaxlab import config, data
from jaxlab.data.packing import find_spans
from jaxlab.data.prefixes import has_pairs
from jaxlab.data.sharded_array import ShardedArray, TokenArray
from jaxlab.errors import ConfigError, UserError
from jaxlab.system import releases
from jaxlab.training.inputs.rows import get_usual_length

MIN_ROWS = 20
"""Fewer conversations than this rank checkpoints mostly by chance."""
MIN_TOKENS = 1000
"""The minimum for plain text, which counts tokens since one document may be a book."""
STEPS_PER_BATCH = 5
"""Steps for each batch of the held-out curve; such a batch costs a third of a step."""
MIN_INTERVAL = 100
"""The fewest steps between evaluations, which also cost a snapshot and a sample."""
MAX_BLOCKS = 32
"""The most blocks of the held-out data that each give their end to the holdout."""
MIN_BLOCK_DOCUMENTS = 4
"""The fewest documents that an average block gives to each side."""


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
    sequences = min(len(tokens.eval) / get_usual_length(run), limit or math.inf)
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
    tokens = select_held_out(tokens, run.evaluate.holdout_fraction, run.data.release)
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
            "preference pairs are scored against the weights with which a run began: "
            "pass its folder to `jaxlab eval`, or evaluate on conversations"
        )


def select_held_out(
    tokens: data.Tokens, fraction: float, release: str, holdout: bool = False
) -> data.Tokens:
    """Returns `tokens` with only the validation split as `eval`, or only the holdout.

    The holdout is about the last `fraction` of each of several blocks, so that both
    sides are alike also if the file is sorted. A run of a `release` before 0.10 has one
    block, and so have shards, which have no count of documents.
    """
    if not fraction:
        return tokens
    documents = tokens.meta.get("documents", {}).get("eval", 0)
    blocks = int(documents * min(fraction, 1 - fraction) / MIN_BLOCK_DOCUMENTS)
    most = 1 if releases.is_before(release, "0.10") else MAX_BLOCKS
    blocks = min(max(blocks, 1), most)
    shares = [i + share for i in range(blocks) for share in (0, 1 - fraction)]
    targets = [round(len(tokens.eval) * x / blocks) for x in (*shares, blocks)]
    pieces = list(itertools.pairwise(_align_to_documents(tokens, targets)))[holdout::2]

    def select(array: TokenArray) -> TokenArray:
        if isinstance(array, ShardedArray):
            return array.select(pieces)  # a slice would read it
        return np.concatenate([array[start:stop] for start, stop in pieces])

    meta = tokens.meta
    if (flags := tokens.flags("eval")) is not None:
        meta = meta | {"flags": meta["flags"] | {"eval": select(flags)}}
    return tokens._replace(eval=select(tokens.eval), meta=meta)


def _align_to_documents(tokens: data.Tokens, targets: list[int]) -> list[int]:
    """Moves the inner ones of ascending offsets to the nearest start of a document.

    An offset stays as it is if plain text has no boundary near it.
    """
    ids = tokens.eval
    flags = tokens.flags("eval")
    conversations = None if flags is None else find_spans(flags).document_starts
    aligned = []
    for before, target, after in zip(targets, targets[1:], targets[2:], strict=False):
        starts = conversations
        if starts is None:
            reach = min((target - before) // 2, (after - target) // 2, 2**20)
            nearby = ids[target - reach : target + reach]
            starts = target - reach + 1 + np.flatnonzero(nearby == tokens.tokenizer.eos)
            starts = starts if len(starts) else np.array([target])
        starts = starts[(starts >= 2) & (starts <= len(ids) - 2)]
        if not len(starts):
            raise ConfigError(
                "the held-out data is too small to divide for a holdout; raise "
                "data.eval_fraction, or set evaluate.holdout_fraction to 0"
            )
        aligned.append(int(starts[abs(starts - target).argmin()]))
    return [targets[0], *aligned, targets[-1]]
