"""Replaces a collective and its matmuls by a ring.

A *match* is a collective and its adjacent matmuls, which `matching` has found in a
jaxpr. Its operands are reshaped to the ring's layout, and the results are reshaped
back.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import chex
import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn
from jaxlab.overlap.collective_matmul import permute
from jaxlab.overlap.collective_matmul.matmul import (
    all_gather_matmul,
    matmul_all_reduce,
    matmul_reduce_scatter,
)
from jaxlab.overlap.rewriting import blockwise_ring, dim_tracking
from jaxlab.overlap.rewriting.blockwise_matching import BlockwiseMatch, make_block_fn
from jaxlab.overlap.rewriting.dim_tracking import Factor, Layout
from jaxlab.overlap.rewriting.epilogue import build_epilogue
from jaxlab.overlap.rewriting.matching import (
    GATHERS,
    SCATTERS,
    Bias,
    GatherMatch,
    SumMatch,
)


def emit(
    jaxpr: Jaxpr,
    match: GatherMatch | SumMatch | BlockwiseMatch,
    read: Callable[[Atom], Any],
    options: dict[str, Any],
) -> dict[Atom, Any]:
    """Runs the ring for a match, and returns the values of the variables it defines.

    `read` returns a variable's value, and `options` are from `policy.choose_form`.
    """
    emitters = {GatherMatch: emit_gather, SumMatch: emit_sum}
    return emitters.get(type(match), emit_blockwise)(jaxpr, match, read, options)


def emit_gather(jaxpr, match, read, options) -> dict[Atom, Any]:
    """Emits an all-gather, its matmuls and their epilogue."""
    eqn = jaxpr.eqns[match.index]
    size = _ring_size(options)
    first = match.matmuls[0]
    order = (*first.rows, *first.inner)
    x = read(eqn.invars[0])
    dim = eqn.params["all_gather_dimension"]
    if not eqn.params["tiled"]:
        x = jnp.expand_dims(x, dim)
    dtype = jaxpr.eqns[first.index].invars[first.side].aval.dtype
    x = dim_tracking.to_factors(x.astype(dtype), order, match.factor, size)
    x = x.reshape((*dim_tracking.local_sizes(first.rows, match.factor, size), -1))
    ws = []
    for matmul in match.matmuls:
        dot = jaxpr.eqns[matmul.index]
        other = 1 - matmul.side
        ws.append(_as_weight_matrix(read(dot.invars[other]), dot, other))
    ring_dim = first.rows.index(match.factor)
    options = options | dict(epilogue=build_epilogue(jaxpr, match, read))
    keep = match.keep_gathered
    outputs, gathered = _gather_matmul(x, tuple(ws), ring_dim, keep, **options)
    values = {}
    for (variable, index), y in zip(match.epilogue.results, outputs, strict=True):
        matmul = match.matmuls[index]
        dot = jaxpr.eqns[matmul.index]
        contract = dot.params["dimension_numbers"][0][1 - matmul.side]
        other = dot.invars[1 - matmul.side].aval
        columns = [n for d, n in enumerate(other.shape) if d not in contract]
        y = y.reshape((*(dim_tracking.extent(fs) for fs in matmul.free), *columns))
        if matmul.side == 1:
            # The ring puts the gathered rows first, but `dot_general` puts those of its
            # right operand last.
            rows = len(matmul.free)
            y = jnp.moveaxis(y, range(rows), range(-rows, 0))
        values[variable] = y
    if gathered is not None:
        out = eqn.outvars[0].aval
        layout = _source_layout(order, len(out.shape))
        values[eqn.outvars[0]] = dim_tracking.from_factors(gathered, order, layout)
    return values


def _source_layout(order: Sequence[Factor], dims: int) -> Layout:
    """Returns the source layout with its dimensions split into these factors."""
    return tuple(
        tuple(sorted((f for f in order if f.dim == d), key=lambda f: -f.stride))
        for d in range(dims)
    )


def _as_weight_matrix(w, dot: JaxprEqn, side: int) -> Any:
    """Reshapes a matmul's operand to [contracted, free]."""
    contract = dot.params["dimension_numbers"][0][side]
    rest = [d for d in range(w.ndim) if d not in contract]
    sizes = [w.shape[d] for d in contract]
    return w.transpose((*contract, *rest)).reshape((int(np.prod(sizes)), -1))


