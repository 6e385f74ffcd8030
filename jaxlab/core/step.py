"""The pure train step and evaluation step."""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array

from jaxlab.core.chunked_loss import zeros_like_result
from jaxlab.core.loss import Apply, summed_loss
from jaxlab.core.model import DPO_BETA
from jaxlab.core.param_types import add_dropout, merge_params
from jaxlab.core.state import State, TrainState, with_frozen
from jaxlab.data import Batch, PairTargets
from jaxlab.parallel import collectives

Gradient = Callable[..., tuple[Any, ...]]
"""`mean_gradient`, options bound: `(params, batch[, frozen]) -> (gradient, loss)`."""


class RandomGradient(NamedTuple):
    """A `Gradient` that also takes the number of the step, as the keyword `step`."""

    function: Gradient

    def __call__(self, *args: Any, **options: Any) -> tuple[Any, ...]:
        """Calls the function."""
        return self.function(*args, **options)


def compute_gradient(
    gradient: Gradient, state: State, batch: Batch, **options: Any
) -> tuple[Any, ...]:
    """Calls a `Gradient` with the parts of the state that it takes."""
    frozen = () if state.frozen is None else (state.frozen,)
    if isinstance(gradient, RandomGradient):
        options["step"] = state.step
    return gradient(state.params, batch, *frozen, **options)


def mean_gradient(
    params: chex.ArrayTree,
    batch: Batch,
    frozen: chex.ArrayTree | None = None,
    *,
    apply: Apply,
    z_loss: float = 0.0,
    row_axes: tuple[str, ...] | None = None,
    with_counts: bool = False,
    balance_loss: float | None = None,
    dpo_beta: float = DPO_BETA,
    dropout: tuple[float, chex.PRNGKey] | None = None,
) -> tuple[Any, ...]:
    """Computes the gradient of the mean loss, with gradient accumulation.

    Micro-batches are summed before a single division, so the result does not depend on
    how the batch was split.

    Args:
        params: the trainable weights.
        batch: arrays [micro-batch, batch, sequence].
        frozen: the frozen weights, if any.
        apply: `({"params": weights}, tokens, segments_bt=...) -> logits`.
        z_loss: coefficient of the squared log-partition.
        row_axes: under `shard_map`, the mesh axes that shard the batch. `apply` then
            uses manual collectives, and `params` and `batch` are local shards.
        with_counts: also return the `counts` of `apply_gradient`.
        balance_loss: for the `apply` of a `Model.routed`, the coefficient of the load
            balancing loss.
        dpo_beta: the scale of the margins, if the batch has preference pairs.
        dropout: the rate at which LoRA's adapters drop inputs, and the step's key.

    Returns:
        The gradient, like `params`, and the mean loss in nats per token, or per pair.
    """
    manual = row_axes is not None
    loss = partial(
        summed_loss,
        apply=apply,
        z_loss=z_loss,
        by_hand=manual,
        count_correct=with_counts,
        balance_loss=balance_loss,
        dpo_beta=dpo_beta,
    )

    @partial(jax.grad, has_aux=True)
    def grad_fn(params: chex.ArrayTree, micro: Batch) -> Any:
        weights = merge_params(params, frozen)
        if dropout is not None:
            rate, key = dropout
            # Micro-batches and replicas have one key, but other tokens.
            key = jax.random.fold_in(key, micro.inputs_abt.sum())
            weights = add_dropout(weights, rate, key)
        return loss(weights, micro)

    if row_axes is not None:
        # The gradient of a replicated value would be all-reduced in every micro-batch.
        # That of a varying one stays local until the sum below.
        params = collectives.mark_varying(params, row_axes)
    total = _sum_over_micro_batches(partial(grad_fn, params), batch)
    if row_axes is not None:
        total = collectives.all_reduce_sums(total, row_axes)
    gradient, (nll, count, *further) = total
    # A batch without targets gives a zero gradient instead of NaN.
    divisor = jnp.maximum(count, 1.0)
    means = jax.tree.map(lambda g: g / divisor, gradient), nll / divisor
    if not with_counts:
        return means
    counts = {"tokens": count, "correct": further[0]}
    if isinstance(batch.targets_abt, PairTargets):
        correct, margins, rewards = further[:3]
        counts = {"pairs": count, "correct": correct}
        counts |= {"margin": margins / divisor, "reward_chosen": rewards / divisor}
    if balance_loss is not None:
        tokens_ln = further[-1]
        counts["expert_load"] = tokens_ln.max() * tokens_ln.shape[-1] / divisor
    return *means, counts


