"""Takes the arrays out of the state of a user's own loop, and puts them back."""

import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxlab.islands import flax_states


def list_arrays(tree: Any) -> list[Any]:
    """Returns the arrays of a tree, without PRNG keys."""
    return [x for x in jax.tree.leaves(tree) if _is_array(x)]


def fill_arrays(tree: Any, arrays: list[Any]) -> Any:
    """Returns `tree` with `arrays` in place of `list_arrays(tree)`."""
    remaining = iter(arrays)
    return jax.tree.map(lambda x: next(remaining) if _is_array(x) else x, tree)


def select_trained(params: Any) -> Any:
    """Replaces by None all but floating-point arrays, and NNX state but `Param`."""
    nnx: Any = sys.modules.get("flax.nnx")

    def is_variable(x: Any) -> bool:
        return nnx is not None and isinstance(x, nnx.Variable)

    def select(x: Any) -> Any:
        if is_variable(x):
            return jax.tree.leaves(x) if isinstance(x, nnx.Param) else None
        return x if _is_array(x) and jnp.issubdtype(x.dtype, jnp.inexact) else None

    if nnx is not None and isinstance(params, nnx.Pytree):
        return [select(x) for x in jax.tree.leaves(params, is_leaf=is_variable)]
    return jax.tree.map(select, params, is_leaf=is_variable)


def select_optimized(params: Any) -> Any:
    """Returns the tree that an optimizer of a model or a train state receives."""
    nnx: Any = sys.modules.get("flax.nnx")
    params = flax_states.get_parameters(params)
    if nnx is not None and isinstance(params, nnx.Pytree):
        return nnx.as_pure(nnx.state(params, nnx.Param))
    return jax.tree.map(lambda x: x if _is_array(x) else None, params)


def update_in_place(old: Any, new: Any) -> Any:
    """Returns `new`, or an NNX object `old` after updating it in place."""
    nnx: Any = sys.modules.get("flax.nnx")
    if nnx is None or not isinstance(old, nnx.Pytree):
        return new
    nnx.update(old, nnx.state(new))
    return old


def place_like(old: Any, new: Any) -> Any:
    """Returns `new`, with its arrays committed to devices only where `old`'s were."""

    def place(a: Any, b: jax.Array) -> jax.Array:
        return b if getattr(a, "committed", False) else jnp.asarray(np.asarray(b))

    return jax.tree.map(place, old, new)


def _is_array(x: Any) -> bool:
    """Returns whether a leaf is an array other than a PRNG key, which stays local."""
    is_array = isinstance(x, jax.Array | np.ndarray)
    return is_array and not jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
