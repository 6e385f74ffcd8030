"""Collective matmuls: all-gather + matmul, and matmul + reduce-scatter or all-reduce.

A ring of N devices takes N steps. In each, a device multiplies one shard while the next
is permuted, which hides the communication (Wang et al., ASPLOS 2023; T3, arXiv
2401.16677, does this in hardware). All functions run inside `jax.shard_map`.

A ring multiplies N blocks and sends N - 1, so one block's matmul overlaps nothing. If
communication and compute take equally long, the speedup is thus at most 2N / (N + 1).
"""

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax import lax
from jax.typing import DTypeLike

from jaxlab.overlap.collective_matmul import permute
from jaxlab.overlap.collective_matmul.permute import Axis, Ring, cast_varying
from jaxlab.overlap.collective_matmul.ring import gather_ring, reduce_ring, scatter_ring

Epilogue = Callable[..., Any]
Arrays = jax.Array | Sequence[jax.Array]
Groups = Sequence[Sequence[int]] | None


class OverlapSkipped(UserWarning):
    """Warns that a collective could not be overlapped, or only at a cost."""


def all_gather_matmul(
    x: jax.Array,
    w: Arrays,
    axis_name: Axis,
    *,
    dim: int = 0,
    chunks: int = 1,
    bidirectional: bool = False,
    epilogue: Epilogue | None = None,
    precision: lax.PrecisionLike = None,
    preferred_element_type: DTypeLike | None = None,
    return_gathered: bool = False,
    save_gathered: bool = False,
    axis_index_groups: Groups = None,
) -> Any:
    """Computes `epilogue(all_gather(x, axis=dim, tiled=True) @ w)` with overlap.

    Args:
        x: [..., k], sharded along `dim`.
        w: [k, n], this device's columns of the weights; or several that share the
            gather, such as query, key and value.
        axis_name: mesh axis of the ring, or a tuple of axes.
        dim: dimension to gather; not the last.
        chunks: for the backward pass; see `matmul_reduce_scatter`.
        bidirectional: send half of each shard in each direction.
        epilogue: elementwise function, such as `jax.nn.gelu`, applied to the output.
            It takes one argument per `w`.
        precision: see `jnp.matmul`.
        preferred_element_type: see `jnp.matmul`.
        return_gathered: also return the gathered `x`.
        save_gathered: save the gathered `x` for the backward pass, at N times the
            memory, instead of gathering it again. It pays if the backward ring is
            communication-bound, and under `jax.checkpoint`.
        axis_index_groups: see `jax.lax.all_gather`; each group forms a ring.

    Returns:
        [..., n], varying over the axis (a tuple for several `w`), or the epilogue's
        result. With `return_gathered`, a pair of that and the gathered `x`.

    Raises:
        ValueError: if the shapes are incompatible or `dim` is the last dimension.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab.overlap import all_gather_matmul
        >>> @jax.shard_map(in_specs=jax.P(), out_specs=jax.P(), check_vma=False)
        ... def layer(x, w):
        ...     return all_gather_matmul(x, w, "tp")
        >>> with jax.set_mesh(jax.make_mesh((2,), ("tp",))):
        ...     jax.jit(layer)(jnp.ones((4, 8)), jnp.ones((8, 3))).shape
        (8, 3)
    """
    ws = _as_tuple(w)
    options = bidirectional, precision, preferred_element_type, axis_index_groups
    ring = _make_ring((x,) * len(ws), ws, axis_name, dim, chunks, *options)
    reason = _indivisible("rows of x", x.shape[ring.dim], ring.num_chunks)
    if ring.size == 1 or reason:
        _warn_skipped("all_gather_matmul", reason)
        gathered = lax.all_gather(
            x, axis_name, axis=ring.dim, tiled=True, axis_index_groups=ring.groups
        )
        y = tuple(ring.dot(gathered, w) for w in ws)
    else:
        (x,) = cast_varying((x,), axis_name)
        ws = cast_varying(ws, axis_name)
        outputs: Any = gather_ring(ring, return_gathered, save_gathered, x, ws)
        y, gathered = outputs
    if epilogue is not None:  # its intermediates are recomputed, and not saved
        y = jax.checkpoint(epilogue, prevent_cse=False)(*y)
    elif not isinstance(w, Sequence):
        (y,) = y
    return (y, gathered) if return_gathered else y


