"""Pure update functions for DART's objective and for behavior cloning.

An update first computes what does not depend on the changing weights: the advantages
of its groups, the entropy mask, and the old and reference log-probabilities. Each
optimizer step then descends `dart_loss` on one of `deal_minibatches`. Under
`jax.set_mesh` the state and each micro-batch are sharded, with the same results.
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
from jaxlab.rl.config import Cloning, RLRun
from jaxlab.rl.data_manager.trajectory import (
    Batch,
    Trajectory,
    collate,
    gather_history,
    padded_size,
)
from jaxlab.rl.policies.api import FindBucket, Learner, Policy, Scores
from jaxlab.rl.rollout_service.weight_store import gather_to_host
from jaxlab.rl.training import batching
from jaxlab.rl.training.minibatches import (
    BatchConstants,
    Minibatch,
    PoolSampler,
    deal_minibatches,
)
from jaxlab.rl.training.sharding import (
    constrain_state,
    count_batch_shards,
    create_sharded,
)

ScoreFn = Callable[..., Scores]
"""The signature of `Policy.score`."""

CPU_MICROBATCH = 4
"""Steps per micro-batch on CPU; more overflow the cache and take twice as long."""
_MIN_PADDED_STEPS = 32
_MIN_PADDED_STEPS_ON_CPU = 512
"""Batches are padded to these sizes times a power of 2; see `padded_batch_size`."""
_LOSS_MEANS = ("policy_loss", "kl", "ratio", "clipped_low", "clipped_high")
_LOSS_MEANS += ("weight", "truncated", "advantage")
"""The metrics of `dart_loss` that are logged as they are."""


class LearnerState(NamedTuple):
    """The train state and the reference policy."""

    train: TrainState
    reference: optax.Params | None
    """The initial trainable parameters; None without a KL penalty."""

    @property
    def params(self) -> optax.Params:
        """The policy's full parameters, for rollouts."""
        return full_params(self.train)


class Tally(NamedTuple):
    """Metrics in a form that combines over micro-batches and optimizer steps."""

    means: dict[str, tuple[Any, Any]]
    """The sum and the count of each mean."""
    maxima: dict[str, Any]


def build_learner(run: RLRun, policy: Policy) -> Learner:
    """Builds a run's `init` and `update`, which use the mesh they are called on."""
    objective = run.objective
    passes = objective.passes if objective.policy_gradient else 0
    tx = run.optimizer.build(max(run.steps, 1) * (passes + objective.replay))
    score = policy.score
    size = policy.micro_batch_size
    # The steps of a minibatch with replay rarely share a prompt.
    block = 1 if objective.replay else policy.responses_per_prompt
    if block > 1:
        assert policy.score_shared is not None
        score = partial(batching.score_blocks, policy.score_shared, block)
        if size or kernels.on_cpu():
            # A micro-batch must not split a block of responses to one prompt.
            size = math.ceil((size or CPU_MICROBATCH) / block) * block
    # With compiler options, a function cannot be nested in another jit.
    is_tuned = block > 1 and kernels.on_cpu()
    xla = cpu_compiler_options(compute_dtype(run.policy)) if is_tuned else None
    options = {"score": score, "run": run, "size": size}
    options["find_bucket"] = policy.find_bucket
    precompute = jax.jit(partial(precompute_batch, **options), compiler_options=xla)
    take_step = partial(dart_step, tx=tx, **options)
    take_step = jax.jit(take_step, donate_argnums=0, compiler_options=xla)

    def init(params: chex.ArrayTree) -> LearnerState:
        train = _init_train_state(cast_frozen(run, params), tx)
        # The update donates the state, and one buffer cannot be donated twice.
        reference = jax.tree.map(jnp.copy, train.params) if objective.beta else None
        return LearnerState(train, reference)

    def prepare(state: LearnerState, batch: Batch) -> Minibatch:
        if policy.encode is not None:
            batch = batching.encode_screens(batch, partial(policy.encode, state.params))
        if block > 1:
            batch = batching.sort_by_prompt(batch, block, padded_batch_size)
        return Minibatch(precompute(state, batch), batch)

    def update(
        state: LearnerState, batch: Batch | None, sample_pool: PoolSampler | None = None
    ) -> tuple[LearnerState, dict[str, float]]:
        groups = None if batch is None else prepare(state, batch)
        rng = np.random.default_rng((run.seed, gather_to_host(state.train.step).item()))
        tallies = []
        metrics = {}
        for minibatch in deal_minibatches(run, groups, sample_pool, rng):
            state, tally, metrics = take_step(state, minibatch)
            # Waiting for each step keeps a single minibatch in memory.
            tallies.append(jax.device_get(tally))
        metrics = {name: float(value) for name, value in metrics.items()}
        metrics |= summarize_tallies(tallies)
        return state, metrics if groups is None else metrics | _describe_groups(groups)

    return Learner(partial(create_sharded, init), update)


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
    return lambda params, *steps, **options: score(
        merge_params(params, train.frozen), *steps, **options
    )


