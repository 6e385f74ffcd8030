"""Selects the weights that Muon orthogonalizes; Adam trains all others.

Muon is for the hidden matrices, and not for the embedding, the output head or vectors
(Jordan et al. 2024, "Muon: An optimizer for hidden layers in neural networks"). Each
layer's and each expert's matrix is taken separately.
"""

from collections.abc import Collection
from functools import partial
from typing import Any

import chex
import jax
import optax

from jaxlab import config
from jaxlab.core.lora import weight_name
from jaxlab.core.model import Model
from jaxlab.optimizers import get_inner, is_muon


def build_optimizer(
    run: config.Run, model: Model, shapes: chex.ArrayTree, vocab: int
) -> optax.GradientTransformation:
    """Builds a run's optimizer for weights of these shapes, and a vocabulary size."""
    inner = get_inner(run.optimizer)
    if not is_muon(inner):
        return run.optimizer.build(run.steps)
    if not inner.muon_per_layer:
        return inner.build(run.steps)  # optax takes the arrays of two dimensions
    names = list_matrices(model, shapes, vocab, hidden_only=run.recipe != 1)
    dimensions = partial(_find_dimensions, names)
    return inner.build(run.steps, muon_weight_dimension_numbers=dimensions)


def list_matrices(
    model: Model, shapes: chex.ArrayTree, vocab: int, hidden_only: bool
) -> set[str]:
    """Returns the names of the weights that Muon treats as matrices.

    With `hidden_only`, these are the hidden matrices, including the experts', but not
    the embedding or the output head. Otherwise they are all weights of two dimensions,
    which includes the embedding and the head, but not the experts' stacked matrices.
    The leading axis of scanned layers does not count as a dimension.
    """
    weights = jax.tree.leaves_with_path(shapes)
    all_axes: list[Any] = [()] * len(weights)
    if model.logical_axes is not None:
        all_axes = jax.tree.structure(shapes).flatten_up_to(model.logical_axes)
    names_vocab = any("vocab" in axes for axes in all_axes)
    stack = model.layers and model.layers.stack
    names = set()
    for (path, weight), axes in zip(weights, all_axes, strict=True):
        ndim = weight.ndim - (weight_name(path[:1]) == stack)
        is_table = "vocab" in axes if names_vocab else vocab in weight.shape
        is_experts = ndim == 3 and model.routed is not None
        is_hidden = (ndim == 2 or is_experts) and not is_table
        if is_hidden if hidden_only else ndim == 2:
            names.add(weight_name(path))
    return names


def _find_dimensions(matrices: Collection[str], params: optax.Params) -> Any:
    """Returns Muon's dimension numbers for the matrices and their LoRA factors."""
    from optax.contrib import MuonDimensionNumbers

    def find(path: jax.tree_util.KeyPath, x: Any) -> object:
        is_matrix = weight_name(path) in matrices or weight_name(path[:-1]) in matrices
        return MuonDimensionNumbers(x.ndim - 2, x.ndim - 1) if is_matrix else None

    return jax.tree.map_with_path(find, params)
