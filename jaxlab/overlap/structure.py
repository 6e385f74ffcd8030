"""Hashable descriptions of equations and shardings, by which equal ones are found."""

import functools
from collections.abc import Hashable, Iterable, Sequence

import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab.overlap._compat import Atom, JaxprEqn, Literal, Var


def describe_eqns(
    eqns: Iterable[JaxprEqn], inputs: Sequence[Var]
) -> tuple[Hashable, dict[Atom, int]]:
    """Returns a key that is equal for equations that compute the same function.

    The second result gives each variable a number: first the `inputs`, and then the
    equations' results in order. If two lists of equations have equal keys, their
    corresponding variables have equal numbers.
    """
    numbers: dict[Atom, int] = {v: i for i, v in enumerate(inputs)}

    def describe(atom: Atom) -> Hashable:
        if isinstance(atom, Literal):
            return describe_literal(atom)
        return numbers[atom]

    key: list[Hashable] = [v.aval for v in inputs]
    for eqn in eqns:
        operands = tuple(map(describe, eqn.invars))
        types = [v.aval for v in eqn.outvars]
        key.append((eqn.primitive, eqn.ctx, operands, *eqn.params.items(), *types))
        for v in eqn.outvars:
            numbers[v] = len(numbers)
    return tuple(key), numbers


def describe_literal(literal: Literal) -> Hashable:
    """Returns a key that is equal for equal literals, which are not hashable."""
    return literal.aval, np.asarray(literal.val).tobytes()


@functools.lru_cache(1024)
def normalize_sharding(sharding: NamedSharding, ndim: int) -> NamedSharding:
    """Returns the one spelling that all equal shardings on a mesh have in common.

    It has an entry for each of the `ndim` dimensions, and names no axis of size one.
    """
    sizes = sharding.mesh.shape
    entries: list[object] = [None] * ndim
    for dim, entry in enumerate(sharding.spec.partitions[:ndim]):
        if entry is None or entry is PartitionSpec.UNCONSTRAINED:
            entries[dim] = entry
            continue
        axes = entry if isinstance(entry, tuple) else (entry,)
        entries[dim] = tuple(axis for axis in axes if sizes[axis] > 1) or None
    return sharding.update(spec=sharding.spec.update(partitions=entries))