def padded_batch_size(steps: int) -> int:
    """Returns the size to which a batch of `steps` steps is padded.

    Each new size triggers a compilation. CPUs use fewer sizes, because micro-batching
    skips the padding there.
    """
    minimum = _MIN_PADDED_STEPS_ON_CPU if kernels.on_cpu() else _MIN_PADDED_STEPS
    return padded_size(steps, minimum)


def precompute_batch(
    state: LearnerState,
    batch: Batch,
    *,
    score: ScoreFn,
    run: RLRun,
    size: int | None = None,
    find_bucket: FindBucket | None = None,
) -> BatchConstants:
    """Computes the values that stay constant while a batch of groups is trained on.

    `size` is the micro-batch size; see `_microbatched`. `find_bucket` is the policy's.
    """
    batch = jax.tree.map(jnp.asarray, batch)
    valid = jnp.any(batch.mask, axis=1)
    score = _bind_frozen(score, state.train)

    def logp(theta: optax.Params) -> jax.Array:
        def on_microbatch(subset: Batch) -> tuple[None, jax.Array]:
            forward = partial(_score, params=theta, subset=subset, batch=batch)
            return None, _in_bucket(forward, score, find_bucket, subset, batch).logp

        _, stacked = _microbatched(on_microbatch, batch, valid, size)
        return stacked.reshape(-1, stacked.shape[-1])[: len(valid)]

    advantage = stepwise_advantage(batch.reward, batch.group, mask=valid)
    if batch.is_beaten is not None:
        # A better result on another problem does not show that an action was wrong.
        advantage = jnp.where(batch.is_beaten, advantage, jnp.maximum(advantage, 0))
    # In an update of one optimizer step, its forward pass yields the old policy.
    is_single_step = run.objective.passes + run.objective.replay == 1
    quantile = run.curation.entropy_quantile
    return BatchConstants(
        logp_old=None if is_single_step else logp(state.train.params),
        logp_ref=None if state.reference is None else logp(state.reference),
        advantage=advantage,
        keep=entropy_mask(batch.entropy, batch.group, quantile, mask=valid),
        is_pooled=jnp.zeros_like(valid),
    )


def dart_step(
    state: LearnerState,
    minibatch: Minibatch,
    *,
    score: ScoreFn,
    tx: optax.GradientTransformation,
    run: RLRun,
    size: int | None = None,
    find_bucket: FindBucket | None = None,
) -> tuple[LearnerState, Tally, dict[str, jax.Array]]:
    """Takes one optimizer step; returns the state, the tally and the step's metrics.

    A step with a non-finite loss or gradient is skipped and counted.
    """
    train = state.train
    gradient, tally = dart_gradient(
        train.params,
        minibatch,
        score=_bind_frozen(score, train),
        run=run,
        size=size,
        find_bucket=find_bucket,
    )
    total, steps = tally.means["loss"]
    train, metrics = step.apply_gradient(
        train, gradient, total / jnp.maximum(steps, 1), tx=tx, on_nonfinite="skip"
    )
    return constrain_state(state._replace(train=train)), tally, metrics


