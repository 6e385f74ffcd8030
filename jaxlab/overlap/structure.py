"""Hashable descriptions of equations, by which identical layers are traced once."""

from collections.abc import Hashable, Iterable, Sequence

import numpy as np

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
            return atom.aval, np.asarray(atom.val).tobytes()
        return numbers[atom]

    key: list[Hashable] = [v.aval for v in inputs]
    for eqn in eqns:
        operands = tuple(map(describe, eqn.invars))
        types = [v.aval for v in eqn.outvars]
        key.append((eqn.primitive, eqn.ctx, operands, *eqn.params.items(), *types))
        for v in eqn.outvars:
            numbers[v] = len(numbers)
    return tuple(key), numbers
