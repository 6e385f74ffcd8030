"""Pure update functions for DART's objective and for behavior cloning.

An update takes a batch of complete groups. It first computes what does not depend on
the changing weights (advantages, the entropy mask, and the old and reference
log-probabilities), then takes `objective.passes` optimizer steps. Under `jax.set_mesh`
the state and each micro-batch are sharded, with the same results.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab._compat import cpu_compiler_options
from jaxlab.core import step
from jaxlab.core.model import compute_dtype
from jaxlab.core.param_types import merge_params, split_adapters
from jaxlab.core.state import State as TrainState
from jaxlab.core.state import init_state
from jaxlab.models import kernels
from jaxlab.parallel.mesh import constrain
from jaxlab.rl.algorithm.advantage import stepwise_advantage
from jaxlab.rl.algorithm.curation import entropy_mask
from jaxlab.rl.algorithm.loss import dart_loss
from jaxlab.rl.config import Cloning, Curation, Objective, RLRun
from jaxlab.rl.data_manager.trajectory import (
    Batch,
    Trajectory,
    collate,
    gather_history,
    padded_size,
)
from jaxlab.rl.policies.api import Learner, Policy, Scores
from jaxlab.rl.training import batching
from jaxlab.rl.training.sharding import (
    constrain_state,
    count_batch_shards,
    create_sharded,
)
from jaxlab.system import logs

logger = logs.get_logger(__name__)
ScoreFn = Callable[..., Scores]
"""The signature of `Policy.score`."""

CPU_MICROBATCH = 4
"""Steps per micro-batch on CPU; more overflow the cache and take twice as long."""
_MIN_PADDED_STEPS = 32
_MIN_PADDED_STEPS_ON_CPU = 512
"""Batches are padded to these sizes times a power of 2; see `padded_batch_size`."""


class LearnerState(NamedTuple):
    """The train state and the reference policy."""

    train: TrainState
    reference: optax.Params | None
    """The initial trainable parameters; None without a KL penalty."""

    @property
    def params(self) -> optax.Params:
        """The policy's full parameters, for rollouts."""
        return full_params(self.train)


class BatchConstants(NamedTuple):
    """Per-batch values that stay constant during an update."""

    logp_old: jax.Array | None
    """float32 [step, token]; None: use the current parameters' log-probabilities"""
    logp_ref: jax.Array | None
    """float32 [step, token]"""
    advantage: jax.Array
    """float32 [step]"""
    keep: jax.Array
    """bool [step]: the steps to train on"""


def build_learner(run: RLRun, policy: Policy) -> Learner:
    """Builds a run's `init` and jitted `update`, which use the mesh they are called on.

    With `encode` or `responses_per_prompt`, `update` begins with work on the host.
    """
    tx = _build_optimizer(run)
    score = policy.score
    size = policy.micro_batch_size
    block = policy.responses_per_prompt
    if block > 1:
        assert policy.score_shared is not None
        score = partial(batching.score_blocks, policy.score_shared, block)
        if size or kernels.on_cpu():
            # A micro-batch must not split a block of responses to one prompt.
            size = math.ceil((size or CPU_MICROBATCH) / block) * block
    options = {"objective": run.objective, "curation": run.curation, "size": size}
    update = partial(dart_update, score=score, tx=tx, **options)
    # With compiler options, it cannot be nested in another jit.
    is_tuned = block > 1 and kernels.on_cpu()
    xla = cpu_compiler_options(compute_dtype(run.policy)) if is_tuned else None
    update = jax.jit(update, donate_argnums=0, compiler_options=xla)

    def init(params: chex.ArrayTree) -> LearnerState:
        train = _init_train_state(cast_frozen(run, params), tx)
        # The update donates the state, and one buffer cannot be donated twice.
        reference = jax.tree.map(jnp.copy, train.params) if run.objective.beta else None
        return LearnerState(train, reference)

    def prepare_and_update(
        state: LearnerState, batch: Batch
    ) -> tuple[LearnerState, dict[str, jax.Array]]:
        if policy.encode is not None:
            batch = batching.encode_screens(batch, partial(policy.encode, state.params))
        if block > 1:
            batch = batching.sort_by_prompt(batch, block, padded_batch_size)
        return update(state, batch)

    is_plain = policy.encode is None and block == 1
    return Learner(
        partial(create_sharded, init), update if is_plain else prepare_and_update
    )


