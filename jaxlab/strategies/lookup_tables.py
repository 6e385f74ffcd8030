"""Replicates a custom model's embedding table where XLA cannot partition its lookup.

The built-in GPT keeps its table sharded, since `collectives.embed_tokens` avoids the
defect; see `mesh.lookup_aborts_partitioner`.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any

import chex
import jax

from jaxlab.core.model import Model
from jaxlab.parallel.mesh import constrain, lookup_aborts_partitioner


def replicate_lookup_tables(model: Model, shapes: chex.ArrayTree, vocab: int) -> Model:
    """Returns the model with its tables all-gathered before use, if the mesh needs it.

    A table is a weight whose first dimension is named "vocab" or has the size `vocab`.
    It stays sharded in the train state.
    """
    if model.logical_axes is None:
        return model

    def replicate(shape: Any, names: tuple[str | None, ...], weight: Any) -> Any:
        is_table = "vocab" in names[:1] or shape.shape[:1] == (vocab,)
        if is_table and lookup_aborts_partitioner(*names):
            return jax.tree.map(constrain, weight)  # a lazy weight has several arrays
        return weight

    def with_replicated_tables(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(weights: chex.ArrayTree, *args: Any, **options: Any) -> Any:
            if jax.sharding.get_abstract_mesh().manual_axes:
                weights = jax.tree.map(replicate, shapes, model.logical_axes, weights)
            return function(weights, *args, **options)

        return call

    features = model.features and with_replicated_tables(model.features)
    layers = model.layers
    if layers is not None:
        layers = layers._replace(before=with_replicated_tables(layers.before))
    return model._replace(
        apply=with_replicated_tables(model.apply), features=features, layers=layers
    )
