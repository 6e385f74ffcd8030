"""Each family with `blocks` matches transformers, with random weights."""

import copy
import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors.numpy import load_file

from jaxlab.models import generate, gpt, hf
from jaxlab.models.hf import base_files
from jaxlab.models.hf.weight_map import get_tensor_mapping, text_tensor_name
from tests.models.support.families import (
    FAMILIES,
    choose_class,
    draw_changes,
    write_family,
)
from tests.models.support.gpt import tokens
from tests.models.support.hf import torch_logits
from tests.support.cases import campaign_except

pytestmark = [pytest.mark.slow, pytest.mark.requires("torch", "transformers")]

ROWS = (3, 70, 1, 22)
"""The lengths of packed rows. The second crosses a chunk, and LongRoPE's limit."""


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """Returns a cached factory of (transformers model, checkpoint folder)."""

    @functools.cache
    def get(kind):
        folder = tmp_path_factory.mktemp(kind)
        return write_family(kind, folder), folder

    return get


def load(folder, **execution):
    model = dataclasses.replace(hf.load_config(folder), **execution)
    return hf.load_params(folder, model)


@pytest.mark.parametrize(
    ("kind", "scan"),
    campaign_except(
        [(kind, scan) for kind in FAMILIES for scan in (True, False)],
        *[(kind, kind != "qwen3_5_moe") for kind in FAMILIES],
    ),
)
def test_packed_logits_and_gradients_are_those_of_single_rows(
    reference, tmp_path, kind, scan
):
    check_logits_and_gradients(*reference(kind), tmp_path, scan)


def check_logits_and_gradients(model, folder, tmp_path, scan):
    import torch

    x = tokens(1, sum(ROWS))
    segments = np.repeat(np.arange(len(ROWS)), ROWS)[None]
    ours, params = load(folder, scan=scan, remat="block" if scan else "none")
    weight = np.random.default_rng(1).normal(size=(*x.shape, ours.vocab)).astype("f")

    def score(params):
        logits = gpt.GPT(ours).apply({"params": params}, x, segments_bt=segments)
        return jnp.sum(logits * weight), logits

    gradient, logits = jax.jit(jax.grad(score, has_aux=True))(params)
    model = copy.deepcopy(model)
    rows = torch.tensor(x).long().split(ROWS, dim=1)
    expected = torch.cat([model(input_ids=row).logits for row in rows], dim=1)
    np.testing.assert_allclose(logits, expected.detach(), atol=2e-4, rtol=1e-4)

    # Save the reference gradients as a checkpoint to load them into our tree.
    (expected * torch.from_numpy(weight)).sum().backward()
    with torch.no_grad():
        for p in model.state_dict(keep_vars=True).values():
            p.copy_(torch.zeros_like(p) if p.grad is None else p.grad)
    model.save_pretrained(tmp_path)

    def compare(path, got, expected):
        expected = np.asarray(expected) - get_tensor_mapping(path, ours).offset
        # A key's bias has no gradient but for rounding.
        bound = 3e-4 * np.abs(expected).max() + 1e-5
        assert np.abs(got - expected).max() <= bound, jax.tree_util.keystr(path)

    jax.tree.map_with_path(
        compare, jax.device_get(gradient), load(tmp_path, scan=scan)[1]
    )


@pytest.mark.parametrize(
    "kind", campaign_except(FAMILIES, "qwen3_5", "gemma4", "gpt_oss", "mistral3")
)
def test_greedy_samples_of_uneven_prompts_match(reference, kind):
    check_greedy_samples(*reference(kind))


def check_greedy_samples(model, folder):
    import torch

    ours, params = load(folder, scan=True)
    prompts = [tokens(1, length)[0] for length in (1, 3, 19)]
    options = {"tokens": 12, "temperature": 0.0}
    programs = generate.compile_generation(ours, prompts, **options)
    stream = generate.generate_tokens(
        ours, params, prompts, key=jax.random.key(0), programs=programs, **options
    )
    for prompt, sampled in zip(prompts, np.stack([*stream], 1), strict=True):
        with torch.no_grad():
            row = torch.tensor([[*prompt, *sampled[:-1]]]).long()
            expected = model(input_ids=row).logits[0, len(prompt) - 1 :].argmax(-1)
        np.testing.assert_array_equal(sampled, expected)


