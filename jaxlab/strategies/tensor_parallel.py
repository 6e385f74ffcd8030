"""Tensor and sequence parallelism with manual collectives, under `shard_map`.

By default XLA's partitioner inserts the collectives. Here the model and the loss call
those of `parallel.collectives`, which `jaxlab.overlap` can overlap with matmuls.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh, PartitionSpec

from jaxlab.core import lora
from jaxlab.core.model import Apply, Model
from jaxlab.core.param_types import merge_params
from jaxlab.core.step import Gradient, mean_gradient
from jaxlab.errors import ConfigError
from jaxlab.parallel import collectives
from jaxlab.parallel.mesh import partition_spec
from jaxlab.parallel.xla_options import has_local_gpu_rings

_SAVE_GATHERED = {"ring-saved": True, "ring-memcpy": True, "ring-regather": False}
"""`Policy.save_gathered` of the modes that do not leave it to the platform."""


class ManualGradient(NamedTuple):
    """A gradient function with manual collectives, and what it needs from XLA."""

    gradient: Gradient
    """`(params, batch[, frozen]) -> (gradient, loss)` over the full mesh."""
    report: Callable[[], Any] | None
    """Returns `overlap.explain`'s report; None if nothing is overlapped."""
    compiler_options: dict[str, Any] | None
    """XLA options without which the compiler would undo the overlap."""


def build_manual_gradient(
    mode: str,
    model: Model,
    params: Any,
    mesh: Mesh,
    *,
    rows: int,
    length: int,
    replicas_apart: bool,
    with_counts: bool = False,
    tuning: lora.TuningPlan | None = None,
    frozen: chex.ArrayTree | None = None,
    **options: Any,
) -> ManualGradient:
    """Builds `mean_gradient` with manual collectives.

    Args:
        mode: a value of `config.Parallel.overlap` with manual collectives.
        model: a model with `apply_manual` and `logical_axes`.
        params: shapes of one replica's trainable weights.
        mesh: the run's mesh.
        rows: sequences in a micro-batch.
        length: the sequence length.
        replicas_apart: replicas train independently, so weights, gradient and loss have
            a leading replica axis.
        with_counts: see `mean_gradient`.
        tuning: the roles of the weights; None: all are trained.
        frozen: shapes of the weights that `tuning` freezes, if any.
        options: further keywords of `mean_gradient`; with `balance_loss`, `model` is a
            `Model.routed`.

    Raises:
        ConfigError: the model does not support manual collectives.
    """
    if model.apply_manual is None or model.logical_axes is None:
        raise ConfigError(
            f"parallel.overlap {mode} needs a model whose build returns names and "
            "apply_manual, and no mesh.stage; pass --parallel.overlap off to let the "
            "compiler insert the collectives"
        )
    apply = model.apply_manual(mesh.shape[collectives.TENSOR])
    names = model.logical_axes
    frozen_names: Any = None
    if tuning is not None:
        names, frozen_names = lora.split_axis_names(tuning, model.logical_axes)
    specs = collectives.param_specs(names)
    frozen_specs = collectives.param_specs(frozen_names)

    def forward(params: Any, tokens_bt: jax.Array, segments_bt: Any) -> jax.Array:
        params = lora.add_token_rows_to_shards(params, model.logical_axes)
        return apply(params, tokens_bt, segments_bt)

    report = compiler_options = None
    overlapped = forward
    if mode != "plain":
        weights = merge_params(params, frozen)
        weight_specs = merge_params(specs, frozen_specs)
        overlapped, report, compiler_options = _overlap_forward(
            mode, forward, weights, weight_specs, mesh, (1, rows, length)
        )

    def apply_variables(
        variables: dict[str, optax.Params],
        tokens_bt: jax.Array,
        *,
        segments_bt: Any,
    ) -> jax.Array:
        return overlapped(variables["params"], tokens_bt, segments_bt)

    gradient = partial(
        mean_gradient,
        apply=apply_variables,
        row_axes=collectives.get_batch_axes(replicas_apart),
        with_counts=with_counts,
        **options,
    )
    results = (specs, *[PartitionSpec()] * (2 if with_counts else 1))
    sharded = collectives.shard_map_over_mesh(
        gradient, specs, results, mesh, replicas_apart, frozen_specs
    )
    return ManualGradient(sharded, report, compiler_options)


def _overlap_forward(
    mode: Any,
    forward: Apply,
    params: optax.Params,
    specs: chex.ArrayTree,
    mesh: Mesh,
    shape: tuple[int, ...],
) -> tuple[Apply, Callable[[], Any], dict[str, Any] | None]:
    """Returns the overlapped forward pass, its report, and the XLA options."""
    from jaxlab import overlap
    from jaxlab.overlap.transform import plan_rewrite
    from jaxlab.overlap.tuning.xla_options import COPY_ENGINES, merge_options

    if mode == "ring-memcpy" and not has_local_gpu_rings(mesh):
        raise ConfigError(
            "--parallel.overlap ring-memcpy needs GPUs, and all those along "
            "mesh.tensor in one process; pass --parallel.overlap ring-saved"
        )
    device = mesh.devices.flat[0]
    form: Any = mode.partition("-")[0]
    policy = overlap.Policy(
        mode=form,
        save_gathered=_SAVE_GATHERED.get(mode),
        chunks=2 if device.platform == "tpu" else 1,  # see matmul_reduce_scatter
        axes=(collectives.TENSOR,),
    )

    def local_logits(params: optax.Params, tokens_abt: jax.Array) -> jax.Array:
        outputs = forward(params, tokens_abt[0], None)
        return jax.tree.leaves(outputs)[0]  # without any `Routing`

    logits = collectives.shard_map_over_mesh(
        local_logits, specs, partition_spec(("batch", None, "vocab")), mesh
    )
    args = params, jax.ShapeDtypeStruct(shape, jnp.int32)

    @cache
    def report() -> overlap.Explanation:
        # All collectives are manual here, so tracing finds them without compilation.
        return plan_rewrite(logits, *args, policy=policy)

    options = None
    if device.platform == "gpu":
        transport = COPY_ENGINES if mode == "ring-memcpy" else {}
        options = merge_options(overlap.compiler_options("cuda") | transport, {})
    return overlap.overlap(forward, policy=policy, on_skip="ignore"), report, options
