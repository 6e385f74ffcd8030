"""Qwen3.5 and Qwen3.6: gated delta rules between layers of gated attention."""

from functools import partial
from typing import Any

from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.families import common
from jaxlab.models.hf.families.common import FULL, Family
from jaxlab.models.hf.fields import Fields
from jaxlab.models.layer_sizes import DeltaSizes, ExpertSizes, LayerSizes, MLPSizes

_LINEAR = "linear_attention"
_DELTA_FIELDS = {
    "key_heads": "linear_num_key_heads",
    "value_heads": "linear_num_value_heads",
    "key_dim": "linear_key_head_dim",
    "value_dim": "linear_value_head_dim",
    "conv": "linear_conv_kernel_dim",
}


def _read(config: Fields, has_experts: bool) -> GPT:
    config.require("attn_output_gate", True)
    config.require("output_gate_type", "swish")
    delta = {ours: config.integer(theirs) for ours, theirs in _DELTA_FIELDS.items()}
    mixers = {
        _LINEAR: DeltaSizes(**delta),
        FULL: common.read_attention(config, qk_norm="head", gated=True),
    }
    feed_forward = _read_experts(config) if has_experts else common.read_mlp(config)
    pattern = [_LINEAR] * (config.integer("full_attention_interval") - 1) + [FULL]
    kinds = config.list_layer_types(list(mixers), pattern)
    blocks = [LayerSizes(mixers[kind], feed_forward) for kind in kinds]
    return common.read_model(config, blocks)


def _read_experts(config: Fields) -> ExpertSizes:
    config.require("mlp_only_layers", [])
    return ExpertSizes(
        count=config.integer("num_experts"),
        per_token=config.integer("num_experts_per_tok"),
        width=config.integer("moe_intermediate_size"),
        shared=MLPSizes(config.integer("shared_expert_intermediate_size")),
    )


def _write(model: GPT) -> dict[str, Any]:
    values = common.write_model(model) | common.write_layer_types(model)
    for layer in model.blocks:
        if isinstance(delta := layer.mixer, DeltaSizes):
            values |= {x: getattr(delta, ours) for ours, x in _DELTA_FIELDS.items()}
    # transformers would otherwise rotate a quarter of each head.
    values["rope_parameters"].setdefault("partial_rotary_factor", 1.0)
    if (experts := model.blocks[0].experts) and experts.shared:
        values["moe_intermediate_size"] = values.pop("intermediate_size")
        values["shared_expert_intermediate_size"] = experts.shared.width
        values["num_experts"] = experts.count
        values["num_experts_per_tok"] = experts.per_token
    return values


DENSE = Family(
    {
        "model_type": "qwen3_5_text",
        "rms_norm_eps": 1e-6,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "partial_rotary_factor": 0.25,
        "full_attention_interval": 4,
        "linear_num_key_heads": 16,
        "linear_num_value_heads": 32,
        "linear_key_head_dim": 128,
        "linear_value_head_dim": 128,
        "linear_conv_kernel_dim": 4,
    },
    partial(_read, has_experts=False),
    _write,
    modules={
        "delta/qkv": "linear_attn.in_proj_qkv",
        "delta/gate": "linear_attn.in_proj_z",
        "delta/beta": "linear_attn.in_proj_b",
        "delta/step": "linear_attn.in_proj_a",
        "delta/conv": "linear_attn.conv1d",
        "delta/norm": "linear_attn.norm",
        "delta/out": "linear_attn.out_proj",
    },
    tensors={
        "delta/log_rate": "linear_attn.A_log",
        "delta/step_bias": "linear_attn.dt_bias",
    },
    stores_norms_less_one=lambda name: "/delta/" not in name,
)
MOE = DENSE._replace(
    fields=DENSE.fields | {"model_type": "qwen3_5_moe_text", "num_key_value_heads": 2},
    read=partial(_read, has_experts=True),
    modules=DENSE.modules
    | {
        "shared/gate": "mlp.shared_expert.gate_proj",
        "shared/up": "mlp.shared_expert.up_proj",
        "shared/down": "mlp.shared_expert.down_proj",
        "shared_gate": "mlp.shared_expert_gate",
    },
    fused_experts="halves",
)
