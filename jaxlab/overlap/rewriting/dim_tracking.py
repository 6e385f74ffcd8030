"""Tracks an array's dimensions through reshapes and transposes.

A ring needs its operand as [..., k], with the gathered or scattered dimension separate,
but the operations between a collective and its matmul may split, merge and permute
dimensions. So each dimension is tracked as a tuple of factors of the source dimensions.
Reshaping [6, 4] to [3, 8], for example, gives the first dimension the factor 3 of the
6, and the second the remaining factor 2 and the 4.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jaxlab.overlap import _compat


class Factor(NamedTuple):
    """A digit of a source dimension's index: `index // stride % size`."""

    dim: int
    stride: int
    size: int


Layout = tuple[tuple[Factor, ...], ...]
"""The factors of each dimension, major first. Size-1 dimensions have none."""


CAST_PRIMITIVES = (
    "convert_element_type",
    "copy",
    "copy_p",
    "name",
    "pvary",
    *_compat.REDUCED_CASTS,
)
"""Primitives that do not move any element."""


def identity_layout(shape: Sequence[int]) -> Layout:
    """Returns the layout in which each dimension is its own single factor."""
    return tuple((Factor(i, 1, n),) if n != 1 else () for i, n in enumerate(shape))


def extent(factors: Iterable[Factor]) -> int:
    """Returns the size of a dimension made of these factors."""
    return math.prod(f.size for f in factors)


def reshape(layout: Layout, shape: Sequence[int]) -> Layout | None:
    """Returns the layout after a reshape; None if a factor is split unevenly."""
    if 0 in shape:
        return None
    remaining = [f for factors in layout for f in factors]
    dims = []
    for size in shape:
        dim: list[Factor] = []
        while extent(dim) < size:
            factor = remaining.pop(0)
            needed = size // extent(dim)
            if factor.size > needed:
                if size % extent(dim) or factor.size % needed:
                    return None
                minor = factor.size // needed
                remaining.insert(0, Factor(factor.dim, factor.stride, minor))
                factor = Factor(factor.dim, factor.stride * minor, needed)
            dim.append(factor)
        if extent(dim) != size:
            return None
        dims.append(tuple(dim))
    return tuple(dims)


def propagate(eqn: _compat.JaxprEqn, layout: Layout) -> Layout | None:
    """Returns the layout after a reshape, transpose or cast; None for other ops."""
    name = eqn.primitive.name
    params = eqn.params
    shape = getattr(eqn.outvars[0].aval, "shape", None) if eqn.outvars else None
    if shape is None or (name == "convert_element_type" and _quantizes(eqn)):
        return None
    if name in CAST_PRIMITIVES:
        return layout
    if name == "transpose":
        return tuple(layout[i] for i in params["permutation"])
    if name == "reshape" and params.get("dimensions") is None:
        return reshape(layout, shape)
    if name in ("squeeze", "expand_dims"):
        return reshape(layout, shape)
    if name == "broadcast_in_dim":  # as emitted by jnp.expand_dims
        dims = list(params["broadcast_dimensions"])
        size = extent(f for factors in layout for f in factors)
        if math.prod(shape) == size and dims == sorted(dims):
            return reshape(layout, shape)
    return None


def _quantizes(cast: _compat.JaxprEqn) -> bool:
    """Returns whether a cast cannot be merged with other casts or moved past a sum."""
    dtypes = {a.aval.dtype for a in (*cast.invars, *cast.outvars)}
    wide = all(jnp.issubdtype(t, jnp.floating) and t.itemsize > 1 for t in dtypes)
    return len(dtypes) > 1 and not wide


def major_factor(layout: Layout, dim: int) -> Factor:
    """Returns the major factor of a source dimension."""
    return max((f for fs in layout for f in fs if f.dim == dim), key=lambda f: f.stride)


def to_factors(
    x: jax.Array, order: Sequence[Factor], sharded: Factor | None = None, size: int = 1
) -> jax.Array:
    """Reshapes and transposes a source array to one dimension per factor.

    Args:
        x: the source array, or a shard of it.
        order: all factors of the source, in the output order.
        sharded: the factor along which `x` is sharded, if any.
        size: number of shards.
    """
    source_order = sorted(
        range(len(order)), key=lambda i: (order[i].dim, -order[i].stride)
    )
    sizes = local_sizes([order[i] for i in source_order], sharded, size)
    permutation = [source_order.index(i) for i in range(len(order))]
    return x.reshape(sizes).transpose(permutation)


def from_factors(
    x: jax.Array,
    order: Sequence[Factor],
    layout: Layout,
    sharded: Factor | None = None,
    size: int = 1,
) -> jax.Array:
    """Inverts `to_factors`, merging the factors into the dimensions of `layout`."""
    flat = [f for factors in layout for f in factors]
    x = x.reshape(local_sizes(order, sharded, size))
    x = x.transpose([order.index(f) for f in flat])
    return x.reshape([math.prod(local_sizes(fs, sharded, size)) for fs in layout])


def local_sizes(
    factors: Iterable[Factor], sharded: Factor | None, size: int
) -> list[int]:
    """Returns the factors' sizes on a device, if one is sharded `size` ways."""
    return [f.size // size if f == sharded else f.size for f in factors]
