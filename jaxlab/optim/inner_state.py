"""Selects the inner optimizer state that is exchanged along with the parameters.

Some optimizers keep a copy of the parameters in their state, which must move with them.
Averaging gradient statistics too, such as Adam's moments, lets pairwise gossip converge
as well as a global average.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import optax


class ExchangedState(NamedTuple):
    """The exchanged subset of an inner optimizer's state."""

    weights: list[optax.Params]
    """Copies of the parameters, possibly masked, from `optax.contrib.schedule_free`."""
    named: list[jax.Array]
    """Arrays in the fields listed in `exchange_inner`."""


def holds_params(x: object) -> bool:
    """Returns whether a node of a state has a copy of the parameters, as `z`."""
    return isinstance(x, optax.contrib.ScheduleFreeState)


def _is_named(path: tuple[Any, ...], fields: Collection[str]) -> bool:
    return any(getattr(key, "name", None) in fields for key in path)


def extract(state: optax.OptState, fields: Collection[str]) -> ExchangedState:
    """Returns the state's copies of the parameters, and its arrays in `fields`.

    `fields` are attribute names, such as Adam's "mu" and "nu". Copies of the parameters
    are returned even if `fields` is empty.

    Raises:
        ValueError: the state has no array under one of the names.
    """
    nodes = jax.tree.leaves(state, is_leaf=holds_params)
    leaves = jax.tree_util.tree_flatten_with_path(state)[0] if fields else []
    for field in fields:
        if not any(_is_named(path, (field,)) for path, _ in leaves):
            raise ValueError(
                f"exchange_inner: the inner optimizer's state has no field {field}"
            )
    return ExchangedState(
        [node.z for node in nodes if holds_params(node)],
        [x for path, x in leaves if _is_named(path, fields)],
    )


def insert[Tree](state: Tree, fields: Collection[str], extras: ExchangedState) -> Tree:
    """Returns `state` with its exchanged subset replaced."""
    if extras.named:
        named = iter(extras.named)
        state = jax.tree_util.tree_map_with_path(
            lambda path, x: next(named) if _is_named(path, fields) else x, state
        )
    if extras.weights:
        weights = iter(extras.weights)
        state = jax.tree.map(
            lambda x: x._replace(z=next(weights)) if holds_params(x) else x,
            state,
            is_leaf=holds_params,
        )
    return state


def to_offsets(extras: ExchangedState, theta: optax.Params) -> ExchangedState:
    """Converts parameter copies to offsets from `theta`, which can be averaged."""
    return extras._replace(weights=[_shift(z, theta, -1) for z in extras.weights])


def from_offsets(extras: ExchangedState, theta: optax.Params) -> ExchangedState:
    """Inverts `to_offsets`, given the parameters after the exchange."""
    return extras._replace(weights=[_shift(z, theta, 1) for z in extras.weights])


def _shift(z: optax.Params, theta: optax.Params, sign: int) -> optax.Params:
    def move(p: chex.Numeric, z: chex.Array | optax.MaskedNode) -> chex.ArrayTree:
        return (
            z if isinstance(z, optax.MaskedNode) else z + sign * jnp.astype(p, z.dtype)
        )

    return jax.tree.map(move, theta, z)