def _sum_over_micro_batches(function: Callable[[Batch], Any], batch: Batch) -> Any:
    """Sums a function's results over the leading axis of a batch."""
    first = jax.tree.map(lambda x: x[0], batch)
    if len(batch.inputs_abt) == 1:
        return function(first)
    function = jax.jit(function)  # traced once

    def add(total, micro):
        return jax.tree.map(jnp.add, total, function(micro)), None

    return jax.lax.scan(add, zeros_like_result(function, first), batch)[0]


def split_micro_batches(batch: Batch, tokens: int) -> Batch:
    """Splits the micro-batches into the smallest that have at least `tokens` tokens."""
    _, rows, length = batch.inputs_abt.shape
    fitting = (n for n in range(1, rows) if rows % n == 0 and n * length >= tokens)
    size = min(fitting, default=rows)
    return jax.tree.map(lambda x: x.reshape(-1, size, length), batch)


def train_step(
    state: State,
    batch: Batch,
    *,
    gradient: Gradient,
    **options: Any,
) -> tuple[State, dict[str, Array]]:
    """Runs one optimizer step, of the model or of one of its replicas.

    Args:
        state: the state before the step.
        batch: arrays [micro-batch, batch, sequence].
        gradient: `mean_gradient` with its options bound.
        options: the optimizer `tx`, and other keywords of `apply_gradient`.

    Examples:
        >>> import functools, jax.numpy as jnp, optax
        >>> from jaxlab import core, data
        >>> def bigram(variables, tokens, segments_bt=None):
        ...     return variables["params"][tokens]
        >>> tx = optax.sgd(1.0)
        >>> state = core.init_state(jnp.zeros((4, 4)), tx, ema=False)
        >>> tokens = jnp.array([[[0, 1, 2]]])
        >>> batch = data.Batch(tokens, tokens + 1, jnp.ones((1, 1, 3)), None)
        >>> gradient = functools.partial(core.mean_gradient, apply=bigram)
        >>> state, metrics = core.train_step(state, batch, gradient=gradient, tx=tx)
        >>> print(state.step, f"{metrics['loss']:.3f}")
        1 1.386
    """
    return apply_gradient(state, *compute_gradient(gradient, state, batch), **options)


