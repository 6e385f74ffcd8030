"""Measures how much of a run's update an export loses by rounding its weights."""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import KeyPath

from jaxlab.models.hf.weight_map import TensorMapping


def describe_rounding(
    params: Any,
    map_base: Callable[[Callable[[KeyPath, Any], object]], object],
    mapping_fn: Callable[[KeyPath], TensorMapping],
) -> str:
    """Returns a line on what rounding does to the update, `params` minus the base.

    An update of less than half the distance between two values of bfloat16 is undone.
    The first figure is the part of the rounding error that opposes the update, which
    estimates the lost share of the gain. The second is the size of the entire error.

    Args:
        params: the trained weights, with any adapters merged.
        map_base: calls a function with the path and value of each weight of the base.
        mapping_fn: returns the exported tensors of a path.
    """
    weights = dict(jax.tree.leaves_with_path(params))
    products = []

    def measure(path: KeyPath, base: Any) -> None:
        trained = np.asarray(weights[path], np.float32)
        update = trained - np.asarray(base, np.float32)
        written = trained - np.float32(mapping_fn(path).offset)
        error = written.astype(jnp.bfloat16).astype(np.float32) - written
        pairs = (update, update), (update, error), (error, error)
        products.append([np.sum(x * y, dtype=np.float64) for x, y in pairs])

    map_base(measure)
    update_sq, overlap, error_sq = np.array(products).sum(axis=0).tolist()
    if not update_sq:
        return "the weights are those of the base model"
    return (
        f"rounding to bfloat16 undoes {max(0, -overlap / update_sq):.1%} of the update,"
        f" and its error has {math.sqrt(error_sq / update_sq):.1%} of the update's norm"
    )