def build_replay_step(
    run: RLRun, policy: Policy
) -> Callable[[LearnerState, Batch], tuple[LearnerState, dict[str, jax.Array]]]:
    """Builds a jitted `cloning_step` that shares the learner's optimizer and state."""
    clone = partial(
        cloning_step,
        score=policy.score,
        tx=_build_optimizer(run),
        size=policy.micro_batch_size,
        entropy_coef=run.cloning.entropy,
    )
    clone = jax.jit(clone, donate_argnums=0)

    def replay_step(
        state: LearnerState, batch: Batch
    ) -> tuple[LearnerState, dict[str, jax.Array]]:
        train, metrics = clone(state.train, batch)
        return state._replace(train=train), metrics

    return replay_step


def _build_optimizer(run: RLRun) -> optax.GradientTransformation:
    objective = run.objective
    passes = objective.passes if objective.policy_gradient else 0
    # The schedule counts optimizer steps: one for each pass and each replay batch.
    return run.optimizer.build(max(run.steps, 1) * (passes + objective.replay))


def full_params(train: TrainState) -> optax.Params:
    """Returns the trainable and frozen parameters as one tree."""
    return merge_params(train.params, train.frozen)


def cast_matrices(weights: optax.Params | None, dtype: str) -> Any:
    """Casts the floating-point matrices; norm scales and biases stay as they are."""

    def cast(x: Any) -> Any:
        is_matrix = x.ndim > 1 and jnp.issubdtype(x.dtype, jnp.floating)
        return x.astype(dtype) if is_matrix else x

    return jax.tree.map(cast, weights)


def cast_frozen(run: RLRun, params: chex.ArrayTree) -> chex.ArrayTree:
    """Returns a policy's weights with the frozen matrices in `run.frozen_dtype`."""
    trained, frozen = split_adapters(params)
    auto = run.frozen_dtype == "auto"
    dtype = compute_dtype(run.policy) if auto else run.frozen_dtype
    return merge_params(trained, cast_matrices(frozen, dtype))


def _init_train_state(
    params: optax.Params, tx: optax.GradientTransformation
) -> TrainState:
    """Creates the train state; with LoRA, only the adapters are trainable."""
    # Copied, because the state is donated.
    trained, frozen = split_adapters(jax.tree.map(jnp.copy, params))
    return init_state(trained, tx, ema=False, frozen=frozen)


def _bind_frozen(score: ScoreFn, train: TrainState) -> ScoreFn:
    """Returns `score` as a function of the trainable parameters only."""
    return lambda params, *steps: score(merge_params(params, train.frozen), *steps)


def padded_batch_size(steps: int) -> int:
    """Returns the size to which a batch of `steps` steps is padded.

    Each new size triggers a compilation. CPUs use fewer sizes, because micro-batching
    skips the padding there.
    """
    minimum = _MIN_PADDED_STEPS_ON_CPU if kernels.on_cpu() else _MIN_PADDED_STEPS
    return padded_size(steps, minimum)


def precompute_batch(
    params: optax.Params,
    reference: optax.Params | None,
    batch: Batch,
    *,
    score: ScoreFn,
    curation: Curation,
    multi_pass: bool = True,
    size: int | None = None,
) -> BatchConstants:
    """Computes the values that stay constant while a batch of groups is trained on.

    Without `multi_pass` the batch is used once, so the gradient's forward pass already
    yields the old log-probabilities. `size` is the micro-batch size.
    """
    valid = jnp.asarray(batch.mask).any(1)

    def logp(theta: optax.Params) -> jax.Array:
        def on_microbatch(subset: Batch) -> tuple[None, jax.Array]:
            return None, _score(score, theta, subset, batch).logp

        _, stacked = _microbatched(on_microbatch, batch, valid, size)
        return stacked.reshape(-1, stacked.shape[-1])[: len(valid)]

    return BatchConstants(
        logp(params) if multi_pass else None,
        None if reference is None else logp(reference),
        stepwise_advantage(batch.reward, batch.group, mask=valid),
        entropy_mask(batch.entropy, batch.group, curation.entropy_quantile, mask=valid),
    )