@pytest.mark.parametrize("kind", FAMILIES)
def test_export_of_the_language_model_loads_in_transformers(reference, tmp_path, kind):
    check_export(*reference(kind), tmp_path)


def check_export(model, folder, tmp_path):
    import transformers

    ours, params = load(folder, scan=True)
    hf.save(tmp_path / "out", ours, params, context=128)
    again, report = transformers.AutoModelForCausalLM.from_pretrained(
        tmp_path / "out", attn_implementation="eager", output_loading_info=True
    )
    assert not any(report.values())
    x = tokens(2, 70)
    np.testing.assert_allclose(
        torch_logits(again, x), torch_logits(model, x), atol=5e-5
    )
    jax.tree.map(
        functools.partial(np.testing.assert_allclose, atol=1e-6),
        load(tmp_path / "out", scan=True)[1],
        params,
    )


@pytest.mark.parametrize(
    ("kind", "seed"),
    campaign_except(
        [(kind, seed) for kind in FAMILIES for seed in range(2)], ("gemma4_text", 0)
    ),
)
def test_drawn_sizes_and_options_match(tmp_path, kind, seed):
    folder = tmp_path / "base"
    model = write_family(kind, folder, **draw_changes(kind, seed))
    check_export(model, folder, tmp_path)
    check_greedy_samples(model, folder)
    check_logits_and_gradients(model, folder, tmp_path / "gradient", scan=seed % 2 == 0)


@pytest.mark.parametrize("kind", [k for k, (_, vision) in FAMILIES.items() if vision])
def test_export_keeps_the_vision_encoder(reference, tmp_path, kind):
    model, folder = reference(kind)
    settings = {"dtype": "float32", "context": 128, "max_shard_size": 10**9}
    base_files.write_multimodal(tmp_path, *load(folder), folder, **settings)
    again, report = choose_class(kind).from_pretrained(
        tmp_path, attn_implementation="eager", output_loading_info=True
    )
    assert not any(report.values())
    x = tokens(2, 24)
    np.testing.assert_allclose(
        torch_logits(again, x), torch_logits(model, x), atol=5e-5
    )
    before, after = (load_file(x / "model.safetensors") for x in (folder, tmp_path))
    vision = [name for name in before if text_tensor_name(name) is None]
    assert vision and all(np.array_equal(before[x], after[x]) for x in vision)


@pytest.mark.parametrize("name", hf.config.FAMILIES)
def test_default_sizes_have_the_parameters_of_transformers(tmp_path, name):
    """Those defaults are the sizes of a released model."""
    import torch
    import transformers

    kind = hf.config.FAMILIES[name].fields["model_type"]
    config = transformers.AutoConfig.for_model(kind)
    config.save_pretrained(tmp_path)
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(config)
    constants = sum(x.numel() for k, x in model.named_buffers() if "layer_scalar" in k)
    shapes = gpt.param_shapes(hf.load_config(tmp_path))
    assert type(model).__name__ == name
    assert (
        sum(x.size for x in jax.tree.leaves(shapes))
        == model.num_parameters() + constants
    )


def test_mistral_3_may_have_the_language_model_of_mistral(tmp_path):
    changes = {"model_type": "mistral", "rope_parameters": None, "sliding_window": None}
    model = write_family("mistral3", tmp_path, **changes)
    ours, params = hf.load_params(tmp_path)
    x = tokens(2, 24)
    logits = jax.jit(gpt.GPT(ours).apply)({"params": params}, x)
    assert not ours.blocks
    np.testing.assert_allclose(logits, torch_logits(model, x), atol=1e-4)
