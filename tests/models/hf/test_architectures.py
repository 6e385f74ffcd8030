"""Each architecture matches transformers, with random weights."""

import copy
import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab.models import generate, gpt, hf
from jaxlab.models.hf.weight_map import get_tensor_mapping
from tests.models.support.gpt import tokens
from tests.models.support.hf import torch_logits
from tests.support.cases import campaign_except

pytestmark = [pytest.mark.slow, pytest.mark.requires("torch", "transformers")]

TINY = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "initializer_range": 0.3,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": None,  # its embedding would get no gradient
}
THREE_LAYERS = {"num_hidden_layers": 3}  # where the layers are of several kinds
BY_LAYER = ["full_attention", "sliding_attention", "sliding_attention"]
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
GEMMA = {"sliding_window": 5, "head_dim": 8, "query_pre_attn_scalar": 12}
ARCHITECTURES = {
    "gemma3": (
        "Gemma3Text",
        GEMMA
        | {
            "num_hidden_layers": 5,
            "sliding_window_pattern": 3,
            "rope_parameters": {
                "full_attention": {
                    "rope_type": "linear",
                    "factor": 4.0,
                    "rope_theta": 500.0,
                },
                "sliding_attention": {"rope_type": "default", "rope_theta": 50.0},
            },
        },
    ),
    "qwen3-moe": (
        "Qwen3Moe",
        {
            "num_experts": 5,
            "num_experts_per_tok": 3,
            "norm_topk_prob": False,
            "moe_intermediate_size": 8,
        },
    ),
    "smollm3": ("SmolLM3", THREE_LAYERS | {"no_rope_layer_interval": 2}),
    "granite": (
        "Granite",
        {
            "embedding_multiplier": 3.0,
            "residual_multiplier": 0.22,
            "attention_multiplier": 0.2,
            "logits_scaling": 7.0,
        },
    ),
    "llama-biases": ("Llama", {"attention_bias": True, "mlp_bias": True}),
    "llama-yarn": ("Llama", {"rope_parameters": YARN | {"rope_theta": 500.0}}),
    "mistral-window": ("Mistral", {"sliding_window": 5}),
    "qwen2": ("Qwen2", {"tie_word_embeddings": True}),
    "qwen3-windows": (
        "Qwen3",
        THREE_LAYERS
        | {"use_sliding_window": True, "sliding_window": 5, "layer_types": BY_LAYER},
    ),
    "gemma2": (
        "Gemma2",
        GEMMA
        | THREE_LAYERS
        | {"attn_logit_softcapping": 2.0, "final_logit_softcapping": 3.0},
    ),
    "olmo2": ("Olmo2", {"rms_norm_eps": 1e-3}),
    "mixtral": ("Mixtral", {"num_local_experts": 6, "sliding_window": 5}),
}


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """Returns a cached factory of (transformers model, checkpoint folder)."""
    import torch
    import transformers

    torch.set_num_threads(1)  # the models are tiny, and the machine is shared
    cache = {}

    def get(name):
        if name not in cache:
            family, settings = ARCHITECTURES[name]
            torch.manual_seed(0)
            config = getattr(transformers, f"{family}Config")(**TINY | settings)
            model = transformers.AutoModelForCausalLM.from_config(
                config, attn_implementation="eager"
            ).eval()
            with torch.no_grad():  # move norms and biases off 1 and 0
                for key, x in model.named_parameters():
                    if "norm" in key or "bias" in key:
                        x.add_(0.2 * torch.randn_like(x))
            folder = tmp_path_factory.mktemp("reference") / name
            model.save_pretrained(folder)
            cache[name] = model, folder
        return cache[name]

    return get


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_logits_and_gradients_match_transformers(reference, tmp_path, name):
    import torch

    model, folder = reference(name)
    x = jnp.asarray(tokens(2, 24))
    weight = np.random.default_rng(1).normal(size=(2, 24, 32)).astype(np.float32)
    ours, params = hf.load_params(folder)

    def score(params):
        logits = gpt.GPT(ours).apply({"params": params}, x)
        return jnp.sum(logits * weight), logits

    gradient, logits = jax.jit(jax.grad(score, has_aux=True))(params)
    torch_model = copy.deepcopy(model)
    expected = torch_model(torch.tensor(np.asarray(x)).long()).logits
    np.testing.assert_allclose(logits, expected.detach(), atol=1e-4, rtol=1e-4)

    # Save the reference gradients as a checkpoint to load them into our tree.
    (expected * torch.from_numpy(weight)).sum().backward()
    with torch.no_grad():
        for p in torch_model.parameters():
            p.copy_(p.grad)
    torch_model.save_pretrained(tmp_path)
    _, expected = hf.load_params(tmp_path)

    def compare(path, got, expected):
        expected = np.asarray(expected) - get_tensor_mapping(path, ours).offset
        worst = np.abs(got - expected).max() / np.abs(expected).max()
        assert worst < 1e-4, f"{jax.tree_util.keystr(path)}: {worst:.1e}"

    jax.tree.map_with_path(compare, jax.device_get(gradient), expected)


