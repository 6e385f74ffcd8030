"""Gemma 4: wider heads in the full layers, shared keys, and embeddings per layer."""

from typing import Any

from jaxlab.models.gpt_config import GPT
from jaxlab.models.gpt_sizes import Scales
from jaxlab.models.hf.families import common
from jaxlab.models.hf.families.common import FULL, SLIDING, Family
from jaxlab.models.hf.fields import Fields
from jaxlab.models.layer_sizes import ExpertSizes, LayerSizes, MLPSizes


def _read(config: Fields) -> GPT:
    config.require("hidden_activation", "gelu_pytorch_tanh")
    config.require("use_bidirectional_attention", "vision")
    kinds = config.list_layer_types((FULL, SLIDING), [SLIDING] * 5 + [FULL])
    kinds[-1] = FULL  # as in transformers
    blocks = [_read_layer(config, index, kind) for index, kind in enumerate(kinds)]
    layer_inputs = 0
    if config.get("hidden_size_per_layer_input"):
        layer_inputs = config.integer("hidden_size_per_layer_input")
        config.require("vocab_size_per_layer_input", config.get("vocab_size"))
    cap = "final_logit_softcapping"
    scales = Scales(
        embedding=config.integer("hidden_size") ** 0.5,
        logits_cap=config.number(cap) if config.get(cap) else None,
    )
    return common.read_model(
        config, blocks, norms="both", scales=scales, layer_inputs=layer_inputs
    )


def _read_layer(config: Fields, index: int, kind: str) -> LayerSizes:
    layers = config.integer("num_hidden_layers")
    shared = "num_kv_shared_layers"
    shares_kv = bool(config.get(shared)) and index >= layers - config.integer(shared)
    values_are_keys = kind == FULL and config.flag("attention_k_eq_v")
    overrides = _read_overrides(config, index, kind)
    attention = common.read_attention(
        Fields({**config.values, **overrides}, config.path),
        config.section("rope_parameters").section(kind),
        window=common.read_window(config, kind),
        scale=1.0,
        qk_norm="head",
        value_norm=True,
        values_are_keys=values_are_keys,
        shares_kv=shares_kv,
    )
    is_wide = shares_kv and config.flag("use_double_wide_mlp")
    mlp = MLPSizes(config.integer("intermediate_size") * (1 + is_wide), "geglu")
    if not config.flag("enable_moe_block"):
        return LayerSizes(attention, mlp, scaled=True)
    experts = ExpertSizes(
        count=config.integer("num_experts"),
        per_token=config.integer("top_k_experts"),
        width=config.integer("moe_intermediate_size"),
        activation="geglu",
        shared=mlp,
        normalized=True,
    )
    return LayerSizes(attention, experts, scaled=True)


def _read_overrides(config: Fields, index: int, kind: str) -> dict[str, Any]:
    """Returns a layer's own fields, in the form of transformers or of the releases."""
    if config.get("per_layer_config") is not None:
        by_layer = config.section("per_layer_config")
        keys = (x for x in by_layer.values if x.isdecimal() and int(x) == index)
        return dict(by_layer.section(next(keys, "")).values)
    if kind != FULL:
        return {}
    overrides = {"head_dim": config.integer("global_head_dim")}
    if config.flag("attention_k_eq_v") and config.get("num_global_key_value_heads"):
        overrides["num_key_value_heads"] = config.get("num_global_key_value_heads")
    return overrides


def _write(model: GPT) -> dict[str, Any]:
    layers = model.list_layers()
    by_type = common.index_attention(model)
    full = by_type[FULL]
    local = by_type.get(SLIDING, full)
    mlps = [(x.experts and x.experts.shared) or x.feed_forward for x in layers]
    values = {
        **common.write_model(model),
        **common.write_layer_types(model),
        **common.write_rope_by_type(model),
        "head_dim": local.head_dim,
        "num_key_value_heads": local.kv_heads,
        "global_head_dim": full.head_dim,
        "num_global_key_value_heads": full.kv_heads,
        "attention_k_eq_v": full.values_are_keys,
        "num_kv_shared_layers": sum(
            x.attention.shares_kv for x in layers if x.attention
        ),
        "intermediate_size": mlps[0].width,
        "use_double_wide_mlp": mlps[-1].width != mlps[0].width,
        "hidden_size_per_layer_input": model.layer_inputs,
        "vocab_size_per_layer_input": model.vocab,
        "final_logit_softcapping": model.scales.logits_cap,
    }
    if experts := layers[0].experts:
        values["enable_moe_block"] = True
        values["num_experts"] = experts.count
        values["top_k_experts"] = experts.per_token
        values["moe_intermediate_size"] = experts.width
    return values


FAMILY = Family(
    {
        "model_type": "gemma4_text",
        "rms_norm_eps": 1e-6,
        "tie_word_embeddings": True,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "global_head_dim": 512,
        "sliding_window": 512,
        "hidden_size_per_layer_input": 256,
        "rope_parameters": {
            SLIDING: {"rope_theta": 10000.0},
            FULL: {
                "rope_type": "proportional",
                "partial_rotary_factor": 0.25,
                "rope_theta": 1000000.0,
            },
        },
    },
    _read,
    _write,
    modules={
        "inputs/embedding": "model.embed_tokens_per_layer",
        "inputs/projection": "model.per_layer_model_projection",
        "inputs/norm": "model.per_layer_projection_norm",
        "input_gate": "per_layer_input_gate",
        "input_out": "per_layer_projection",
        "input_norm": "post_per_layer_input_norm",
        "shared/gate": "mlp.gate_proj",
        "shared/up": "mlp.up_proj",
        "shared/down": "mlp.down_proj",
        "shared_out_norm": "post_feedforward_layernorm_1",
        "experts_norm": "pre_feedforward_layernorm_2",
        "experts_out_norm": "post_feedforward_layernorm_2",
        "mlp/router": "router.proj",
    },
    tensors={
        "multiplier/scale": "layer_scalar",
        "router_norm/scale": "router.scale",
        "mlp/scale": "router.per_expert_scale",
        "mlp/gate": "experts.{}.gate_proj.weight",
        "mlp/up": "experts.{}.up_proj.weight",
        "mlp/down": "experts.{}.down_proj.weight",
    },
    fused_experts="halves",
)
