"""Next-token cross-entropy or DPO, with an optional z-loss and load balancing loss.

Dims: b batch, t sequence, v vocabulary, l layers, n experts.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int

from jaxlab.core import chunked_loss
from jaxlab.core.model import DPO_BETA, Model, Routing, VariablesApply
from jaxlab.data import Batch, PairTargets
from jaxlab.parallel import collectives

Apply = Callable[..., Any]
"""A Flax-style apply function: `({"params": ...}, tokens_bt) -> float32[b, t, v]`."""
UNIFORM_MARGIN_NATS = 1e-4
"""Equal logits give a loss of log(vocab) only up to rounding, which this allows for."""


def cross_entropy(
    logits_btv: Float[Array, "_ _ _"],
    targets_bt: Int[Array, "b t"],
    by_hand: bool = False,
    axis: int = -1,
) -> tuple[Float[Array, "b t"], Float[Array, "b t"]]:
    """Returns each token's negative log-likelihood in nats, and its log-partition.

    With `by_hand` (manual collectives under `shard_map`), the logits are this device's
    shard of the vocabulary. If that is not sharded, it may be along another `axis`.
    """
    if by_hand:
        log_z_bt = collectives.log_partition(logits_btv)
        target_bt = collectives.gather_target_logits(logits_btv, targets_bt)
        return log_z_bt - target_bt, log_z_bt
    log_z_bt = jax.nn.logsumexp(logits_btv, axis=axis)
    if not _gather_aborts_partitioner():
        indices = jnp.expand_dims(targets_bt, axis)
        target_bt = jnp.take_along_axis(logits_btv, indices, axis).squeeze(axis)
        return log_z_bt - target_bt, log_z_bt
    one_hot_btv = targets_bt[..., None] == jnp.arange(logits_btv.shape[-1])[None, None]
    return log_z_bt - jnp.sum(jnp.where(one_hot_btv, logits_btv, 0), axis=-1), log_z_bt


def _gather_aborts_partitioner() -> bool:
    """Returns whether XLA's partitioner would abort on a gather.

    In jax 0.10.2 to 0.12.0.1 it does when another mesh axis is manual and `tensor` is
    not. The masked sum used instead takes 0.14 s, not 0.08 s, for 134 MB on CPU.
    """
    mesh = jax.sharding.get_abstract_mesh()
    automatic = "tensor" in mesh.axis_names and "tensor" not in mesh.manual_axes
    return bool(mesh.manual_axes) and automatic and mesh.shape["tensor"] > 1


def _is_top_logit(
    logits: Array, nll_bt: Array, log_z_bt: Array, axis: int, manual: bool
) -> Array:
    """Returns for each token whether its target has the highest logit.

    If all of a token's logits are equal, the result is False. The target is compared
    with the maximum, which the logsumexp has computed already, whereas an argmax would
    be another pass over the logits.

    Args:
        logits: the logits, with the vocabulary along `axis`.
        nll_bt: each target's negative log-likelihood.
        log_z_bt: each token's logsumexp over the vocabulary.
        axis: the vocabulary's axis in `logits`.
        manual: whether `logits` is one device's shard of the vocabulary, under
            `shard_map`.
    """
    top_bt = jnp.max(jax.lax.stop_gradient(logits), axis=axis)
    vocab = logits.shape[axis]
    if manual:
        top_bt = jax.lax.pmax(top_bt, collectives.TENSOR)
        vocab *= jax.lax.axis_size(collectives.TENSOR)
    is_top_bt = nll_bt <= log_z_bt - top_bt  # since nll = log_z - logit
    return is_top_bt & (nll_bt < math.log(vocab) - UNIFORM_MARGIN_NATS)


def sum_balancing_loss(routing: Routing, tokens_b: Array) -> Array:
    """Sums the load balancing loss over the layers, and over the tokens in the loss.

    A layer's is `n * sum(load * prob)`, which is 1 under uniform routing (Switch
    Transformer, arXiv 2101.03961, section 2.2). It is taken for each sequence, as in
    DeepSeek-V2 (arXiv 2405.04434), so it does not depend on how the batch is sharded.
    """
    load_bln, prob_bln = routing
    loss_b = load_bln.shape[-1] * jnp.sum(load_bln * prob_bln, axis=(1, 2))
    return jnp.sum(tokens_b * loss_b)


class _Outputs(NamedTuple):
    """A forward pass's logits, or the features and the head of a `model`."""

    values: Any
    model: Model | None = None

    def sum_over_targets(
        self, sum_losses: Callable[..., Any], targets_bt: Array, mask_bt: Array
    ) -> chunked_loss.Sums:
        """Calls `sum_losses(logits, targets, mask, axis=-1)`, in chunks if possible."""
        if self.model is None or self.model.logits is None:
            return sum_losses(self.values, targets_bt, mask_bt)
        vocab_major: Any = self.model.vocab_major_logits

        def cpu_loss_fn(x_btd, head, targets_bt, mask_bt):
            return sum_losses(vocab_major(x_btd, head), targets_bt, mask_bt, axis=0)

        x_btd, head = self.values
        operands = x_btd, head, targets_bt, mask_bt, vocab_major and cpu_loss_fn
        return chunked_loss.sum_in_chunks(self.model.logits, sum_losses, *operands)


