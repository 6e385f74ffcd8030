"""Manual collectives that the model and the loss call under `shard_map`.

`jaxlab.overlap` cannot see the collectives that XLA's partitioner inserts, so it cannot
overlap them with matmuls. With these functions the model is sequence-parallel along
`tensor` (arXiv 2205.05198): each device holds a shard of the heads, the MLP, the
vocabulary and, between sub-layers, the sequence.

The `shard_map` covers all mesh axes, not only `tensor`. Next to automatic axes XLA
replicates the batch for each all-gather and reduce-scatter, and on CPU it aborts on
half-precision ones (jax 0.10.2 to 0.12.0.1). FSDP weights are therefore gathered here,
where they are used; their gradients are reduce-scattered in the compute dtype, once a
micro-batch.

Dims: b batch, t sequence, d model width, v vocabulary.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import chex
import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh, PartitionSpec
from jaxtyping import Array, Bool, Float, Int

from jaxlab.parallel.mesh import (
    RULES,
    constrain,
    count_shards,
    lookup_aborts_partitioner,
    partition_spec,
)

TENSOR = "tensor"
FSDP = "fsdp"

# ------------------------------------------------------- inside the shard_map


def gather_sequence(
    x_btd: Float[Array, "b _ d"], manual: bool
) -> Float[Array, "b _ d"]:
    """All-gathers the sequence along `tensor`; does nothing unless `manual`."""
    return lax.all_gather(x_btd, TENSOR, axis=1, tiled=True) if manual else x_btd


def scatter_sequence(
    x_btd: Float[Array, "b _ d"], manual: bool
) -> Float[Array, "b _ d"]:
    """Reduce-scatters the sequence along `tensor`; does nothing unless `manual`."""
    if not manual:
        return x_btd
    return lax.psum_scatter(x_btd, TENSOR, scatter_dimension=1, tiled=True)


def fsdp_shard_shape(shape: tuple[int, ...], names: tuple[str | None, ...]) -> tuple:
    """Returns the shape of one device's FSDP shard of a weight.

    Dimensions that `tensor` shards already have their local size in `shape`.
    """
    size = lax.axis_size(FSDP)
    return tuple(
        n // size if RULES.get(name or "") == FSDP else n
        for n, name in zip(shape, names, strict=True)
    )


def gather_weight(weight: jax.Array, names: tuple[str | None, ...]) -> jax.Array:
    """All-gathers the dimension of a weight that is sharded along `fsdp`."""
    for dim, name in enumerate(names):
        if RULES.get(name or "") == FSDP and lax.axis_size(FSDP) > 1:
            weight = lax.all_gather(weight, FSDP, axis=dim, tiled=True)
    return weight


def take_shard(x: jax.Array, names: tuple[str | None, ...]) -> jax.Array:
    """Slices this device's shard out of a replicated array with these axis names."""
    for dim, axes in enumerate(partition_spec(names)):
        if axes:
            size = x.shape[dim] // lax.axis_size(axes)
            x = lax.dynamic_slice_in_dim(x, lax.axis_index(axes) * size, size, dim)
    return x


def local_index(
    index: Int[Array, "*n"], size: int
) -> tuple[Int[Array, "*n"], Bool[Array, "*n"]]:
    """Converts global indices of a `tensor`-sharded dimension to local ones.

    Returns them clipped to the local shard of `size`, and whether each one is in it.
    """
    local = index - lax.axis_index(TENSOR) * size
    return jnp.clip(local, 0, size - 1), (local >= 0) & (local < size)


def embed_tokens(
    table_vd: Float[Array, "v d"], tokens_bt: Int[Array, "b t"], manual: bool
) -> Float[Array, "b _ d"]:
    """Looks up embeddings; if `manual`, the table is sharded in v, the result in t."""
    if not manual:
        return _take_rows(table_vd, tokens_bt)
    local_bt, in_shard_bt = local_index(tokens_bt, table_vd.shape[0])
    embedded_btd = _take_rows(table_vd, local_bt)
    return scatter_sequence(jnp.where(in_shard_bt[..., None], embedded_btd, 0), True)


@jax.custom_jvp
def _take_rows(table_vd: jax.Array, index_bt: jax.Array) -> jax.Array:
    """Looks up rows; the gradients of a repeated index are summed in float32."""
    if lookup_aborts_partitioner("vocab"):  # no lookup in a sharded table is safe
        table_vd = constrain(table_vd, None, None)
    return jnp.take(table_vd, index_bt, axis=0)


@_take_rows.defjvp
def _take_rows_jvp(primals, tangents):
    (table_vd, index_bt) = primals
    (tangent_vd, _) = tangents
    wide_vd = tangent_vd.astype(jnp.promote_types(table_vd.dtype, jnp.float32))
    if count_shards("embed", table_vd.shape[1]) > 1:
        # Transposed, this is a reduce-scatter. Without it, the cast keeps XLA from
        # finding one, and all devices all-reduce the full float32 table.
        wide_vd = constrain(constrain(wide_vd, "vocab", "embed"), "vocab", None)
    if lookup_aborts_partitioner("vocab"):
        tangent_btd = _take_rows_per_batch_shard(wide_vd, index_bt)
    else:
        tangent_btd = jnp.take(wide_vd, index_bt, axis=0)
    tangent_btd = tangent_btd.astype(table_vd.dtype)
    return _take_rows(table_vd, index_bt), tangent_btd


