"""Emits a match that only multiplies matrices as a call of a collective matmul.

Those have Pallas kernels, and their backward passes also hide transfers behind the
weight gradients, which `blockwise_ring` cannot do for an arbitrary function.
"""

import math
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxlab.overlap._compat import Atom, Jaxpr, JaxprEqn, variables
from jaxlab.overlap.collective_matmul import matmul, permute
from jaxlab.overlap.rewriting import rowwise
from jaxlab.overlap.rewriting.matching import GATHERS, SCATTERS, Match, Step

_CAST = "convert_element_type"
_ADDITIONS = ("add", "add_any")
_MOVES = (*rowwise.RESHAPES, "transpose", "copy", "name")


class RingOptions(NamedTuple):
    """How the ring of a match runs."""

    mode: str
    axis_name: permute.Axis
    size: int
    groups: permute.Groups | None
    chunks: int
    save_gathered: bool


def fits(jaxpr: Jaxpr, match: Match) -> bool:
    """Returns whether a match multiplies like arrays by weights that blocks share."""
    kinds = set()
    for step in match.matmuls:
        dot = jaxpr.eqns[step.index]
        if dot.primitive.name != "dot_general" or step.rows is None:
            return False
        (contracted, _), (batch, _) = dot.params["dimension_numbers"]
        if batch or not contracted or len(variables(dot.invars)) < 2:
            return False
        dtype = dot.invars[_find_side(step)].aval.dtype
        kinds.add((dtype, *_read_settings(dot).values()))
    if len(kinds) > 1:
        return False
    if jaxpr.eqns[match.index].primitive.name in GATHERS:
        return _fits_gather(jaxpr, match)
    return _fits_sum(jaxpr, match)


def _fits_gather(jaxpr: Jaxpr, match: Match) -> bool:
    """The matmuls must all take the gathered array, rearranged in the same way."""
    gathered = jaxpr.eqns[match.index].outvars[0]
    histories: dict[Atom, tuple[Hashable, ...]] = {gathered: ()}
    operands = set()
    for step in match.steps:
        eqn = jaxpr.eqns[step.index]
        if step in match.matmuls:
            side = _find_side(step)
            x = eqn.invars[side]
            # The ring sends this operand, so it must not be the wider one.
            if x.aval.dtype.itemsize > gathered.aval.dtype.itemsize:
                return False
            if match.keep_gathered and x is not gathered:
                return False
            operands.add((histories[x], _find_contracted(eqn, side)))
        elif _only_moves(eqn) or eqn.primitive.name == "pvary":
            histories[eqn.outvars[0]] = (*histories[eqn.invars[0]], _describe(eqn))
        else:
            return False
    return len(operands) == 1 and not any(v in histories for v, _ in match.results)


def _fits_sum(jaxpr: Jaxpr, match: Match) -> bool:
    """Only biases may be added to the matmuls, which must be rearranged alike."""
    has_groups = jaxpr.eqns[match.index].params.get("axis_index_groups") is not None
    # What has been done to each term. Its first use removes it, so a second one fails.
    histories: dict[Atom, tuple[Hashable, ...]] = {}
    for step in match.steps:
        eqn = jaxpr.eqns[step.index]
        result = eqn.outvars[0]
        if step in match.matmuls:
            side = _find_side(step)
            num_free = eqn.invars[side].aval.ndim - len(_find_contracted(eqn, side))
            histories[result] = (result.aval.shape, step.rows, side, num_free)
        elif _only_moves(eqn) and eqn.invars[0] in histories:
            histories[result] = (*histories.pop(eqn.invars[0]), _describe(eqn))
        elif eqn.primitive.name in _ADDITIONS and len(variables(eqn.invars)) == 2:
            terms = set()
            for operand, rows in zip(eqn.invars, step.operand_rows, strict=True):
                if operand in histories:
                    terms.add(histories.pop(operand))
                elif rows is not None or has_groups:
                    return False
            if len(terms) != 1:
                return False
            histories[result] = terms.pop()
        else:
            return False
    return True


def _only_moves(eqn: JaxprEqn) -> bool:
    """Returns whether an equation only rearranges an array, or casts between floats."""
    name = eqn.primitive.name
    before = eqn.invars[0].aval
    after = eqn.outvars[0].aval
    if name == _CAST:
        dtypes = before.dtype, after.dtype
        return all(jnp.issubdtype(t, jnp.floating) and t.itemsize > 1 for t in dtypes)
    return name in _MOVES or (name == "broadcast_in_dim" and before.size == after.size)


