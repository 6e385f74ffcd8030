"""Tiny models of the families with `blocks`, written by transformers."""

import random

TEXT = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": 128,
    "initializer_range": 0.2,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": None,  # its embedding would get no gradient
}
FULL, SLIDING = "full_attention", "sliding_attention"
WINDOWS = {"layer_types": [SLIDING, FULL], "sliding_window": 5}
YARN = {
    "rope_type": "yarn",
    "rope_theta": 500.0,
    "factor": 16.0,
    "original_max_position_embeddings": 8,
}
QWEN = {
    "layer_types": ["linear_attention", FULL],
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 6,
    "linear_value_head_dim": 4,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 500.0,
        "partial_rotary_factor": 0.75,
        "mrope_section": [1, 1, 1],
    },
}
QWEN_EXPERTS = {
    "num_experts": 5,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 8,
    "shared_expert_intermediate_size": 12,
}
GEMMA = WINDOWS | {"global_head_dim": 16, "final_logit_softcapping": 3.0}
VISION = {
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}
QWEN_VISION = {
    "depth": 1,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_heads": 2,
    "out_hidden_size": 16,
    "num_position_embeddings": 4,
}
PIXTRAL = VISION | {"head_dim": 4, "model_type": "pixtral"}
FAMILIES = {
    "qwen3_5": (
        QWEN | {"num_hidden_layers": 4, "layer_types": QWEN["layer_types"] * 2},
        QWEN_VISION,
    ),
    "qwen3_5_moe": (QWEN | QWEN_EXPERTS, QWEN_VISION),
    "gemma4": (
        GEMMA
        | {
            "num_hidden_layers": 4,
            "layer_types": [SLIDING, FULL] * 2,
            "num_kv_shared_layers": 2,
            "use_double_wide_mlp": True,
            "hidden_size_per_layer_input": 4,
        },
        VISION
        | {"num_key_value_heads": 2, "head_dim": 4, "position_embedding_size": 4},
    ),
    "gemma4_text": (
        GEMMA
        | {
            "hidden_size_per_layer_input": 0,
            "attention_k_eq_v": True,
            "num_global_key_value_heads": 1,
            "enable_moe_block": True,
            "num_experts": 5,
            "top_k_experts": 2,
            "moe_intermediate_size": 8,
        },
        None,
    ),
    "gemma4_unified": (
        GEMMA | {"attention_k_eq_v": True, "num_global_key_value_heads": 1},
        {
            "patch_size": 2,
            "mm_embed_dim": 8,
            "mm_posemb_size": 4,
            "output_proj_dims": 8,
        },
    ),
    "gpt_oss": (
        WINDOWS
        | {
            "num_local_experts": 5,
            "num_experts_per_tok": 2,
            "swiglu_limit": 1.0,
            "rope_parameters": YARN | {"truncate": False},
        },
        None,
    ),
    "mistral3": (
        {
            "model_type": "ministral3",
            "rope_parameters": YARN | {"llama_4_scaling_beta": 0.5},
        },
        PIXTRAL,
    ),
    "phi3": (
        {
            "head_dim": 4,
            "original_max_position_embeddings": 64,
            "rope_parameters": {
                "rope_type": "longrope",
                "rope_theta": 500.0,
                "partial_rotary_factor": 0.5,
                "short_factor": [1.5],
                "long_factor": [4.0],
            },
        },
        None,
    ),
    "olmo3": (
        WINDOWS
        | {
            "rope_parameters": {
                FULL: YARN,
                SLIDING: {"rope_type": "default", "rope_theta": 500.0},
            }
        },
        None,
    ),
}
"""By `model_type`: the language model's settings, and those of any vision encoder."""


def draw_changes(kind, seed):
    """Returns random sizes and options of a family, for `write_family`."""
    rng = random.Random(f"{kind}/{seed}")
    kv_heads = rng.choice([1, 2, 3])
    heads = kv_heads * rng.choice([1, 2, 4])
    layers = rng.choice([3, 4, 5])
    changes = {  # torch's grouped matmul needs widths that are multiples of 4
        "hidden_size": heads * rng.choice([4, 8]),
        "intermediate_size": 4 * rng.randint(1, 10),
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "rms_norm_eps": rng.choice([1e-6, 1e-2]),
        "tie_word_embeddings": rng.random() < 0.5,
    }
    text = FAMILIES[kind][0]
    if "layer_types" in text:
        first, last = text["layer_types"][:2]
        between = rng.choices([first, last], k=layers - 3)
        changes["layer_types"] = [first, last, *between, last]
    choices = {
        "sliding_window": [2, 7, 33],
        "linear_num_key_heads": [1, 2],
        "linear_num_value_heads": [2, 6],
        "linear_key_head_dim": [3, 8],
        "linear_value_head_dim": [2, 5],
        "num_experts": [3, 8],
        "num_local_experts": [3, 8],
        "num_experts_per_tok": [1, 3],
        "top_k_experts": [1, 3],
        "moe_intermediate_size": [4, 12],
        "swiglu_limit": [0.5, 7.0],
        "global_head_dim": [8, 24],
        "final_logit_softcapping": [None, 2.0],
        "num_kv_shared_layers": [0, 1],
        "use_double_wide_mlp": [False, True],
        "attention_k_eq_v": [False, True],
        "enable_moe_block": [False, True],
    }
    changes |= {name: rng.choice(x) for name, x in choices.items() if name in text}
    if kind.startswith("qwen"):
        changes["linear_conv_kernel_dim"] = rng.choice([2, 4, 5])
    if kind == "phi3":  # its factors of RoPE are for this size of a head
        changes["hidden_size"] = heads * text["head_dim"]
    elif kind != "mistral3":
        changes["attention_bias"] = rng.random() < 0.5
    return changes


def write_family(kind, folder, **changes):
    """Saves a model in the form of the family's releases, and returns it."""
    import copy

    import torch
    import transformers

    torch.set_num_threads(1)  # the models are tiny, and the machine is shared
    torch.manual_seed(0)
    text, vision = copy.deepcopy(FAMILIES[kind])
    text = TEXT | text | changes
    if kind.startswith("gemma4"):
        text["vocab_size"] += 2
        text["pad_token_id"] = text["vocab_size"] - 1  # it must have one
        text["vocab_size_per_layer_input"] = text["vocab_size"]
    settings = {"text_config": text, "vision_config": vision} if vision else text
    if "tie_word_embeddings" in text:  # it is read from the outer config
        settings["tie_word_embeddings"] = text["tie_word_embeddings"]
    config = transformers.AutoConfig.for_model(kind, **settings)
    model = choose_class(kind).from_config(config, attn_implementation="eager")
    with torch.no_grad():  # move norms, biases and multipliers off 1 and 0
        for name, x in model.state_dict().items():
            if x.ndim == 1 or "bias" in name:
                x.add_(0.2 * torch.randn_like(x))
            if "A_log" in name:  # so that a state lasts longer than a chunk
                x.sub_(5)
    model.save_pretrained(folder)
    return model.eval()


def choose_class(kind):
    import transformers

    if FAMILIES[kind][1] is None:
        return transformers.AutoModelForCausalLM
    return transformers.AutoModelForImageTextToText