def matmul_reduce_scatter(
    x: Arrays,
    w: Arrays,
    axis_name: Axis,
    *,
    dim: int = 0,
    chunks: int = 1,
    bidirectional: bool = False,
    epilogue: Epilogue | None = None,
    precision: lax.PrecisionLike = None,
    preferred_element_type: DTypeLike | None = None,
    axis_index_groups: Groups = None,
) -> jax.Array:
    """Computes `epilogue(psum_scatter(x @ w, scatter_dimension=dim, tiled=True))`.

    Each block's partial sum is permuted while the next block is multiplied.

    Args:
        x: [..., k], sharded along k; or several, whose matmuls are summed.
        w: [k, n], this device's rows of the weights; one per `x`.
        axis_name: mesh axis of the ring.
        dim: dimension to scatter; not the last.
        chunks: number of separately permuted chunks per block. Use 2 on TPU, where the
            additions then fuse into the matmuls, and 1 on GPU.
        bidirectional: send as many chunks again in the other direction.
        epilogue: elementwise function, applied to this device's shard of the sum.
        precision: see `jnp.matmul`.
        preferred_element_type: dtype of the partial sums and the result. float32 with
            bfloat16 inputs doubles the bytes sent.
        axis_index_groups: see `jax.lax.psum_scatter`; each group forms a ring.

    Returns:
        [..., n], sharded along `dim`.

    Raises:
        ValueError: as for `all_gather_matmul`, or if `dim` is not divisible by N.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab.overlap import matmul_reduce_scatter
        >>> @jax.shard_map(in_specs=jax.P(), out_specs=jax.P("tp"))
        ... def layer(x, w):
        ...     return matmul_reduce_scatter(x, w, "tp")
        >>> with jax.set_mesh(jax.make_mesh((2,), ("tp",))):
        ...     jax.jit(layer)(jnp.ones((2, 8)), jnp.ones((8, 1))).tolist()
        [[16.0], [16.0]]
    """
    xs = _as_tuple(x)
    ws = _as_tuple(w)
    options = bidirectional, precision, preferred_element_type, axis_index_groups
    ring = _make_ring(xs, ws, axis_name, dim, chunks, *options)
    rows = xs[0].shape[ring.dim]
    if rows % ring.size:
        raise ValueError(
            f"{rows} rows of x (dimension {ring.dim}) do not divide among "
            f"{ring.size} devices of {axis_name!r}"
        )
    reason = _indivisible("rows of a block", rows // ring.size, ring.num_chunks)
    if ring.size == 1 or reason:
        _warn_skipped("matmul_reduce_scatter", reason)
        y = permute.sum_arrays(map(ring.dot, xs, ws, strict=True))
        tiling: dict[str, Any] = dict(scatter_dimension=ring.dim, tiled=True)
        y = lax.psum_scatter(y, axis_name, axis_index_groups=ring.groups, **tiling)
    else:
        xs = cast_varying(xs, axis_name)
        ws = cast_varying(ws, axis_name)
        y: Any = scatter_ring(ring, xs, ws)
    return y if epilogue is None else epilogue(y)


def matmul_all_reduce(
    x: Arrays,
    w: Arrays,
    axis_name: Axis,
    *,
    dim: int = 0,
    chunks: int = 1,
    bidirectional: bool = False,
    epilogue: Epilogue | None = None,
    precision: lax.PrecisionLike = None,
    preferred_element_type: DTypeLike | None = None,
    axis_index_groups: Groups = None,
) -> jax.Array:
    """Computes `epilogue(psum(x @ w, axis_name))`, overlapping half of the traffic.

    This is `matmul_reduce_scatter`, with the same arguments, followed by an exposed
    all-gather; the result is replicated. If the next operations are row-wise,
    `matmul_reduce_scatter` and a later `all_gather_matmul` overlap both halves.
    """
    xs = _as_tuple(x)
    ws = _as_tuple(w)
    options = bidirectional, precision, preferred_element_type, axis_index_groups
    ring = _make_ring(xs, ws, axis_name, dim, chunks, *options)
    rows = xs[0].shape[ring.dim]
    blocks = ring.size * ring.num_chunks
    reason = _indivisible("rows of x", rows, blocks, "devices x chunks")
    if ring.size == 1 or reason:
        _warn_skipped("matmul_all_reduce", reason)
        y = permute.sum_arrays(map(ring.dot, xs, ws, strict=True))
        y = lax.psum(y, axis_name, axis_index_groups=ring.groups)
    else:
        xs = cast_varying(xs, axis_name)
        ws = cast_varying(ws, axis_name)
        y: Any = reduce_ring(ring, xs, ws)
    return y if epilogue is None else epilogue(y)


def _as_tuple(arrays: Arrays) -> tuple[jax.Array, ...]:
    return tuple(arrays) if isinstance(arrays, Sequence) else (arrays,)


def _make_ring(
    xs, ws, axis_name, dim, chunks, bidirectional, precision, accum_dtype, groups
) -> Ring:
    """Validates the arguments and builds the ring."""
    size = permute.read_axis_size(axis_name)
    if not xs or len(xs) != len(ws):
        raise ValueError(f"got {len(xs)} x and {len(ws)} w; pass one w for each x")
    for x, w in zip(xs, ws, strict=True):
        if w.ndim != 2 or x.ndim < 2 or x.shape[-1] != w.shape[0]:
            raise ValueError(f"x {x.shape} and w {w.shape} must be [..., k] and [k, n]")
    rank = xs[0].ndim
    if not -rank <= dim < rank or dim % rank == rank - 1:
        raise ValueError(
            f"dim is {dim}; x has dimensions 0 to {rank - 1}, and the last one is "
            "contracted"
        )
    if chunks < 1:
        raise ValueError(f"chunks is {chunks}; it must be at least 1")
    num_chunks = chunks * (2 if bidirectional else 1)
    if groups is not None:
        groups = tuple(map(tuple, groups))
        if sorted(i for g in groups for i in g) != list(range(size)):
            raise ValueError(f"axis_index_groups {groups} must cover {size} devices")
        size = len(groups[0])
        if any(len(g) != size for g in groups):
            raise ValueError(f"axis_index_groups {groups} must have equal sizes")
    options = num_chunks, bidirectional, precision, accum_dtype, groups
    return Ring(axis_name, size, dim % rank, *options)


def _indivisible(what: str, count: int, by: int, unit: str = "chunks") -> str:
    return f"{count} {what} do not divide into {by} {unit}" if count % by else ""


def _warn_skipped(name: str, reason: str) -> None:
    if reason:
        warnings.warn(f"{name} not overlapped: {reason}", OverlapSkipped, stacklevel=3)
