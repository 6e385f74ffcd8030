"""Unshards the arrays that a step indexes, where XLA would abort the process.

If a mesh has a manual axis, such as the replica axis, XLA's partitioner fails a check
on a gather or scatter that it must partition over two further mesh axes. Examples are
an embedding lookup, and the selection of the label's logit in a cross-entropy. The
workaround is to replicate the indexed array, called the *table* here.
"""

from functools import partial
from typing import Any

import jax
from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec

from jaxlab.optim.inner_axes import call_on_auto_axes
from jaxlab.optim.loop.equations import replace_equation

_LOOKUPS = ("gather", "scatter", "scatter-add")


def may_abort() -> bool:
    """Returns whether XLA partitions the current mesh over two axes or more."""
    mesh = jax.sharding.get_abstract_mesh()
    return sum(mesh.shape[x] > 1 for x in (*mesh.auto_axes, *mesh.explicit_axes)) > 1


def _is_table_lookup(eqn: JaxprEqn) -> bool:
    """Returns whether an equation reads or writes an array at many indices."""
    if eqn.primitive.name not in _LOOKUPS:
        return False
    indices: Any = eqn.invars[1].aval
    return indices.ndim > 1


def replicate_table(eqn: JaxprEqn) -> JaxprEqn:
    """Rewrites a gather or scatter so that it replicates its table first.

    Other equations are returned unchanged. If each example has its own table, the
    batch dimensions stay sharded.
    """
    if not _is_table_lookup(eqn):
        return eqn
    batch_dims = eqn.params["dimension_numbers"].operand_batching_dims

    def replicate(x: jax.Array) -> jax.Array:
        free = PartitionSpec.UNCONSTRAINED
        spec = [free if dim in batch_dims else None for dim in range(x.ndim)]
        return jax.lax.with_sharding_constraint(x, PartitionSpec(*spec))

    def lookup(table: jax.Array, *others: jax.Array) -> jax.Array:
        result = eqn.primitive.bind(replicate(table), *others, **eqn.params)
        if eqn.primitive.name == "gather":
            return result
        return replicate(result)  # a scatter returns the updated table

    result: Any = eqn.outvars[0].aval
    like = jax.ShapeDtypeStruct(result.shape, result.dtype, sharding=result.sharding)
    return replace_equation(eqn, partial(call_on_auto_axes, lookup, like=like))