def dart_gradient(
    params: optax.Params,
    constants: BatchConstants,
    batch: Batch,
    *,
    score: ScoreFn,
    objective: Objective,
    curation: Curation,
    size: int | None = None,
) -> tuple[optax.Updates, dict[str, jax.Array]]:
    """Returns the gradient of `dart_loss` and its metrics.

    Steps without rollout log-probabilities (NaN: demonstrations) get importance weight
    1. The entropy bonus, which is not in the paper, uses the mean over trained steps of
    each action's entropy, summed over its tokens.
    """
    full_batch = batch

    def on_microbatch(
        inputs: tuple[BatchConstants, Batch],
    ) -> tuple[chex.ArrayTree, dict[str, jax.Array]]:
        """Returns a micro-batch's sums and its maxima."""
        constants, batch = inputs

        def loss(theta: optax.Params) -> tuple[jax.Array, dict[str, jax.Array]]:
            scores = _score(score, theta, batch, full_batch)
            logp = scores.logp
            old = constants.logp_old
            # In a single pass pi_old is pi, so rho is 1 and only its gradient matters.
            old = jax.lax.stop_gradient(logp) if old is None else old
            rollout = jnp.where(jnp.isnan(batch.logp), old, batch.logp)
            value, metrics = dart_loss(
                logp,
                old,
                old if curation.importance_cap is None else rollout,
                constants.logp_ref,
                constants.advantage,
                batch.mask,
                constants.keep,
                clip_low=objective.clip_low,
                clip_high=objective.clip_high,
                beta=objective.beta,
                cap=curation.importance_cap or 1.0,
                ratio=objective.ratio,
            )
            trained = batch.mask & constants.keep[:, None]
            entropy = jnp.sum(jnp.where(trained, scores.entropy, 0))
            if objective.entropy:
                bonus = getattr(scores, "bonus", scores.entropy)
                bonus = jnp.sum(jnp.where(trained, bonus, 0))
                value -= objective.entropy * bonus / jnp.maximum(metrics["steps"], 1)
            reported = {"loss": value, "entropy": entropy}
            reported |= _measure_mismatch(old - rollout, batch, constants.keep)
            return value, metrics | jax.lax.stop_gradient(reported)

        gradient, metrics = jax.grad(loss, has_aux=True)(params)
        summed = "steps", "tokens", "entropy", "mismatch_fresh", "fresh"
        counts = {name: metrics.pop(name) for name in summed}
        maxima = {name: metrics.pop(name) for name in ("ratio_max", "mismatch_max")}
        del metrics["kept"]  # recomputed below over the full batch
        # Micro-batches differ in their numbers of trained steps. Weighting each mean by
        # that number makes the result independent of how the batch is split.
        means = constrain_state(gradient), metrics
        return (jax.tree.map(lambda x: counts["steps"] * x, means), counts), maxima

    valid = jnp.asarray(batch.mask).any(1)
    (means, counts), maxima = _microbatched(
        on_microbatch, (constants, batch), valid, size
    )
    steps = jnp.maximum(counts["steps"], 1)
    gradient, metrics = jax.tree.map(lambda x: x / steps, means)
    counts["entropy"] /= jnp.maximum(counts["tokens"], 1)
    kept = counts["steps"] / jnp.maximum(valid.sum(), 1)
    counts["mismatch_fresh"] /= jnp.maximum(counts.pop("fresh"), 1)
    return gradient, metrics | counts | {"kept": kept} | jax.tree.map(jnp.max, maxima)


def _measure_mismatch(
    log_weight: jax.Array, batch: Batch, keep: jax.Array
) -> dict[str, jax.Array]:
    """Returns statistics of |log(pi_old / pi_rollout)|, even without a correction.

    `mismatch_fresh` is a sum over the `fresh` steps, those without staleness.
    """
    size = jnp.where(batch.mask, jnp.abs(log_weight), 0)
    tokens = jnp.maximum(batch.mask.sum(1), 1)
    kept = keep & batch.mask.any(1)
    mean = size.sum(1) / tokens
    fresh = (batch.lag == 0) & (batch.mask & ~jnp.isnan(batch.logp)).any(1)
    return {
        "mismatch": jnp.where(kept, mean, 0).sum() / jnp.maximum(kept.sum(), 1),
        "mismatch_max": size.max(),
        "mismatch_fresh": jnp.where(fresh, mean, 0).sum(),
        "fresh": jnp.sum(fresh),
    }


