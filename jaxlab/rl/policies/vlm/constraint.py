"""Constrains a response to one of a list, in decoding and in teacher forcing alike.

Shape suffixes: n valid responses, a response tokens, v vocabulary. Padding is -1.
"""

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from jaxlab.models.kernels import MASKED


def mask_next_token(
    logits_v: jax.Array, valid_na: jax.Array, response_a: jax.Array, index: ArrayLike
) -> jax.Array:
    """Masks the logits of the tokens that cannot come next in any valid response.

    `valid_na` lists the valid responses, and `response_a[:index]` is the response so
    far. The token `response_a[index]` is never masked, so that a demonstration that is
    not among the valid responses has a finite loss.
    """
    is_later_1a = jnp.arange(len(response_a))[None] >= index
    matches_n = ((valid_na == response_a[None]) | is_later_1a).all(1)
    tokens = jnp.append(jnp.where(matches_n, valid_na[:, index], -1), response_a[index])
    tokens = jnp.where(tokens < 0, len(logits_v), tokens)
    allowed_v = jnp.zeros(len(logits_v), bool).at[tokens].set(True, mode="drop")
    return jnp.where(allowed_v, logits_v, MASKED)


def mask_responses(
    logits: jax.Array, valid_na: jax.Array, responses: jax.Array
) -> jax.Array:
    """Masks the logits [..., a, v] of one prompt's responses [..., a]."""
    if responses.ndim > 1:
        return jax.vmap(mask_responses, (0, None, 0))(logits, valid_na, responses)
    mask = jax.vmap(mask_next_token, (0, None, None, 0))
    return mask(logits, valid_na, responses, jnp.arange(len(responses)))
