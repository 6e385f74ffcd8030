"""Steps of compressed gossip with given inner updates."""

import jax
import numpy as np
import optax

from jaxlab import optim


def normal(*shape):
    return np.random.default_rng(0).normal(size=shape)


def apply_all(start, updates, state=None, **settings):
    """Takes a step for each of the inner updates, [steps, replicas, elements]."""
    size = updates.shape[1]
    tx = optim.compressed_gossip(optax.identity(), axis_size=size, **settings)
    carry = (start, state) if state else optim.replicate((start, tx.init(start)), size)
    axes = optim.replica_axes(carry)

    def step(carry, update):
        update, state = tx.update(update, carry[1], carry[0])
        return (optax.apply_updates(carry[0], update), state), None

    mapped = jax.vmap(step, (axes, 0), (axes, None), axis_name="replica")
    return jax.lax.scan(mapped, carry, updates)[0]


def noise_then_rest(replicas, scale=1.0):
    updates = scale * normal(400, replicas, 800).astype("float32")
    updates[20:] = 0
    return updates
