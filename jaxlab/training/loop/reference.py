"""Computes DPO's reference, the log-odds of each pair under the run's first weights.

Only pairs that the run will read are scored, before its first step. The results are
kept in the run folder, so a resumed run has the same ones and needs no second model.
"""

import json
import math
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab import config, storage
from jaxlab.core.loss import score_pairs
from jaxlab.core.model import VariablesApply
from jaxlab.core.state import State
from jaxlab.core.step import split_micro_batches
from jaxlab.data import Batch, Tokens
from jaxlab.data.packing import find_spans
from jaxlab.data.token_files.folder import hash_json
from jaxlab.parallel.host_batch import local_rows, put_batch
from jaxlab.parallel.multihost import broadcast_from_process_0
from jaxlab.system import logs
from jaxlab.training.inputs.provenance import Input, Provenance
from jaxlab.training.program import Program, micro_batch_tokens
from jaxlab.training.run_info import complete_rewards

logger = logs.get_logger(__name__)

SAVE_INTERVAL_S = 30.0


def locate_reference(out: storage.AnyPath, corpus: Input) -> storage.AnyPath:
    """Returns the folder that a run has if that corpus consists of pairs."""
    return out / "reference" / str(corpus.content_hash)


class Reference:
    """Scores pairs with the reference model; all processes must call it together."""

    def __init__(
        self, program: Program, inputs: Provenance, get_base: Callable[[], State]
    ) -> None:
        """`get_base` returns the state before step 1, and is called only if needed."""
        run = program.run
        self._program = program
        self._get_weights = cache(lambda: program.weights(get_base()))
        model = config.to_json((run.model, run.lora, run.trainable, run.frozen_dtype))
        base = inputs.base.content_hash or run.seed, run.init.adapter
        self._key = hash_json([model, base])[:16]
        self._folder = locate_reference(storage.as_path(run.out), inputs.corpus)
        replicated = NamedSharding(program.mesh, PartitionSpec())
        self._score = jax.jit(partial(_score, program), out_shardings=replicated)

    def compute(self, split: str, tokens: Tokens, batches: Any) -> np.ndarray:
        """Returns `score_pairs` of a split, [2, pairs]; NaN for those in no batch.

        The dataset `batches` has the rows of all processes.
        """
        path = self._folder / f"{split}-{self._key}.json"
        flags: Any = tokens.flags(split)
        load = partial(_load, path, len(find_spans(flags).document_starts))
        stored = np.array(broadcast_from_process_0(load), np.float32)
        scores = stored.copy()
        last_save = time.monotonic()
        for number, batch in enumerate(batches, 1):
            self._fill(scores, batch)
            if number == len(batches) or time.monotonic() > last_save + SAVE_INTERVAL_S:
                if not np.array_equal(scores, stored, equal_nan=True):
                    _save(path, scores)
                    logger.info(f"reference {split}: {number}/{len(batches)} batches")
                last_save = time.monotonic()
        return scores

    def _fill(self, scores: np.ndarray, batch: Batch) -> None:
        """Scores a batch, if it has pairs without a result."""
        pairs_abt = batch.targets_abt.pairs
        is_new_abt = (pairs_abt >= 0) & np.isnan(scores[0, pairs_abt])
        if not is_new_abt.any():
            return
        mesh = self._program.mesh
        rows = pairs_abt.shape[1]
        local = local_rows(mesh, rows)
        batch = put_batch(mesh, jax.tree.map(lambda x: x[:, local], batch), rows, local)
        scores_2abt = np.asarray(self._score(self._get_weights(), batch))
        scores[:, pairs_abt[is_new_abt]] = scores_2abt[:, is_new_abt]


def attach_reference(scores: np.ndarray, batch: Batch) -> Batch:
    """Returns a batch whose targets have the results of `Reference.compute`."""
    targets = batch.targets_abt
    log_odds, chosen = np.where(targets.pairs >= 0, scores[:, targets.pairs], 0)
    targets = targets._replace(reference=log_odds, chosen_reference=chosen)
    return batch._replace(targets_abt=targets)


def summarize_pairs(sums: list[tuple[Any, ...]]) -> dict[str, float]:
    """Reduces `eval_step`'s sums over preference pairs to their metrics."""
    totals = np.sum(jax.device_get(sums), axis=0, dtype=np.float64).tolist()
    loss, count, correct, margins, rewards = totals
    scores = {
        "eval/loss": loss / count,
        "eval/accuracy": correct / count,
        "eval/margin": margins / count,
        "eval/reward_chosen": rewards / count,
        "eval/pairs": count,
    }
    return complete_rewards(scores, "eval")


def _score(program: Program, weights: Any, batch: Batch) -> jax.Array:
    """Returns `score_pairs` of each micro-batch, [2, a, b, t]."""
    tokens = micro_batch_tokens(program.run, program.mesh)
    pieces = batch if tokens is None else split_micro_batches(batch, tokens)
    score = partial(score_pairs, weights, apply=VariablesApply(program.model))
    return jnp.stack(jax.lax.map(score, pieces)).reshape(2, *batch.mask_abt.shape)


def _load(path: storage.AnyPath, pairs: int) -> list[list[float]]:
    unknown = [math.nan] * pairs
    if not path.is_file():
        return [unknown, unknown]
    stored = json.loads(path.read_text())
    # jaxlab 0.10 stored only the log-odds, and the run may no longer have its base.
    return stored if isinstance(stored[0], list) else [stored, unknown]


def _save(path: storage.AnyPath, scores: np.ndarray) -> None:
    if jax.process_index() == 0:
        path.parent.mkdir(parents=True, exist_ok=True)
        storage.write_text(path, json.dumps(scores.tolist()))