def _describe(eqn: JaxprEqn) -> Hashable:
    return eqn.primitive, *eqn.params.items()


def _find_side(step: Step) -> int:
    """Returns which operand of a matmul has the rows, 0 or 1."""
    return 1 if step.operand_rows[0] is None else 0


def _find_contracted(dot: JaxprEqn, side: int) -> tuple[int, ...]:
    return tuple(dot.params["dimension_numbers"][0][side])


def _read_settings(dot: JaxprEqn) -> dict[str, Any]:
    return {name: dot.params[name] for name in ("precision", "preferred_element_type")}


def _arrange_rows(x: jax.Array, dot: JaxprEqn, step: Step) -> tuple[jax.Array, int]:
    """Returns the operand with the rows as [..., contracted], and their dimension."""
    side = _find_side(step)
    rows = step.operand_rows[side]
    assert rows is not None
    contracted = _find_contracted(dot, side)
    free = [d for d in range(x.ndim) if d not in contracted]
    x = lax.collapse(x.transpose(*free, *contracted), len(free))
    rows = rows._replace(dim=free.index(rows.dim))
    return rows.separate(x), rows.separate_dim


def _arrange_weights(
    dot: JaxprEqn, step: Step, read: Callable[[Atom], Any]
) -> jax.Array:
    """Returns the operand without the rows as [contracted, columns]."""
    side = 1 - _find_side(step)
    w = read(dot.invars[side])
    contracted = _find_contracted(dot, side)
    free = [d for d in range(w.ndim) if d not in contracted]
    size = math.prod(w.shape[d] for d in contracted)
    return w.transpose(*contracted, *free).reshape(size, -1)


def _restore_result(
    y: jax.Array, dot: JaxprEqn, step: Step, num_blocks: int
) -> jax.Array:
    """Reshapes [..., columns] like one of `num_blocks` blocks of a matmul's result."""
    assert step.rows is not None
    shape = list(dot.outvars[0].aval.shape)
    shape[step.rows.dim] //= num_blocks
    if _find_side(step) == 1:  # `dot_general` puts the left operand's dimensions first
        y = jnp.moveaxis(y, -1, 0)
    return y.reshape(shape)


def emit_gather(
    jaxpr: Jaxpr,
    match: Match,
    shard: jax.Array,
    read: Callable[[Atom], Any],
    options: RingOptions,
) -> dict[Atom, Any]:
    """Emits the all-gather of `shard` and its matmuls; see `rewrite.emit`."""
    out = jaxpr.eqns[match.index].outvars[0]
    # The shard is rearranged and cast once, before it is sent.
    blocks: dict[Atom, Any] = {out: shard}
    for step in match.steps:
        eqn = jaxpr.eqns[step.index]
        if step not in match.matmuls:
            args = [blocks[eqn.invars[0]]]
            results = rowwise.eval_block(eqn, args, step.rows, options.size)
            blocks[eqn.outvars[0]] = results[0]
    dots = [(jaxpr.eqns[step.index], step) for step in match.matmuls]
    first, first_step = dots[0]
    side = _find_side(first_step)
    x, dim = _arrange_rows(blocks[first.invars[side]], first, first_step)
    ws = [_arrange_weights(dot, step, read) for dot, step in dots]
    keep = match.keep_gathered
    ys, gathered = _gather_matmul(x, ws, dim, keep, options, _read_settings(first))

    values: dict[Atom, Any] = {}
    for (dot, step), y in zip(dots, ys, strict=True):
        values[dot.outvars[0]] = _restore_result(y, dot, step, 1)
    if keep:
        contracted = _find_contracted(first, side)
        order = [*(d for d in range(shard.ndim) if d not in contracted), *contracted]
        gathered = gathered.reshape([out.aval.shape[d] for d in order])
        values[out] = gathered.transpose(np.argsort(order))
    return values