def apply_gradient(
    state: State,
    gradient: optax.Updates,
    loss: Array,
    counts: dict[str, Array] | None = None,
    *,
    tx: optax.GradientTransformation,
    ema: float | None = None,
    on_nonfinite: Literal["stop", "skip"] = "stop",
    exchange: Callable[..., tuple[chex.ArrayTree, optax.OptState]] | None = None,
    ema_warmup: bool = True,
) -> tuple[State, dict[str, Array]]:
    """Updates the state with a gradient, guarding against non-finite values.

    A non-finite loss or gradient changes no weights. With "skip" the step is counted
    and skipped. With "stop" no later step changes anything either, so the caller, which
    sees the metrics one step late, still has the last good state.
    (`optax.apply_if_finite` eventually accepts bad updates, and does not guard the
    moving average.)

    Args:
        state: the state before the step.
        gradient: the gradient of the mean loss.
        loss: the mean loss in nats per token.
        counts: metrics to pass on: `tokens`, the targets in the loss, and `correct`,
            those of them with the top logit. Experts add `expert_load`, the tokens of
            the busiest one over those of the average one. DPO has `pairs` in place
            of `tokens`, and their mean `margin` and `reward_chosen`.
        tx: the optimizer.
        ema: decay of the moving average of the weights.
        on_nonfinite: see above.
        exchange: `optim.outer_step` with its options bound, `(params, opt_state) ->
            (params, opt_state)`. The optimizer must then be `optim.noloco`.
        ema_warmup: limit the decay in step t to `(1 + t) / (10 + t)`, as TensorFlow's
            `ExponentialMovingAverage` does with `num_updates`. The average then spans
            about the last tenth of the steps, and forgets the initial weights.

    Returns:
        The new state, and the scalars `loss`, `grad_norm`, `param_norm`, `finite` and
        `skipped` (steps so far); with `exchange` also `replica_std`.
    """
    # Frozen weights never change, so they bypass the selection below.
    frozen = state.frozen
    state = with_frozen(state, None)
    norm = optax.tree.norm(gradient)
    # One non-finite element makes the norm non-finite, so no other pass is needed.
    finite = jnp.isfinite(loss) & jnp.isfinite(norm)
    with jax.named_scope("optimizer"):
        updates, opt_state = tx.update(gradient, state.opt_state, state.params)
        params: Any = optax.apply_updates(state.params, updates)
    average = state.ema
    if ema is not None:
        step_size = 1 - ema
        if ema_warmup:
            step = state.step + 1
            step_size = jnp.maximum(step_size, 9 / (10 + step))
        average = optax.incremental_update(params, state.ema, step_size)
    new = TrainState(state.step + 1, params, opt_state, average, state.skipped)

    unchanged = state._replace(skipped=state.skipped + 1)
    accept = finite
    if on_nonfinite == "skip":
        unchanged = unchanged._replace(step=new.step)
    else:
        accept &= state.skipped == 0
    new = jax.tree.map(lambda a, b: jnp.where(accept, a, b), new, unchanged)
    if exchange is not None:
        # All replicas must enter the same round, so its counter and key advance even
        # where the gradient was not finite.
        names = {"count", "key"} & {*new.opt_state._fields}
        shared = new.opt_state._replace(**{x: getattr(opt_state, x) for x in names})
        params, opt_state = exchange(new.params, shared)
        new = new._replace(params=params, opt_state=opt_state)
    metrics = {
        "loss": loss,
        "grad_norm": norm,
        "param_norm": optax.tree.norm(new.params),
        "finite": finite,
        "skipped": new.skipped,
        **(counts or {}),
    }
    if exchange is not None:
        metrics["replica_std"] = new.opt_state.replica_std
    return with_frozen(new, frozen), metrics


def eval_step(
    params: chex.ArrayTree,
    batch: Batch,
    *,
    apply: Apply,
    tokens: int | None = None,
    dpo_beta: float = DPO_BETA,
) -> tuple[Array, ...]:
    """Returns the summed loss in nats and the number of targets of a batch.

    Only the first micro-batch is used; evaluation batches have one. With `tokens`, it
    is computed in the pieces of `split_micro_batches`, and those without targets are
    skipped. For preference pairs, it returns the sums of the loss, the pairs, the pairs
    with a positive margin, the margins, and the chosen answers' rewards.
    """
    batch = jax.tree.map(lambda x: x[:1], batch)

    def sum_losses(micro):
        return summed_loss(params, micro, apply=apply, z_loss=0.0, dpo_beta=dpo_beta)[1]

    if tokens is None:
        return _sum_over_micro_batches(sum_losses, batch)
    pieces = split_micro_batches(batch, tokens)
    return _sum_over_micro_batches(partial(_skip_padding, jax.jit(sum_losses)), pieces)


def _skip_padding(function: Callable[[Batch], Any], micro: Batch) -> Any:
    """Calls a function that sums over targets, unless the micro-batch has none."""
    zeros = zeros_like_result(function, micro)
    return jax.lax.cond(jnp.any(micro.mask_abt != 0), function, lambda _: zeros, micro)


def mean_loss(sums: list[tuple[chex.Numeric, ...]]) -> tuple[float, int]:
    """Reduces `eval_step`'s sums in float64 to the mean loss and the token count."""
    nll, count, *_ = np.asarray(jax.device_get(sums), np.float64).sum(axis=0).tolist()
    return nll / count, int(count)
