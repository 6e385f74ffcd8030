"""Traces a replica on one device as one on several: under a mesh with an Auto axis.

If all axes are manual, `jax.eval_shape` reports a sharding for arrays, but none for
constants. Equinox compares these reports, so it rejects the gradient of any
checkpointed loop, whose counter starts as a constant. With an Auto axis, neither has a
sharding. An axis of size 1, the *unit axis*, has that effect and partitions nothing.

Only the types have this axis. The replicas' `shard_map` stays fully manual, as Pallas
kernels and callbacks need it to be.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import JaxprEqn
from jax.sharding import AbstractMesh, AxisType, NamedSharding, PartitionSpec

NAME = "jaxlab_unit"


def call_with_auto_axis(function: Callable[..., Any], *arrays: Any) -> Any:
    """Calls a function of arrays, under the unit axis if all others are manual."""
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.are_all_axes_manual:
        return function(*arrays)
    extended = AbstractMesh(
        (*mesh.axis_sizes, 1),
        (*mesh.axis_names, NAME),
        (*mesh.axis_types, AxisType.Auto),
        abstract_device=mesh.abstract_device,
    )
    with jax.sharding.use_abstract_mesh(extended):
        results = function(*_cast_to_current_mesh(arrays))
    return _cast_to_current_mesh(results)


def _cast_to_current_mesh(tree: Any) -> Any:
    """Changes only the arrays' types: a replica's one device has all of their data."""
    return jax.sharding.reshard(tree, PartitionSpec())


def drop_from_constraint(eqn: JaxprEqn) -> JaxprEqn:
    """Removes the unit axis from a constraint, which JAX lowers for the real mesh."""
    if eqn.primitive.name != "sharding_constraint":
        return eqn
    sharding = eqn.params["sharding"]
    if not isinstance(sharding, NamedSharding) or NAME not in sharding.mesh.shape:
        return eqn
    # JAX casts the result of a constraint to the current mesh only from Auto axes.
    mesh = AbstractMesh(
        sharding.mesh.axis_sizes[:-1],
        sharding.mesh.axis_names[:-1],
        (AxisType.Auto,) * (len(sharding.mesh.axis_names) - 1),
    )
    replicated = NamedSharding(mesh, PartitionSpec())
    return eqn.replace(params={**eqn.params, "sharding": replicated})