def emit_sum(
    jaxpr: Jaxpr, match: Match, read: Callable[[Atom], Any], options: RingOptions
) -> dict[Atom, Any]:
    """Emits matmuls and their reduce-scatter or psum; see `rewrite.emit`."""
    collective = jaxpr.eqns[match.index]
    scatters = collective.primitive.name in SCATTERS
    dtype = collective.invars[0].aval.dtype
    dots = [(jaxpr.eqns[step.index], step) for step in match.matmuls]
    arranged = [
        _arrange_rows(read(dot.invars[_find_side(step)]), dot, step)
        for dot, step in dots
    ]
    xs, dims = zip(*arranged, strict=True)
    ws = [_arrange_weights(dot, step, read) for dot, step in dots]
    first, first_step = dots[0]
    # Partial sums are sent in the dtype of the original collective.
    settings = _read_settings(first) | {"preferred_element_type": dtype}
    total = _matmul_sum(xs, ws, dims[0], scatters, options, settings)
    num_blocks = options.size if scatters else 1
    total = _restore_result(total, first, first_step, num_blocks)

    # The other steps are linear, so they can follow the sum. The first matmul stands
    # for all of them there, and each bias is summed on its own.
    env: dict[Atom, Any] = {dot.outvars[0]: jnp.zeros_like(total) for dot, _ in dots}
    env[first.outvars[0]] = total

    def sum_bias(bias: Atom) -> jax.Array:
        summed = lax.psum(read(bias).astype(dtype), options.axis_name)
        return (
            permute.cast_varying([summed], options.axis_name)[0] if scatters else summed
        )

    for step in match.steps:
        eqn = jaxpr.eqns[step.index]
        if step in match.matmuls:
            continue
        args = [env[a] if a in env else sum_bias(a) for a in eqn.invars]
        if eqn.primitive.name != _CAST:
            args = rowwise.eval_block(eqn, args, step.rows, num_blocks)
        env[eqn.outvars[0]] = args[0]
    return {collective.outvars[0]: env[collective.invars[0]]}


def _ring_settings(options: RingOptions) -> dict[str, Any]:
    return {
        "chunks": options.chunks,
        "bidirectional": options.mode == "bidirectional",
        "axis_index_groups": options.groups,
    }


def _gather_matmul(
    x: jax.Array,
    ws: list[jax.Array],
    dim: int,
    keep: bool,
    options: RingOptions,
    settings: dict[str, Any],
) -> tuple[Any, Any]:
    """Returns the ring's or kernel's outputs, and the gathered `x` if `keep`."""
    settings = settings | dict(
        return_gathered=keep, save_gathered=options.save_gathered
    )
    if options.mode != "pallas":
        settings |= _ring_settings(options)
        outputs = matmul.all_gather_matmul(
            x, ws, options.axis_name, dim=dim, **settings
        )
        return outputs if keep else (outputs, None)
    from jaxlab.overlap.collective_matmul.pallas import pallas_all_gather_matmul

    axis: Any = options.axis_name  # `choose_form` has checked that it is a single one
    # The kernel takes a single weight matrix, so concatenate them.
    y: Any = pallas_all_gather_matmul(
        _flatten_rows(x, dim), jnp.concatenate(ws, 1), axis, **settings
    )
    gathered = None
    if keep:
        y, gathered = y
        gathered = _unflatten_rows(gathered, x, dim)
    ends = np.cumsum([w.shape[1] for w in ws])[:-1]
    return [_unflatten_rows(part, x, dim) for part in jnp.split(y, ends, 1)], gathered


def _matmul_sum(
    xs: tuple[jax.Array, ...],
    ws: list[jax.Array],
    dim: int,
    scatters: bool,
    options: RingOptions,
    settings: dict[str, Any],
) -> jax.Array:
    """Runs the reduce-scatter or all-reduce as a ring or a Pallas kernel."""
    if options.mode != "pallas":
        ring = matmul.matmul_reduce_scatter if scatters else matmul.matmul_all_reduce
        settings = settings | _ring_settings(options)
        return ring(xs, ws, options.axis_name, dim=dim, **settings)
    from jaxlab.overlap.collective_matmul import pallas

    kernel = pallas.pallas_matmul_all_reduce
    kernel = pallas.pallas_matmul_reduce_scatter if scatters else kernel
    flat = jnp.concatenate([_flatten_rows(x, dim) for x in xs], 1)
    axis: Any = options.axis_name  # `choose_form` has checked that it is a single one
    y = kernel(flat, jnp.concatenate(ws, 0), axis, **settings)
    return _unflatten_rows(y, xs[0], dim)


def _flatten_rows(x: jax.Array, dim: int) -> jax.Array:
    """Flattens [..., k] to [rows, k], with `dim` as the major row dimension."""
    return jnp.moveaxis(x, dim, 0).reshape((-1, x.shape[-1]))


def _unflatten_rows(y: jax.Array, like: jax.Array, dim: int) -> jax.Array:
    """Inverts `_flatten_rows`; the sizes of `dim` and the last axis may differ."""
    rest = [n for d, n in enumerate(like.shape[:-1]) if d != dim]
    return jnp.moveaxis(y.reshape((-1, *rest, y.shape[-1])), 0, dim)
