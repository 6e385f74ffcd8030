"""Recognizes PRNG keys, and derives a key for each replica."""

from typing import Any

import jax
import jax.numpy as jnp

SALT = 0x6E6F6C6F
"""Folded in first, so that a replica's key is not one that the user derives too."""


def is_typed_key(x: Any) -> bool:
    """Returns whether an array holds keys from `jax.random.key`."""
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def is_raw_key(x: Any, leading_dims: int = 0) -> bool:
    """Returns whether `x` has the type of `jax.random.PRNGKey`'s result."""
    if x.ndim != leading_dims + 1 or x.dtype != jnp.uint32:
        return False
    return x.shape[-1:] == jax.eval_shape(jax.random.PRNGKey, 0).shape


def derive_key(key: jax.Array, replica: jax.Array) -> jax.Array:
    """Returns a replica's version of a key or key array. Replica 0 keeps the key."""
    if not is_typed_key(key):
        return jax.random.key_data(derive_key(jax.random.wrap_key_data(key), replica))
    if key.ndim:
        return jax.vmap(derive_key, (0, None))(key, replica)
    derived = jax.random.fold_in(jax.random.fold_in(key, SALT), replica)
    return jnp.where(replica == 0, key, derived)
