"""Converts a train state between stacked (`model.scan`) and separate layers.

A GPT's weights have either the key "layers", or "layer_0", "layer_1" and so on. The
moving average and the optimizer's state have trees like the weights.
"""

import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab.core.state import State, with_frozen
from jaxlab.errors import UserError

Read = Callable[..., tuple[State, int] | None]


def rename_leaves(names: Iterable[str], layers: int, scan: bool) -> set[str]:
    """Returns the names that a state's leaves have with or without `scan`."""
    keys = ["layers"] if scan else [f"layer_{i}" for i in range(layers)]
    pattern = re.compile(r"/layer(s|_\d+)/")
    return {pattern.sub(f"/{key}/", name) for name in names for key in keys}


def adapt_reader(read: Read, layers: int, has_replicas: bool) -> Read:
    """Wraps `read` for a checkpoint whose `model.scan` differs from the run's.

    The new reader reads the layers as they are stored, stacked or separate, and
    converts them to the form of its target. `layers` is the number of layers, and
    `has_replicas` is whether the state has a leading replica axis.
    """

    def read_adapted(target: State, **options: Any) -> tuple[State, int] | None:
        def convert(function: Callable[..., Any], *states: State) -> State:
            # Frozen weights are shared, so they have no leading replica axis.
            own = (with_frozen(x, None) for x in states)
            converted = _map_weights(partial(function, int(has_replicas)), *own)
            frozen = _map_weights(partial(function, 0), *(x.frozen for x in states))
            return with_frozen(converted, frozen)

        stored = convert(partial(_restack_shapes, layers), target)
        restored = read(_fit_steering(stored, lambda shape: shape), **options)
        if restored is None:
            return None
        state, step = restored
        state = convert(partial(_restack_arrays, layers), state, target)
        return _fit_steering(state, _make_zeros), step

    return read_adapted


def _fit_steering(state: State, build: Callable[[Any], Any]) -> State:
    """Replaces gossip's statistics, which have a row for each array of the weights.

    They cover only the last steps. `build` gets their shapes for the state's weights.
    """
    steering = getattr(state.opt_state, "steering", None)
    if steering is None:
        return state
    arrays = len(jax.tree.leaves(steering.control))

    def fit(x: Any) -> Any:
        replicas, _, *columns = x.shape
        shape = replicas, arrays, *columns
        return build(jax.ShapeDtypeStruct(shape, x.dtype, sharding=x.sharding))

    recent, estimates = jax.tree.map(fit, (steering.recent, steering.estimates))
    steering = steering._replace(recent=recent, estimates=estimates)
    return state._replace(opt_state=state.opt_state._replace(steering=steering))


def _make_zeros(like: jax.ShapeDtypeStruct) -> jax.Array:
    return jnp.zeros(like.shape, like.dtype, device=like.sharding)


def _map_weights(function: Callable[..., Any], *trees: Any) -> Any:
    """Applies a function to the subtrees that are like a GPT's weights."""

    def is_weights(x: object) -> bool:
        return isinstance(x, dict) and ("layers" in x or "layer_0" in x)

    leaves, structure = jax.tree.flatten(trees[0], is_weights)
    others = [jax.tree.leaves(tree, is_weights) for tree in trees[1:]]
    return structure.unflatten(
        function(x, *rest) if is_weights(x) else x
        for x, *rest in zip(leaves, *others, strict=True)
    )


def _restack_shapes(layers: int, axis: int, weights: dict[str, Any]) -> dict[str, Any]:
    """Returns the shapes and shardings of weights in the other form."""
    is_stacked = "layers" in weights

    def restack(x: Any) -> jax.ShapeDtypeStruct:
        shape = list(x.shape)
        spec = [*x.sharding.spec, *[None] * (x.ndim - len(x.sharding.spec))]
        if is_stacked and shape[axis : axis + 1] != [layers]:
            raise UserError(
                "this optimizer keeps statistics of entire arrays, so a resume cannot "
                "change --model.scan; start a new run with --init.path"
            )
        if is_stacked:
            del shape[axis], spec[axis]
        else:
            shape.insert(axis, layers)
            spec.insert(axis, None)
        sharding = NamedSharding(x.sharding.mesh, PartitionSpec(*spec))
        return jax.ShapeDtypeStruct(tuple(shape), x.dtype, sharding=sharding)

    if is_stacked:
        layer = jax.tree.map(restack, weights["layers"])
        return _omit_layers(weights) | {f"layer_{i}": layer for i in range(layers)}
    return _omit_layers(weights) | {"layers": jax.tree.map(restack, weights["layer_0"])}


def _restack_arrays(
    layers: int, axis: int, weights: dict[str, Any], target: dict[str, Any]
) -> dict[str, Any]:
    """Stacks or unstacks the layers of `weights`, so that they are like `target`.

    `axis` is the position of the layer axis in a stacked array. One weight is converted
    at a time, and its old arrays are deleted, so the state is never in memory twice.
    """
    keys = [f"layer_{i}" for i in range(layers)]

    def convert(function: Callable[..., Any], x: Any, sharding: Any) -> Any:
        # The deletion must wait, and so does the next weight's collective.
        jitted = jax.jit(function, static_argnames="axis", out_shardings=sharding)
        result = jitted(x, axis=axis)
        jax.block_until_ready(result)
        for array in jax.tree.leaves(x):
            array.delete()
        return result

    if "layers" in target:
        stacked = jax.tree.map(
            lambda like, *x: convert(jnp.stack, x, like.sharding),
            target["layers"],
            *(weights[key] for key in keys),
        )
        return _omit_layers(weights) | {"layers": stacked}
    stacks, structure = jax.tree.flatten(weights["layers"])
    shardings = [x.sharding for x in jax.tree.leaves(target["layer_0"])]
    parts = [
        convert(jnp.unstack, *pair) for pair in zip(stacks, shardings, strict=True)
    ]
    return _omit_layers(weights) | {
        key: structure.unflatten(x[i] for x in parts) for i, key in enumerate(keys)
    }


def _omit_layers(weights: dict[str, Any]) -> dict[str, Any]:
    return {key: x for key, x in weights.items() if not key.startswith("layer")}
