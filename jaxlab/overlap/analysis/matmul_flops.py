"""Counts a jaxpr's matmul FLOPs, in all and those independent of some equations."""

import math
import weakref
from collections.abc import Iterable
from typing import NamedTuple

from jaxlab.overlap import _compat
from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn


def count_flops(jaxpr: Jaxpr, devices: int = 1) -> float:
    """Returns the matmul FLOPs per device, if `devices` share the work evenly.

    A scan counts by its length, a while loop once, and a cond by its largest branch.
    """
    return sum((count_eqn_flops(eqn, devices) for eqn in jaxpr.eqns), 0.0)


def count_eqn_flops(eqn: JaxprEqn, devices: int = 1) -> float:
    """Returns the FLOPs of one equation; see `count_flops`."""
    name = eqn.primitive.name
    if name in ("dot_general", "ragged_dot_general"):
        ragged = eqn.params.get("ragged_dot_dimension_numbers")
        dims = ragged.dot_dimension_numbers if ragged else None
        (contracted, _), _ = dims or eqn.params["dimension_numbers"]
        k = math.prod(eqn.invars[0].aval.shape[d] for d in contracted)
        return 2 * k * eqn.outvars[0].aval.size / devices
    if name == "shard_map":  # its body is one shard's work along the manual axes
        sizes = eqn.params["mesh"].shape
        shards = math.prod(sizes[axis] for axis in eqn.params["newly_manual_axes"])
        devices = max(devices // shards, 1)
    bodies = [count_flops(body, devices) for body in _compat.subjaxprs(eqn)]
    if name == "cond":
        return max(bodies)
    return sum(bodies, 0.0) * (eqn.params["length"] if name == "scan" else 1)


def independent_flops(jaxpr: Jaxpr, indices: Iterable[int]) -> float:
    """Returns the FLOPs that neither precede nor follow these equations.

    XLA can schedule those during a collective among the equations. The result is
    rounded up to a power of two and limited to 16 times the equations' own FLOPs, so
    that equal layers get equal values.
    """
    if jaxpr not in _ORDERS:
        _ORDERS[jaxpr] = _order_matmuls(jaxpr)
    flops, related = _ORDERS[jaxpr]
    dependent = 0  # a bit mask, as in `related`
    own = 0.0
    for i in indices:
        dependent |= related[i]
        own += flops.get(i, 0.0)
    limit = 16 * own
    total = 0.0
    for bit, matmul_flops in enumerate(flops.values()):
        if not dependent & (1 << bit):
            total += matmul_flops
        if total >= limit:
            return limit
    if not total:
        return 0.0
    return min(2.0 ** math.ceil(math.log2(total)), limit)


class _Order(NamedTuple):
    flops: dict[int, float]
    """The FLOPs of each equation that has any, by index."""
    related: list[int]
    """For each equation, the matmuls that it depends on or that depend on it. Bit k of
    the mask stands for the k-th entry of `flops`."""


_ORDERS: weakref.WeakKeyDictionary[Jaxpr, _Order] = weakref.WeakKeyDictionary()


def _order_matmuls(jaxpr: Jaxpr) -> _Order:
    """Finds the matmuls that must run before or after each equation."""
    eqns = list(enumerate(jaxpr.eqns))
    flops = {i: n for i, eqn in eqns if (n := count_eqn_flops(eqn))}
    bits = {i: 1 << bit for bit, i in enumerate(flops)}
    forward = [(i, _compat.variables(eqn.invars), eqn.outvars) for i, eqn in eqns]
    backward = [(i, outputs, inputs) for i, inputs, outputs in reversed(forward)]
    related = [0] * len(eqns)
    # Each variable carries the set of matmuls that the sweep has passed on its way
    # there: ancestors going forward, and descendants going backward. The sets are bit
    # masks, which keeps their unions cheap in a large model.
    for sweep in (forward, backward):
        masks: dict[Atom, int] = {}
        for i, sources, targets in sweep:
            mask = bits.get(i, 0)
            for v in sources:
                mask |= masks.get(v, 0)
            for v in targets:
                masks[v] = masks.get(v, 0) | mask
            related[i] |= mask
    return _Order(flops, related)
