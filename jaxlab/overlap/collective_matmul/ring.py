"""Ring matmuls and their VJPs, which are rings too. `permute` has the schedules.

For y = x @ w, the cotangents are dx = dy @ w^T and dw = x^T @ dy. An all-gather and a
reduce-scatter are each other's transposes, so each ring's dx is the other ring.

The VJPs are custom because JAX's own transpose of a ring always accumulates dw step by
step, which costs cycles and memory for large weights. `_WeightGrads` chooses by size.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_derivatives import SymbolicZero, custom_vjp_primal_tree_values

from jaxlab.overlap._compat import define_symbolic_vjp
from jaxlab.overlap.collective_matmul import concurrency, permute
from jaxlab.overlap.collective_matmul.permute import MAX_UNROLLED, Ring

MAX_BLOCKWISE_GRAD_BYTES = 32 * 2**20
"""Weight gradients below this size in float32 are accumulated block by block, which XLA
on TPU fuses into the matmuls. The limit is rough: at exactly this size it still pays on
v5e and v6e, but not on v5p."""
FLOAT32_BYTES = 4
"""Bytes per element of a sum over blocks, even if its terms are narrower."""


def _gather_multiply(ring: Ring, x, ws, visit, results):
    """Circulates `x`, folding `visit(results, outputs, block, device, chunk)`."""

    def multiply(results, block, ws, device, chunk):
        outputs = tuple(ring.dot(block, w) for w in ws)
        return visit(results, outputs, block, device, chunk)

    return permute.circulate_blocks(ring, x, ws, multiply, results)


def _multiply_scatter(ring: Ring, xs, ws, addend=None, side_gather=(None, None, None)):
    """Reduce-scatters `sum(x @ w for x, w in zip(xs, ws)) + addend`."""

    def compute(position, ws):
        device, chunk = position
        term = permute.sum_arrays(
            ring.dot(ring.get_chunk(x, device, chunk, ring.num_chunks), w)
            for x, w in zip(xs, ws, strict=True)
        )
        if addend is not None:
            extra = ring.get_chunk(addend, device, chunk, ring.num_chunks)
            term += extra.astype(term.dtype)
        return term

    return permute.circulate_sums(ring, compute, ws, side_gather)


def _cast_like(arrays, references):
    return tuple(a.astype(m.dtype) for a, m in zip(arrays, references, strict=True))


def _mark_trained(weights):
    """Returns a mark for each weight: an array of size 2 if differentiated, else 1.

    The marks are residuals, by which the backward pass omits the gradients of frozen
    weights. XLA cannot remove those gradients itself, because of the ring's
    optimization barriers. The flag is stored in a shape because a static residual
    cannot serve: a traced `custom_vjp` has one structure of residuals for all its uses.
    """
    return tuple(jnp.zeros(1 + w.perturbed, bool) for w in weights)


def _select_trained(arrays, marks):
    """Selects the entries of `arrays` that belong to differentiated weights.

    `arrays` has one entry for each weight, and `marks` is from `_mark_trained`.
    """
    return tuple(x for x, mark in zip(arrays, marks, strict=True) if mark.size > 1)


def _insert_frozen(gradients, ws, marks):
    """Returns one gradient for each weight of `ws`, with None for a frozen weight.

    `gradients` has entries only for the weights that `marks` shows to be trained. Each
    is cast to its weight's dtype.
    """
    remaining = iter(_cast_like(gradients or (), _select_trained(ws, marks)))
    return tuple(next(remaining) if mark.size > 1 else None for mark in marks)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1, 2))
def gather_ring(ring: Ring, keep: bool, save: bool, x, ws):
    """Returns the outputs, and the gathered `x` if `keep`, else None.

    With `save`, the backward pass reuses the gathered `x` instead of gathering again.
    """
    # Only the rules of the VJP read it.
    del save
    return _gather(ring, keep, x, ws)


def _gather(ring: Ring, keep: bool, x, ws):
    def visit(results, outputs, block, device, chunk):
        put = functools.partial(ring.put_chunk, device=device, chunk=chunk)
        return jax.tree.map(put, results, (outputs, block if keep else None))

    types = [jax.eval_shape(ring.dot, x, w) for w in ws]
    ys = tuple(ring.empty(x, ring.size, y.shape[-1], y.dtype) for y in types)
    # Allocate only what is needed: the barriers keep all their operands alive.
    gathered = ring.empty(x, ring.size, None, x.dtype) if keep else None
    return _gather_multiply(ring, x, ws, visit, (ys, gathered))


class _WeightGrads(NamedTuple):
    """Accumulates weight gradients while one factor circulates around the ring.

    Gradients below `MAX_BLOCKWISE_GRAD_BYTES` are summed per block, in float32 (in
    bfloat16, eight blocks double the error of a single matmul). For larger ones the
    blocks are gathered and multiplied once.

    Chunks from the two directions share one matmul here, which halves the passes over
    the sums. Elsewhere they do not, because XLA on TPU would spend more on splitting
    the output again.
    """

    ring: Ring
    stationary: tuple[jax.Array, ...]
    """The stationary factors, with all rows."""
    shard: jax.Array
    """This device's block of the circulating factor."""
    left: bool
    """Whether the circulating factor is on the left."""

    @property
    def _blockwise(self) -> bool:
        size = sum(a.shape[-1] for a in self.stationary) * self.shard.shape[-1]
        return size * FLOAT32_BYTES < MAX_BLOCKWISE_GRAD_BYTES

    @property
    def _merge_directions(self) -> bool:
        # On v5e this saves no cycles and leaves two transfers exposed.
        device = jax.sharding.get_abstract_mesh().abstract_device
        is_v5e = device and device.device_kind == "TPU v5 lite"
        return self.ring.bidirectional and not is_v5e

    def start(self):
        """Returns the initial accumulator."""
        if self._blockwise:
            return None
        return self.ring.empty(self.shard, self.ring.size, None, self.shard.dtype)

    def visit(self, acc, block, device, chunk):
        """Adds one chunk to the accumulator."""
        if not self._blockwise:
            return self.ring.put_chunk(acc, block, device, chunk)
        ring = self.ring
        dtype = jnp.promote_types(block.dtype, jnp.float32)
        count = ring.num_directions
        rows = [ring.get_chunk(a, device, chunk, count) for a in self.stationary]
        if self._merge_directions:
            if chunk == 0:  # wait for this step's chunk from the other direction
                return acc, [block, *rows]
            acc, first = acc
            halves = zip(first, [block, *rows], strict=True)
            block, *rows = (jnp.concatenate(pair, ring.dim) for pair in halves)
        pairs = [(block, r) if self.left else (r, block) for r in rows]
        terms = [ring.weight_grad(x, y, dtype) for x, y in pairs]
        return terms if acc is None else list(map(jnp.add, terms, acc, strict=True))

    def finish(self, acc):
        """Returns the gradients from the final accumulator."""
        if self._blockwise:
            return acc
        pairs = [(acc, a) if self.left else (a, acc) for a in self.stationary]
        return [self.ring.weight_grad(x, y) for x, y in pairs]


