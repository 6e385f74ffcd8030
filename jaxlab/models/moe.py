"""A dropless mixture-of-experts (MoE) layer with top-k routing.

Rows (one per token and selected expert) are sorted by expert, and a grouped matmul
multiplies each by its expert's matrices. Where there is no kernel for that, they are
sorted into fixed-size blocks of one expert each, and each block is multiplied by a
gathered copy of its expert's matrix; padding then adds 25% to the work.

Tensor parallelism shards the hidden width of every expert, so the load is balanced
whatever the routing.

Shape suffixes: b batch, t sequence, d width, f hidden width; g batch shards, p hidden
shards; m tokens per shard, k experts per token, r = m k; n experts, s blocks, c block
capacity, q sorted rows: r, or s c with blocks.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int

from jaxlab.core.model import Routing
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.kernels import grouped_matmul, per_device
from jaxlab.models.layer_sizes import ExpertSizes
from jaxlab.models.layers import Linear, get_param
from jaxlab.parallel.collectives import (
    broadcast_over_batch,
    gather_sequence,
    scatter_sequence,
)
from jaxlab.parallel.mesh import constrain, count_shards, lookup_aborts_partitioner

GATED_ACTIVATIONS = {"swiglu": nn.silu, "geglu": nn.gelu}
"""The gate function of each gated activation."""
GELU_SLOPE = 1.702
"""x sigmoid(this x) approximates GELU."""
BLOCKS_PER_EXPERT = 4
"""The blocks that an expert fills under balanced routing. More would need less padding,
but each gathers a copy of the expert's matrices."""
ROUTING = "routing"
"""The Flax collection, and the variable in it, that receives a layer's `Routing`."""


class Experts(nn.Module):
    """An MoE layer: the router-weighted sum of each token's top-k expert MLPs."""

    model: GPTSizes
    sizes: ExpertSizes
    by_hand: bool = False

    @nn.compact
    def __call__(
        self,
        x_btd: Float[Array, "b t d"],
        router_input_btd: Float[Array, "b t d"] | None = None,
    ) -> Float[Array, "b t d"]:
        c = self.model
        sizes = self.sizes
        hidden = sizes.width
        x_btd = gather_sequence(x_btd, self.by_hand)
        prob_btk, choice_btk = self._route(
            x_btd if router_input_btd is None else router_input_btd
        )

        # Each device sorts its own tokens and combines its partial expert outputs
        # before any communication.
        batch_shards = mlp_shards = 1
        if not self.by_hand:
            batch_shards = count_shards("batch", len(x_btd))
            mlp_shards = count_shards("mlp", hidden)

        def matrix(name, *names, scale=1.0):
            lengths = {"embed": c.width, "mlp": hidden}
            shape = (sizes.count, *(lengths[name] for name in names))
            init = nn.initializers.variance_scaling(
                scale, "fan_in", "truncated_normal", batch_axis=0
            )
            names = (None, *names)
            kernel = get_param(
                self, name, init, shape, names, x_btd.dtype, self.by_hand
            )
            axis = names.index("mlp")
            split = (*shape[:axis], mlp_shards, -1, *shape[axis + 1 :])
            shards = jnp.moveaxis(kernel.reshape(split), axis, 0)
            return constrain(shards, "mlp", None, None, None)

        def get_bias(name: str, length: int, axis: str) -> Array:
            zeros = nn.initializers.zeros
            shape = (sizes.count, length)
            return get_param(self, name, zeros, shape, (None, axis), x_btd.dtype)

        def shard_bias(name: str) -> Array:
            bias_npf = get_bias(name, hidden, "mlp").reshape(
                sizes.count, mlp_shards, -1
            )
            return constrain(
                bias_npf.swapaxes(0, 1)[:, :, None], "mlp", None, None, None
            )

        matrices = (
            matrix("gate", "embed", "mlp"),
            matrix("up", "embed", "mlp"),
            matrix("down", "mlp", "embed", scale=1 / (2 * c.layers)),
        )
        x_gmd, choice_gmk, prob_gmk = (
            constrain(x.reshape(batch_shards, -1, x.shape[-1]), "batch", None, None)
            for x in (x_btd, choice_btk, prob_btk)
        )
        x_gpmd = jnp.repeat(x_gmd[:, None], mlp_shards, axis=1)
        x_gpmd = constrain(x_gpmd, "batch", "mlp", None, None)
        shards = tuple(jax.ShapeDtypeStruct(w.shape[1:], w.dtype) for w in matrices)
        is_even = per_device.shards_evenly(len(x_btd), hidden)
        kernel = None
        if not self.is_initializing():
            kernel = grouped_matmul.find_kernel(choice_gmk[0].size, shards, is_even)
        if sizes.bias:
            matrices += (shard_bias("gate_bias"), shard_bias("up_bias"))
        apply_experts = partial(_apply_experts, partial(_activate, sizes), kernel)
        map_shards = _vmap_over_shards if kernel is None else _map_over_devices
        y_gpmd = map_shards(apply_experts, matrices, x_gpmd, choice_gmk, prob_gmk)
        y_btd = y_gpmd.sum(1).reshape(x_btd.shape)
        if sizes.bias:
            one_hot_btkn = jax.nn.one_hot(choice_btk, sizes.count)
            weight_btn = (one_hot_btkn * prob_btk[..., None]).sum(2).astype(y_btd.dtype)
            y_btd += weight_btn @ get_bias("down_bias", c.width, "embed")
        return scatter_sequence(y_btd, self.by_hand)

    @nn.nowrap
    def _route(self, x_btd: Array) -> tuple[Array, Array]:
        """Returns the weights and the indices of each token's experts."""
        sizes = self.sizes
        linear = partial(Linear, by_hand=self.by_hand, bias=sizes.bias)
        router = linear(sizes.count, ("embed", "expert"), name="router")
        prob_btn = jax.nn.softmax(router(x_btd).astype(jnp.float32))
        prob_btk, choice_btk = jax.lax.top_k(prob_btn, sizes.per_token)
        if sizes.sum_to_one:
            prob_btk /= prob_btk.sum(-1, keepdims=True)
        if sizes.normalized:
            ones = nn.initializers.ones
            scale_n = get_param(
                self, "scale", ones, (sizes.count,), (None,), jnp.float32
            )
            prob_btk *= scale_n[choice_btk]
        if self.is_mutable_collection(ROUTING) and not self.is_initializing():
            load_bn = jax.nn.one_hot(choice_btk, sizes.count).mean((1, 2))
            self.put_variable(ROUTING, ROUTING, Routing(load_bn, prob_btn.mean(1)))
        return prob_btk, choice_btk


