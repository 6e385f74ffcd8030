"""Removes the traces of a divergence from an optimizer's state."""

from typing import Any

import jax
import jax.numpy as jnp

MOMENTS = frozenset({"mu", "nu", "trace"})
"""The fields in which optax's optimizers keep averages of past gradients."""


def reset_moments(state: Any) -> Any:
    """Returns a tree with optax's moments at zero, and other values made finite.

    A `count` beside the moments corrects their bias, and restarts with them. Schedules
    keep theirs.
    """

    def has_moments(node: Any) -> bool:
        return not MOMENTS.isdisjoint(getattr(node, "_fields", ()))

    def reset(node: Any) -> Any:
        if has_moments(node):
            names = (MOMENTS | {"count"}) & set(node._fields)
            old = {name: getattr(node, name) for name in names}
            return node._replace(**jax.tree.map(jnp.zeros_like, old))
        if isinstance(node, jax.Array) and jnp.issubdtype(node.dtype, jnp.floating):
            return jnp.where(jnp.isfinite(node), node, 0)
        return node

    return jax.tree.map(reset, state, is_leaf=has_moments)