def _take_rows_per_batch_shard(table_vd: jax.Array, index_bt: jax.Array) -> jax.Array:
    """Looks up the n indices of each of g batch shards in its own view of the table."""
    shards = count_shards("batch", len(index_bt))
    table_gvd = broadcast_over_batch(table_vd, shards, "vocab")
    index_gn = constrain(index_bt.reshape(shards, -1), "batch", None)
    rows_gnd = jax.vmap(partial(jnp.take, axis=0))(table_gvd, index_gn)
    rows_gnd = constrain(rows_gnd, "batch", None, None)
    return rows_gnd.reshape(*index_bt.shape, -1)


def broadcast_over_batch(table: jax.Array, shards: int, name: str) -> jax.Array:
    """Broadcasts a lookup table to [shards, ...], one view for each shard of the batch.

    `name` is the logical name of the table's first axis. The new axis is sharded like
    the batch, so no device holds more than before. The gradient of a lookup then
    becomes a local scatter and a separate sum, which avoids the abort that
    `mesh.lookup_aborts_partitioner` describes.
    """
    return constrain(jnp.broadcast_to(table, (shards, *table.shape)), "batch", name)


def log_partition(logits_btv: Float[Array, "b t v"]) -> Float[Array, "b t"]:
    """Computes the logsumexp over a vocabulary that is sharded along `tensor`."""
    # The maximum only keeps exp in range: the result does not depend on it.
    max_bt = lax.pmax(jnp.max(lax.stop_gradient(logits_btv), axis=-1), TENSOR)
    sum_bt = jnp.sum(jnp.exp(logits_btv - max_bt[..., None]), axis=-1)
    return jnp.log(lax.psum(sum_bt, TENSOR)) + max_bt


def gather_target_logits(
    logits_btv: Float[Array, "b t v"], targets_bt: Int[Array, "b t"]
) -> Float[Array, "b t"]:
    """Gathers the targets' logits from a vocabulary that is sharded along `tensor`."""
    local_bt, in_shard_bt = local_index(targets_bt, logits_btv.shape[-1])
    logit_btv = jnp.take_along_axis(logits_btv, local_bt[..., None], axis=-1)
    return lax.psum(jnp.where(in_shard_bt, logit_btv[..., 0], 0), TENSOR)


def mark_varying(params: chex.ArrayTree, batch_axes: tuple[str, ...]) -> chex.ArrayTree:
    """Marks weights as varying over `batch_axes`, so their gradients stay local.

    Each device then accumulates its micro-batches, and only the sum is all-reduced.
    """
    return jax.tree.map(lambda x: lax.pcast(x, batch_axes, to="varying"), params)


def all_reduce_sums(
    total: tuple[chex.ArrayTree, ...], batch_axes: tuple[str, ...]
) -> Any:
    """All-reduces the per-device `(gradient, scalars)` of `core.mean_gradient`.

    Autodiff has already summed the gradient over `fsdp` and `tensor`. `batch_axes` are
    the mesh axes other than `fsdp` that shard the batch.
    """
    gradient, scalars = total
    return lax.psum(gradient, batch_axes), lax.psum(scalars, (*batch_axes, FSDP))


# ------------------------------------------------------------- the shard_map


def param_specs(names: chex.ArrayTree) -> chex.ArrayTree:
    """Returns a PartitionSpec for each weight, from its logical axis names."""
    # The names of a quantized weight are a named tuple of two such tuples.
    return jax.tree.map(partition_spec, names, is_leaf=lambda n: type(n) is tuple)


def get_batch_axes(independent_replicas: bool) -> tuple[str, ...]:
    """Returns the mesh axes other than `fsdp` that shard one model's batch."""
    return ("data",) if independent_replicas else ("replica", "data")


def shard_map_over_mesh(
    function: Callable[..., object],
    params: chex.ArrayTree,
    results: chex.ArrayTree,
    mesh: Mesh,
    independent_replicas: bool = False,
    frozen: chex.ArrayTree | None = None,
) -> Callable[..., Any]:
    """Maps a function of one device's weights and batch over the mesh.

    Args:
        function: `(params, batch) -> results`, with manual collectives.
        params: PartitionSpecs of the weights (`param_specs`).
        results: PartitionSpecs of the results, or a prefix tree of them.
        mesh: a mesh with the axes of `jaxlab.parallel.mesh`.
        independent_replicas: params and results have a leading replica axis.
        frozen: PartitionSpecs of frozen weights, which all replicas share. They are
            then a third argument.

    Returns:
        `(params, batch) -> results`, for batches [micro-batch, batch, sequence].
    """

    def add_replica_axis(specs):
        if not independent_replicas:
            return specs
        return jax.tree.map(lambda s: PartitionSpec("replica", *s), specs)

    def per_device(params, *shared):
        if not independent_replicas:
            return function(params, *shared)
        results = function(jax.tree.map(lambda x: x[0], params), *shared)
        return jax.tree.map(lambda x: x[None], results)

    in_specs = [add_replica_axis(params), partition_spec((None, "batch"))]
    if frozen is not None:
        in_specs.append(frozen)
    return jax.shard_map(
        per_device,
        mesh=mesh,
        in_specs=tuple(in_specs),
        out_specs=add_replica_axis(results),
    )
