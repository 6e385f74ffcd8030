"""Pipeline parallelism: splits a model's layers into stages along the axis `stage`.

All stages run at once, each on a different micro-batch, and then pass their activations
on (GPipe, arXiv 1811.06965). This is a `vmap` over stages and a roll, which XLA's
partitioner turns into a collective permute (arXiv 2105.04663, section 3.3). The other
mesh axes thus work within a stage, and autodiff gives the backward pass.

Dims: s stages, m micro-batches, b batch.
"""

from collections.abc import Callable
from typing import Any

import chex
import jax
import jax.numpy as jnp
import optax

from jaxlab.core.model import Model
from jaxlab.errors import ConfigError
from jaxlab.parallel.mesh import constrain, count_shards

Route = Callable[[chex.ArrayTree], chex.ArrayTree]
"""Sends a replica's pytree to its partner, and returns the partner's."""
MICROBATCHES_PER_STAGE = 4
"""Default micro-batches per stage, which keeps the bubble under a fifth."""


def run_pipeline(
    stage: Callable[..., chex.ArrayTree],
    weights_s: optax.Params,
    x_mb: chex.ArrayTree,
    route: Route | None = None,
) -> Any:
    """Passes each micro-batch through all stages, in m + s - 1 ticks.

    Args:
        stage: maps one stage's weights and a micro-batch to one of the same shape.
        weights_s: a pytree of arrays [s, ...].
        x_mb: a pytree of arrays [m, b, ...].
        route: NoLoCo's routing (arXiv 2506.10911): after each stage a micro-batch moves
            to the partner replica, and at the end it returns.

    Returns:
        The last stage's outputs, like `x_mb`.
    """
    s, m = (len(jax.tree.leaves(tree)[0]) for tree in (weights_s, x_mb))

    def tick(y_sb: chex.ArrayTree, index: jax.Array) -> tuple[Any, Any]:
        def shift(y_sb: jax.Array, x_mb: jax.Array) -> jax.Array:
            first_sb = jax.lax.broadcasted_iota(jnp.int32, y_sb.shape, 0) == 0
            new_1b = x_mb[jnp.minimum(index, m - 1)][None]
            x_sb = jnp.where(first_sb, new_1b, jnp.roll(y_sb, 1, axis=0))
            return constrain(x_sb, "pipeline_stage", "batch")

        x_sb = jax.tree.map(shift, route(y_sb) if route else y_sb, x_mb)
        y_sb = jax.vmap(stage)(weights_s, x_sb)
        return y_sb, y_sb

    # Idle stages get real examples: zeros might put NaN into the gradient.
    idle_sb = jax.tree.map(lambda x: jnp.repeat(x[:1], s, axis=0), x_mb)
    _, ticks = jax.lax.scan(tick, idle_sb, jnp.arange(m + s - 1))
    y_mb = jax.tree.map(lambda y: y[s - 1 :, -1], ticks)
    return route(y_mb) if route and s % 2 == 0 else y_mb


def pipeline_model(
    model: Model, stages: int, microbatches: int = 0, route: Route | None = None
) -> Model:
    """Returns the model with its layers in a pipeline.

    Args:
        model: needs `layers`, `logits` and `logical_axes`, unless there is one stage.
        stages: the number of stages.
        microbatches: the maximum number of micro-batches; 0: four per stage.
        route: see `run_pipeline`.

    Raises:
        ConfigError: the model does not support pipeline parallelism.
    """
    if stages == 1:
        return model
    layers = model.layers
    logits = model.logits
    if layers is None or logits is None or model.logical_axes is None:
        raise ConfigError(
            f"mesh.stage {stages} needs a model with stacked layers: for a GPT set "
            "--model.scan; another model's build must return layers, logits and names"
        )

    def stage(indexed: tuple[Any, Any], inputs: tuple[Any, Any]) -> tuple[Any, Any]:
        x_b, segments_b = inputs

        def layer(
            x_b: jax.Array, indexed_weights: tuple[Any, Any]
        ) -> tuple[jax.Array, None]:
            index, weights = indexed_weights
            return layers.layer(weights, x_b, segments_b, index), None

        return jax.lax.scan(layer, x_b, indexed)[0], segments_b

    def features(weights: Any, tokens: jax.Array, segments: Any = None):
        stack = weights[layers.stack]
        count = len(jax.tree.leaves(stack)[0])
        if count % stages:
            raise ConfigError(f"mesh.stage {stages} does not divide {count} layers")
        indexed_s = jax.tree.map(
            lambda w: w.reshape(stages, -1, *w.shape[1:]), (jnp.arange(count), stack)
        )
        x_b = layers.before(weights, tokens)
        x_mb = _split_microbatches(
            (x_b, segments), microbatches or MICROBATCHES_PER_STAGE * stages
        )
        y_mb, _ = run_pipeline(stage, indexed_s, x_mb, route)
        return layers.after(weights, jax.tree.map(_join_microbatches, y_mb))

    def apply(
        weights: optax.Params, tokens: jax.Array, segments: Any = None
    ) -> jax.Array:
        return logits(*features(weights, tokens, segments))

    stage_names = jax.tree.map(
        lambda names: ("pipeline_stage", *names[1:]),
        model.logical_axes[layers.stack],
        is_leaf=lambda x: isinstance(x, tuple),
    )
    names = {**model.logical_axes, layers.stack: stage_names}
    routed = model.routed and pipeline_model(model.routed, stages, microbatches, route)
    return model._replace(
        apply=apply,
        features=features,
        logical_axes=names,
        apply_manual=None,
        routed=routed,
    )


def _split_microbatches(x_b: tuple[Any, ...], limit: int) -> chex.ArrayTree:
    """Reshapes the batch to [m, b / m, ...] without moving data between devices."""
    batch = len(jax.tree.leaves(x_b)[0])
    local = batch // count_shards("batch", batch)
    m = max(n for n in range(1, min(limit, local) + 1) if local % n == 0)
    return jax.tree.map(lambda x: x.reshape(-1, m, *x.shape[1:]).swapaxes(0, 1), x_b)


def _join_microbatches(x_mb: jax.Array) -> jax.Array:
    """Inverts `_split_microbatches` for one array."""
    return constrain(x_mb.swapaxes(0, 1).reshape(-1, *x_mb.shape[2:]), "batch")
