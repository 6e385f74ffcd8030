"""Rules for equations that act on each row independently.

"Rows" are the gathered or scattered dimension. An equation that does not mix them maps
a block of its operands' rows to the same block of its result. Examples are matmuls
(batched too), elementwise ops, reshapes, and slices and reductions of other dimensions.

Each rule in `RULES` takes an equation and the result's row dimension `dim`. It returns
each operand's row dimension, or None if the primitive mixes rows. For `x @ w` and `dim`
0, that is `[0, None]`: a block of the result needs a block of `x`, and all of `w`.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxlab.overlap import _compat, sharding_rules
from jaxlab.overlap._compat import JaxprEqn

# Not clamp: rings differentiate all operands, and JAX fails for its scalar bounds.
ELEMENTWISE = frozenset(
    "abs add add_any and ceil convert_element_type copy cos div eq erf erf_inv "
    "erfc exp exp2 expm1 floor ge gt integer_pow is_finite le log log1p logistic lt "
    "max min mul ne neg not or pow reduce_precision rem round rsqrt select_n sign sin "
    "sqrt square sub tan tanh xor".split()
)
CAST_PRIMITIVES = (
    "convert_element_type",
    "copy",
    "copy_p",
    "name",
    "pvary",
    *_compat.REDUCED_CASTS,
)
"""Primitives that do not move any element."""
RESHAPES = ("reshape", "squeeze", "expand_dims")
MATMULS = ("dot_general", "ragged_dot_general")

RowDims = Sequence[int | None]
"""Each operand's row dimension. None: it has none, and all blocks share it. -n: it
holds the group sizes for the n rows of a ragged matmul."""
Shape = Sequence[int]


class Rows(NamedTuple):
    """The dimension of an array that holds its rows."""

    dim: int
    """As in `RowDims`."""
    outer: int = 1
    """The size of what a reshape has merged in front of them. With rows along the time
    of [batch, time, width], it is the batch size in [batch * time, width]."""

    def count(self, shape: Shape) -> int:
        """Returns the number of rows in an array."""
        return -self.dim if self.dim < 0 else shape[self.dim] // self.outer

    def separate(self, x: jax.Array) -> jax.Array:
        """Gives the rows a dimension of their own, which is `separate_dim`."""
        if self.outer == 1:
            return x
        return x.reshape(*x.shape[: self.dim], self.outer, -1, *x.shape[self.dim + 1 :])

    def merge(self, x: jax.Array) -> jax.Array:
        """Inverts `separate`."""
        return x if self.outer == 1 else lax.collapse(x, self.dim, self.dim + 2)

    @property
    def separate_dim(self) -> int:
        """The dimension of the rows after `separate`."""
        return self.dim if self.outer == 1 else self.dim + 1


def reshape_rows(rows: Rows, old: Shape, new: Shape, num_blocks: int) -> Rows | None:
    """Follows rows through a reshape; None if it splits them between dimensions."""
    if 0 in new:
        return None
    # Blocks are preserved if the same number of elements precede the rows.
    before = math.prod(old[: rows.dim]) * rows.outer
    for dim, size in enumerate(new):
        outer, remainder = divmod(before, math.prod(new[:dim]))
        if not remainder and size % (outer * num_blocks) == 0:
            return Rows(dim, outer)
    return None


def operand_rows(
    eqn: JaxprEqn, rows: Rows, num_blocks: int
) -> tuple[Rows | None, ...] | None:
    """Is like `operand_row_dims`, but for any `Rows`, and also through reshapes."""
    if eqn.primitive.name in RESHAPES:
        if eqn.primitive.name == "reshape" and eqn.params["dimensions"] is not None:
            return None  # it transposes first
        result = eqn.outvars[0].aval.shape
        if result[rows.dim] % (rows.outer * num_blocks):
            return None
        source = reshape_rows(rows, result, eqn.invars[0].aval.shape, num_blocks)
        return None if source is None else (source,)
    dims = operand_row_dims(eqn, rows.dim, rows.outer * num_blocks)
    if dims is None:
        return None
    if rows.outer > 1 and any(dim is not None and dim < 0 for dim in dims):
        return None  # a block of a ragged matmul must be contiguous
    return tuple(None if dim is None else Rows(dim, rows.outer) for dim in dims)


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
        return rule(eqn, dim)
    if eqn.primitive.name in (*CAST_PRIMITIVES, *ELEMENTWISE):
        return [dim if shape and shape[dim] == out[dim] else None for shape in shapes]
    return None


def contracted_row_dims(eqn: JaxprEqn, side: int, dim: int) -> list[int] | None:
    """Returns both operands' row dimensions if a matmul contracts them, else None."""
    if eqn.primitive.name != "dot_general":
        return None
    contract = eqn.params["dimension_numbers"][0]
    if dim not in contract[side]:
        return None
    index = tuple(contract[side]).index(dim)
    return [contract[0][index], contract[1][index]]


def _follow_label(eqn: JaxprEqn, dim: int) -> RowDims | None:
    """A block of rows is like a shard, so the sharding rule gives its sources."""
    rule = sharding_rules.RULES[eqn.primitive.name](eqn)
    label = rule.outs[0][dim]
    if label is None:
        return None
    return [labels.index(label) if label in labels else None for labels in rule.ins]


def _ragged(eqn: JaxprEqn, dim: int) -> RowDims | None:
    """Supports only `lax.ragged_dot`: [m, k] by [groups, k, n], with group sizes."""
    numbers = eqn.params["ragged_dot_dimension_numbers"]
    standard = (((1,), (1,)), ((), ()))
    supported = numbers.dot_dimension_numbers == standard and len(eqn.invars) == 3
    groups = (*numbers.lhs_ragged_dimensions, *numbers.rhs_group_dimensions)
    if not supported or groups != (0, 0) or eqn.params.get("group_offset") is not None:
        return None
    return [0, None, -eqn.outvars[0].aval.shape[0]] if dim == 0 else [None, 2, None]


REDUCTIONS = ("reduce_sum", "reduce_max", "reduce_min")
_LABELED = (
    "broadcast_in_dim concatenate cumsum dot_general dynamic_slice pad slice sort "
    "transpose"
).split()
RULES: dict[str, Callable[[JaxprEqn, int], RowDims | None]] = {
    **dict.fromkeys((*_LABELED, *REDUCTIONS), _follow_label),
    "ragged_dot_general": _ragged,
}


def eval_block(
    eqn: JaxprEqn, args: list[Any], rows: Rows | None, num_blocks: int
) -> list[Any]:
    """Evaluates an equation on one of `num_blocks` blocks of its operands' rows.

    `rows` are those of the result, or None if they are contracted.
    """
    name = eqn.primitive.name
    overrides = {}
    if rows is None:  # the blocks' results are accumulated, in at least float32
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
    shape[rows.dim] //= num_blocks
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
        limits[rows.dim] = shape[rows.dim]
        overrides = {"limit_indices": tuple(limits)}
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
    return lax.dynamic_slice_in_dim(
        x, block * rows, rows, row_dim, allow_negative_indices=False
    )