def dart_update(
    state: LearnerState,
    batch: Batch,
    *,
    score: ScoreFn,
    tx: optax.GradientTransformation,
    objective: Objective,
    curation: Curation,
    size: int | None = None,
) -> tuple[LearnerState, dict[str, jax.Array]]:
    """Runs one update: `objective.passes` optimizer steps on a batch of whole groups.

    A pass with a non-finite loss or gradient is skipped and counted. `size` is the
    micro-batch size; see `_microbatched`.

    Returns:
        The new state and the last pass's metrics: those of `dart_loss` and the
        optimizer step, `entropy` (nats per trained token), `demonstrated` (fraction of
        steps from demonstrations), `success` (mean reward over steps), `mismatch_max`
        (the largest of any token) and `mismatch_fresh` (the mean over steps without
        staleness: above rounding, the trainer does not see what the policy saw).
    """
    batch = jax.tree.map(jnp.asarray, batch)
    passes = objective.passes
    score = _bind_frozen(score, state.train)
    constants = precompute_batch(
        state.train.params,
        state.reference,
        batch,
        score=score,
        curation=curation,
        multi_pass=passes > 1,
        size=size,
    )

    def run_pass(train: TrainState, _: None) -> tuple[TrainState, dict[str, jax.Array]]:
        gradient, metrics = dart_gradient(
            train.params,
            constants,
            batch,
            score=score,
            objective=objective,
            curation=curation,
            size=size,
        )
        train, step_metrics = step.apply_gradient(
            train, gradient, metrics["loss"], tx=tx, on_nonfinite="skip"
        )
        return train, metrics | step_metrics

    if passes == 1:
        train, metrics = run_pass(state.train, None)
    else:
        train, stacked = jax.lax.scan(run_pass, state.train, None, passes)
        metrics = jax.tree.map(lambda x: x[-1], stacked)
    valid = batch.mask.any(1)
    steps = jnp.maximum(valid.sum(), 1)
    metrics["demonstrated"] = jnp.sum(jnp.isnan(batch.logp).any(1) & valid) / steps
    metrics["success"] = jnp.sum(jnp.where(valid, batch.reward, 0)) / steps
    return constrain_state(LearnerState(train, state.reference)), metrics


def cloning_step(
    train: TrainState,
    batch: Batch,
    *,
    score: ScoreFn,
    tx: optax.GradientTransformation,
    size: int | None = None,
    entropy_coef: float = 0.0,
) -> tuple[TrainState, dict[str, jax.Array]]:
    """Runs one optimizer step of behavior cloning; returns the state and metrics.

    The loss is the negative log-likelihood of the demonstrated actions, summed over
    tokens and averaged over steps. `entropy_coef` times their entropy is subtracted for
    the gradient (the confidence penalty of arXiv 1701.06548). The metrics are the
    optimizer step's, with `loss` and `entropy` (nats per token).
    """
    batch = jax.tree.map(jnp.asarray, batch)
    valid = jnp.asarray(batch.mask).any(1)

    def on_microbatch(subset: Batch) -> tuple[chex.ArrayTree, None]:
        def loss(theta: optax.Params) -> tuple[jax.Array, dict[str, jax.Array]]:
            scores = _score(_bind_frozen(score, train), theta, subset, subset)
            nll = -jnp.sum(jnp.where(subset.mask, scores.logp, 0))
            entropy = jnp.where(subset.mask, scores.entropy, 0).sum()
            reported = jax.lax.stop_gradient({"loss": nll, "entropy": entropy})
            return nll - entropy_coef * entropy if entropy_coef else nll, reported

        gradient, sums = jax.grad(loss, has_aux=True)(train.params)
        return (constrain_state(gradient), sums), None

    (gradient, sums), _ = _microbatched(on_microbatch, batch, valid, size)
    steps = jnp.maximum(valid.sum(), 1)
    nll = sums["loss"] / steps
    entropy = sums["entropy"] / batch.mask.sum()
    gradient = jax.tree.map(lambda x: x / steps, gradient)
    train, metrics = step.apply_gradient(
        train, gradient, nll, tx=tx, on_nonfinite="skip"
    )
    return constrain_state(train), metrics | {"entropy": entropy}


def select_demonstrations(episodes: Sequence[Trajectory]) -> list[Trajectory]:
    """Returns the successes, and for a task without any, the episodes with a reward.

    A reward may shrink with every step, so that not even an expert reaches 1.
    """
    solved = {episode.task for episode in episodes if episode.is_success}
    return [
        episode
        for episode in episodes
        if episode.is_success or (episode.reward > 0 and episode.task not in solved)
    ]