def dart_gradient(
    params: optax.Params,
    minibatch: Minibatch,
    *,
    score: ScoreFn,
    run: RLRun,
    size: int | None = None,
    find_bucket: FindBucket | None = None,
) -> tuple[optax.Updates, Tally]:
    """Returns the gradient of the objective, averaged over the trained steps."""
    minibatch = jax.tree.map(jnp.asarray, minibatch)

    def on_microbatch(subset: Minibatch) -> tuple[chex.ArrayTree, dict[str, jax.Array]]:
        def loss(theta: optax.Params, score: ScoreFn) -> tuple[jax.Array, Tally]:
            scores = _score(score, theta, subset.batch, minibatch.batch)
            return _evaluate_objective(scores, subset, run)

        backward = partial(_differentiate, loss, params)
        gradient, tally = _in_bucket(
            backward, score, find_bucket, subset.batch, minibatch.batch
        )
        # Micro-batches differ in their numbers of trained steps. Weighting each mean by
        # that number makes the result independent of how the batch is split.
        _, steps = tally.means["loss"]
        gradient = jax.tree.map(lambda x: steps * x, gradient)
        return (gradient, tally.means), tally.maxima

    valid = jnp.any(minibatch.batch.mask, axis=1)
    (gradient, means), maxima = _microbatched(on_microbatch, minibatch, valid, size)
    steps = jnp.maximum(means["loss"][1], 1)
    gradient = jax.tree.map(lambda x: x / steps, gradient)
    return gradient, Tally(means, jax.tree.map(jnp.max, maxima))


def _evaluate_objective(
    scores: Scores, minibatch: Minibatch, run: RLRun
) -> tuple[jax.Array, Tally]:
    """Returns `dart_loss` with the entropy bonus, and the metrics.

    Steps without rollout log-probabilities (NaN: demonstrations) get importance weight
    1. The entropy bonus, which is not in the paper, uses the mean over trained steps of
    each action's entropy, summed over its tokens. All metrics but `loss` and `replay/`
    describe the groups' steps alone.
    """
    constants, batch = minibatch
    objective = run.objective
    cap = run.curation.importance_cap
    is_pooled = constants.is_pooled[:, None]
    current = jax.lax.stop_gradient(scores.logp)
    old = current
    reference = None
    if constants.logp_old is not None:
        old = jnp.where(is_pooled, current, constants.logp_old)
    if constants.logp_ref is not None:
        reference = jnp.where(is_pooled, current, constants.logp_ref)
    rollout = jnp.where(jnp.isnan(batch.logp), old, batch.logp)
    loss_on = partial(
        dart_loss,
        scores.logp,
        old,
        old if cap is None else rollout,
        reference,
        constants.advantage,
        batch.mask,
        clip_low=objective.clip_low,
        clip_high=objective.clip_high,
        beta=objective.beta,
        cap=cap or 1.0,
        ratio=objective.ratio,
    )
    loss, overall = loss_on(constants.keep)
    trained = batch.mask & constants.keep[:, None]

    def add_up(values: jax.Array, where: jax.Array) -> jax.Array:
        return jnp.sum(jnp.where(where, values, 0))

    if objective.entropy or (objective.replay and run.cloning.entropy):
        coefficient = jnp.where(is_pooled, run.cloning.entropy, objective.entropy)
        bonus = coefficient * getattr(scores, "bonus", scores.entropy)
        loss -= add_up(bonus, trained) / jnp.maximum(overall["steps"], 1)

    is_kept = constants.keep & ~constants.is_pooled
    _, metrics = loss_on(is_kept)
    steps = metrics["steps"]
    # The mismatch is measured even without a correction.
    mismatch = jnp.where(batch.mask, jnp.abs(old - rollout), 0)
    step_mismatch = mismatch.sum(1) / jnp.maximum(batch.mask.sum(1), 1)
    is_fresh = jnp.any(batch.mask & ~jnp.isnan(batch.logp), axis=1) & (batch.lag == 0)
    sampled = trained & ~is_pooled
    replayed = trained & is_pooled
    means = {name: (steps * metrics[name], steps) for name in _LOSS_MEANS} | {
        "loss": (overall["steps"] * loss, overall["steps"]),
        "entropy": (add_up(scores.entropy, sampled), sampled.sum()),
        "mismatch": (add_up(step_mismatch, is_kept), steps),
        "mismatch_fresh": (add_up(step_mismatch, is_fresh), is_fresh.sum()),
        "replay/loss": (-add_up(scores.logp, replayed), constants.is_pooled.sum()),
        "replay/entropy": (add_up(scores.entropy, replayed), replayed.sum()),
    }
    maxima = {"ratio_max": metrics["ratio_max"], "mismatch_max": mismatch.max()}
    return loss, jax.lax.stop_gradient(Tally(means, maxima))


