"""Checks the arrays that an outer optimizer's `update` receives, at trace time."""

import contextlib
from collections.abc import Iterator
from typing import Any

import chex
import jax
import jax.numpy as jnp
import optax


def check_shapes(name: str, tree: Any, initial: optax.Params) -> None:
    """Raises ValueError unless a tree has the shapes of the parameters at `init`.

    Args:
        name: what the tree is, for the message.
        tree: the parameters or their updates; None stands for an untrained array.
        initial: a part of the state that is shaped like the exchanged parameters.
    """

    def check_leaf(path: tuple[Any, ...], expected: Any, x: Any) -> None:
        if x is None or is_absent(expected):
            return
        where = jax.tree_util.keystr(path, simple=True, separator="/")
        with _rejecting(
            f"the {name} have shape {jnp.shape(x)}{where and f' at {where}'}, but "
            f"init received {expected.shape}: pass one replica's arrays to both"
        ):
            chex.assert_equal(jnp.shape(x), expected.shape)

    jax.tree.map_with_path(check_leaf, initial, tree, is_leaf=is_absent)


def check_membership(alive: Any, weight: Any, axis_size: int) -> None:
    """Raises ValueError unless `alive` and `weight` have a value for each replica."""
    for name, value in ("alive", alive), ("weight", weight):
        if value is not None:
            with _rejecting(
                f"{name} has shape {jnp.shape(value)}: pass a value for each of the "
                f"{axis_size} replicas, the same on all"
            ):
                chex.assert_shape(jnp.asarray(value), (axis_size,))


def is_absent(leaf: object) -> bool:
    """Returns whether a leaf stands for an array that is not exchanged."""
    return leaf is None or isinstance(leaf, optax.MaskedNode)


@contextlib.contextmanager
def _rejecting(message: str) -> Iterator[None]:
    """Turns a failed assertion of chex into a ValueError that gives the remedy."""
    try:
        yield
    except AssertionError:
        raise ValueError(message) from None
