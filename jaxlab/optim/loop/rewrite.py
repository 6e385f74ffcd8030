"""Adapts the jaxpr of a step to the replica axis that it will run under."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import NamedSharding

from jaxlab.optim.loop import callbacks, lookups, unit_axis
from jaxlab.optim.loop._compat import ClosedJaxpr

_OPAQUE = ("shard_map", "pallas_call")
"""Primitives whose bodies run on shards, so that XLA does not partition them."""


def adapt_jaxpr(jaxpr: ClosedJaxpr, axis: str) -> ClosedJaxpr:
    """Returns a replica's step with no sharding over `axis`, and safe lookups.

    Its callbacks run for each replica, whether `axis` is manual or that of a `vmap`.
    """
    if axis not in jax.sharding.get_abstract_mesh().manual_axes:
        return _map_equations(partial(callbacks.map_over_replicas, axis), jaxpr)
    jaxpr = _map_equations(partial(_drop_axis, axis), jaxpr)
    jaxpr = _map_equations(unit_axis.drop_from_constraint, jaxpr)
    jaxpr = _map_equations(callbacks.unshard_callback, jaxpr)
    if lookups.may_abort():
        jaxpr = _map_equations(lookups.replicate_table, jaxpr)
    return jaxpr


def _drop_axis(axis: str, eqn: JaxprEqn) -> JaxprEqn:
    """Removes an axis from the shardings of a constraint or a nested `jit`."""

    def drop_from_dim(entry: Any) -> Any:
        if isinstance(entry, tuple):
            return tuple(name for name in entry if name != axis) or None
        return None if entry == axis else entry

    def drop(value: Any) -> Any:
        if not isinstance(value, NamedSharding):
            return value
        partitions = tuple(map(drop_from_dim, value.spec))
        if partitions == tuple(value.spec):
            return value
        return value.update(spec=value.spec.update(partitions=partitions))

    return _map_params(drop, eqn)


def _map_equations(
    function: Callable[[JaxprEqn], JaxprEqn], jaxpr: ClosedJaxpr
) -> ClosedJaxpr:
    """Maps over equations at any depth.

    What is unchanged or repeated stays the same object, which JAX lowers only once.
    """

    @cache
    def map_jaxpr(value: Any) -> Any:
        if not isinstance(value, Jaxpr):
            body = map_jaxpr(value.jaxpr)
            return value if body is value.jaxpr else value.replace(jaxpr=body)
        eqns = list(map(map_equation, value.eqns))
        return value if _are_same(eqns, value.eqns) else value.replace(eqns=eqns)

    def map_param(value: Any) -> Any:
        return map_jaxpr(value) if isinstance(value, Jaxpr | ClosedJaxpr) else value

    def map_equation(eqn: JaxprEqn) -> JaxprEqn:
        if eqn.primitive.name in _OPAQUE:
            return eqn
        return function(_map_params(map_param, eqn))

    return map_jaxpr(jaxpr)


def _map_params(function: Callable[[Any], Any], eqn: JaxprEqn) -> JaxprEqn:
    """Maps over an equation's parameters, and the items of those that are tuples."""

    def map_value(value: Any) -> Any:
        if type(value) is not tuple:
            return function(value)
        items = tuple(map(function, value))
        return value if _are_same(items, value) else items

    params = {name: map_value(value) for name, value in eqn.params.items()}
    if _are_same(params.values(), eqn.params.values()):
        return eqn
    return eqn.replace(params=params)


def _are_same(new: Any, old: Any) -> bool:
    return all(a is b for a, b in zip(new, old, strict=True))