def cloning_updates(
    config: Cloning,
    policy: Policy,
    params: optax.Params,
    demonstrations: Sequence[Trajectory],
    seed: int,
    resume: Callable[[TrainState], tuple[TrainState, int]] = lambda state: (state, 0),
) -> Iterator[tuple[TrainState, dict[str, jax.Array]]]:
    """Runs behavior cloning, yielding the state and metrics after each update.

    Uses those of `select_demonstrations`, and raises ValueError if there are none. Each
    batch depends only on `seed` and the update's number. `resume` maps the initial
    state to (state to resume from, updates done).
    """
    successes = select_demonstrations(demonstrations)
    if not successes:
        raise ValueError(f"none of {len(demonstrations)} demonstrations succeeded")
    steps = collate([[demo] for demo in successes], 0, screens=policy.history_length)
    if policy.encode is not None:
        steps = batching.encode_screens(steps, partial(policy.encode, params))
    tx = config.optimizer.build(config.updates)
    options = {
        "tx": tx,
        "size": policy.micro_batch_size,
        "entropy_coef": config.entropy,
    }
    update = partial(cloning_step, score=policy.score, **options)
    update = jax.jit(update, donate_argnums=0)
    train, first = resume(create_sharded(partial(_init_train_state, tx=tx), params))
    for index in range(first, config.updates):
        rng = np.random.default_rng((seed, index))
        indices = rng.integers(len(steps.tokens), size=config.batch_size)
        batch = jax.tree.map(lambda x, r=indices: x[r], steps)
        batch = gather_history(batch, steps)
        # One update is in flight at most: on CPU, the collectives of many can deadlock.
        train, metrics = update(jax.block_until_ready(train), batch)
        yield train, metrics


def clone_policy(
    config: Cloning,
    policy: Policy,
    params: optax.Params,
    demonstrations: Sequence[Trajectory],
    seed: int,
) -> Iterator[tuple[optax.Params, dict[str, jax.Array]]]:
    """Like `cloning_updates`, but yields the parameters instead of the state."""
    for train, metrics in cloning_updates(config, policy, params, demonstrations, seed):
        yield full_params(train), metrics


def _microbatched(
    function: Callable[[Any], tuple[Any, Any]],
    inputs: tuple,
    valid: jax.Array,
    size: int | None = None,
) -> tuple[Any, Any]:
    """Applies a function to micro-batches along the leading (step) axis of `inputs`.

    The function returns two pytrees. The first is summed over the micro-batches, and
    the second is stacked along a new leading axis. Trailing micro-batches that are all
    padding (`valid` is False) are skipped, and count as zeros. `size` is in steps per
    device; None: `CPU_MICROBATCH` on CPU, else the whole batch.

    `optax.microbatch` does this too, but needs optax 0.2.7, which levanter excludes.
    """
    inputs = jax.tree.map(jnp.asarray, inputs)
    size = size or (CPU_MICROBATCH if kernels.on_cpu() else None)
    if size is None:
        sums, outputs = function(inputs)
        return sums, jax.tree.map(lambda x: x[None], outputs)
    size *= count_batch_shards()

    def split(x: jax.Array) -> jax.Array:
        padding = [(0, -len(x) % size)] + [(0, 0)] * (x.ndim - 1)
        return jnp.pad(x, padding).reshape(-1, size, *x.shape[1:])

    microbatches = jax.tree.map(split, inputs)
    count = math.ceil(len(valid) / size)

    def run(index: jax.Array) -> tuple[Any, Any]:
        return function(jax.tree.map(lambda x: x[index], microbatches))

    def accumulate(index: jax.Array, carry: tuple[Any, Any]) -> tuple[Any, Any]:
        totals, stacked = carry
        sums, outputs = run(index)
        totals = jax.tree.map(jnp.add, totals, sums)
        stacked = jax.tree.map(lambda x, row: x.at[index].set(row), stacked, outputs)
        return totals, stacked

    sums, outputs = jax.eval_shape(run, 0)
    totals = jax.tree.map(jnp.zeros_like, sums)
    stacked = jax.tree.map(lambda x: jnp.zeros((count, *x.shape), x.dtype), outputs)
    # This bound is traced, so skipping the trailing padding needs no recompilation.
    last = jnp.max(jnp.where(valid, 1 + jnp.arange(len(valid)), 0))
    needed = (last + size - 1) // size
    return jax.lax.fori_loop(0, needed, accumulate, (totals, stacked))


def _score(score: ScoreFn, params: optax.Params, subset: Batch, batch: Batch) -> Scores:
    params = jax.tree.map(jnp.asarray, params)
    subset = gather_history(subset, batch)
    inputs = [subset.images, subset.instruction, subset.tokens, subset.mask]
    if subset.temperature is not None:  # a micro-batch is padded with zeros
        inputs.append(jnp.where(subset.temperature > 0, subset.temperature, 1))
    return score(params, *jax.tree.map(lambda x: constrain(x, "batch"), inputs))
