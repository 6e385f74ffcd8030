"""The files in examples/gemma4, on a tiny random Gemma 4, against transformers."""

import dataclasses
import importlib.util
import re
import runpy
import sys
import types
from pathlib import Path

import flax
import jax
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from jaxlab import config, training
from jaxlab.core.model import build_model
from jaxlab.train import train
from tests.data.support.tokenizers import llama_3
from tests.models.support.hf import torch_logits, write_conversations
from tests.support import ROOT

FILES = {x.name: x.read_text() for x in (ROOT / "examples/gemma4").glob("*.py")}
VOCAB = 512


@pytest.fixture
def tiny_size(monkeypatch):
    """Gives Tunix a size with E2B's features: per-layer inputs and shared keys."""
    # Tunix is installed without the dependencies that its `__init__` imports.
    package = types.ModuleType("tunix")
    package.__path__ = importlib.util.find_spec("tunix").submodule_search_locations
    monkeypatch.setitem(sys.modules, "tunix", package)
    # Importing it turns this flag off; it is restored afterwards.
    with flax.config.temp_flip_flag("always_shard_variable", False):
        gemma = importlib.import_module("tunix.models.gemma4.model")
        sizes = gemma.ModelConfig(
            num_layers=4,
            num_embed=VOCAB,
            embed_dim=32,
            hidden_dim=48,
            num_heads=4,
            head_dim=8,
            num_kv_heads=2,
            global_key_size=16,
            sliding_window_size=5,
            per_layer_input_dim=6,
            frac_shared_layers=0.5,
            override_kv_shared_ffw_hidden=96,
            attention_pattern=tuple(gemma.AttentionType)[::-1],
        )
        monkeypatch.setattr(gemma.ModelConfig, "gemma4_tiny", lambda: sizes, False)
        with jax.numpy_rank_promotion("allow"):  # JAX's default, which Tunix needs
            yield "tiny"


def write_base(folder):
    """Saves a random model of `tiny_size`, with a chat tokenizer."""
    import torch
    import transformers

    text = transformers.Gemma4TextConfig(
        num_hidden_layers=4,
        vocab_size=VOCAB,
        vocab_size_per_layer_input=VOCAB,
        hidden_size=32,
        intermediate_size=48,
        num_attention_heads=4,
        head_dim=8,
        num_key_value_heads=2,
        global_head_dim=16,
        sliding_window=5,
        hidden_size_per_layer_input=6,
        num_kv_shared_layers=2,
        use_double_wide_mlp=True,
        layer_types=["sliding_attention", "full_attention"] * 2,
        final_logit_softcapping=30.0,
        initializer_range=0.1,
    )
    torch.manual_seed(0)
    sizes = transformers.Gemma4Config(text_config=text)
    model = transformers.Gemma4ForConditionalGeneration(sizes)
    model.to(torch.bfloat16).save_pretrained(folder)
    llama_3(folder)
    # Tunix also loads the weights that the layers with shared keys do not use.
    tensors = load_file(folder / "model.safetensors")
    for name, tensor in list(tensors.items()):
        if match := re.fullmatch(r"(.*layers\.)(\d)(\.self_attn\.[kv]_.*)", name):
            tensors[f"{match[1]}{int(match[2]) + 2}{match[3]}"] = tensor.copy()
    save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})


def compute_reference(folder, tokens, dtype):
    import transformers

    model = transformers.Gemma4ForConditionalGeneration.from_pretrained(
        folder, dtype=dtype
    )
    return torch_logits(model, tokens)


@pytest.mark.slow
@pytest.mark.requires("tunix", "torch", "transformers")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # its use of older Flax APIs
def test_gemma_4_matches_transformers_before_and_after_lora(
    tiny_size, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    for name, source in FILES.items():
        Path(name).write_text(source)
    write_base(Path("gemma-4"))
    write_conversations(Path("talks.jsonl"))
    command = f"""gemma4.py --model.size {tiny_size} --model.dtype float32 --steps 3
    --data.corpus talks.jsonl --data.cache cache --seq-len 64 --lora.rank 2
    --optimizer.lr 0.01 --mesh.fsdp 4 --mesh.tensor 2 --sample.tokens 0"""
    run = config.parse(command.split())
    apply = jax.jit(build_model(run.model, VOCAB).apply)
    tokens = np.random.default_rng(0).integers(VOCAB, size=(2, 12))
    halves = np.repeat([[0, 1]] * 2, 6, axis=1)

    def check_logits(weights, folder, dtype="auto"):
        """Compares two packed documents with each of them alone."""
        logits = apply(jax.device_get(weights), tokens, halves).reshape(4, 6, VOCAB)
        expected = compute_reference(folder, tokens.reshape(4, 6), dtype)
        np.testing.assert_allclose(logits, expected, atol=1e-4)
        return expected

    before = check_logits(run.model.load_weights("gemma-4"), "gemma-4", "float32")

    state = train(dataclasses.replace(run, log_every=1), None)
    matrix = state.frozen["layers"][0]["mlp"]["up_proj"]["kernel"]
    assert matrix.addressable_shards[0].data.shape == (32 // 4, 48 // 2)

    monkeypatch.setattr(sys, "argv", ["merge.py", run.out, "merged"])
    runpy.run_path("merge.py")
    after = check_logits(training.load_trained(run.out, "gemma4.py").params, "merged")
    assert np.abs(after - before).max() > 0.1
