"""Next-token cross-entropy, with an optional z-loss and load balancing loss.

Dims: b batch, t sequence, v vocabulary, l layers, n experts.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int

from jaxlab.core import chunked_loss
from jaxlab.core.model import Routing, VariablesApply
from jaxlab.data import Batch
from jaxlab.parallel import collectives

Apply = Callable[..., Any]
"""A Flax-style apply function: `({"params": ...}, tokens_bt) -> float32[b, t, v]`."""
UNIFORM_MARGIN_NATS = 1e-4
"""Equal logits give a loss of log(vocab) only up to rounding, which this allows for."""


def cross_entropy(
    logits_btv: Float[Array, "b t v"],
    targets_bt: Int[Array, "b t"],
    by_hand: bool = False,
) -> tuple[Float[Array, "b t"], Float[Array, "b t"]]:
    """Returns each token's negative log-likelihood in nats, and its log-partition.

    With `by_hand` (manual collectives under `shard_map`), the logits are this device's
    shard of the vocabulary.
    """
    if by_hand:
        log_z_bt = collectives.log_partition(logits_btv)
        return log_z_bt - collectives.gather_target_logits(
            logits_btv, targets_bt
        ), log_z_bt
    if not _gather_aborts_partitioner():
        return _cross_entropy_along(logits_btv, targets_bt, -1)
    log_z_bt = jax.nn.logsumexp(logits_btv, axis=-1)
    one_hot_btv = targets_bt[..., None] == jnp.arange(logits_btv.shape[-1])[None, None]
    return log_z_bt - jnp.sum(jnp.where(one_hot_btv, logits_btv, 0), axis=-1), log_z_bt


def _cross_entropy_along(
    logits: Array, targets_bt: Array, axis: int
) -> tuple[Array, Array]:
    """Computes `cross_entropy` for logits with the vocabulary along `axis`."""
    log_z_bt = jax.nn.logsumexp(logits, axis=axis)
    target = jnp.take_along_axis(logits, jnp.expand_dims(targets_bt, axis), axis=axis)
    return log_z_bt - target.squeeze(axis), log_z_bt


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


def summed_loss(
    params: optax.Params,
    batch_bt: Batch,
    *,
    apply: Apply,
    z_loss: float,
    by_hand: bool = False,
    count_correct: bool = False,
    balance_loss: float | None = None,
) -> tuple[Array, tuple[Array, ...]]:
    """Sums `mask * (nll + z_loss * log_z**2)` over a micro-batch.

    The z-loss is PaLM's (arXiv 2204.02311, section 5). If the model has `features`,
    large logits are computed in chunks; see `core.chunked_loss`. With `balance_loss`,
    `apply` is that of a `Model.routed`, and the sum includes that multiple of
    `sum_balancing_loss`.

    Returns:
        That sum, and the auxiliary sums of `mask * nll` and of `mask`, each float32[].
        With `count_correct`, also the sum of `mask` over targets with the top logit.
        With `balance_loss`, lastly the tokens that each expert got, float32[l, n].
    """
    inputs_bt, targets_bt, mask_bt, segments_bt = jax.tree.map(jnp.asarray, batch_bt)

    def sum_losses(logits, targets_bt, mask_bt, axis=-1):
        if axis == -1:
            nll_bt, log_z_bt = cross_entropy(logits, targets_bt, by_hand)
        else:
            nll_bt, log_z_bt = _cross_entropy_along(logits, targets_bt, axis)
        nll = jnp.sum(mask_bt * nll_bt)
        # The softmax ignores a shift of all logits, and the z-loss keeps that from
        # drifting. The reported loss omits it.
        total = nll + z_loss * jnp.sum(mask_bt * log_z_bt**2) if z_loss else nll
        sums = nll, jnp.sum(mask_bt)
        if count_correct:
            correct_bt = _is_top_logit(logits, nll_bt, log_z_bt, axis, by_hand)
            sums += (jnp.sum(mask_bt * correct_bt),)
        return total, sums

    def split_routing(outputs):
        return (outputs, None) if balance_loss is None else outputs

    forward = partial(apply, {"params": params}, inputs_bt, segments_bt=segments_bt)
    if not isinstance(apply, VariablesApply) or apply.model.logits is None:
        logits_btv, routing = split_routing(forward())
        total, sums = sum_losses(logits_btv, targets_bt, mask_bt)
    else:
        outputs, head = forward(features=True)
        x_btd, routing = split_routing(outputs)
        vocab_major: Any = apply.model.vocab_major_logits

        def cpu_loss_fn(x_btd, head, targets_bt, mask_bt):
            return sum_losses(vocab_major(x_btd, head), targets_bt, mask_bt, axis=0)

        operands = x_btd, head, targets_bt, mask_bt
        total, sums = chunked_loss.sum_in_chunks(
            apply.model.logits, sum_losses, *operands, vocab_major and cpu_loss_fn
        )
    if routing is None:
        return total, sums
    if by_hand:  # each tensor shard has routed the same tokens, which must count once
        routing = jax.lax.pmean(routing, collectives.TENSOR)
    tokens_b = jnp.sum(mask_bt, axis=1)
    if balance_loss:
        total += balance_loss * sum_balancing_loss(routing, tokens_b)
    return total, (*sums, jnp.sum(tokens_b[:, None, None] * routing.load, axis=0))
