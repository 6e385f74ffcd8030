"""Counts the matmul work of the built-in language model."""

import dataclasses
from typing import Any

from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.layer_sizes import AttentionSizes, DeltaSizes, ExpertSizes, MLPSizes


def train_flops_per_token(model: Any, length: int) -> float:
    """Returns the FLOPs per token of a forward and backward pass, as counted for MFU.

    The formula is 6 N + 12 layers heads head_dim length (Chowdhery et al., "PaLM",
    appendix B). N counts the matmul parameters active for a token: attention, MLP (for
    MoE, the router and the selected experts) and output matrix. The second term covers
    attention over `length` positions or the layer's sliding window, with no discount
    for the causal mask. A delta rule reads its state twice and writes it once instead.
    Rematerialization is not counted.

    Args:
        model: a resolved config, or any object with its fields; missing ones default.
        length: sequence length.
    """
    fields = {field.name for field in dataclasses.fields(GPTSizes)}
    model = GPTSizes(**{k: v for k, v in vars(model).items() if k in fields})
    assert model.vocab
    width = model.width
    # A layer's own input has a projection of the embedding, a gate and an output.
    multiply_adds = width * (model.vocab + 3 * model.layers * model.layer_inputs)
    for layer in model.list_layers():
        multiply_adds += _count_mixer(layer.mixer, width, length)
        multiply_adds += _count_feed_forward(layer.feed_forward, width)
    # A multiply-add is 2 FLOPs, and the backward pass costs two forward passes.
    return float(6 * multiply_adds)


def _count_mixer(sizes: AttentionSizes | DeltaSizes, width: int, length: int) -> int:
    """Returns the multiply-adds of a token's forward pass."""
    if isinstance(sizes, DeltaSizes):
        values = sizes.value_heads * sizes.value_dim
        projections = sizes.channels + 2 * values + 2 * sizes.value_heads
        return width * projections + 3 * sizes.key_dim * values
    queries = sizes.heads * sizes.head_dim
    kv_matrices = 0 if sizes.shares_kv else 2 - sizes.values_are_keys
    projections = (2 + sizes.gated) * queries  # with the output
    projections += kv_matrices * sizes.kv_heads * sizes.head_dim
    # Attention has two matmuls, for the scores and the values.
    return width * projections + 2 * queries * min(sizes.window or length, length)


def _count_feed_forward(sizes: MLPSizes | ExpertSizes, width: int) -> int:
    """Returns the multiply-adds of a token's forward pass."""
    one = (2 if sizes.activation == "gelu" else 3) * width * sizes.width
    if isinstance(sizes, MLPSizes):
        return one
    shared = _count_feed_forward(sizes.shared, width) if sizes.shared else 0
    return sizes.per_token * one + width * sizes.count + shared