def _activate(sizes: ExpertSizes, gate: Array, up: Array) -> Array:
    """Returns the hidden values of the experts."""
    if sizes.limit is None:
        return GATED_ACTIVATIONS[sizes.activation](gate) * up
    gate = jnp.minimum(gate, sizes.limit)
    up = jnp.clip(up, -sizes.limit, sizes.limit)
    return gate * nn.sigmoid(GELU_SLOPE * gate) * (up + 1)


def _vmap_over_shards(
    apply_experts: Callable[..., Array],
    matrices: Sequence[Array],
    x_gpmd: Array,
    choice_gmk: Array,
    prob_gmk: Array,
) -> Array:
    """Calls `apply_experts` for each shard, and leaves the partitioning to XLA."""
    apply_experts = jax.vmap(apply_experts, (0, 0, None, None))
    matrix_axis = None
    if lookup_aborts_partitioner("mlp"):
        # The gradient of the experts' gather is then summed outside its scatter.
        matrices = tuple(broadcast_over_batch(w, len(x_gpmd), "mlp") for w in matrices)
        matrix_axis = 0
    return jax.vmap(apply_experts, (matrix_axis, 0, 0, 0))(
        matrices, x_gpmd, choice_gmk, prob_gmk
    )


def _map_over_devices(
    apply_experts: Callable[..., Array],
    matrices: Sequence[Array],
    x_gpmd: Array,
    choice_gmk: Array,
    prob_gmk: Array,
) -> Array:
    """Calls `apply_experts` on each device's shard, since XLA cannot split a kernel."""
    g, p = x_gpmd.shape[:2]

    def apply_to_shard(*arguments: Array) -> Array:
        *operands, choice_1mk = arguments
        x_md, prob_mk, *matrices = (x[0, 0, 0] for x in operands)
        return apply_experts(matrices, x_md, choice_1mk[0], prob_mk)[None, None, None]

    # `per_device` expects the shards of the batch and the width on axes 0 and 2.
    operands = (
        x_gpmd[:, None],
        jnp.broadcast_to(prob_gmk[:, None, None], (g, 1, p, *prob_gmk.shape[1:])),
        *(jnp.broadcast_to(w, (g, 1, *w.shape)) for w in matrices),
    )
    if per_device.is_one_device():
        return apply_to_shard(*operands, choice_gmk)[:, 0]
    return per_device.map_over_devices(apply_to_shard, operands, choice_gmk)[:, 0]


