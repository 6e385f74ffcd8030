"""Quantized checkpoints load with the values of transformers and bitsandbytes."""

import json

import jax
import numpy as np
import pytest

from jaxlab.core.param_types import quantize_nf4
from jaxlab.errors import UserError
from jaxlab.models import gpt, hf
from jaxlab.models.hf.loader import open_tensors
from tests.models.hf.nf4.write import SAMPLE, draw_matrix
from tests.models.support.families import choose_class, write_family
from tests.models.support.gpt import tokens
from tests.models.support.hf import torch_logits

with_transformers = pytest.mark.requires("torch", "transformers")


@pytest.mark.parametrize("name", ["plain", "nested"])
def test_nf4_checkpoint_has_the_values_of_bitsandbytes(name):
    tensors = open_tensors(SAMPLE.parent)
    assert len(tensors) == 4
    weight = tensors[f"{name}.weight"]
    expected = tensors[f"{name}.expected"].values()
    np.testing.assert_allclose(weight.values()[:, 63:65], expected, rtol=1e-6)
    np.testing.assert_array_equal(weight.read(range(127, 130)), weight.values()[127:])


@pytest.mark.slow
def test_nf4_equals_that_of_bitsandbytes():
    stacked = np.stack([draw_matrix().T] * 2)
    quantized = jax.jit(quantize_nf4)(stacked)
    assert quantized.shape == stacked.shape
    assert sum(x.nbytes for x in quantized) == stacked.size * (4 + 32 / 64) / 8
    expected = open_tensors(SAMPLE.parent)["plain.weight"].values().T
    np.testing.assert_array_equal(quantized.astype("float32")[1], expected)


def quantize_folder(folder, settings, convert):
    """Rewrites a checkpoint; `convert` returns the tensors that replace one."""
    from safetensors.torch import load_file, save_file

    tensors = {}
    for name, x in load_file(folder / "model.safetensors").items():
        tensors |= convert(name, x) or {name: x}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    values = json.loads((folder / "config.json").read_text())
    values["quantization_config"] = settings
    (folder / "config.json").write_text(json.dumps(values))


def assert_same_logits(kind, folder, quantization):
    import torch

    model = choose_class(kind).from_pretrained(
        folder, quantization_config=quantization, attn_implementation="eager"
    )
    ours, params = hf.load_params(folder)
    x = tokens(1, 12)
    logits = jax.jit(gpt.GPT(ours).apply)({"params": params}, x)
    np.testing.assert_allclose(
        logits, torch_logits(model.to(torch.float32), x), atol=2e-4
    )


@pytest.mark.slow
@with_transformers
def test_mxfp4_experts_match_transformers(tmp_path):
    import torch
    import transformers

    def convert(name, x):
        if name.endswith(("gate_up_proj", "down_proj")):
            shape = len(x), x.shape[2], x.shape[1] // 32
            return {
                f"{name}_blocks": torch.randint(256, (*shape, 16), dtype=torch.uint8),
                f"{name}_scales": torch.randint(120, 123, shape, dtype=torch.uint8),
            }

    write_family("gpt_oss", tmp_path, hidden_size=64, intermediate_size=32)
    quantize_folder(tmp_path, {"quant_method": "mxfp4"}, convert)
    assert_same_logits("gpt_oss", tmp_path, transformers.Mxfp4Config(dequantize=True))


@pytest.mark.slow
@with_transformers
@pytest.mark.parametrize("block", [[8, 4], None])
def test_fp8_matches_transformers(tmp_path, block):
    import torch
    import transformers

    def convert(name, x):
        if name.endswith("_proj.weight") and "language_model" in name:
            shape = (x.shape[0] // block[0], x.shape[1] // block[1]) if block else ()
            return {
                name: x.to(torch.float8_e4m3fn),
                f"{name}_scale_inv": 2.0 ** torch.randint(-2, 1, shape),
            }

    write_family("mistral3", tmp_path)
    settings = {"quant_method": "fp8", "weight_block_size": block}
    quantize_folder(tmp_path, settings, convert)
    dequantize = transformers.FineGrainedFP8Config(dequantize=True)
    assert_same_logits("mistral3", tmp_path, dequantize)


def test_other_quantization_is_refused_by_name(tmp_path):
    values = {"model_type": "llama", "quantization_config": {"quant_method": "awq"}}
    (tmp_path / "config.json").write_text(json.dumps(values))
    with pytest.raises(UserError, match="quantization_config 'awq' is not supported"):
        hf.load_config(tmp_path)
