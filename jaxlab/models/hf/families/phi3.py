"""Phi-3 and Phi-4: Llama with fused matrices, and in some sizes LongRoPE."""

from typing import Any

from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.families import common
from jaxlab.models.hf.families.common import Family
from jaxlab.models.hf.fields import Fields
from jaxlab.models.layer_sizes import LayerSizes


def _read(config: Fields) -> GPT:
    config.require("attention_bias", False)
    attention = common.read_attention(
        config, window=common.read_window(config), fused=True
    )
    layer = LayerSizes(attention, common.read_mlp(config, fused=True))
    return common.read_model(config, [layer])


def _write(model: GPT) -> dict[str, Any]:
    values = common.write_model(model)
    (attention,) = common.index_attention(model).values()
    values["sliding_window"] = attention.window
    if model.long_rope:
        values["original_max_position_embeddings"] = model.long_rope.original_length
    return values


FAMILY = Family(
    {
        "model_type": "phi3",
        "rms_norm_eps": 1e-5,
        "original_max_position_embeddings": 4096,
    },
    _read,
    _write,
    modules={"attention/qkv": "self_attn.qkv_proj", "mlp/gate_up": "mlp.gate_up_proj"},
)
