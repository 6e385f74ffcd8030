"""Brings replicas together that began with different weights.

Gossip sends only changes, so a first difference would stay for ever. The replicas
therefore pass on the least and the greatest hash of each array's initial weights. Once
all know them, the pairs' estimates of an array with several hashes start again at zero.
Its whole value is then unsent, and gossip averages it like any other change.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.optim import dtypes, inner_axes
from jaxlab.optim.gossip_state import GossipSettings, SteeredGossipState
from jaxlab.optim.outer_update import select_exchanged
from jaxlab.optim.pairing import neighbor_table

HASHES = 65_521
"""A prime, small enough that float32 keeps the means of hashes apart."""


def join_replicas(
    settings: GossipSettings, params: optax.Params, state: SteeredGossipState
) -> SteeredGossipState:
    """Hashes the weights before the first step, and later restarts the estimates."""
    thetas = select_exchanged(state.lag, params)
    estimates = state.steering.estimates

    def hash_weights() -> jax.Array:
        hash_a = jnp.stack(list(map(_hash, thetas)))
        hash_a = inner_axes.mean_over_shards(hash_a, settings.axis_name)
        origins_a2 = jnp.stack([hash_a, -hash_a], axis=1)
        return inner_axes.cast_varying(origins_a2, settings.axis_name)

    known = inner_axes.cast_varying(estimates.origins_a2, settings.axis_name)
    origins_a2 = jax.lax.cond(state.count == 0, hash_weights, lambda: known)
    estimates = estimates._replace(origins_a2=origins_a2)
    state = state._replace(steering=state.steering._replace(estimates=estimates))

    is_due = state.count == _count_exchanges(settings.axis_size) * settings.inner_steps
    is_apart_a = is_due & (origins_a2.sum(1) > 0.25)
    lags, treedef = jax.tree.flatten(state.lag)

    def restart(unsent: jax.Array, theta: Any, lag: Any, is_apart: Any) -> jax.Array:
        if theta is None:
            return unsent
        return jnp.where(is_apart, dtypes.add(theta, lag).astype(unsent.dtype), unsent)

    unsent = [
        treedef.unflatten(
            map(restart, jax.tree.leaves(x), thetas, lags, is_apart_a, strict=True)
        )
        for x in state.unsent
    ]
    return state._replace(unsent=tuple(unsent))


def _hash(theta: jax.Array | None) -> jax.Array:
    """Sums an array's bits as integers, which gives one result on any hardware."""
    if theta is None:
        return jnp.float32(0)
    bits = jax.lax.bitcast_convert_type(theta.astype(jnp.float32), jnp.uint32)
    return ((bits % HASHES).sum(dtype=jnp.uint32) % HASHES).astype(jnp.float32)


@functools.cache
def _count_exchanges(axis_size: int) -> int:
    """Returns the exchanges after which every replica has news of every other."""
    table_rn = neighbor_table(axis_size)
    knows_nn = np.eye(axis_size, dtype=bool)
    count = 0
    while not knows_nn.all():
        knows_nn |= knows_nn[table_rn[count % len(table_rn)]]
        count += 1
    return count
