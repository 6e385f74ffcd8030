"""Rings over an arbitrary per-block function, and their VJPs.

These generalize `collective_matmul.ring`. The gradient of the circulating operand is
the dual ring; those of stationary operands are one VJP over all rows afterwards.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_derivatives import SymbolicZero, custom_vjp_primal_tree_values

from jaxlab.overlap._compat import define_symbolic_vjp
from jaxlab.overlap.collective_matmul import permute
from jaxlab.overlap.collective_matmul.permute import Index, Ring
from jaxlab.overlap.rewriting import rowwise

Arrays = Sequence[Any]


class BlockFn(NamedTuple):
    """The function that a ring applies to each block."""

    compute: Callable[..., tuple[Any, ...]]
    """(circulating block or None, input blocks, number of blocks) -> outputs."""
    row_dims: tuple[int | None, ...]
    """The inputs' row dimensions; see `rowwise.RowDims`."""
    results: tuple[tuple[int | None, jax.ShapeDtypeStruct], ...]
    """Each output's row dimension (None if summed over blocks) and type."""
    linear: bool = True
    """Whether it is linear in the circulating block. If not, the forward pass saves
    the gathered array."""

    def slice_inputs(
        self, inputs: Arrays, fixed: Arrays, device: Index, chunk: Index, ring: Ring
    ) -> list[Any]:
        """Slices the inputs for one chunk of one device's block."""
        index = device * ring.num_chunks + chunk
        count = ring.size * ring.num_chunks
        shared = iter(fixed)
        return [
            next(shared) if dim is None else rowwise.slice_block(x, dim, index, count)
            for x, dim in zip(inputs, self.row_dims, strict=True)
        ]

    def select_outputs(self, indices: Sequence[int]) -> BlockFn:
        """Returns the function with only these outputs."""

        def compute(*args: object) -> tuple[Any, ...]:
            outputs = self.compute(*args)
            return tuple(outputs[i] for i in indices)

        results = tuple(self.results[i] for i in indices)
        return self._replace(compute=compute, results=results)

    def shared_inputs(self, inputs: Arrays) -> list[Any]:
        """Returns the inputs without a row dimension, which all blocks share."""
        return [x for x, dim in zip(inputs, self.row_dims, strict=True) if dim is None]


@jax.tree_util.register_static
class _Mask(tuple[bool, ...]):
    """Which inputs are differentiated; as a residual, it stays static."""


def _find_perturbed(primals: Arrays) -> _Mask:
    return _Mask(
        x.perturbed and jnp.issubdtype(x.value.dtype, jnp.inexact) for x in primals
    )


def restrict(
    fn: Callable[..., Any], inputs: Arrays, indices: list[int]
) -> Callable[..., Any]:
    """Returns `fn` as a function of the inputs at `indices`, with the others fixed."""

    def restricted(*values: Any) -> Any:
        args = list(inputs)
        for i, value in zip(indices, values, strict=True):
            args[i] = value
        return fn(*args)

    return restricted


def _masked_vjp(
    f: Callable[..., Any], inputs: Arrays, mask: Sequence[int], cotangents: Arrays
) -> list[Any]:
    """Computes the VJP for the inputs that `mask` selects; None for the rest."""
    indices = [i for i, is_selected in enumerate(mask) if is_selected]
    grads: list[Any] = [None] * len(inputs)
    if indices:
        restricted = restrict(f, inputs, indices)
        _, vjp_fn = jax.vjp(restricted, *(inputs[i] for i in indices))
        for i, grad in zip(indices, vjp_fn(tuple(cotangents)), strict=True):
            grads[i] = grad
    return grads


def _put(ring: Ring, full, update, dim: int, device: Index, chunk: Index) -> jax.Array:
    return ring._replace(dim=dim).put_chunk(full, update, device, chunk)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1, 2))
def blockwise_all_gather(ring: Ring, fn: BlockFn, keep: bool, x, inputs: Arrays):
    """Returns the outputs over all blocks of `x`, and the gathered `x` if `keep`."""
    return _gather(ring, fn, keep, x, inputs)