def summarize_tallies(tallies: Sequence[Tally]) -> dict[str, float]:
    """Returns the metrics of some optimizer steps, without those of no step."""
    if not tallies:
        return {}
    means = jax.tree.map(lambda *x: np.sum(x), *(tally.means for tally in tallies))
    metrics = {name: total / count for name, (total, count) in means.items() if count}
    if "ratio" in metrics:
        metrics |= jax.tree.map(lambda *x: np.max(x), *(x.maxima for x in tallies))
    return {name: float(value) for name, value in metrics.items()}


def _describe_groups(groups: Minibatch) -> dict[str, float]:
    """Returns the trained tokens, and the fractions of steps of each kind."""
    batch = groups.batch
    mask = np.asarray(batch.mask)
    keep = gather_to_host(groups.constants.keep)
    valid = mask.any(1)
    return {
        "tokens": float(mask[keep].sum()),
        "kept": float(keep[valid].mean()),
        "demonstrated": float(np.isnan(batch.logp).any(1)[valid].mean()),
    }


def cloning_step(
    train: TrainState,
    batch: Batch,
    *,
    score: ScoreFn,
    tx: optax.GradientTransformation,
    size: int | None = None,
    find_bucket: FindBucket | None = None,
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

    def on_microbatch(subset: Batch) -> tuple[tuple[optax.Updates, Any], None]:
        def loss(
            theta: optax.Params, score: ScoreFn
        ) -> tuple[jax.Array, dict[str, jax.Array]]:
            scores = _score(_bind_frozen(score, train), theta, subset, subset)
            nll = -jnp.sum(jnp.where(subset.mask, scores.logp, 0))
            entropy = jnp.where(subset.mask, scores.entropy, 0).sum()
            reported = jax.lax.stop_gradient({"loss": nll, "entropy": entropy})
            return nll - entropy_coef * entropy if entropy_coef else nll, reported

        backward = partial(_differentiate, loss, train.params)
        gradient, sums = _in_bucket(backward, score, find_bucket, subset, subset)
        return (gradient, sums), None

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
        "find_bucket": policy.find_bucket,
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


def _differentiate[T](
    loss: Callable[[optax.Params, ScoreFn], tuple[jax.Array, T]],
    params: optax.Params,
    score: ScoreFn,
) -> tuple[optax.Updates, T]:
    """Returns the sharded gradient, and the second result of `loss`."""
    gradient, extras = jax.grad(loss, has_aux=True)(params, score)
    return constrain_state(gradient), extras


def _in_bucket[T](
    function: Callable[[ScoreFn], T],
    score: ScoreFn,
    find_bucket: FindBucket | None,
    subset: Batch,
    batch: Batch,
) -> T:
    """Calls `function` with the `score` of the shortest bucket that holds `subset`.

    `function` takes any gradient itself: that of a switch would store the activations
    of all buckets.
    """
    if find_bucket is None:
        return function(score)
    steps = gather_history(subset, batch)
    inputs = steps.images, steps.instruction, steps.tokens, steps.mask
    lengths, index = find_bucket(*inputs)
    branches = [partial(function, partial(score, length=n)) for n in lengths]
    return jax.lax.switch(index, branches)


def _score(score: ScoreFn, params: optax.Params, subset: Batch, batch: Batch) -> Scores:
    params = jax.tree.map(jnp.asarray, params)
    subset = gather_history(subset, batch)
    inputs = [subset.images, subset.instruction, subset.tokens, subset.mask]
    if subset.temperature is not None:  # a micro-batch is padded with zeros
        inputs.append(jnp.where(subset.temperature > 0, subset.temperature, 1))
    return score(params, *jax.tree.map(lambda x: constrain(x, "batch"), inputs))
