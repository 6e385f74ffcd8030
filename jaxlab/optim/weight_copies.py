"""Finds the copies of the parameters in an optimizer's state.

`optax.contrib.schedule_free` computes the next parameters from such a copy, its `z`.
Unless that moves along with the parameters, the updates undo what gossip has changed.
"""

import collections
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.optim import dtypes
from jaxlab.optim.inner_state import holds_params

Keys = tuple[str, ...]


def find_copies(state: Any, params: optax.Params) -> dict[int, int | None]:
    """Finds the copies of the parameters among the leaves of `state`.

    `state` is any tree that contains optimizer states. A copy belongs to the parameter
    with the same shape and path. If the optimizer was given a subtree, the copy's path
    is only the end of the parameter's path.

    Returns:
        A map from each copy's index among the leaves of `state` to its parameter's
        index among the leaves of `params`. The value is None unless exactly one
        parameter fits.
    """
    copies = list(_list_copies(state))
    if not copies:
        return {}
    exact = {}
    by_suffix = collections.defaultdict(list)
    for index, (path, x) in enumerate(jax.tree.leaves_with_path(params)):
        keys = _name_keys(path)
        exact[keys, np.shape(x)] = [index]
        for start in range(len(keys) + 1):
            by_suffix[keys[start:], np.shape(x)].append(index)
    candidates = by_suffix | exact
    return {
        leaf: candidates[name][0] if len(candidates[name]) == 1 else None
        for leaf, name in copies
    }


def move_copies(state: Any, old: optax.Params, new: optax.Params) -> Any:
    """Returns the state with `new - old` added to its copies of the parameters."""
    leaves, treedef = jax.tree.flatten(state)
    olds = jax.tree.leaves(old)
    news = jax.tree.leaves(new)
    for leaf, parameter in _pair_copies(state, new):
        change = dtypes.subtract(news[parameter], olds[parameter])
        leaves[leaf] = dtypes.add(leaves[leaf], change).astype(leaves[leaf].dtype)
    return treedef.unflatten(leaves)


def map_copies(
    function: Callable[[optax.Params], optax.Params], state: Any, params: optax.Params
) -> Any:
    """Applies a function of the parameters to the state's copies of them."""
    leaves, treedef = jax.tree.flatten(state)
    values, structure = jax.tree.flatten(params)
    pairs = _pair_copies(state, params)
    if not pairs:
        return state
    for leaf, parameter in pairs:
        values[parameter] = leaves[leaf]
    values = jax.tree.leaves(function(structure.unflatten(values)))
    for leaf, parameter in pairs:
        leaves[leaf] = values[parameter]
    return treedef.unflatten(leaves)


def reset_copies(state: Any, params: optax.Params) -> Any:
    """Returns the state with its copies equal to the parameters."""
    leaves, treedef = jax.tree.flatten(state)
    values = jax.tree.leaves(params)
    for leaf, parameter in _pair_copies(state, params):
        # In new memory, since a step may donate both.
        leaves[leaf] = jnp.array(values[parameter], leaves[leaf].dtype)
    return treedef.unflatten(leaves)


def _pair_copies(state: Any, params: optax.Params) -> list[tuple[int, int]]:
    copies = find_copies(state, params).items()
    return [(leaf, parameter) for leaf, parameter in copies if parameter is not None]


def _list_copies(state: Any) -> Iterator[tuple[int, tuple[Keys, tuple[int, ...]]]]:
    """Yields each copy's index among the leaves, its path within `z` and its shape."""
    first = 0
    for node in jax.tree.leaves(state, is_leaf=holds_params):
        leaves = jax.tree.leaves_with_path(node)
        for index, (path, x) in enumerate(leaves, first):
            keys = _name_keys(path)
            if keys[:1] == ("z",):
                yield index, (keys[1:], np.shape(x))
        first += len(leaves)


def _name_keys(path: jax.tree_util.KeyPath) -> Keys:
    """Returns a path in a form that is equal for an NNX module and its state."""
    return tuple(jax.tree_util.keystr((key,), simple=True) for key in path)