def _gather(ring: Ring, fn: BlockFn, keep: bool, x, inputs: Arrays):
    ring = ring._replace(num_chunks=ring.num_directions)

    def visit(acc, block, fixed, device, chunk):
        results, gathered = acc
        blocks = fn.slice_inputs(inputs, fixed, device, chunk, ring)
        outputs = fn.compute(block, blocks, ring.size * ring.num_chunks)
        updated = []
        for (dim, _), y, old in zip(fn.results, outputs, results, strict=True):
            if dim is None:
                updated.append(y if old is None else old + y)
            else:
                updated.append(_put(ring, old, y, dim, device, chunk))
        if keep:
            gathered = ring.put_chunk(gathered, block, device, chunk)
        return updated, gathered

    buffers = [
        None if dim is None else ring.allocate(x, aval.shape, aval.dtype)
        for dim, aval in fn.results
    ]
    start = buffers, ring.empty(x, ring.size, None, x.dtype) if keep else None
    shared = fn.shared_inputs(inputs)
    acc, gathered = permute.circulate_blocks(ring, x, shared, visit, start)
    return tuple(acc), gathered


def _gather_forward(ring: Ring, fn: BlockFn, keep: bool, x, inputs: Arrays):
    mask = _find_perturbed([x, *inputs])
    x, inputs = custom_vjp_primal_tree_values((x, inputs))
    regather = fn.linear and mask[0]  # on the way around the ring that sums dx
    outputs, gathered = _gather(ring, fn, keep or not regather, x, inputs)
    saved = x, None if regather else gathered, inputs, mask
    return (outputs, gathered if keep else None), saved


def _gather_backward(ring: Ring, fn: BlockFn, keep: bool, saved, cotangents):
    x, gathered, inputs, mask = saved
    dys, dgathered = cotangents
    if not keep or isinstance(dgathered, SymbolicZero):
        dgathered = None
    # An unused output must not be differentiated: 0 * inf would give NaN.
    used = [i for i, dy in enumerate(dys) if not isinstance(dy, SymbolicZero)]
    fn = fn.select_outputs(used)
    dys = [dys[i] for i in used]
    needs_dx = mask[0]
    needs_input_grads = any(mask[1:])

    dx = None
    side_gather = (None, None, None)
    if gathered is None and needs_input_grads:  # regather x for the inputs' VJP
        buffer = ring.empty(x, ring.size, None, x.dtype)
        side_gather = (x, ring.put_chunk, buffer)
    if needs_dx:
        # An output that is summed over blocks has the same cotangent in each.
        shared_dys = []
        for (dim, _), dy in zip(fn.results, dys, strict=True):
            if dim is None:
                shared_dys.append(dy)
        fixed = (fn.shared_inputs(inputs), shared_dys)
        term = functools.partial(
            _compute_dx_term, ring, fn, x, gathered, inputs, dys, dgathered
        )
        dx, regathered = permute.circulate_sums(ring, term, fixed, side_gather)
        dx = dx.astype(x.dtype)
        if gathered is None:
            gathered = regathered
    if not needs_input_grads:
        return dx, [None] * len(inputs)

    def compute_all_rows(rows: Any, *args: Any) -> tuple[Any, ...]:
        return fn.compute(rows, args, 1)

    # JAX cannot transpose a pad for its padding value alone, so x is included.
    grads = _masked_vjp(compute_all_rows, [gathered, *inputs], mask, dys)
    return dx, grads[1:]


def _compute_dx_term(
    ring: Ring,
    fn: BlockFn,
    x: Any,
    gathered: Any,
    inputs: Arrays,
    dys: Arrays,
    dgathered: Any,
    position: tuple[Index, Index],
    fixed: tuple[Arrays, Arrays],
) -> jax.Array:
    """Returns this device's term of dx for one chunk of one device's block.

    `gathered` is None if it was not saved, and `dgathered` if it is zero. The ring
    passes `position` and `fixed`: the inputs and cotangents that all blocks share.
    """
    device, chunk = position
    shared_inputs, shared_dys = fixed
    num_blocks = ring.size * ring.num_chunks
    index = device * ring.num_chunks + chunk
    blocks = fn.slice_inputs(inputs, shared_inputs, device, chunk, ring)
    remaining_dys = iter(shared_dys)
    block_dys = []
    for (dim, _), dy in zip(fn.results, dys, strict=True):
        if dim is None:
            block_dys.append(next(remaining_dys))
        else:
            block_dys.append(rowwise.slice_block(dy, dim, index, num_blocks))

    if gathered is None:
        # The function is linear in x, so its VJP is the same at any point.
        num_rows = x.shape[ring.dim] // ring.num_chunks
        primal = jnp.zeros_like(lax.slice_in_dim(x, 0, num_rows, axis=ring.dim))
    else:
        primal = ring.get_chunk(gathered, device, chunk, ring.num_chunks)

    _, vjp_fn = jax.vjp(lambda block: fn.compute(block, blocks, num_blocks), primal)
    (dx,) = vjp_fn(tuple(block_dys))
    if dgathered is None:
        return dx
    return dx + ring.get_chunk(dgathered, device, chunk, ring.num_chunks)