def _add_grad_part(ring: Ring, x, dys, sums, index: int):
    """Adds the weight gradients of one part of the tokens to the running `sums`.

    The tokens of `x` and `dys` are divided into `ring.size - 1` parts, one for each
    transfer of the ring, and `index` selects the part. `sums` is None for the first
    part. Each transfer thus has an equal amount of compute to overlap with. XLA on CPU
    would start an undivided matmul at once, and so delay the first transfer.
    """

    def take_part(full):
        matrix = lax.collapse(full, 0, full.ndim - 1)
        start, end = (len(matrix) * i // (ring.size - 1) for i in (index, index + 1))
        return matrix[start:end]

    dtype = jnp.promote_types(jnp.result_type(x, *dys), jnp.float32)
    terms = [ring.weight_grad(take_part(x), take_part(dy), dtype) for dy in dys]
    return terms if sums is None else list(map(jnp.add, terms, sums, strict=True))


def _instantiate(cotangent):
    if not isinstance(cotangent, SymbolicZero):
        return cotangent
    aval: Any = cotangent.aval
    zeros = jnp.zeros(aval.shape, aval.dtype)
    varying = tuple(aval.manual_axis_type.varying)
    return lax.pcast(zeros, varying, to="varying") if varying else zeros


def _gather_ring_forward(ring: Ring, keep, save, x, ws):
    marks = _mark_trained(ws)
    x, ws = custom_vjp_primal_tree_values((x, ws))
    ys, gathered = _gather(ring, keep or save, x, ws)
    saved = x, gathered if save else None, ws, marks
    return (ys, gathered if keep else None), saved


def _gather_ring_backward(ring: Ring, keep, save, saved, cotangents):
    """Computes dx by a reduce-scatter ring, regathering x alongside unless saved."""
    ring = ring._replace(transposes=True)
    x, gathered, ws, marks = saved
    dys, dgathered = cotangents
    dys = tuple(map(_instantiate, dys))
    # The cotangent of the gathered x needs a reduce-scatter too, so it shares this one.
    addend = dgathered if keep and not isinstance(dgathered, SymbolicZero) else None
    trained_dys = _select_trained(dys, marks)
    if not trained_dys:
        dx, dws = _multiply_scatter(ring, dys, ws, addend)
    elif save and concurrency.has_blocking_transfers() and ring.size <= MAX_UNROLLED:
        add_part = functools.partial(_add_grad_part, ring, gathered, trained_dys)
        side_work = None, add_part, None
        dx, dws = _multiply_scatter(ring, dys, ws, addend, side_work)
    elif save:
        dx, _ = _multiply_scatter(ring, dys, ws, addend)
        dws = [ring.weight_grad(gathered, dy) for dy in trained_dys]
    else:
        weight_grads = _WeightGrads(ring, trained_dys, x, True)
        side_gather = (x, weight_grads.visit, weight_grads.start())
        dx, sums = _multiply_scatter(ring, dys, ws, addend, side_gather)
        dws = weight_grads.finish(sums)
    return dx.astype(x.dtype), _insert_frozen(dws, ws, marks)


define_symbolic_vjp(
    gather_ring, _gather_ring_forward, _gather_ring_backward, num_static=3
)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def scatter_ring(ring: Ring, xs, ws):
    """Reduce-scatters the sum of `x @ w` over the pairs."""
    return _multiply_scatter(ring, xs, ws)[0]


def _scatter_ring_forward(ring: Ring, xs, ws):
    marks = _mark_trained(ws)
    xs, ws = custom_vjp_primal_tree_values((xs, ws))
    return _multiply_scatter(ring, xs, ws)[0], (xs, ws, marks)


def _scatter_ring_backward(ring: Ring, saved, dy):
    """Circulates dy, which yields both dx and dw."""
    ring = ring._replace(transposes=True)
    xs, ws, marks = saved
    dy = _instantiate(dy)
    weight_grads = _WeightGrads(ring, _select_trained(xs, marks), dy, False)

    def visit(results, outputs, block, device, chunk):
        dxs, acc = results
        pairs = zip(dxs, outputs, strict=True)
        dxs = [ring.put_chunk(dx, y, device, chunk) for dx, y in pairs]
        return dxs, weight_grads.visit(acc, block, device, chunk)

    dxs = [ring.empty(dy, ring.size, x.shape[-1], x.dtype) for x in xs]
    start = (dxs, weight_grads.start())
    dxs, acc = _gather_multiply(ring, dy, ws, visit, start)
    return tuple(dxs), _insert_frozen(weight_grads.finish(acc), ws, marks)


define_symbolic_vjp(
    scatter_ring, _scatter_ring_forward, _scatter_ring_backward, num_static=1
)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def reduce_ring(ring: Ring, xs, ws):
    """All-reduces the sum of `x @ w` over the pairs."""
    # As in T3 (arXiv 2401.16677), only the reduce-scatter overlaps with the matmul.
    return ring.gather(_multiply_scatter(ring, xs, ws)[0])


def _reduce_ring_forward(ring: Ring, xs, ws):
    return reduce_ring(ring, xs, ws), (xs, ws)


def _reduce_ring_backward(ring: Ring, saved, dy):
    """Needs no communication, because dy is replicated."""
    xs, ws = saved
    dy = permute.psum_cotangent(dy, ring.axis_name, ring.groups)
    dxs = [ring.dot(dy, w.T) for w in ws]
    return _cast_like(dxs, xs), _cast_like([ring.weight_grad(x, dy) for x in xs], ws)


reduce_ring.defvjp(_reduce_ring_forward, _reduce_ring_backward)
