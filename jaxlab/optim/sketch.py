"""Measures the distance between two replicas' parameters from a few numbers each.

A count sketch (Charikar et al., 2002) adds every element, with a random sign, to one of
`SIZE` buckets. It is linear, and its squared norm estimates that of its input without
bias. So the difference of two sketches gives the parameters' distance, to about 10%.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

SIZE = 64
BYTES = 4 * SIZE


def sketch_arrays(
    arrays: list[jax.Array], replicate: Callable[[jax.Array], jax.Array] = lambda x: x
) -> jax.Array:
    """Returns the count sketch of arrays, float32[SIZE].

    Each array is first summed to a vector, which `replicate` may unshard. Only that is
    reshaped, so the array keeps its sharding.
    """
    vectors = []
    for number, x in enumerate(arrays):
        x = jnp.atleast_1d(x).astype(jnp.float32)
        signed = jnp.where(_flip_coins(x.shape, number), x, -x)
        longest = int(np.argmax(x.shape))
        others = [axis for axis in range(x.ndim) if axis != longest]
        vectors.append(replicate(signed.sum(others)))
    sums = replicate(jnp.concatenate(vectors))
    return jnp.pad(sums, (0, -len(sums) % SIZE)).reshape(-1, SIZE).sum(0)


def _flip_coins(shape: tuple[int, ...], seed: int) -> jax.Array:
    """Returns booleans from a hash of each index, which is far cheaper than a PRNG."""
    index = jnp.full(shape, seed + 1, jnp.uint32)
    for axis in range(len(shape)):
        position = jax.lax.broadcasted_iota(jnp.uint32, shape, axis)
        index = index * np.uint32(0x9E3779B1) + position
    bits = (index ^ (index >> 16)) * np.uint32(0x85EBCA6B)
    bits = (bits ^ (bits >> 13)) * np.uint32(0xC2B2AE35)
    return bits >> 31 == 1
