"""Deals an update's steps into minibatches, one for each optimizer step.

Without replay, each of `objective.passes` minibatches holds all steps of the update's
groups, as in DART. With replay there are `objective.replay` more. The passes over the
groups are then spread over all of them, and the experience pool fills each one up.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.trajectory import Batch, gather_history, padded_size
from jaxlab.rl.rollout_service.weight_store import gather_to_host

PoolSampler = Callable[[np.random.Generator, int], Batch]
"""Samples a number of steps from the experience pool."""


class BatchConstants(NamedTuple):
    """The values of each step that stay constant during an update."""

    logp_old: Any
    """float32 [step, token]; None: use the current parameters' log-probabilities"""
    logp_ref: Any
    """float32 [step, token]; None: no KL penalty"""
    advantage: Any
    """float32 [step]"""
    keep: Any
    """bool [step]: the steps to train on"""
    is_pooled: Any
    """bool [step]: the steps that are replayed. Their old and reference policies are
    the current one, so neither the clip nor the KL penalty holds them back."""


class Minibatch(NamedTuple):
    """The input of one optimizer step."""

    constants: BatchConstants
    batch: Batch


def deal_minibatches(
    run: RLRun,
    groups: Minibatch | None,
    sample_pool: PoolSampler | None,
    rng: np.random.Generator,
) -> Iterator[Minibatch]:
    """Yields the minibatches of an update.

    Args:
        run: the config.
        groups: all steps of the update's groups; None: it has none.
        sample_pool: None without replay, or while the pool is empty.
        rng: shuffles the groups' steps, and samples the pool's.
    """
    passes = 0 if groups is None else run.objective.passes
    if sample_pool is None:
        if groups is not None:
            yield from [groups] * passes
        return
    order = np.zeros(0, int)
    if groups is not None:
        groups = Minibatch(*jax.tree.map(gather_to_host, groups))
        steps = _find_steps_with_gradient(run, groups.constants)
        order = np.concatenate([rng.permutation(steps) for _ in range(passes)])
    shares = np.array_split(order, passes + run.objective.replay)
    # The pool keeps at least half of each minibatch, however long the groups are.
    size = padded_size(2 * len(shares[0]), run.cloning.batch_size)
    for share in shares:
        parts = [_from_pool(sample_pool(rng, size - len(share)), run)]
        if groups is not None:
            parts.append(_take_steps(groups, share))
        yield jax.tree.map(lambda *rows: np.concatenate(rows), *parts)


def _find_steps_with_gradient(run: RLRun, constants: BatchConstants) -> np.ndarray:
    """Returns the indices of the groups' steps that can change the weights."""
    if run.objective.beta or run.objective.entropy:
        return np.flatnonzero(constants.keep)
    return np.flatnonzero(constants.keep & (constants.advantage != 0))


def _take_steps(groups: Minibatch, steps: np.ndarray) -> Minibatch:
    constants, batch = jax.tree.map(lambda x: x[steps], groups)
    return Minibatch(constants, _fill_temperature(gather_history(batch, groups.batch)))


def _from_pool(batch: Batch, run: RLRun) -> Minibatch:
    """Returns pooled steps with the constants that make DART's loss their cloning."""
    unused = np.zeros(batch.mask.shape, np.float32)
    all_steps = np.ones(len(batch.mask), bool)
    constants = BatchConstants(
        logp_old=unused,
        logp_ref=unused if run.objective.beta else None,
        # The loss averages over an action's tokens, but its likelihood is their sum.
        advantage=batch.mask.sum(axis=1, dtype=np.float32),
        keep=all_steps,
        is_pooled=all_steps,
    )
    # Like a demonstration, a pooled success has the importance weight 1.
    batch = batch._replace(logp=np.full_like(batch.logp, np.nan))
    return Minibatch(constants, _fill_temperature(batch))


def _fill_temperature(batch: Batch) -> Batch:
    if batch.temperature is not None:
        return batch
    return batch._replace(temperature=np.ones(len(batch.mask), np.float32))
