"""Handles the mesh axes that shard a replica, whatever their type.

The compiler partitions automatic axes. Explicit ones would reject the reshapes of a
quantizer, so an exchange treats them as automatic. On manual ones each device sees only
its shard, so decisions and statistics are combined over them.
"""

from collections.abc import Callable
from typing import Any

import jax


def call_on_auto_axes[Result](
    function: Callable[..., Result], *args: Any, like: Any
) -> Result:
    """Calls a function with explicit axes made automatic.

    Args:
        function: a function that closes over no arrays.
        *args: its arguments.
        like: a tree with the structure and the shardings of the result.
    """
    axes = jax.sharding.get_abstract_mesh().explicit_axes
    if not axes:
        return function(*args)
    specs = jax.tree.map(lambda x: jax.typeof(x).sharding.spec, like)
    call: Any = jax.sharding.auto_axes(function, axes=axes, out_sharding=specs)
    return call(*args)


def list_manual_axes(replica_axis: str) -> tuple[str, ...]:
    """Returns the axes of an enclosing `shard_map` that lie within a replica."""
    manual = jax.sharding.get_abstract_mesh().manual_axes
    return tuple(axis for axis in manual if axis != replica_axis)


def mean_over_shards(x: jax.Array, replica_axis: str) -> jax.Array:
    """Averages a statistic over the manual shards of a replica."""
    axes = list_manual_axes(replica_axis)
    return jax.lax.pmean(_vary_over(x, axes), axes) if axes else x


def holds_on_all_shards(condition: jax.Array, replica_axis: str) -> jax.Array:
    """Returns whether a condition is true on every manual shard of a replica."""
    axes = list_manual_axes(replica_axis)
    if not axes:
        return condition
    failures = _vary_over(1 - condition.astype("int32"), axes)
    return jax.lax.psum(failures, axes) == 0


def group_by_manual_axes(arrays: list[jax.Array], replica_axis: str) -> list[list[int]]:
    """Returns the indices of the arrays, grouped by the manual axes that shard them.

    A replicated array would count as sharded once it is concatenated with one that is.
    """
    groups: dict[frozenset[str], list[int]] = {}
    for index, x in enumerate(arrays):
        axes = jax.typeof(x).manual_axis_type.varying - {replica_axis}
        groups.setdefault(frozenset(axes), []).append(index)
    return list(groups.values())


def cast_varying[Result](tree: Result, replica_axis: str) -> Result:
    """Under `shard_map`, casts arrays to varying over the replica axis.

    Both branches of a `lax.cond` must have the same type, and constants do not vary.
    """
    if replica_axis not in jax.sharding.get_abstract_mesh().manual_axes:
        return tree
    return jax.tree.map(lambda x: _vary_over(x, (replica_axis,)), tree)


def _vary_over(x: jax.Array, axes: tuple[str, ...]) -> jax.Array:
    """Casts an array to varying, as a reduction needs it to be over all its axes."""
    varying = jax.typeof(x).manual_axis_type.varying
    missing = tuple(axis for axis in axes if axis not in varying)
    return jax.lax.pcast(x, missing, to="varying") if missing else x