def test_language_model_of_a_multimodal_checkpoint_loads(tmp_path):
    import transformers

    text = TINY | GEMMA | {"rope_scaling": {"rope_type": "linear", "factor": 8.0}}
    vision = {
        "hidden_size": 8,
        "intermediate_size": 8,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "image_size": 28,
        "patch_size": 14,
    }
    config = transformers.Gemma3Config(
        text_config=text, vision_config=vision, mm_tokens_per_image=4
    )
    model = transformers.Gemma3ForConditionalGeneration(config).eval()
    model.save_pretrained(tmp_path)
    x = tokens(2, 24)
    ours, params = hf.load_params(tmp_path)
    assert ours.rope_scaling is not None and ours.rope_scaling.factor == 8
    got = jax.jit(gpt.GPT(ours).apply)({"params": params}, x)
    np.testing.assert_allclose(got, torch_logits(model, x), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    "name",
    campaign_except(ARCHITECTURES, "gemma2", "qwen3-moe"),
)
def test_bfloat16_error_matches_transformers(reference, name):
    import torch

    model, folder = reference(name)
    x = tokens(2, 24)
    exact = torch_logits(model, x)
    half = torch_logits(copy.deepcopy(model).to(torch.bfloat16), x)
    ours, params = hf.load_params(folder)
    ours = dataclasses.replace(ours, dtype="bfloat16")
    got = jax.jit(gpt.GPT(ours).apply)({"params": params}, x)
    assert np.std(got - exact) < 1.2 * np.std(half - exact)


@pytest.mark.parametrize(
    "name",
    campaign_except(ARCHITECTURES, "gemma3", "gemma2", "smollm3", "mixtral"),
)
def test_greedy_decoding_matches_transformers(reference, name):
    import torch

    model, folder = reference(name)
    ours, params = hf.load_params(folder)
    prompts = tokens(2, 8)
    theirs_bt = model.generate(
        torch.from_numpy(prompts).long(),
        attention_mask=torch.ones(2, 8, dtype=torch.long),
        max_new_tokens=20,
        do_sample=False,
        eos_token_id=None,
        pad_token_id=0,
    )
    stream = generate.generate_tokens(
        ours, params, [*prompts], tokens=20, key=jax.random.key(0), temperature=0.0
    )
    np.testing.assert_array_equal(np.stack([*stream], 1), theirs_bt.numpy()[:, 8:])


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_load_and_save_round_trip(reference, tmp_path, name):
    import transformers

    model, folder = reference(name)
    ours, params = hf.load_params(folder)
    hf.save(tmp_path / "out", ours, params)
    again, report = transformers.AutoModelForCausalLM.from_pretrained(
        tmp_path / "out", attn_implementation="eager", output_loading_info=True
    )
    assert type(again) is type(model) and not any(report.values())
    x = tokens(2, 24)
    np.testing.assert_allclose(
        torch_logits(again, x), torch_logits(model, x), atol=2e-5, rtol=1e-5
    )