def _run_model(
    apply: Apply, params: Any, inputs_bt: Array, segments_bt: Any, is_routed: bool
) -> tuple[_Outputs, Any]:
    """Returns the outputs of a forward pass, and its `Routing` or None."""

    def split_routing(outputs):
        return outputs if is_routed else (outputs, None)

    forward = partial(apply, {"params": params}, inputs_bt, segments_bt=segments_bt)
    if not isinstance(apply, VariablesApply) or apply.model.logits is None:
        logits_btv, routing = split_routing(forward())
        return _Outputs(logits_btv), routing
    outputs, head = forward(features=True)
    x_btd, routing = split_routing(outputs)
    return _Outputs((x_btd, head), apply.model), routing


def summed_loss(
    params: optax.Params,
    batch_bt: Batch,
    *,
    apply: Apply,
    z_loss: float,
    by_hand: bool = False,
    count_correct: bool = False,
    balance_loss: float | None = None,
    dpo_beta: float = DPO_BETA,
) -> tuple[Array, tuple[Array, ...]]:
    """Sums `mask * (nll + z_loss * log_z**2)` over a micro-batch.

    The z-loss is PaLM's (arXiv 2204.02311, section 5). If the model has `features`,
    large logits are computed in chunks; see `core.chunked_loss`. With `balance_loss`,
    `apply` is that of a `Model.routed`, and the sum includes that multiple of
    `sum_balancing_loss`. A batch of preference pairs gets the sums of `_sum_dpo_loss`.

    Returns:
        That sum, and the auxiliary sums of `mask * nll` and of `mask`, each float32[].
        With `count_correct`, also the sum of `mask` over targets with the top logit.
        With `balance_loss`, lastly the tokens that each expert got, float32[l, n].
    """
    inputs_bt, targets_bt, mask_bt, segments_bt = jax.tree.map(jnp.asarray, batch_bt)

    def sum_losses(logits, targets_bt, mask_bt, axis=-1):
        nll_bt, log_z_bt = cross_entropy(logits, targets_bt, by_hand, axis)
        nll = jnp.sum(mask_bt * nll_bt)
        # The softmax ignores a shift of all logits, and the z-loss keeps that from
        # drifting. The reported loss omits it.
        total = nll + z_loss * jnp.sum(mask_bt * log_z_bt**2) if z_loss else nll
        sums = nll, jnp.sum(mask_bt)
        if count_correct:
            correct_bt = _is_top_logit(logits, nll_bt, log_z_bt, axis, by_hand)
            sums += (jnp.sum(mask_bt * correct_bt),)
        return total, sums

    outputs, routing = _run_model(
        apply, params, inputs_bt, segments_bt, is_routed=balance_loss is not None
    )
    if isinstance(targets_bt, PairTargets):
        total, sums = _sum_dpo_loss(outputs, targets_bt, mask_bt, dpo_beta, by_hand)
        mask_bt = _mark_pairs(targets_bt.pairs).astype(mask_bt.dtype)
    else:
        total, sums = outputs.sum_over_targets(sum_losses, targets_bt, mask_bt)
    if routing is None:
        return total, sums
    if by_hand:  # each tensor shard has routed the same tokens, which must count once
        routing = jax.lax.pmean(routing, collectives.TENSOR)
    tokens_b = jnp.sum(mask_bt, axis=1)
    if balance_loss:
        total += balance_loss * sum_balancing_loss(routing, tokens_b)
    return total, (*sums, jnp.sum(tokens_b[:, None, None] * routing.load, axis=0))


