"""Emits the ring for a match, converting operands and results to its layout."""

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
from jaxlab.overlap.rewriting.matching import GATHERS, SCATTERS, GatherMatch, SumMatch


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
    out = eqn.outvars[0].aval
    xs = []
    ws = []
    order = ()
    owned = ()
    for term in match.matmuls:
        dot = jaxpr.eqns[term.index]
        contract = dot.params["dimension_numbers"][0]
        flat = tuple(f for fs in term.layout for f in fs)
        sides = []
        for side in (0, 1):
            x = read(dot.invars[side])
            free = [d for d in range(x.ndim) if d not in contract[side]]
            offset = 0 if side == 0 else dot.invars[0].aval.ndim - len(contract[0])
            dims = range(offset, offset + len(free))
            own_factors = tuple(f for f in flat if f.dim in dims)
            x = x.transpose((*free, *contract[side]))
            k = int(np.prod([x.shape[d] for d in range(len(free), x.ndim)]))
            local_factors = [f._replace(dim=f.dim - offset) for f in own_factors]
            inner = Factor(len(free), 1, k)
            x = x.reshape((*x.shape[: len(free)], k))
            x = dim_tracking.to_factors(x, (*local_factors, inner))
            sides.append((x.reshape((*(f.size for f in own_factors), k)), own_factors))
        (x, own_factors) = sides[term.owner]
        (w, other_factors) = sides[1 - term.owner]
        xs.append(x)
        ws.append(jnp.moveaxis(w, -1, 0).reshape((w.shape[-1], -1)))
        if not order:
            order = (*own_factors, *other_factors)
            owned = own_factors
    term = match.matmuls[0]
    # Send partial sums in the dtype of the original collective.
    options = options | dict(preferred_element_type=eqn.invars[0].aval.dtype)
    y = _matmul_sum(scatters, xs, ws, owned.index(match.factor), **options)
    scattered = match.factor if scatters else None
    total = dim_tracking.from_factors(y, order, term.layout, scattered, size)
    for bias in match.biases:
        summed = _psum(read(bias.source), options).astype(out.dtype)
        broadcast = lax.broadcast_in_dim(summed, bias.shape, bias.dims)
        flat = tuple(f for fs in bias.layout for f in fs)
        broadcast = dim_tracking.to_factors(broadcast, flat)
        major = None
        if scatters:
            major = bias.layout[eqn.params["scatter_dimension"]][0]
            shard_size = major.size // size
            axis = flat.index(major)
            broadcast = lax.slice_in_dim(broadcast, 0, shard_size, axis=axis)
        total += dim_tracking.from_factors(broadcast, flat, bias.layout, major, size)
    return {eqn.outvars[0]: total.reshape(out.shape)}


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
    return x * math.prod(lax.axis_size(name) for name in axes if name not in varying)


def emit_blockwise(jaxpr, match, read, options) -> dict[Atom, Any]:
    """Emits a blockwise match."""
    eqn = jaxpr.eqns[match.index]
    size = _ring_size(options)
    gathers = eqn.primitive.name in GATHERS
    num_directions = 2 if options["mode"] == "bidirectional" else 1
    config = options["chunks"] * num_directions, num_directions == 2, None, None
    groups = options.get("axis_index_groups")
    ring = permute.Ring(options["axis_name"], size, match.factor.dim, *config, groups)
    arrays = [read(v) for v, _ in match.inputs]
    x: Any = read(eqn.invars[0]) if gathers else None
    if gathers and not eqn.params["tiled"]:
        x = jnp.expand_dims(x, match.factor.dim)
    x, *inputs = _unify_variance([x, *arrays], ring.axis_name)
    out = eqn.outvars[0]
    gathered_var = out if gathers else None
    compute = make_block_fn(jaxpr, match, gathered_var)
    row_dims = tuple(row_dim for _, row_dim in match.inputs)
    results = tuple((dim, v.aval) for v, dim in match.results)
    regather = match.linear and not options.get("save_gathered")
    fn = blockwise_ring.BlockFn(compute, row_dims, results, regather)
    values: dict[Any, Any]
    if gathers:
        keep = match.keep_gathered
        result: Any = blockwise_ring.blockwise_all_gather(ring, fn, keep, x, inputs)
        values = dict(zip([v for v, _ in match.results], result[0], strict=True))
        values |= {gathered_var: result[1]} if keep else {}
    elif eqn.primitive.name in SCATTERS:
        values = {out: blockwise_ring.blockwise_reduce_scatter(ring, fn, inputs)}
    else:
        values = {out: blockwise_ring.blockwise_all_reduce(ring, fn, inputs)}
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


def _matmul_sum(scatters, xs, ws, dim, *, mode, chunks, axis_name, **settings) -> Any:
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
