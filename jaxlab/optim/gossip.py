"""Gossip averaging within groups of replicas, expressed as a change to local values.

A group of 2^k replicas averages in k pairwise exchanges. Each moves both partners by
the same amount in opposite directions, so the global mean is preserved exactly under
any quantization. If a message is non-finite or implausibly large, both partners skip
the exchange; each sees both messages, so they agree.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import chex
import jax
import jax.numpy as jnp
import numpy as np

from jaxlab.optim import dtypes, inner_axes, modular
from jaxlab.optim.compression import Difference, Message, decode, encode

MAX_NORM_RATIO = 1e4
"""Partners whose payload norms differ by more than this factor skip the exchange."""


def average_groups[Tree](
    payload: tuple[object, ...],
    residual: chex.ArrayTree,
    table_rsn: np.ndarray,
    index: jax.Array,
    axis_name: str,
    wire_dtype: str | None,
    alive: jax.Array | None,
    weight: jax.Array | None,
    extras: Tree,
    update_sizes: Sequence[jax.Array],
) -> tuple[tuple[chex.ArrayTree, ...], chex.ArrayTree, jax.Array, Tree]:
    """Computes the change that moves this replica's values to its group's mean.

    Each stage adds `fraction * (q(partner's) - q(own))`, where q quantizes. The only
    collective is `ppermute`.

    Args:
        payload: this replica's trees.
        residual: accumulated quantization error, like `payload`; () for none.
        table_rsn: int[rows, stages, replicas], see `pairing`.
        index: the table's row for this round.
        axis_name: mesh axis of the replicas.
        wire_dtype: communication dtype, see `compression`.
        alive: bool[replicas] or None.
        weight: float[replicas] or None.
        extras: another tree to average. It may span many orders of magnitude, so it is
            sent as bfloat16 when `wire_dtype` is int8.
        update_sizes: the result of `measure_updates` for each array of `payload`.

    Returns:
        The change to `payload`; the new residual; half the squared distance between the
        first-stage partners' summed trees (NaN if unpaired); the change to `extras`.
    """
    _, stages, replicas = table_rsn.shape
    partner_sn = jnp.asarray(table_rsn)[index]
    if alive is not None and weight is not None and stages > 1:
        # `weight` applies to halves of a group and `alive` to pairs: no mean is exact.
        raise ValueError("alive and weight can be combined only with group_size 2")
    rank = jax.lax.axis_index(axis_name) if replicas > 1 else 0

    param_leaves, payload_def = jax.tree.flatten(payload)
    extra_leaves, extras_def = jax.tree.flatten(extras)
    own = [*param_leaves, *extra_leaves]
    num_params = len(param_leaves)
    extra_dtype = wire_dtype and "bfloat16"
    wire_dtypes = [wire_dtype] * num_params + [extra_dtype] * len(extra_leaves)
    sizes = [*update_sizes, *[None] * len(extra_leaves)]
    changes = [jnp.zeros_like(x) for x in own]
    residuals = jax.tree.leaves(residual)
    sq_distance = jnp.float32(jnp.nan)
    weight_n = weight
    for stage in range(stages):
        paired_n, fraction_n, weight_n = _pair_fractions(
            partner_sn[stage], alive, weight_n
        )
        outgoing = [x + c for x, c in zip(own, changes, strict=True)]
        for i, error in enumerate(residuals):
            outgoing[i] += error
        messages = list(map(_encode, outgoing, wire_dtypes, sizes, strict=True))
        replies = permute(messages, index, table_rsn[:, stage], axis_name)
        parts = list(
            map(_subtract, outgoing, wire_dtypes, messages, replies, strict=True)
        )

        # Both partners decode both messages, so they get the same gaps up to sign.
        sent = [x.sent for x in parts[:num_params]]
        received = [x.received for x in parts[:num_params]]
        is_plausible = norms_plausible(sent, received)
        is_plausible = inner_axes.holds_on_all_shards(is_plausible, axis_name)
        paired = paired_n[rank] & is_plausible
        for i, error in enumerate(residuals):
            residuals[i] = jnp.where(paired, parts[i].error, error)
        diffs = [jnp.where(paired, x.gap, 0) for x in parts]
        changes = [
            c + fraction_n[rank].astype(c.dtype) * d
            for c, d in zip(changes, diffs, strict=True)
        ]
        if stage == 0:
            trees = jax.tree.unflatten(payload_def, diffs[:num_params])
            # For independent replicas, E|x_i - x_j|^2 is twice the variance, so a pair
            # can estimate that without an all-reduce.
            sq_distance = sum_of_squares(jax.tree.map(lambda *d: sum(d), *trees)) / 2
            # Skipped rows count as distance, which widens the next message's range.
            sq_skipped = jnp.float32(sum(x.sq_skipped for x in parts))
            sq_distance = jnp.where(paired, sq_distance + sq_skipped, jnp.nan)
    if residuals:
        residual = jax.tree.unflatten(jax.tree.structure(residual), residuals)
    change = jax.tree.unflatten(payload_def, changes[:num_params])
    extras_change = jax.tree.unflatten(extras_def, changes[num_params:])
    return change, residual, sq_distance, extras_change


def measure_updates(delta: object, replica_std: jax.Array) -> list[jax.Array]:
    """Returns for each array the `update_size` with which `modular` encodes it.

    The size is the largest magnitude in that array of `delta`, the outer gradient, or
    `replica_std` if that is larger. It is 0 for an array that has not changed.
    """
    sizes = (jnp.max(jnp.abs(x), initial=0) for x in jax.tree.leaves(delta))
    return [
        jnp.where(x > 0, jnp.fmax(*dtypes.promote(x, replica_std)), 0) for x in sizes
    ]


def _encode(x: jax.Array, wire_dtype: str | None, update_size: Any) -> Message:
    """Encodes an array; only weights in int8 need their `update_size`."""
    if modular.applies(x, wire_dtype):
        return modular.encode(x, update_size)
    return encode(x, wire_dtype)


def _subtract(x: jax.Array, wire_dtype: str | None, *messages: Message) -> Difference:
    if modular.applies(x, wire_dtype):
        return modular.subtract(x, *messages)
    sent, received = (decode(message, wire_dtype, x.dtype) for message in messages)
    return Difference(sent, received, received - sent, x - sent)


def norms_plausible(sent: list[jax.Array], received: list[jax.Array]) -> jax.Array:
    """Returns whether both norms are finite and their ratio is within the limit."""
    sq_norms = sum_of_squares(sent), sum_of_squares(received)
    low, high = jnp.minimum(*sq_norms), jnp.maximum(*sq_norms)
    # A payload of zeros is valid, although any ratio to it is infinite.
    return jnp.isfinite(high) & ((low == 0) | (high <= MAX_NORM_RATIO**2 * low))


def _pair_fractions(
    partner_n: jax.Array, alive: jax.Array | None, weight_n: jax.Array | None
) -> tuple[jax.Array, jax.Array, jax.Array | None]:
    """Returns, per replica: is it paired, the partner's fraction, the pair's weight."""
    paired_n = partner_n != jnp.arange(len(partner_n), dtype=partner_n.dtype)
    if alive is not None:
        paired_n &= alive & alive[partner_n]
    if weight_n is None:
        return paired_n, jnp.where(paired_n, 0.5, 0.0), None
    partner_weight_n = weight_n[partner_n]
    pair_weight_n = weight_n + partner_weight_n
    # Moving by w_j / (w_i + w_j) of the difference reaches the weighted mean. In the
    # next stage, each partner stands for both, and so has the weight of the pair.
    fraction_n = partner_weight_n / jnp.where(pair_weight_n > 0, pair_weight_n, 1)
    pair_weight_n = jnp.where(paired_n, pair_weight_n, weight_n)
    return paired_n, jnp.where(paired_n, fraction_n, 0), pair_weight_n


def permute[Tree](
    messages: Tree, index: chex.Numeric, table_rn: np.ndarray, axis_name: str
) -> Tree:
    """Exchanges messages between the partners of row `index`, by a `lax.switch`."""
    if table_rn.shape[1] == 1:
        return messages

    def exchange(partner, messages):
        # ppermute gives zeros to an unlisted replica, so a bye sends to itself.
        pairs = [(i, int(j)) for i, j in enumerate(partner)]
        return jax.lax.ppermute(messages, axis_name, pairs)

    # `ppermute` needs static pairs, so each row is a branch. Indexing the replica axis
    # by a traced partner would compile to an all-gather.
    return jax.lax.switch(index, [partial(exchange, row) for row in table_rn], messages)


def root_mean_square(sq_norm: chex.Numeric, tree: object) -> jax.Array:
    """Converts the squared norm of a tree like `tree` to the RMS of its elements."""
    size = float(sum(x.size for x in jax.tree.leaves(tree)))  # may exceed an int32
    return jnp.sqrt(sq_norm / max(size, 1.0)).astype(jnp.float32)


def sum_of_squares(tree: chex.ArrayTree) -> jax.Array:
    """Returns the squared L2 norm of a tree, in float32."""

    def squared_norm(x: jax.Array) -> jax.Array:
        x = jnp.abs(x) if jnp.iscomplexobj(x) else x
        return jnp.sum(jnp.square(x.astype(jnp.float32)))

    return sum(map(squared_norm, jax.tree.leaves(tree)), jnp.float32(0))
