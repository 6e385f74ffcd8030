"""Converts a train state between stacked (`model.scan`) and separate layers.

`core.stacks` describes both forms of a GPT's weights. The moving average and the
optimizer's state have trees like the weights.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab import config
from jaxlab.core import stacks
from jaxlab.core.state import State, with_frozen
from jaxlab.errors import UserError

Read = Callable[..., tuple[State, int] | None]


def rename_leaves(names: Iterable[str], model: config.GPT) -> set[str]:
    """Returns the names that a state's leaves have with the model's `scan`."""
    renamed = set()
    for name in names:
        prefix, found, rest = name.partition("/layer")
        weight = f"layer{rest}"
        if not found:
            renamed.add(name)
        elif model.scan:
            renamed.add(f"{prefix}/{stacks.stack_name(weight, model.period)[0]}")
        else:
            separate = stacks.unstack_name(weight, model.layers, model.period)
            renamed.update(f"{prefix}/{x}" for x in separate)
    return renamed


def adapt_reader(read: Read, model: config.GPT, has_replicas: bool) -> Read:
    """Wraps `read` for a checkpoint whose `model.scan` differs from the run's.

    The new reader reads the layers as they are stored, stacked or separate, and
    converts them to the form of its target. `has_replicas` is whether the state has a
    leading replica axis.
    """

    def read_adapted(target: State, **options: Any) -> tuple[State, int] | None:
        def convert(function: Callable[..., Any], *states: State) -> State:
            # Frozen weights are shared, so they have no leading replica axis.
            own = (with_frozen(x, None) for x in states)
            converted = _map_weights(partial(function, int(has_replicas)), *own)
            frozen = _map_weights(partial(function, 0), *(x.frozen for x in states))
            return with_frozen(converted, frozen)

        stored = convert(partial(_restack_shapes, model), target)
        restored = read(_fit_steering(stored, lambda shape: shape), **options)
        if restored is None:
            return None
        state, step = restored
        state = convert(partial(_restack_arrays, model), state, target)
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


def _restack_shapes(
    model: config.GPT, axis: int, weights: dict[str, Any]
) -> dict[str, Any]:
    """Returns the shapes and shardings of weights in the other form."""
    period = model.period
    layers = model.layers // period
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
        blocks = jax.tree.map(restack, stacks.split_stacks(weights["layers"]))
        separate = {f"layer_{i}": blocks[i % period] for i in range(model.layers)}
        return _omit_layers(weights) | separate
    blocks = jax.tree.map(restack, [weights[f"layer_{i}"] for i in range(period)])
    return _omit_layers(weights) | {"layers": stacks.join_stacks(blocks)}


def _restack_arrays(
    model: config.GPT, axis: int, weights: dict[str, Any], target: dict[str, Any]
) -> dict[str, Any]:
    """Stacks or unstacks the layers of `weights`, so that they are like `target`.

    `axis` is the position of the layer axis in a stacked array. One weight is converted
    at a time, and its old arrays are deleted, so the state is never in memory twice.
    """
    keys = [f"layer_{i}" for i in range(model.layers)]
    keys_by_place = [keys[place :: model.period] for place in range(model.period)]

    def convert(function: Callable[..., Any], x: Any, sharding: Any) -> Any:
        # The deletion must wait, and so does the next weight's collective.
        jitted = jax.jit(function, static_argnames="axis", out_shardings=sharding)
        result = jitted(x, axis=axis)
        jax.block_until_ready(result)
        for array in jax.tree.leaves(x):
            array.delete()
        return result

    def stack(like: Any, keys: list[str]) -> Any:
        return jax.tree.map(
            lambda like, *x: convert(jnp.stack, x, like.sharding),
            like,
            *(weights[key] for key in keys),
        )

    def unstack(stacked: Any, keys: list[str]) -> dict[str, Any]:
        arrays, structure = jax.tree.flatten(stacked)
        shardings = [x.sharding for x in jax.tree.leaves(target[keys[0]])]
        parts = list(map(partial(convert, jnp.unstack), arrays, shardings, strict=True))
        return {
            key: structure.unflatten(x[i] for x in parts) for i, key in enumerate(keys)
        }

    result = _omit_layers(weights)
    if "layers" in target:
        likes = stacks.split_stacks(target["layers"])
        blocks = map(stack, likes, keys_by_place, strict=True)
        return result | {"layers": stacks.join_stacks(list(blocks))}
    stacked = stacks.split_stacks(weights["layers"])
    for layers in map(unstack, stacked, keys_by_place, strict=True):
        result |= layers
    return result


def _omit_layers(weights: dict[str, Any]) -> dict[str, Any]:
    return {key: x for key, x in weights.items() if not key.startswith("layer")}
