"""Rules for equations that act on each row independently.

"Rows" are the gathered or scattered dimension. An equation that does not mix them maps
a block of its operands' rows to the same block of its result. Examples are matmuls
(batched too), elementwise ops, and reshapes, slices and reductions of other dimensions.

Each rule in `RULES` takes a primitive's `params`, the result's row dimension `dim`, the
operands' `shapes` and the result's shape `out`. It returns each operand's row
dimension, or None if the primitive mixes rows. For `x @ w` and `dim` 0, that is `[0,
None]`: a block of the result needs a block of `x`, and all of `w`.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxlab.overlap import _compat
from jaxlab.overlap._compat import JaxprEqn, Literal
from jaxlab.overlap.rewriting import epilogue
from jaxlab.overlap.rewriting.dim_tracking import CAST_PRIMITIVES

MATMULS = ("dot_general", "ragged_dot_general")

RowDims = Sequence[int | None]
"""Each operand's row dimension. None: it has none, and all blocks share it. -n: it
holds the group sizes for the n rows of a ragged matmul."""
Shape = Sequence[int]


def operand_row_dims(eqn: JaxprEqn, dim: int, num_blocks: int) -> RowDims | None:
    """Maps the result's row dimension `dim` to those of the operands.

    Returns None if the equation mixes rows, or they do not divide into `num_blocks`.
    """
    shapes = [getattr(a.aval, "shape", ()) for a in eqn.invars]
    out_shapes = {getattr(v.aval, "shape", ()) for v in eqn.outvars}
    if len(out_shapes) != 1:
        return None
    (out,) = out_shapes
    if dim >= len(out) or out[dim] % num_blocks or 0 in out:
        return None
    rule = RULES.get(eqn.primitive.name)
    if rule is not None:
        dims = rule(eqn.params, dim, shapes, out)
    elif eqn.primitive.name in CAST_PRIMITIVES or epilogue.is_elementwise(eqn):
        dims = [dim if shape and shape[dim] == out[dim] else None for shape in shapes]
    else:
        return None
    if dims is None:
        return None
    for row_dim, shape in zip(dims, shapes, strict=True):
        if row_dim is not None and row_dim >= 0 and shape[row_dim] % num_blocks:
            return None
    return dims


def contracted_row_dims(eqn: JaxprEqn, side: int, dim: int) -> RowDims | None:
    """Returns both operands' row dimensions if a matmul contracts them, else None."""
    if eqn.primitive.name != "dot_general":
        return None
    contract = eqn.params["dimension_numbers"][0]
    if dim not in contract[side]:
        return None
    index = tuple(contract[side]).index(dim)
    return [contract[0][index], contract[1][index]]


