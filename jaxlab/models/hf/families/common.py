"""Defines `Family`, and converts the config fields that most families share."""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.fields import Fields
from jaxlab.models.hf.rope_config import read_rope, write_rope
from jaxlab.models.layer_sizes import AttentionSizes, LayerSizes, MLPSizes

FULL = "full_attention"
SLIDING = "sliding_attention"


class Family(NamedTuple):
    """Maps an architecture's config and tensor names, in both directions."""

    fields: dict[str, Any]
    """Its `model_type`, and the defaults of transformers for other fields."""
    read: Callable[[Fields], GPT]
    write: Callable[[GPT], dict[str, Any]]
    modules: dict[str, str] = {}
    """The names of its modules, where they differ from Llama's."""
    tensors: dict[str, str] = {}
    """The whole names of tensors that are no module's weight or bias."""
    stores_norms_less_one: Callable[[str], bool] = lambda name: False
    """Whether the norm with this weight name scales by 1 + its tensor."""
    fused_experts: Literal["halves", "interleaved"] | None = None
    """The layout of the tensor with all experts' gate and up projections."""


def read_model(config: Fields, blocks: list[LayerSizes], **others: Any) -> GPT:
    """Returns the model with these layers; `others` are further fields of it."""
    config.require("hidden_act", "silu")
    return GPT(
        vocab=config.integer("vocab_size"),
        layers=config.integer("num_hidden_layers"),
        width=config.integer("hidden_size"),
        tied=config.flag("tie_word_embeddings"),
        norm_eps=config.number("rms_norm_eps"),
        blocks=tuple(blocks),
        **others,
    )


def write_model(model: GPT) -> dict[str, Any]:
    """Inverts `read_model`, `read_attention` and `read_mlp`, for the first layers."""
    attention = next(x.attention for x in model.blocks if x.attention)
    return {
        "vocab_size": model.vocab,
        "num_hidden_layers": model.layers,
        "hidden_size": model.width,
        "tie_word_embeddings": model.tied,
        "rms_norm_eps": model.norm_eps,
        "pad_token_id": None,
        "intermediate_size": model.blocks[0].feed_forward.width,
        "num_attention_heads": attention.heads,
        "num_key_value_heads": attention.kv_heads,
        "head_dim": attention.head_dim,
        "attention_bias": attention.qkv_bias,
        "rope_parameters": write_rope(attention.rope, attention.head_dim),
    }


def read_attention(
    config: Fields, rope: Fields | None = None, **others: Any
) -> AttentionSizes:
    """Reads a layer's attention; `rope` is as in `read_rope`."""
    heads = config.integer("num_attention_heads")
    head_dim = config.integer("head_dim", config.integer("hidden_size") // heads)
    return AttentionSizes(
        heads=heads,
        kv_heads=config.integer("num_key_value_heads", heads),
        head_dim=head_dim,
        rope=read_rope(config, head_dim, rope),
        qkv_bias=config.flag("attention_bias"),
        out_bias=config.flag("attention_bias"),
        **others,
    )


def read_mlp(config: Fields, **others: Any) -> MLPSizes:
    """Reads a layer's dense feed-forward part."""
    return MLPSizes(config.integer("intermediate_size"), **others)


def read_window(config: Fields, layer_type: str | None = None) -> int | None:
    """Returns the window of a type of layer; None: of a family with only one."""
    is_sliding = layer_type == SLIDING if layer_type else config.get("sliding_window")
    return config.integer("sliding_window") if is_sliding else None


def get_layer_type(layer: LayerSizes) -> str:
    """Returns the name of a layer's kind of mixer in `layer_types`."""
    if layer.attention is None:
        return "linear_attention"
    return SLIDING if layer.attention.window else FULL


def write_layer_types(model: GPT) -> dict[str, Any]:
    """Returns the type of each layer, and the window if any has one."""
    values: dict[str, Any] = {
        "layer_types": [*map(get_layer_type, model.list_layers())]
    }
    if sliding := index_attention(model).get(SLIDING):
        values["sliding_window"] = sliding.window
    return values


def write_rope_by_type(model: GPT) -> dict[str, Any]:
    """Returns the RoPE settings of a family in which each type has its own."""
    by_type = index_attention(model).items()
    return {"rope_parameters": {k: write_rope(x.rope, x.head_dim) for k, x in by_type}}


def index_attention(model: GPT) -> dict[str, AttentionSizes]:
    """Returns the attention of the first layer of each type."""
    return {get_layer_type(x): x.attention for x in model.blocks[::-1] if x.attention}