def emit_sum(jaxpr, match, read, options) -> dict[Atom, Any]:
    """Emits matmuls and their reduce-scatter or psum."""
    eqn = jaxpr.eqns[match.index]
    size = _ring_size(options)
    scatters = eqn.primitive.name in SCATTERS
    out = eqn.outvars[0]

    # The ring splits the rows of each x, so x is the operand with the ring's factor.
    xs = []
    ws = []
    for term in match.matmuls:
        dot = jaxpr.eqns[term.index]
        operands = [
            _factor_operand(read(dot.invars[side]), dot, side, term.layout)
            for side in (0, 1)
        ]
        w = operands[1 - term.owner]
        xs.append(operands[term.owner])
        ws.append(jnp.moveaxis(w, -1, 0).reshape((w.shape[-1], -1)))

    # The matcher has checked that all terms are laid out like the first.
    first = match.matmuls[0]
    first_dot = jaxpr.eqns[first.index]
    rows = _operand_factors(first_dot, first.owner, first.layout)
    columns = _operand_factors(first_dot, 1 - first.owner, first.layout)
    # Send partial sums in the dtype of the original collective.
    options = options | dict(preferred_element_type=eqn.invars[0].aval.dtype)
    y = _matmul_sum(scatters, xs, ws, dim=rows.index(match.factor), **options)
    scattered = match.factor if scatters else None
    total = dim_tracking.from_factors(
        y, rows + columns, first.layout, sharded=scattered, size=size
    )
    # The sum is linear, so a bias can be summed on its own, before it is broadcast.
    for bias in match.biases:
        total += _sum_bias(read(bias.source), bias, eqn, options)
    return {out: total.reshape(out.aval.shape)}


def _list_factors(layout: Layout) -> tuple[Factor, ...]:
    return tuple(itertools.chain.from_iterable(layout))


def _output_dims(dot: JaxprEqn, side: int) -> range:
    """Returns the dimensions of an unbatched matmul's output that an operand gives."""
    contracted = dot.params["dimension_numbers"][0]
    num_left = dot.invars[0].aval.ndim - len(contracted[0])
    if side == 0:
        return range(num_left)
    return range(num_left, dot.outvars[0].aval.ndim)


def _operand_factors(dot: JaxprEqn, side: int, layout: Layout) -> tuple[Factor, ...]:
    """Returns the factors of the output's `layout` that an operand gives, in order."""
    dims = _output_dims(dot, side)
    return tuple(factor for factor in _list_factors(layout) if factor.dim in dims)


def _factor_operand(x: Any, dot: JaxprEqn, side: int, layout: Layout) -> jax.Array:
    """Reshapes a matmul's operand to [*its factors of `layout`, contracted]."""
    contracted = dot.params["dimension_numbers"][0][side]
    free = [d for d in range(x.ndim) if d not in contracted]
    num_free = len(free)
    x = x.transpose((*free, *contracted))
    contracted_size = int(np.prod(x.shape[num_free:]))
    x = x.reshape((*x.shape[:num_free], contracted_size))

    # Factors name dimensions of the output, where the right operand's come second.
    offset = _output_dims(dot, side).start
    factors = []
    for factor in _operand_factors(dot, side, layout):
        factors.append(factor._replace(dim=factor.dim - offset))
    factors.append(Factor(dim=num_free, stride=1, size=contracted_size))
    x = dim_tracking.to_factors(x, factors)
    return x.reshape([factor.size for factor in factors])


def _sum_bias(
    value: Any, bias: Bias, eqn: JaxprEqn, options: dict[str, Any]
) -> jax.Array:
    """Sums a bias over devices, and broadcasts it like the result of the sum `eqn`."""
    size = _ring_size(options)
    summed = _psum(value, options).astype(eqn.outvars[0].aval.dtype)
    broadcast = lax.broadcast_in_dim(summed, bias.shape, bias.dims)
    factors = _list_factors(bias.layout)
    broadcast = dim_tracking.to_factors(broadcast, factors)
    scattered = None
    if eqn.primitive.name in SCATTERS:
        # The bias is constant along this dimension, so the first shard is everyone's.
        scattered = bias.layout[eqn.params["scatter_dimension"]][0]
        shard_size = scattered.size // size
        axis = factors.index(scattered)
        broadcast = lax.slice_in_dim(broadcast, 0, shard_size, axis=axis)
    return dim_tracking.from_factors(
        broadcast, factors, bias.layout, sharded=scattered, size=size
    )


def _ring_size(options: dict[str, Any]) -> int:
    groups = options.get("axis_index_groups")
    return lax.axis_size(options["axis_name"]) if groups is None else len(groups[0])


def _psum(x: Any, options: dict[str, Any]) -> Any:
    """Computes a psum, also of an array that is replicated over some of the axes."""
    axis = options["axis_name"]
    groups = options.get("axis_index_groups")
    if groups is not None:
        (x,) = permute.cast_varying((x,), axis)
        return lax.all_gather(x, axis, axis_index_groups=groups).sum(0)
    if not permute.tracks_variance(axis):
        return lax.psum(x, axis)
    axes = permute.axis_names(axis)
    varying = jax.typeof(x).manual_axis_type.varying
    summed = tuple(name for name in axes if name in varying)
    x = lax.psum(x, summed) if summed else x
    # Along a replicated axis all terms are equal, so their sum needs no communication.
    return x * math.prod(lax.axis_size(name) for name in axes if name not in varying)


