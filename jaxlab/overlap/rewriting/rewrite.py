"""Replaces a collective and its matmuls by a ring.

A *match* is a collective and its adjacent matmuls, which `matching` has found in a
jaxpr. One that only multiplies matrices becomes a call of a collective matmul (see
`matrix_form`). Any other becomes a ring over its own equations.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jaxlab.overlap._compat import Atom, Jaxpr, Literal
from jaxlab.overlap.collective_matmul import permute
from jaxlab.overlap.rewriting import blockwise_ring, matrix_form, rowwise
from jaxlab.overlap.rewriting.matching import GATHERS, SCATTERS, Match
from jaxlab.overlap.rewriting.matrix_form import RingOptions
from jaxlab.overlap.rewriting.rowwise import Rows


def emit(
    jaxpr: Jaxpr, match: Match, read: Callable[[Atom], Any], options: RingOptions
) -> dict[Atom, Any]:
    """Runs the ring for a match, and returns the values of the variables it defines.

    `read` returns a variable's value, and `options` are from `policy.choose_form`.
    """
    eqn = jaxpr.eqns[match.index]
    shard = None
    if eqn.primitive.name in GATHERS:
        shard = read(eqn.invars[0])
        if not eqn.params["tiled"]:
            shard = jnp.expand_dims(shard, match.dim)
    if not matrix_form.fits(jaxpr, match):
        values = _emit_blockwise(jaxpr, match, shard, read, options)
    elif shard is None:
        values = matrix_form.emit_sum(jaxpr, match, read, options)
    else:
        values = matrix_form.emit_gather(jaxpr, match, shard, read, options)
    return {v: y.astype(v.aval.dtype).reshape(v.aval.shape) for v, y in values.items()}


def _emit_blockwise(
    jaxpr: Jaxpr,
    match: Match,
    shard: jax.Array | None,
    read: Callable[[Atom], Any],
    options: RingOptions,
) -> dict[Atom, Any]:
    """Emits a ring over a match's equations; `shard` is an all-gather's operand."""
    eqn = jaxpr.eqns[match.index]
    out = eqn.outvars[0]
    bidirectional = options.mode == "bidirectional"
    num_directions = 2 if bidirectional else 1
    ring = permute.Ring(
        axis_name=options.axis_name,
        size=options.size,
        dim=match.dim,
        num_chunks=options.chunks * num_directions,
        bidirectional=bidirectional,
        # The block function has the matmuls, with their own settings.
        precision=None,
        accum_dtype=None,
        groups=options.groups,
    )
    inputs = [_separate(read(v), rows) for v, rows in match.inputs]
    if shard is None:
        inputs = list(permute.unify_variance(inputs, ring.axis_name))
    else:
        shard, *inputs = permute.unify_variance([shard, *inputs], ring.axis_name)
    result_types = []
    for v, rows in match.results:
        like = jax.ShapeDtypeStruct(v.aval.shape, v.aval.dtype)
        if rows is None:
            result_types.append((None, like))
        else:
            result_types.append(
                (rows.separate_dim, jax.eval_shape(rows.separate, like))
            )
    fn = blockwise_ring.BlockFn(
        compute=_make_block_fn(jaxpr, match),
        row_dims=tuple(rows.separate_dim if rows else None for _, rows in match.inputs),
        results=tuple(result_types),
        # The ring saves the gathered array of any function that is not marked linear.
        linear=match.linear and not options.save_gathered,
    )

    if eqn.primitive.name in SCATTERS:
        return {out: blockwise_ring.blockwise_reduce_scatter(ring, fn, inputs)}
    if shard is None:
        return {out: blockwise_ring.blockwise_all_reduce(ring, fn, inputs)}
    keep = match.keep_gathered
    result: Any = blockwise_ring.blockwise_all_gather(ring, fn, keep, shard, inputs)
    outputs, gathered = result
    values = {v: y for (v, _), y in zip(match.results, outputs, strict=True)}
    if keep:
        values[out] = gathered
    return values


def _make_block_fn(jaxpr: Jaxpr, match: Match) -> Callable[..., tuple[Any, ...]]:
    """Returns `f(gathered block, input blocks, num_blocks) -> outputs` for a match.

    In its inputs and outputs, the rows have a dimension of their own.
    """
    gathered = jaxpr.eqns[match.index].outvars[0]

    def compute(x: object, inputs: Sequence[Any], num_blocks: int) -> tuple[Any, ...]:
        env: dict[Any, Any] = {(gathered, Rows(match.dim)): x}
        for (v, rows), block in zip(match.inputs, inputs, strict=True):
            env[v, rows] = block if rows is None else rows.merge(block)
        for step in match.steps:
            eqn = jaxpr.eqns[step.index]
            args = [
                a.val if isinstance(a, Literal) else env[a, rows]
                for a, rows in zip(eqn.invars, step.operand_rows, strict=True)
            ]
            outs = rowwise.eval_block(eqn, args, step.rows, num_blocks)
            env |= {(v, step.rows): y for v, y in zip(eqn.outvars, outs, strict=True)}
        return tuple(_separate(env[v, rows], rows) for v, rows in match.results)

    return compute


def _separate(x: Any, rows: Rows | None) -> Any:
    return x if rows is None else rows.separate(x)
