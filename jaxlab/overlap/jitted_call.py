"""Recognizes a call of a jitted function on concrete arrays.

Only there are the arguments' automatic shardings visible. `overlap` then takes the
place of the jit: it compiles once for equal calls, and donates the same arguments.
"""

from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import jax
from jax.core import Tracer

from jaxlab.overlap import _compat, structure
from jaxlab.overlap._compat import Jaxpr, JaxprEqn, Literal


class JittedCall(NamedTuple):
    """A traced function whose matmuls are all in one jit."""

    key: Hashable
    """Equal for calls that compute the same function of their inputs."""
    donated: tuple[int, ...]
    """Indices of the inputs that the jit donates."""


def find_jitted_call(jaxpr: Jaxpr, inputs: Sequence[Any]) -> JittedCall | None:
    """Describes a call; returns None under a transformation, or without a jit."""
    if any(isinstance(x, Tracer | jax.Ref) for x in inputs):
        return None
    calls = [eqn for eqn in jaxpr.eqns if _has_matmul(eqn)]
    if len(calls) != 1 or "donated_invars" not in calls[0].params:
        return None
    description, numbers = structure.describe_eqns(jaxpr.eqns, jaxpr.invars)
    outputs = [repr(v) if isinstance(v, Literal) else numbers[v] for v in jaxpr.outvars]
    key = description, *outputs
    try:
        hash(key)
    except TypeError:
        return None
    return JittedCall(key, _find_donated(jaxpr, calls[0]))


def _has_matmul(eqn: JaxprEqn) -> bool:
    is_matmul = eqn.primitive.name == "dot_general"
    return is_matmul or any(map(_compat.has_matmul, _compat.subjaxprs(eqn)))


def _find_donated(jaxpr: Jaxpr, call: JaxprEqn) -> tuple[int, ...]:
    """Returns the indices of the jaxpr's inputs that `call` donates."""
    indices = {id(v): i for i, v in enumerate(jaxpr.invars)}
    for eqn in jaxpr.eqns:  # NNX variables pass through their annotations
        if eqn.primitive.name == "sharding_constraint" and id(eqn.invars[0]) in indices:
            indices[id(eqn.outvars[0])] = indices[id(eqn.invars[0])]
    pairs = zip(call.invars, call.params["donated_invars"], strict=True)
    donated = {indices[id(v)] for v, flag in pairs if flag and id(v) in indices}
    return tuple(sorted(donated))