def _sum_dpo_loss(
    outputs: _Outputs, targets: PairTargets, mask_bt: Array, beta: float, manual: bool
) -> chunked_loss.Sums:
    """Sums `-log sigmoid(margin)` over the pairs (DPO, arXiv 2305.18290, equation 7).

    A pair's margin is `beta` times the gain of its log-odds over the reference model's.
    The gradient is that of a cross-entropy whose weights depend on the margins, so a
    first pass over the logits finds those.

    Returns:
        That sum, and the auxiliary sums of the loss, the pairs, the pairs with a
        positive margin, the margins, and the chosen answers' rewards.
    """
    constant = outputs._replace(values=jax.lax.stop_gradient(outputs.values))
    log_odds_bt, chosen_bt = _score_pairs(constant, targets, mask_bt, manual)
    margin_bt = beta * (log_odds_bt - targets.reference)
    is_known = targets.chosen_reference is not None
    reward_bt = beta * (chosen_bt - (targets.chosen_reference if is_known else jnp.nan))

    def sum_losses(logits, targets_bt, weights_bt, axis=-1):
        nll_bt, _ = cross_entropy(logits, targets_bt, manual, axis)
        return jnp.sum(weights_bt * nll_bt), ()

    weights_bt = mask_bt * beta * jax.nn.sigmoid(-margin_bt)
    weighted, _ = outputs.sum_over_targets(sum_losses, targets.tokens, weights_bt)
    is_counted_bt = _mark_pairs(targets.pairs)
    terms = -jax.nn.log_sigmoid(margin_bt), 1.0, margin_bt > 0, margin_bt, reward_bt
    sums = tuple(jnp.where(is_counted_bt, x, 0.0).sum() for x in terms)
    return sums[0] + weighted - jax.lax.stop_gradient(weighted), sums


def score_pairs(
    params: optax.Params, batch_bt: Batch, *, apply: Apply
) -> tuple[Array, Array]:
    """Returns `log p(chosen) - log p(rejected)` and `log p(chosen)` at each position.

    These are the two references of `PairTargets`, if `params` is the reference model.
    """
    inputs_bt, targets, mask_bt, segments_bt = jax.tree.map(jnp.asarray, batch_bt)
    outputs, _ = _run_model(apply, params, inputs_bt, segments_bt, is_routed=False)
    return _score_pairs(outputs, targets, mask_bt, manual=False)


def _score_pairs(
    outputs: _Outputs, targets: PairTargets, mask_bt: Array, manual: bool
) -> tuple[Array, Array]:
    # A pair's positions are consecutive, so this numbers the pairs of the micro-batch.
    numbers_bt = jnp.cumsum(_mark_pairs(targets.pairs), axis=1)
    rows, length = mask_bt.shape
    slots_bt = numbers_bt + length * jnp.arange(rows)[:, None]

    def sum_by_pair(logits, labels_bt2, mask_bt, axis=-1):
        nll_bt, _ = cross_entropy(logits, labels_bt2[..., 0], manual, axis)
        slots = jnp.zeros(rows * length).at[labels_bt2[..., 1]]
        log_odds = slots.add(-mask_bt * nll_bt)
        chosen = slots.add(-jnp.maximum(mask_bt, 0) * nll_bt)
        return log_odds.sum(), (log_odds, chosen)

    labels_bt2 = jnp.stack([targets.tokens, slots_bt], axis=-1)
    _, (log_odds, chosen) = outputs.sum_over_targets(sum_by_pair, labels_bt2, mask_bt)
    return log_odds[slots_bt], chosen[slots_bt]


def _mark_pairs(pairs_bt: Array) -> Array:
    """Returns whether each position is the first of a pair."""
    previous_bt = jnp.pad(pairs_bt[:, :-1], ((0, 0), (1, 0)), constant_values=-1)
    return (pairs_bt != previous_bt) & (pairs_bt >= 0)