define_symbolic_vjp(
    blockwise_all_gather, _gather_forward, _gather_backward, num_static=3
)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def blockwise_reduce_scatter(ring: Ring, fn: BlockFn, inputs: Arrays):
    """Reduce-scatters the function's single output."""

    def term(position: tuple[Index, Index], fixed: Arrays) -> chex.Array:
        device, chunk = position
        blocks = fn.slice_inputs(inputs, fixed, device, chunk, ring)
        return fn.compute(None, blocks, ring.size * ring.num_chunks)[0]

    return permute.circulate_sums(ring, term, fn.shared_inputs(inputs))[0]


def _scatter_forward(ring: Ring, fn: BlockFn, inputs: Arrays):
    values = custom_vjp_primal_tree_values(inputs)
    mask = _find_perturbed(inputs)
    return blockwise_reduce_scatter(ring, fn, values), (values, mask)


def _scatter_backward(ring: Ring, fn: BlockFn, saved, dy):
    inputs, mask = saved
    if isinstance(dy, SymbolicZero):
        return ([None] * len(inputs),)
    ring = ring._replace(num_chunks=ring.num_directions)
    dims = zip(mask, fn.row_dims, strict=True)
    has_rows = [wanted and dim is not None and dim >= 0 for wanted, dim in dims]
    shared = fn.shared_inputs(inputs)
    any_shared = any(fn.shared_inputs(mask))

    def visit(acc, block, fixed, device, chunk):
        grads, gathered = acc
        blocks = fn.slice_inputs(inputs, fixed, device, chunk, ring)
        compute = lambda *v: fn.compute(None, v, ring.size * ring.num_chunks)  # noqa: E731
        block_grads = _masked_vjp(compute, blocks, has_rows, [block])
        grads = [
            old if grad is None else _put(ring, old, grad, row_dim or 0, device, chunk)
            for old, grad, row_dim in zip(grads, block_grads, fn.row_dims, strict=True)
        ]
        if any_shared:
            gathered = ring.put_chunk(gathered, block, device, chunk)
        return grads, gathered

    buffers = [
        ring.allocate(dy, x.shape, x.dtype) if sliced else None
        for x, sliced in zip(inputs, has_rows, strict=True)
    ]
    start = buffers, ring.empty(dy, ring.size, None, dy.dtype) if any_shared else None
    grads, gathered = permute.circulate_blocks(ring, dy, shared, visit, start)
    if any_shared:
        compute = lambda *v: fn.compute(None, v, 1)  # noqa: E731
        shared_grads = _masked_vjp(compute, inputs, mask, [gathered])
        pairs = zip(grads, shared_grads, strict=True)
        grads = [b if a is None else a for a, b in pairs]
    return (grads,)


define_symbolic_vjp(
    blockwise_reduce_scatter, _scatter_forward, _scatter_backward, num_static=2
)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def blockwise_all_reduce(ring: Ring, fn: BlockFn, inputs: Arrays):
    """All-reduces the function's single output."""
    return ring.gather(blockwise_reduce_scatter(ring, fn, inputs))


def _reduce_forward(ring: Ring, fn: BlockFn, inputs: Arrays):
    values = custom_vjp_primal_tree_values(inputs)
    mask = _find_perturbed(inputs)
    return blockwise_all_reduce(ring, fn, values), (values, mask)


def _reduce_backward(ring: Ring, fn: BlockFn, saved, dy):
    """Needs no communication, because dy is replicated."""
    inputs, mask = saved
    if isinstance(dy, SymbolicZero):
        return ([None] * len(inputs),)
    dy = permute.psum_cotangent(dy, ring.axis_name, ring.groups)
    (dy,) = permute.cast_varying((dy,), ring.axis_name)
    compute = lambda *v: fn.compute(None, v, 1)  # noqa: E731
    return (_masked_vjp(compute, inputs, mask, [dy]),)


define_symbolic_vjp(
    blockwise_all_reduce, _reduce_forward, _reduce_backward, num_static=2
)
