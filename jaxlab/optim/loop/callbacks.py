"""Gives each replica its own calls to the host, with its own unsharded arrays.

JAX does that where a replica has exactly one device. It rejects most callbacks if XLA
partitions a replica, or if the replicas are a `vmap`, so there they are rewritten.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec

from jaxlab.optim.loop import _compat, unit_axis
from jaxlab.optim.loop.equations import replace_equation

_CALLBACKS = ("pure_callback", "io_callback", "debug_callback", "debug_print")
_OWN_DEVICES = (
    "Replicas that share a device cannot call io_callback in a branch or loop that "
    "differs between them: call it outside, or give each replica a device."
)
_REMEDIES = {
    "IO effect not supported in vmap-of-cond": _OWN_DEVICES,
    "IO effects not supported in while_loop with batched predicate": _OWN_DEVICES,
    "IO effects not supported in vmap": _OWN_DEVICES,
    "ordered effects are not supported for more than 1 device": (
        "JAX cannot order debug callbacks on several devices: omit ordered=True, or "
        "use io_callback(..., ordered=True)."
    ),
    "callbacks do not support specifying sharding": (
        "Each replica calls back from its own device: omit the callback's sharding=."
    ),
    "callbacks are only supported in spmd computations": (
        "A callback inside a library's own primitive cannot run on a sharded replica: "
        "give each replica one device, or for Equinox's checks set EQX_ON_ERROR=nan."
    ),
}
"""Maps a substring of JAX's error for an unsupported callback to its remedy."""


def explain_error(error: Exception) -> None:
    """Adds the remedy to an error for a callback that JAX cannot run."""
    for symptom, remedy in _REMEDIES.items():
        if symptom in str(error):
            error.add_note(remedy)


def map_over_replicas(axis: str, eqn: JaxprEqn) -> JaxprEqn:
    """Rewrites a callback so that a `vmap` over `axis` calls it for each replica."""
    if eqn.primitive.name == "pure_callback":
        method = eqn.params["vmap_method"] or "sequential"
        return eqn.replace(params={**eqn.params, "vmap_method": method})
    if eqn.primitive.name != "io_callback":
        return eqn

    @jax.custom_batching.sequential_vmap
    def call_in_turn(_: jax.Array, *arrays: jax.Array) -> list[jax.Array]:
        return _bind(eqn, *arrays)

    def call(*arrays: jax.Array) -> list[jax.Array]:
        # Without the index, replicas with the same arguments would share one call.
        return call_in_turn(jax.lax.axis_index(axis), *arrays)

    return replace_equation(eqn, call)


def unshard_callback(eqn: JaxprEqn) -> JaxprEqn:
    """Wraps a callback in a `shard_map` over the axes within a replica.

    That gathers the callback's arguments on the replica's devices, and nothing else.
    """
    if eqn.primitive.name not in _CALLBACKS:
        return eqn
    with eqn.ctx.manager:
        mesh = jax.sharding.get_abstract_mesh()
    excluded = (*mesh.manual_axes, unit_axis.NAME)
    axes = tuple(axis for axis in mesh.axis_names if axis not in excluded)
    if not axes:
        return eqn
    if eqn.primitive.name == "io_callback" and eqn.params["ordered"]:
        _check_can_order({axis: mesh.shape[axis] for axis in axes})
    replicated = PartitionSpec()

    def per_device(caller: jax.Array, *arrays: jax.Array) -> list[jax.Array]:
        if eqn.effects:
            return _call_once(eqn, axes, caller, arrays)
        # If a pure callback raises, as `equinox.error_if` does, it must do so on every
        # device, since the others would wait for its result.
        return _bind(eqn, *arrays)

    def call(*arrays: jax.Array) -> list[jax.Array]:
        mapped = jax.shard_map(
            per_device, in_specs=replicated, out_specs=replicated, axis_names=set(axes)
        )
        # This is an argument, because XLA dissolves a `shard_map` that has none.
        caller = jnp.int32(0)
        # `shard_map` itself gathers only over Auto axes.
        return mapped(caller, *jax.sharding.reshard(arrays, replicated))

    return replace_equation(eqn, call)


def _check_can_order(sizes: dict[str, int]) -> None:
    """Raises ValueError if XLA fails on an ordered callback with these inner axes."""
    # If they all have size 1, XLA's partitioner rejects it in every version.
    if _compat.ORDERS_PARTLY_MANUAL_CALLBACKS and math.prod(sizes.values()) > 1:
        return
    raise ValueError(
        f"jax {jax.__version__} cannot compile io_callback(..., ordered=True) for "
        f"replicas with the mesh axes {sizes}: omit ordered=True, or pass as replicas "
        "a Mesh that has only the replicas' axis"
    )


def _call_once(
    eqn: JaxprEqn, axes: tuple[str, ...], caller: jax.Array, arrays: Sequence[jax.Array]
) -> list[jax.Array]:
    """Calls back from a replica's device `caller`, and broadcasts the results."""
    avals: list[Any] = [x.aval for x in eqn.outvars]
    results = jax.lax.cond(
        jax.lax.axis_index(axes) == caller,
        lambda: _bind(eqn, *arrays),
        lambda: [jnp.zeros(x.shape, x.dtype) for x in avals],
    )
    results = jax.lax.pcast(results, axes, to="varying")
    # The sum of booleans is an integer.
    return [jax.lax.psum(x, axes).astype(x.dtype) for x in results]


def _bind(eqn: JaxprEqn, *arrays: jax.Array) -> list[jax.Array]:
    return list(eqn.primitive.bind(*arrays, **eqn.params))
