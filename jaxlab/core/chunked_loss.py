"""Fused linear cross-entropy: logits in chunks, and only for tokens in the loss.

With a vocabulary of 128,256, the float32 logits of 16,384 tokens take 8.4 GB, and their
gradient as much again. Each chunk therefore computes its logits, its loss and, in the
same pass, the gradients of the features and the output head, and then discards its
logits (as in Liger Kernel, arXiv 2410.10989). The backward pass only scales these
gradients by the cotangent.

Tokens in the loss are sorted to the front, and the loop ends after the last of them, so
prompts and padding cost no logits.

The trainer does not use this loss if `mesh.tensor` shards the vocabulary, or if the
batch of a replica of gossip or NoLoCo is sharded.

Dims: b batch, t sequence, d model width, v vocabulary, n tokens, c tokens of a chunk.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec
from jaxtyping import Array, Float, Int

from jaxlab.parallel import collectives
from jaxlab.parallel.mesh import RULES, get_target_platform

FLOAT32_BYTES = 4
CHUNK_BYTES = 2**30
"""Bytes of float32 logits that one device computes at a time."""
CPU_UNCHUNKED_BYTES = 2**26
"""On CPU, logits up to this size are not chunked."""
CPU_CHUNK_TOKENS = 128
"""Tokens in a chunk on CPU; matmuls with fewer run below the peak rate."""
CPU_TRAINED_HEAD_FACTOR = 4
"""A trained head gets larger chunks on CPU, since each adds to its entire gradient."""

Sums = tuple[Array, tuple[Array, ...]]
"""The objective, and auxiliary sums without a gradient; see `loss.summed_loss`."""


def sum_in_chunks(
    logits: Callable[[Array, optax.Params], Array],
    sum_losses: Callable[[Array, Array, Array], Sums],
    x_btd: Float[Array, "b t d"],
    head: optax.Params,
    targets_bt: Int[Array, "b t *labels"],
    mask_bt: Float[Array, "b t"],
    cpu_loss_fn: Callable[[Array, optax.Params, Array, Array], Sums] | None = None,
) -> Sums:
    """Sums the loss over all targets, in chunks if the logits are large.

    They are not chunked if the vocabulary is sharded, or if the batch is sharded inside
    a `shard_map`.

    Args:
        logits: `(features, head) -> float32[b, t, v]`.
        sum_losses: `(logits, targets, mask) -> Sums`, additive over targets.
        x_btd: the features.
        head: the weights of the output head.
        targets_bt: the target tokens, or several labels for each position.
        mask_bt: the loss mask, which gets no gradient.
        cpu_loss_fn: `(features, head, targets, mask) -> Sums`, a faster equivalent of
            `logits` and `sum_losses` for a chunk on CPU.
    """

    def loss_fn(x_btd, head, targets_bt, mask_bt):
        return sum_losses(logits(x_btd, head), targets_bt, mask_bt)

    size = FLOAT32_BYTES * math.prod(jax.eval_shape(logits, x_btd, head).shape)
    axes = _batch_axes(len(x_btd))
    if axes is not None:
        mesh = jax.sharding.get_abstract_mesh()
        size //= math.prod(mesh.shape[axis] for axis in axes)
    on_cpu = get_target_platform() == "cpu"
    if size <= (CPU_UNCHUNKED_BYTES if on_cpu else CHUNK_BYTES) or axes is None:
        return loss_fn(x_btd, head, targets_bt, mask_bt)
    chunk_fn = cpu_loss_fn if cpu_loss_fn and on_cpu else loss_fn
    sum_chunks = partial(_sum_chunks, chunk_fn, -(-size // CHUNK_BYTES), axes)
    mask_bt = jax.lax.stop_gradient(mask_bt)
    totals: Any = _chunked_sums(sum_chunks, x_btd, head, targets_bt, mask_bt)
    return totals[0], jax.lax.stop_gradient(totals[1])


def _batch_axes(batch: int) -> tuple[str, ...] | None:
    """Returns the automatic axes that shard the batch; None: cannot chunk."""
    mesh = jax.sharding.get_abstract_mesh()
    axes = [name for name in mesh.axis_names if name not in mesh.manual_axes]
    axes = tuple(name for name in axes if mesh.shape[name] > 1)
    devices = math.prod(mesh.shape[name] for name in axes)
    shards_batch_only = set(axes) <= set(RULES["batch"]) and batch % devices == 0
    return axes if shards_batch_only and not (axes and mesh.manual_axes) else None


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _chunked_sums(sum_chunks, x_btd, head, targets_bt, mask_bt):
    return sum_chunks((), x_btd, head, targets_bt, mask_bt)[0]


def _forward(sum_chunks, *arguments):
    """Returns the sums, and the gradients of the features and head if perturbed."""
    perturbed = [
        any(leaf.perturbed for leaf in jax.tree.leaves(argument, is_leaf=_is_primal))
        for argument in arguments[:2]
    ]
    argnums = tuple(i for i, is_perturbed in enumerate(perturbed) if is_perturbed)
    values = jax.tree.map(lambda leaf: leaf.value, arguments, is_leaf=_is_primal)
    return sum_chunks(argnums, *values)


def _is_primal(leaf: object) -> bool:
    return hasattr(leaf, "perturbed")


def _backward(sum_chunks, gradients, cotangents):
    factor, _ = cotangents

    def scaled(gradient):
        return (gradient * factor).astype(gradient.dtype)

    return (*jax.tree.map(scaled, gradients), None, None)


# With symbolic zeros, `_forward` receives which arguments are differentiated, so a
# frozen head costs no gradient.
_chunked_sums.defvjp(_forward, _backward, symbolic_zeros=True)


def _sum_chunks(loss_fn, chunks, axes, argnums, x_btd, head, targets_bt, mask_bt):
    """Returns the loss's sums and their gradients, computed in chunks of tokens.

    Each device loops over its own shard of the batch. One all-reduce then adds up the
    devices' sums, and their gradients of the head.

    Args:
        loss_fn: computes the sums of one chunk.
        chunks: the number of chunks into which a device divides its tokens. On CPU the
            size of a chunk is also limited, so there may be more.
        axes: the mesh axes that shard the batch; empty if it is not sharded.
        argnums: the gradients to compute: 0 for `x_btd`, 1 for `head`.
        x_btd: the features.
        head: the weights of the output head.
        targets_bt: the target tokens.
        mask_bt: the loss mask.

    Returns:
        The sums, and the pair of the gradients of `x_btd` and `head`. A gradient that
        is not in `argnums` is None.
    """

    def per_device(x_btd, head, targets_bt, mask_bt):
        head = collectives.mark_varying(head, axes) if axes else head
        size = -(-mask_bt.size // chunks)
        if get_target_platform() == "cpu":
            factor = CPU_TRAINED_HEAD_FACTOR if 1 in argnums else 1
            size = min(size, factor * CPU_CHUNK_TOKENS)
        totals, dx_btd, dhead = _loop_over_chunks(
            loss_fn, size, argnums, x_btd, head, targets_bt, mask_bt
        )
        totals, dhead = jax.lax.psum((totals, dhead), axes) if axes else (totals, dhead)
        return totals, (dx_btd, dhead)

    if axes:
        sharded = PartitionSpec(axes)
        replicated = PartitionSpec()
        per_device = jax.shard_map(
            per_device,
            in_specs=(sharded, replicated, sharded, sharded),
            out_specs=(replicated, (sharded, replicated)),
        )
    return per_device(x_btd, head, targets_bt, mask_bt)


def _loop_over_chunks(loss_fn, size, argnums, x_btd, head, targets_bt, mask_bt):
    """Sums over one device's tokens in the loss, `size` at a time."""
    tokens = mask_bt.size
    order_n = jnp.argsort(mask_bt.ravel() == 0)

    def sort(x_bt):
        """Flattens the tokens, those in the loss first, and pads the last chunk."""
        x_n = x_bt.reshape(tokens, *x_bt.shape[2:])[order_n]
        return jnp.pad(x_n, [(0, -tokens % size)] + [(0, 0)] * (x_n.ndim - 1))

    x_nd, targets_n, mask_n = map(sort, (x_btd, targets_bt, mask_bt))

    def sum_chunk(index):
        x_1cd, targets_1c, mask_1c = (
            jax.lax.dynamic_slice_in_dim(x_n, index * size, size)[None]
            for x_n in (x_nd, targets_n, mask_n)
        )
        arguments = x_1cd, head, targets_1c, mask_1c
        if not argnums:
            return (loss_fn(*arguments), None), None
        grad_fn = jax.value_and_grad(loss_fn, argnums, has_aux=True)
        totals, gradient = grad_fn(*arguments)
        by_argnum = dict(zip(argnums, gradient, strict=True))
        dhead = jax.tree.map(_widen, by_argnum.get(1))
        return (totals, dhead), by_argnum.get(0)

    def add(index, carry):
        sums, dx_nd = carry
        new, dx_1cd = sum_chunk(index)
        if dx_1cd is not None:
            dx_nd = jax.lax.dynamic_update_slice_in_dim(
                dx_nd, dx_1cd[0], index * size, 0
            )
        return jax.tree.map(jnp.add, sums, new), dx_nd

    zeros = zeros_like_result(sum_chunk, 0)[0]
    carry = zeros, jnp.zeros_like(x_nd) if 0 in argnums else None
    # The trip count depends on the data. JAX cannot differentiate such a loop in
    # reverse mode, but here the gradients are computed inside it.
    chunks = -(-jnp.count_nonzero(mask_bt) // size)
    (totals, dhead), dx_nd = jax.lax.fori_loop(0, chunks, add, carry)
    dx_btd = None
    if dx_nd is not None:
        # The argsort of a permutation is its inverse, and it omits the padding.
        dx_btd = dx_nd[jnp.argsort(order_n)].reshape(x_btd.shape)
    if 1 in argnums:
        dhead = jax.tree.map(lambda g, w: g.astype(w.dtype), dhead, head)
    return totals, dx_btd, dhead


def zeros_like_result(function: Callable[..., Any], *arguments: Any) -> Any:
    """Returns zeros to add a function's results to, also inside a `shard_map`."""

    def zeros(aval):
        x = jnp.zeros(aval.shape, aval.dtype)
        varying = aval.manual_axis_type.varying
        return collectives.mark_varying(x, tuple(sorted(varying))) if varying else x

    jaxpr, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
    return jax.tree.structure(shapes).unflatten(map(zeros, jaxpr.out_avals))


def _widen(x: Array) -> Array:
    """Casts to the dtype in which chunks are accumulated, at least float32."""
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))