def _apply_experts(
    activate: Callable[[Array, Array], Array],
    kernel: grouped_matmul.GroupedMatmul | None,
    matrices: Sequence[Array],
    x_md: Array,
    choice_mk: Array,
    prob_mk: Array,
) -> Array:
    """Dispatches tokens to their experts and combines the outputs.

    Without a `kernel`, the rows are multiplied in padded blocks. The three
    `matrices` may be followed by the biases of the first two, as [n, 1, f].
    """
    gate_ndf, up_ndf, down_nfd, *biases = matrices
    choice_r = choice_mk.reshape(-1)
    if kernel is None:
        blocks = sort_into_blocks(choice_r, len(gate_ndf))
        row_q = blocks.row_sc.reshape(-1)
        slot_r = blocks.place_r
        multiply = partial(_multiply_blocks, expert_s=blocks.expert_s)
    else:
        row_q = jnp.argsort(choice_r)
        slot_r = jnp.argsort(row_q)  # the inverse permutation
        sizes_n = jax.nn.one_hot(choice_r, len(gate_ndf), dtype=jnp.int32).sum(0)
        multiply = partial(kernel, sizes_n=sizes_n)
    x_rd = jnp.repeat(x_md, choice_mk.shape[1], axis=0)
    x_qd = _permute_rows(x_rd, row_q, slot_r)
    hidden = [multiply(x_qd, gate_ndf), multiply(x_qd, up_ndf)]
    for i, bias_n1f in enumerate(biases):
        hidden[i] += bias_n1f[choice_r.at[row_q].get(mode="clip"), 0]
    y_rd = _permute_rows(multiply(activate(*hidden), down_nfd), slot_r, row_q)
    y_mkd = y_rd.reshape(*choice_mk.shape, -1) * prob_mk[..., None]
    return y_mkd.sum(1).astype(x_md.dtype)


@jax.custom_vjp
def _permute_rows(x, source, target):
    """Returns `x[source]`, with zeros for out-of-range indices.

    `target` is the inverse mapping, which makes the VJP a gather instead of a scatter.
    """
    return x.at[source].get(mode="fill", fill_value=0)


_permute_rows.defvjp(
    lambda x, source, target: (_permute_rows(x, source, target), (source, target)),
    lambda indices, dy: (_permute_rows(dy, *reversed(indices)), None, None),
)


@jax.checkpoint
def _multiply_blocks(x_qd: Array, w_ndf: Array, expert_s: Array) -> Array:
    """Multiplies each block by its expert's matrix; the gather is rematerialized."""
    x_scd = x_qd.reshape(len(expert_s), -1, x_qd.shape[1])
    return jnp.einsum("scd,sdf->scf", x_scd, w_ndf[expert_s]).reshape(len(x_qd), -1)


class Blocks(NamedTuple):
    """An assignment of rows to fixed-size blocks of one expert each."""

    row_sc: Int[Array, "s c"]
    """The row in each slot; the number of rows marks an empty slot."""
    expert_s: Int[Array, " s"]
    place_r: Int[Array, " r"]
    """Each row's slot in the flattened blocks."""


def sort_into_blocks(choice_r: Int[Array, " r"], experts: int) -> Blocks:
    """Sorts rows into blocks by their selected expert.

    There are enough blocks for any routing: five per expert, or one per row if rows are
    few.
    """
    rows = len(choice_r)
    size = max(rows // (BLOCKS_PER_EXPERT * experts), 1)
    # Each expert's last block may be partly empty, so each needs at most one more.
    count = -(-rows // size) + (experts if size > 1 else 0)
    rows_n = jnp.bincount(choice_r, length=experts)
    blocks_n = -(-rows_n // size)
    ends_n = jnp.cumsum(blocks_n)
    order_r = jnp.argsort(choice_r)
    expert_r = choice_r[order_r]
    rank_r = jnp.arange(rows) - (jnp.cumsum(rows_n) - rows_n)[expert_r]
    sorted_r = (ends_n - blocks_n)[expert_r] * size + rank_r
    row_sc = jnp.full(count * size, rows).at[sorted_r].set(order_r)
    # Equivalent to `searchsorted`, which fails under shard_map (jax 0.10).
    expert_s = (ends_n[None] <= jnp.arange(count)[:, None]).sum(1)
    return Blocks(
        row_sc.reshape(count, size),
        jnp.minimum(expert_s, experts - 1),  # surplus blocks are empty
        jnp.zeros(rows, jnp.int32).at[order_r].set(sorted_r),
    )
