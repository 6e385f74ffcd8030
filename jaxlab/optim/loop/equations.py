"""Replaces an equation of a jaxpr by a function."""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import JaxprEqn


def replace_equation(eqn: JaxprEqn, function: Callable[..., Any]) -> JaxprEqn:
    """Returns an equation that computes `eqn`'s outputs as `function` of its inputs."""
    # `jit` wraps the replacement in a single equation, which can take `eqn`'s place.
    with eqn.ctx.manager:
        avals = [x.aval for x in eqn.invars]
        (call,) = jax.make_jaxpr(jax.jit(function))(*avals).eqns
    return call.replace(invars=eqn.invars, outvars=eqn.outvars)