def emit_blockwise(jaxpr, match, read, options) -> dict[Atom, Any]:
    """Emits a blockwise match."""
    eqn = jaxpr.eqns[match.index]
    out = eqn.outvars[0]
    gathers = eqn.primitive.name in GATHERS
    bidirectional = options["mode"] == "bidirectional"
    num_directions = 2 if bidirectional else 1
    ring = permute.Ring(
        axis_name=options["axis_name"],
        size=_ring_size(options),
        dim=match.factor.dim,
        num_chunks=options["chunks"] * num_directions,
        bidirectional=bidirectional,
        # The block function has the matmuls, with their own settings.
        precision=None,
        accum_dtype=None,
        groups=options.get("axis_index_groups"),
    )

    inputs = [read(v) for v, _ in match.inputs]
    shard: Any = None
    if gathers:
        shard = read(eqn.invars[0])
        if not eqn.params["tiled"]:
            shard = jnp.expand_dims(shard, match.factor.dim)
    shard, *inputs = _unify_variance([shard, *inputs], ring.axis_name)
    fn = blockwise_ring.BlockFn(
        compute=make_block_fn(jaxpr, match, gathered=out if gathers else None),
        row_dims=tuple(row_dim for _, row_dim in match.inputs),
        results=tuple((row_dim, v.aval) for v, row_dim in match.results),
        # The ring saves the gathered array of any function that is not marked linear.
        linear=match.linear and not options.get("save_gathered"),
    )

    values: dict[Atom, Any] = {}
    if gathers:
        result: Any = blockwise_ring.blockwise_all_gather(
            ring, fn, match.keep_gathered, shard, inputs
        )
        outputs, gathered = result
        for (v, _), y in zip(match.results, outputs, strict=True):
            values[v] = y
        if match.keep_gathered:
            values[out] = gathered
    elif eqn.primitive.name in SCATTERS:
        values[out] = blockwise_ring.blockwise_reduce_scatter(ring, fn, inputs)
    else:
        values[out] = blockwise_ring.blockwise_all_reduce(ring, fn, inputs)
    return {v: y.astype(v.aval.dtype).reshape(v.aval.shape) for v, y in values.items()}


def _unify_variance(arrays: list[Any], axis: permute.Axis) -> list[Any]:
    """Casts arrays to vary over the ring and over each other's varying axes."""
    if not permute.tracks_variance(axis):
        return arrays
    varying = [jax.typeof(x).manual_axis_type.varying for x in arrays if x is not None]
    axes = tuple(set(permute.axis_names(axis)).union(*varying))
    return [x if x is None else _cast_varying(x, axes) for x in arrays]


def _cast_varying(x: Any, axes: tuple[str, ...]) -> Any:
    missing = set(axes) - jax.typeof(x).manual_axis_type.varying
    return lax.pcast(x, tuple(missing), to="varying") if missing else x


def _gather_matmul(
    x, ws, dim, keep, *, mode, chunks, axis_name, epilogue, **settings
) -> Any:
    """Returns the ring's or kernel's outputs, and the gathered `x` or None."""
    if mode != "pallas":
        settings |= dict(chunks=chunks, bidirectional=mode == "bidirectional")
        settings |= dict(dim=dim, epilogue=epilogue, return_gathered=keep)
        outputs: Any = all_gather_matmul(x, ws, axis_name, **settings)
        return outputs if keep else (outputs, None)
    from jaxlab.overlap.collective_matmul.pallas import pallas_all_gather_matmul

    flat = _flatten_rows(x, dim)
    gathered = None
    # The kernel takes a single weight matrix, so concatenate them.
    y: Any = pallas_all_gather_matmul(
        flat, jnp.concatenate(ws, 1), axis_name, return_gathered=keep, **settings
    )
    if keep:
        y, gathered = y
        gathered = _unflatten_rows(gathered, x, dim)
    ends = np.cumsum([w.shape[1] for w in ws])[:-1]
    parts = [_unflatten_rows(part, x, dim) for part in jnp.split(y, ends, 1)]
    return parts if epilogue is None else epilogue(*parts), gathered


def _matmul_sum(
    scatters, xs, ws, dim, *, mode, chunks, axis_name, **settings
) -> jax.Array:
    """Runs the reduce-scatter or all-reduce as a ring or a Pallas kernel."""
    if mode != "pallas":
        ring = matmul_reduce_scatter if scatters else matmul_all_reduce
        settings |= dict(chunks=chunks, bidirectional=mode == "bidirectional")
        return ring(tuple(xs), tuple(ws), axis_name, dim=dim, **settings)
    from jaxlab.overlap.collective_matmul import pallas

    kernel = pallas.pallas_matmul_all_reduce
    kernel = pallas.pallas_matmul_reduce_scatter if scatters else kernel
    flat = jnp.concatenate([_flatten_rows(x, dim) for x in xs], 1)
    y = kernel(flat, jnp.concatenate(ws, 0), axis_name, **settings)
    return _unflatten_rows(y, xs[0], dim)


def _flatten_rows(x: jax.Array, dim: int) -> jax.Array:
    """Flattens [..., k] to [rows, k], with `dim` as the major row dimension."""
    return jnp.moveaxis(x, dim, 0).reshape((-1, x.shape[-1]))


def _unflatten_rows(y: jax.Array, like: chex.Array, dim: int) -> jax.Array:
    """Inverts `_flatten_rows`; the sizes of `dim` and the last axis may differ."""
    rest = [n for d, n in enumerate(like.shape[:-1]) if d != dim]
    return jnp.moveaxis(y.reshape((-1, *rest, y.shape[-1])), 0, dim)
