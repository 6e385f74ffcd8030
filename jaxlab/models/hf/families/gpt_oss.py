"""gpt-oss: attention with sinks, and experts with biases and a clamped SwiGLU."""

from typing import Any

from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.families import common
from jaxlab.models.hf.families.common import FULL, SLIDING, Family
from jaxlab.models.hf.fields import Fields
from jaxlab.models.layer_sizes import ExpertSizes, LayerSizes


def _read(config: Fields) -> GPT:
    config.require("swiglu_alpha", 1.702)
    experts = ExpertSizes(
        count=config.integer("num_local_experts"),
        per_token=config.integer("num_experts_per_tok"),
        width=config.integer("intermediate_size"),
        bias=True,
        limit=config.number("swiglu_limit"),
    )

    def read_layer(kind: str) -> LayerSizes:
        window = common.read_window(config, kind)
        attention = common.read_attention(config, window=window, sinks=True)
        return LayerSizes(attention, experts)

    kinds = config.list_layer_types((FULL, SLIDING), [SLIDING, FULL])
    return common.read_model(config, [*map(read_layer, kinds)])


def _write(model: GPT) -> dict[str, Any]:
    experts = model.blocks[0].experts
    assert experts is not None
    return {
        **common.write_model(model),
        **common.write_layer_types(model),
        "num_local_experts": experts.count,
        "num_experts_per_tok": experts.per_token,
        "swiglu_limit": experts.limit,
    }


FAMILY = Family(
    {
        "model_type": "gpt_oss",
        "rms_norm_eps": 1e-5,
        "num_key_value_heads": 8,
        "head_dim": 64,
        "attention_bias": True,
        "sliding_window": 128,
        "num_experts_per_tok": 4,
        "swiglu_limit": 7.0,
        "rope_theta": 150000.0,
        "rope_parameters": {
            "rope_type": "yarn",
            "factor": 32.0,
            "truncate": False,
            "original_max_position_embeddings": 4096,
        },
    },
    _read,
    _write,
    modules={"mlp/router": "mlp.router"},
    tensors={
        "attention/sinks": "self_attn.sinks",
        "mlp/gate_bias": "mlp.experts.{}.gate_proj.bias",
        "mlp/up_bias": "mlp.experts.{}.up_proj.bias",
        "mlp/down_bias": "mlp.experts.{}.down_proj.bias",
    },
    fused_experts="interleaved",
)