def _reshape(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    """Blocks are preserved if the same number of elements precede the dimension."""
    if params.get("dimensions") is not None:  # it transposes first
        return None
    before = math.prod(out[:dim])
    for d, n in enumerate(shapes[0]):
        if n != 1 and math.prod(shapes[0][:d]) == before:
            return [d, *(None for _ in shapes[1:])]
    return None


def _broadcast(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    dims = tuple(params["broadcast_dimensions"])
    rest = [None for _ in shapes[1:]]
    if dim in dims and shapes[0][dims.index(dim)] == out[dim]:
        return [dims.index(dim), *rest]
    return [None, *rest]  # the broadcast creates the rows


def _dot(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    """The result has the batch dimensions, and then each operand's free ones."""
    (lhs_sum, rhs_sum), (lhs_batch, rhs_batch) = params["dimension_numbers"]
    if dim < len(lhs_batch):
        return [lhs_batch[dim], rhs_batch[dim]]
    lhs_free = [d for d in range(len(shapes[0])) if d not in (*lhs_sum, *lhs_batch)]
    rhs_free = [d for d in range(len(shapes[1])) if d not in (*rhs_sum, *rhs_batch)]
    index = dim - len(lhs_batch)
    if index < len(lhs_free):
        return [lhs_free[index], None]
    return [None, rhs_free[index - len(lhs_free)]]


def _ragged(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    """Supports only `lax.ragged_dot`: [m, k] by [groups, k, n], with group sizes."""
    numbers = params["ragged_dot_dimension_numbers"]
    standard = (((1,), (1,)), ((), ()))
    supported = numbers.dot_dimension_numbers == standard and len(shapes) == 3
    groups = (*numbers.lhs_ragged_dimensions, *numbers.rhs_group_dimensions)
    if not supported or groups != (0, 0) or params.get("group_offset") is not None:
        return None
    return [0, None, -out[0]] if dim == 0 else [None, 2, None]


def _reduce(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    kept = [d for d in range(len(shapes[0])) if d not in params["axes"]]
    return [kept[dim] for _ in shapes]


def _along_axis(name: str) -> Callable[..., RowDims | None]:
    """Returns the rule for an op along the axis in parameter `name`."""

    def rule(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
        return None if params[name] == dim else [dim for _ in shapes]

    return rule


def _slice(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    strides = params["strides"] or [1] * len(out)
    unsliced = out[dim] == shapes[0][dim] and strides[dim] == 1
    return [dim] if unsliced else None


def _dynamic_slice(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    unsliced = out[dim] == shapes[0][dim]
    return [dim, *(None for _ in shapes[1:])] if unsliced else None


def _pad(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    return None if any(params["padding_config"][dim]) else [dim, None]


def _transpose(params: dict, dim: int, shapes: list, out: Shape) -> RowDims | None:
    return [params["permutation"][dim]]


RULES: dict[str, Callable[..., RowDims | None]] = {
    "reshape": _reshape,
    "squeeze": _reshape,
    "expand_dims": _reshape,
    "broadcast_in_dim": _broadcast,
    "transpose": _transpose,
    "dot_general": _dot,
    "ragged_dot_general": _ragged,
    "slice": _slice,
    "dynamic_slice": _dynamic_slice,
    "pad": _pad,
    "concatenate": _along_axis("dimension"),
    "sort": _along_axis("dimension"),
    "cumsum": _along_axis("axis"),
    "reduce_sum": _reduce,
    "reduce_max": _reduce,
    "reduce_min": _reduce,
}
REDUCTIONS = ("reduce_sum", "reduce_max", "reduce_min")


def eval_block(
    eqn: JaxprEqn, args: list[Any], dim: int | None, num_blocks: int
) -> list[Any]:
    """Evaluates an equation on one of `num_blocks` blocks of its operands' rows.

    `dim` is the result's row dimension, or None if the rows are contracted.
    """
    name = eqn.primitive.name
    overrides = {}
    if dim is None:  # the blocks' results are accumulated, in at least float32
        dtype = eqn.outvars[0].aval.dtype
        wide = jnp.promote_types(dtype, jnp.float32)
        if jnp.issubdtype(dtype, jnp.floating):
            overrides = {"preferred_element_type": wide}
        return _compat.bind(eqn, args, eqn.params | overrides)
    if name in ("pvary", *_compat.REDUCED_CASTS):
        varying = jax.typeof(args[0]).manual_axis_type.varying
        axes = tuple(a for a in eqn.params["axes"] if a not in varying)
        return [lax.pcast(args[0], axes, to="varying") if axes else args[0]]
    shape = list(eqn.outvars[0].aval.shape)
    shape[dim] //= num_blocks
    # These primitives have the result's shape in a parameter, which must shrink too.
    shape_params = {
        "reshape": "new_sizes",
        "broadcast_in_dim": "shape",
        "dynamic_slice": "slice_sizes",
    }
    if name in shape_params:
        overrides = {shape_params[name]: tuple(shape)}
    if name == "slice":
        limits = list(eqn.params["limit_indices"])
        limits[dim] = shape[dim]
        overrides = {"limit_indices": tuple(limits)}
    if name in epilogue.CALL_PRIMITIVES:
        pairs = zip(eqn.invars, args, strict=True)
        env = {v: a for v, a in pairs if not isinstance(v, Literal)}
        return epilogue.eval_elementwise(eqn, env)
    return _compat.bind(eqn, args, eqn.params | overrides)


def slice_block(
    x: Any, row_dim: int | None, block: int | jax.Array, num_blocks: int
) -> Any:
    """Slices one block of rows from an operand. See `RowDims` for `row_dim`."""
    if row_dim is None or num_blocks == 1:
        return x
    if row_dim < 0:
        # `x` holds group sizes, so count each group's rows within this block.
        rows = -row_dim // num_blocks
        ends = jnp.clip(jnp.cumsum(x) - block * rows, 0, rows)
        return jnp.diff(ends, prepend=0).astype(x.dtype)
    rows = x.shape[row_dim] // num_blocks
    return lax.dynamic_slice_in_dim(x, block * rows, rows, row_dim)
