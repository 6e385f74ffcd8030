"""Steps of compressed gossip with given inner updates."""

import functools

import jax
import numpy as np
import optax

from jaxlab import optim


def normal(*shape):
    return np.random.default_rng(0).normal(size=shape)


@functools.cache
def jit_gossip(size, **settings):
    """Returns `init` and one step of all replicas, which runs of any length share."""
    tx = optim.compressed_gossip(optax.identity(), axis_size=size, **settings)

    def init(start):
        return optim.replicate((start, tx.init(start)), size)

    def step_replica(carry, update):
        update, state = tx.update(update, carry[1], carry[0])
        return optax.apply_updates(carry[0], update), state

    def step(carry, update):
        axes = optim.replica_axes(carry)
        mapped = jax.vmap(step_replica, (axes, 0), axes, axis_name="replica")
        return mapped(carry, update)

    return jax.jit(init), jax.jit(step)


def apply_all(start, updates, state=None, **settings):
    """Takes a step for each of the inner updates, [steps, replicas, elements]."""
    init, step = jit_gossip(updates.shape[1], **settings)
    carry = (start, state) if state else init(start)
    for update in updates:
        carry = step(carry, update)
    return jax.device_get(carry)


def noise_then_rest(replicas, scale=1.0):
    updates = scale * normal(400, replicas, 800).astype("float32")
    updates[20:] = 0
    return updates
