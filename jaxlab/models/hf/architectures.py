"""The `transformers` architectures that the fields of `GPT` describe.

Those whose layers need `GPT.blocks` are in `families`.
"""

from typing import Any, NamedTuple


class Architecture(NamedTuple):
    """The features that distinguish one `transformers` architecture."""

    fields: dict[str, Any]
    """The config.json fields that are specific to it, with their defaults."""
    model: dict[str, Any] = {}
    """`GPT` field values that the architecture implies and config.json omits."""


_BIASES = {"attention_bias": False, "mlp_bias": False}
_WINDOWS = {"use_sliding_window": False, "sliding_window": 4096}
_BY_LAYER = {"max_window_layers": 28, "layer_types": None}
_GEMMA = {
    "vocab_size": 256000,
    "hidden_size": 2304,
    "intermediate_size": 9216,
    "num_hidden_layers": 26,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "hidden_activation": "gelu_pytorch_tanh",
    "tie_word_embeddings": True,
    "attention_bias": False,
    "query_pre_attn_scalar": 256,
    "pad_token_id": 0,
    "sliding_window": 4096,
    "sliding_window_pattern": 2,
    "layer_types": None,
    "attn_logit_softcapping": 50.0,
    "final_logit_softcapping": 30.0,
}
# Simplest first: export picks the first architecture that can express the model.
ARCHITECTURES = {
    "LlamaForCausalLM": Architecture({"model_type": "llama", **_BIASES}),
    "Qwen3ForCausalLM": Architecture(
        {
            "model_type": "qwen3",
            "num_key_value_heads": 32,
            "head_dim": 128,
            "attention_bias": False,
            **_WINDOWS,
            **_BY_LAYER,
        },
        {"qk_norm": True},
    ),
    "Qwen2ForCausalLM": Architecture(
        {"model_type": "qwen2", "num_key_value_heads": 32, **_WINDOWS, **_BY_LAYER},
        {"biases": ("qkv",)},
    ),
    "MistralForCausalLM": Architecture(
        {"model_type": "mistral", "num_key_value_heads": 8, "sliding_window": 4096}
    ),
    "SmolLM3ForCausalLM": Architecture(
        {
            "model_type": "smollm3",
            "num_key_value_heads": 4,
            "tie_word_embeddings": True,
            "rope_theta": 2000000.0,
            "pad_token_id": 128004,
            "no_rope_layers": None,
            "no_rope_layer_interval": 4,
            **_BIASES,
        }
    ),
    "GraniteForCausalLM": Architecture(
        {
            "model_type": "granite",
            "embedding_multiplier": 1.0,
            "residual_multiplier": 1.0,
            "attention_multiplier": 1.0,
            "logits_scaling": 1.0,
            **_BIASES,
        }
    ),
    "Olmo2ForCausalLM": Architecture(
        {
            "model_type": "olmo2",
            "rms_norm_eps": 1e-5,
            "pad_token_id": 1,
            "attention_bias": False,
        },
        {"norms": "after", "qk_norm": True, "qk_norm_over": "heads"},
    ),
    "Gemma2ForCausalLM": Architecture(
        {"model_type": "gemma2", **_GEMMA}, {"norms": "both"}
    ),
    "Gemma3ForCausalLM": Architecture(
        {
            "model_type": "gemma3_text",
            **_GEMMA,
            "vocab_size": 262208,
            "sliding_window_pattern": 6,
            "attn_logit_softcapping": None,
            "final_logit_softcapping": None,
            "rope_theta": 1000000.0,
            "rope_local_base_freq": 10000.0,
        },
        {"norms": "both", "qk_norm": True},
    ),
    "MixtralForCausalLM": Architecture(
        {
            "model_type": "mixtral",
            "num_key_value_heads": 8,
            "rms_norm_eps": 1e-5,
            "rope_theta": 1000000.0,
            "sliding_window": None,
            "num_local_experts": 8,
            "num_experts_per_tok": 2,
        }
    ),
    "Qwen3MoeForCausalLM": Architecture(
        {
            "model_type": "qwen3_moe",
            "num_key_value_heads": 4,
            "attention_bias": False,
            **_WINDOWS,
            "num_experts": 128,
            "num_local_experts": None,
            "num_experts_per_tok": 8,
            "norm_topk_prob": False,
            "moe_intermediate_size": 768,
        },
        {"qk_norm": True},
    ),
}
# Multimodal models: the architecture of the language model and text_config's defaults.
MULTIMODAL_TEXT_DEFAULTS: dict[str, dict[str, Any]] = {
    "Qwen3_5ForConditionalGeneration": {"architectures": ["Qwen3_5ForCausalLM"]},
    "Qwen3_5MoeForConditionalGeneration": {"architectures": ["Qwen3_5MoeForCausalLM"]},
    "Gemma4ForConditionalGeneration": {"architectures": ["Gemma4ForCausalLM"]},
    "Gemma4UnifiedForConditionalGeneration": {
        "architectures": ["Gemma4ForCausalLM"],
        "hidden_size_per_layer_input": 0,
        "sliding_window": 1024,
    },
    # Its `model_type` specifies whether it is Mistral or Ministral 3.
    "Mistral3ForConditionalGeneration": {"architectures": [], "model_type": "mistral"},
    "Gemma3ForConditionalGeneration": {
        "architectures": ["Gemma3ForCausalLM"],
        "max_position_embeddings": 131072,
    },
    "Qwen3VLForConditionalGeneration": {
        "architectures": ["Qwen3ForCausalLM"],
        "vocab_size": 151936,
        "hidden_size": 4096,
        "intermediate_size": 22016,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "rope_theta": 500000.0,
        "max_position_embeddings": 128000,
    },
    "Qwen2_5_VLForConditionalGeneration": {
        "architectures": ["Qwen2ForCausalLM"],
        "vocab_size": 152064,
        "hidden_size": 8192,
        "intermediate_size": 29568,
        "num_hidden_layers": 80,
        "num_attention_heads": 64,
        "num_key_value_heads": 8,
        "rms_norm_eps": 1e-5,
        "rope_theta": 1000000.0,
        "max_window_layers": 80,
        "max_position_embeddings": 32768,
    },
    "Idefics3ForConditionalGeneration": {
        "architectures": ["LlamaForCausalLM"],
        "vocab_size": 32000,
        "hidden_size": 4096,
        "intermediate_size": 11008,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "max_position_embeddings": 2048,
    },
}
