"""Per-primitive sharding rules, as einsum-like labels on dimensions.

Dimensions with the same label can be sharded the same way, and each device then
computes its shard locally. A label that is missing from the outputs is reduced over;
sharding it gives partial results, which a collective combines. All rules
propagate shardings; only the neighbors of matmuls are evaluated on shards (`regions`).
Rings also follow blocks of rows by these labels (`rowwise`).
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from jaxlab.overlap import primitives
from jaxlab.overlap._compat import JaxprEqn

Labels = tuple[Any, ...]
"""One label per dimension; None if the dimension cannot be sharded."""


class ShardingRule(NamedTuple):
    """The dimension labels of an equation's operands and results."""

    ins: tuple[Labels, ...]
    outs: tuple[Labels, ...]
    reduction: str = "psum"
    """Name of the collective that combines partial results."""
    max_shards: dict[Any, int] | None = None
    """A label's maximum number of shards, where that is not its dimension's size."""


def rule_for(eqn: JaxprEqn) -> ShardingRule | None:
    """Returns an equation's sharding rule; None if there is none for its parameters."""
    name = eqn.primitive.name
    rule = _elementwise if name in primitives.ELEMENTWISE else RULES.get(name)
    return None if rule is None or primitives.find_obstacle(eqn) else rule(eqn)


def local_params(eqn: JaxprEqn, out: tuple[int, ...]) -> dict[str, Any]:
    """Adapts the parameters of an equation in a region to its local result shape."""
    params = dict(eqn.params)
    for name in ("sharding", "out_sharding"):
        if name in params:
            params[name] = None
    name = eqn.primitive.name
    if name == "broadcast_in_dim":
        params["shape"] = out
    elif name == "reshape":
        params["new_sizes"] = out
    return params


def _elementwise(eqn: JaxprEqn) -> ShardingRule:
    shape = eqn.outvars[0].aval.shape
    ins = (
        # Broadcast dimensions cannot be sharded.
        tuple(d if n == shape[d] else None for d, n in enumerate(a.aval.shape))
        for a in eqn.invars
    )
    return ShardingRule(tuple(ins), (tuple(range(len(shape))),))


def _along(parameter: str) -> Callable[[JaxprEqn], ShardingRule]:
    """Returns the rule for an op along the unshardable axes in `parameter`."""

    def rule(eqn: JaxprEqn) -> ShardingRule:
        axes = eqn.params[parameter]
        axes = axes if isinstance(axes, tuple) else (axes,)
        ndim = eqn.invars[0].aval.ndim
        labels = tuple(None if d in axes else d for d in range(ndim))
        return ShardingRule((labels,) * len(eqn.invars), (labels,) * len(eqn.outvars))

    return rule


def _reduction(reduction: str) -> Callable[[JaxprEqn], ShardingRule]:
    def rule(eqn: JaxprEqn) -> ShardingRule:
        axes = eqn.params["axes"]
        ndim = eqn.invars[0].aval.ndim
        labels = tuple(d if reduction or d not in axes else None for d in range(ndim))
        kept = tuple(d for d in range(ndim) if d not in axes)
        return ShardingRule((labels,), (kept,), reduction)

    return rule


def _transpose(eqn: JaxprEqn) -> ShardingRule:
    order = tuple(eqn.params["permutation"])
    return ShardingRule((tuple(range(len(order))),), (order,))


def _broadcast(eqn: JaxprEqn) -> ShardingRule:
    source = eqn.invars[0].aval.shape
    shape = eqn.outvars[0].aval.shape
    dims = eqn.params["broadcast_dimensions"]
    same = (
        int(d) if n == shape[d] else None for n, d in zip(source, dims, strict=True)
    )
    return ShardingRule((tuple(same),), (tuple(range(len(shape))),))


def _reshape(eqn: JaxprEqn) -> ShardingRule:
    """A dimension can be sharded if a new one starts at the same element."""
    old = eqn.invars[0].aval.shape
    new = eqn.outvars[0].aval.shape
    starts = {math.prod(new[:d]): d for d, size in enumerate(new) if size > 1}
    ins: list[Any] = [None] * len(old)
    outs: list[Any] = [None] * len(new)
    max_shards = {}
    for label, size in enumerate(old):
        d = starts.get(math.prod(old[:label]))
        if size > 1 and d is not None:
            ins[label] = outs[d] = label
            max_shards[label] = math.gcd(size, new[d])
    return ShardingRule((tuple(ins),), (tuple(outs),), max_shards=max_shards)


def _squeeze(eqn: JaxprEqn) -> ShardingRule:
    ndim = eqn.invars[0].aval.ndim
    kept = tuple(d for d in range(ndim) if d not in eqn.params["dimensions"])
    return ShardingRule((tuple(range(ndim)),), (kept,))


def _slice(eqn: JaxprEqn) -> ShardingRule:
    """Only dimensions that are not sliced can be sharded."""
    old = eqn.invars[0].aval.shape
    new = eqn.outvars[0].aval.shape
    steps = eqn.params.get("strides") or (1,) * len(old)
    same = [a == b and s == 1 for a, b, s in zip(old, new, steps, strict=True)]
    labels = tuple(d if s else None for d, s in enumerate(same))
    others = tuple((None,) * a.aval.ndim for a in eqn.invars[1:])
    return ShardingRule((labels, *others), (labels,))


def _pad(eqn: JaxprEqn) -> ShardingRule:
    config = eqn.params["padding_config"]
    labels = tuple(None if any(c) else d for d, c in enumerate(config))
    return ShardingRule((labels, ()), (labels,))


def _update(eqn: JaxprEqn) -> ShardingRule:
    old, new = (a.aval.shape for a in eqn.invars[:2])
    same = enumerate(zip(old, new, strict=True))
    labels = tuple(d if a == b else None for d, (a, b) in same)
    return ShardingRule((labels, labels, *((),) * (len(eqn.invars) - 2)), (labels,))


def _dot(eqn: JaxprEqn) -> ShardingRule:
    contract, batch = eqn.params["dimension_numbers"]
    sides: list[dict[int, Any]] = [{}, {}]
    for kind, pairs in (("sum", contract), ("batch", batch)):
        for i, (lhs_dim, rhs_dim) in enumerate(zip(*pairs, strict=True)):
            sides[0][lhs_dim] = sides[1][rhs_dim] = (kind, i)
    ins = tuple(
        tuple(sides[s].get(d, (s, d)) for d in range(a.aval.ndim))
        for s, a in enumerate(eqn.invars)
    )
    shared = tuple(("batch", i) for i in range(len(batch[0])))
    free = tuple(x for labels in ins for x in labels if x[0] in (0, 1))
    return ShardingRule(ins, ((*shared, *free),))


def _gather(eqn: JaxprEqn) -> ShardingRule:
    """Handles embedding lookups and similar gathers."""
    dnums = eqn.params["dimension_numbers"]
    sizes = eqn.params["slice_sizes"]
    table, indices = (a.aval.shape for a in eqn.invars)
    dropped = {*dnums.collapsed_slice_dims, *dnums.operand_batching_dims}
    ins: list[Any] = [
        ("table", d) if n == sizes[d] and d not in dropped else None
        for d, n in enumerate(table)
    ]
    rows: list[Any] = [("rows", d) for d in range(len(indices) - 1)]
    pairs = zip(
        dnums.operand_batching_dims, dnums.start_indices_batching_dims, strict=True
    )
    for operand_dim, index_dim in pairs:
        ins[operand_dim] = rows[index_dim]
    offsets = iter([label for d, label in enumerate(ins) if d not in dropped])
    order = iter(rows)
    ndim = eqn.outvars[0].aval.ndim
    out = [next(offsets if d in dnums.offset_dims else order) for d in range(ndim)]
    return ShardingRule((tuple(ins), (*rows, None)), (tuple(out),))


def _iota(eqn: JaxprEqn) -> ShardingRule:
    return ShardingRule((), ((None,) * eqn.outvars[0].aval.ndim,))


RULES: dict[str, Callable[[JaxprEqn], ShardingRule]] = {
    "argmax": _reduction(""),
    "argmin": _reduction(""),
    "broadcast_in_dim": _broadcast,
    "concatenate": _along("dimension"),
    "cumlogsumexp": _along("axis"),
    "cummax": _along("axis"),
    "cummin": _along("axis"),
    "cumprod": _along("axis"),
    "cumsum": _along("axis"),
    "dot_general": _dot,
    "dynamic_slice": _slice,
    "dynamic_update_slice": _update,
    "gather": _gather,
    "iota": _iota,
    "pad": _pad,
    "reduce_and": _reduction(""),
    "reduce_max": _reduction("pmax"),
    "reduce_min": _reduction("pmin"),
    "reduce_or": _reduction(""),
    "reduce_prod": _reduction(""),
    "reduce_sum": _reduction("psum"),
    "reshape": _reshape,
    "rev": _along("dimensions"),
    "slice": _slice,
    "sort": _along("dimension"),
    "split": _along("axis"),
    "squeeze": _squeeze,
    "transpose": _transpose,
}


def shard_limits(rule: ShardingRule, eqn: JaxprEqn) -> dict[Any, int]:
    """Returns each label's maximum number of shards."""
    sizes: dict[Any, int] = {}
    sides = [*zip(rule.ins, eqn.invars), *zip(rule.outs, eqn.outvars)]  # noqa: B905
    for labels, atom in sides:
        for label, n in zip(labels, atom.aval.shape, strict=True):
            if label is not None:
                sizes[label] = n
    return sizes | (rule.max_shards or {})
