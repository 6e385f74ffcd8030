"""Vision-language models match transformers, with random weights."""

import copy
import dataclasses
import functools
import json
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab.errors import ConfigError, UserError
from jaxlab.models import gpt, hf
from jaxlab.models.vlm import hf_checkpoint, vision_encoder
from jaxlab.models.vlm import model as vlm_model
from jaxlab.models.vlm.image_processing import (
    ImagePatches,
    load_image_config,
    preprocess_images,
)
from jaxlab.models.vlm.vision_encoder import VisionTower
from tests.models.support.gpt import SMALL, make_model
from tests.models.support.vlm import (
    IMAGE,
    IMAGE_CONFIG,
    SIZES,
    batch,
    compute_logits,
    random_images,
    reference,
    requires_transformers,
    torch_inputs,
)
from tests.support.cases import campaign

__all__ = ["reference"]  # a fixture


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize("size", [(16, 24), (9, 40), (300, 200), (5, 7)])
def test_preprocessing_matches_transformers(size, tmp_path):
    from transformers.models.qwen2_vl import image_processing_pil_qwen2_vl as qwen

    processor = qwen.Qwen2VLImageProcessorPil(
        patch_size=4,
        size={"shortest_edge": 192, "longest_edge": 1024},
        image_mean=[0.4, 0.5, 0.6],
        image_std=[0.2, 0.3, 0.4],
    )
    processor.save_pretrained(tmp_path)
    (image,) = random_images(size)
    expected = processor(image, return_tensors="np", input_data_format="channels_last")
    got = preprocess_images([image], load_image_config(tmp_path))
    assert [(1, *grid) for grid in got.grids] == [
        *map(tuple, expected["image_grid_thw"])
    ]
    np.testing.assert_allclose(got.patches_nc, expected["pixel_values"], atol=1e-5)


@requires_transformers
@pytest.mark.slow
def test_vision_encoder_matches_transformers(reference):
    import torch

    model, folder = reference
    ours, params = hf_checkpoint.load_params(folder)
    images = preprocess_images(
        random_images((16, 24), (16, 24), (9, 40), (16, 16)), IMAGE_CONFIG
    )
    encoder = jax.jit(VisionTower(ours.vision).apply, static_argnums=2)
    got = encoder({"params": params["vision"]}, images.patches_nc, images.grids)
    inputs = torch_inputs(np.zeros((1, 1)), images)
    with torch.no_grad():
        expected = model.model.visual(inputs["pixel_values"], inputs["image_grid_thw"])
    deep = getattr(expected, "deepstack_features", ())
    expected = torch.stack([expected.pooler_output, *deep])
    np.testing.assert_allclose(got, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
@requires_transformers
def test_logits_and_gradients_match_transformers(reference, tmp_path):
    import torch

    model, folder = reference
    ours, params = hf_checkpoint.load_params(folder)
    tokens_bt, images = batch(ours)
    shape = (*tokens_bt.shape, 40)
    weight = np.random.default_rng(1).normal(size=shape).astype(np.float32)

    @jax.jit
    @functools.partial(jax.grad, has_aux=True)
    def score(params, tokens_bt):
        inputs = tokens_bt, jnp.asarray(images.patches_nc), images.grids
        logits = compute_logits(ours, params, *inputs)
        return jnp.sum(logits * weight), logits

    too_few = np.where(np.arange(tokens_bt.shape[1]) == 4, 1, tokens_bt)
    assert np.isnan(score(params, too_few)[1][:, -1]).all()
    gradient, logits = score(params, tokens_bt)
    torch_model = copy.deepcopy(model)
    expected = torch_model(**torch_inputs(tokens_bt, images)).logits
    np.testing.assert_allclose(logits, expected.detach(), atol=1e-4, rtol=1e-4)

    # Save the reference gradients as a checkpoint to load them into our tree.
    (expected * torch.from_numpy(weight)).sum().backward()
    with torch.no_grad():
        for p in torch_model.parameters():
            p.copy_(p.grad)
    torch_model.save_pretrained(tmp_path)
    _, expected = hf_checkpoint.load_params(tmp_path)

    def compare(path, got, expected):
        worst = np.abs(got - expected).max() / np.abs(expected).max()
        assert worst < 1e-4, f"{jax.tree_util.keystr(path)}: {worst:.1e}"

    jax.tree.map_with_path(compare, *jax.device_get((gradient, expected)))


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize(
    "reference", ["Qwen3VL", campaign("Qwen2_5_VL")], indirect=True
)
def test_bfloat16_error_matches_transformers(reference):
    import torch

    model, folder = reference
    ours, params = hf_checkpoint.load_params(folder, "bfloat16")
    tokens_bt, images = batch(ours)
    inputs = torch_inputs(tokens_bt, images)
    with torch.no_grad():
        exact = model(**inputs).logits
        rounded = copy.deepcopy(model).to(torch.bfloat16)(**inputs).logits.float()
    apply = jax.jit(compute_logits, static_argnums=(0, 4))
    program = apply.lower(ours, params, tokens_bt, images.patches_nc, images.grids)
    got = program.compile()(params, tokens_bt, images.patches_nc)

    def error(x):
        return np.sqrt(np.mean((np.asarray(x) - exact.numpy()) ** 2))

    assert 0 < error(got) < 1.5 * error(rounded) < 0.2 * exact.std()
    copied = r"convert .*: \(tensor<(\d+x\d+)xbf16>\) -> tensor<\1xf32>"
    weights = {"x".join(map(str, x.shape)) for x in jax.tree.leaves(params)}
    assert not weights & {*re.findall(copied, program.as_text())}


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize(
    "reference", ["Qwen3VL", campaign("Qwen2_5_VL")], indirect=True
)
def test_greedy_decoding_matches_transformers(reference):
    model, folder = reference
    ours, params = hf_checkpoint.load_params(folder)
    one, two = [37, IMAGE, 38], [3, 37, IMAGE, 38, 4, 5, 37, IMAGE, 38, 6]
    raw_images = random_images((16, 24), (9, 40), (16, 24))
    options: dict[str, Any] = {"tokens": 12, "key": jax.random.key(0)}
    images = preprocess_images(raw_images, IMAGE_CONFIG)
    stream = vlm_model.generate(
        ours, params, [one, two], images, **options, temperature=0.0
    )
    got = np.stack([*stream], 1)
    options = {"max_new_tokens": 12, "do_sample": False, "eos_token_id": None}
    for row, row_images, generated in (
        (one, raw_images[:1], got[0]),
        (two, raw_images[1:], got[1]),
    ):
        images = preprocess_images(row_images, IMAGE_CONFIG)
        tokens_1t = np.array(vlm_model.expand_image_tokens(ours, [row], images.grids))
        inputs = torch_inputs(tokens_1t, images)
        expected = model.generate(**inputs, **options, pad_token_id=0)
        np.testing.assert_array_equal(generated, expected[0, tokens_1t.shape[1] :])


@pytest.mark.slow
@requires_transformers
def test_language_model_loads_alone(reference):
    import torch

    model, folder = reference
    ours, params = hf.load_params(folder)
    x = np.random.default_rng(0).integers(0, 32, (2, 9), np.int32)
    got = jax.jit(gpt.GPT(ours).apply)({"params": params}, x)
    with torch.no_grad():
        expected = model(torch.tensor(x).long()).logits
    np.testing.assert_allclose(got, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize(
    ("reference", "part", "field", "value"),
    [
        ("Qwen3VL", "vision_config", "hidden_act", "silu"),
        ("Qwen3VL", "vision_config", "in_channels", 1),
        ("Qwen3VL", "vision_config", "num_position_embeddings", 24),
        ("Qwen3VL", "vision_config", "deepstack_visual_indexes", [0, 3]),
        ("Qwen3VL", "vision_config", "out_hidden_size", 8),
        ("Qwen3VL", "vision_config", "patch_size", [4, 4]),
        ("Qwen3VL", "text_config", "hidden_act", "relu"),
        ("Qwen3VL", "text_config", "rope_scaling", {"mrope_section": [4, 4]}),
        ("Qwen2_5_VL", "vision_config", "hidden_act", "gelu"),
        ("Qwen2_5_VL", "vision_config", "window_size", 7),
        ("Qwen2_5_VL", "vision_config", "fullatt_block_indexes", "all"),
        ("Qwen2_5_VL", "text_config", "head_dim", 8),
        ("Qwen2_5_VL", "text_config", "rope_scaling", {"mrope_section": [4, 2, 1]}),
    ],
    indirect=["reference"],
)
def test_unsupported_config_error_names_the_field(
    reference, tmp_path, part, field, value
):
    values = json.loads((reference[1] / "config.json").read_text())
    values[part][field] = value
    (tmp_path / "config.json").write_text(json.dumps(values))
    names = {
        "out_hidden_size": "width 8",
        "rope_scaling": "mrope_section",
        "head_dim": "mrope_section",
    }
    with pytest.raises(UserError, match=names.get(field, field)):
        hf_checkpoint.load_config(tmp_path)


@pytest.mark.slow
def test_multimodal_inputs_under_scan_match_unrolled():
    sizes, scanned = make_model(dataclasses.replace(SMALL, layers=3, scan=True))
    layers = jax.device_get(scanned["layers"])
    unrolled = {name: x for name, x in scanned.items() if name != "layers"}
    unrolled |= {
        f"layer_{i}": jax.tree.map(lambda x, i=i: x[i], layers) for i in range(3)
    }
    rng = np.random.default_rng(1)
    inputs: dict[str, Any] = {
        "embeddings_btd": rng.standard_normal((1, 5, 16), np.float32),
        "places_bte": np.arange(10, dtype=np.int32).reshape(1, 5, 2),
        "added_nbtd": rng.standard_normal((2, 1, 5, 16), np.float32),
    }
    no_tokens = np.zeros((1, 5), np.int32)
    unrolled_sizes = dataclasses.replace(sizes, scan=False)
    expected = jax.jit(gpt.GPT(unrolled_sizes).apply)(
        {"params": unrolled}, no_tokens, **inputs
    )
    got = jax.jit(gpt.GPT(sizes).apply)({"params": scanned}, no_tokens, **inputs)
    np.testing.assert_allclose(got, expected, atol=1e-5)


def test_invalid_images_and_prompts_raise():
    model = vlm_model.VisionGPT(SMALL.resolved(32), image_token=IMAGE)
    no_images = preprocess_images([], IMAGE_CONFIG)
    with pytest.raises(ConfigError, match="1 image tokens .35. for 0 images"):
        vlm_model.expand_image_tokens(model, [[IMAGE, 1]], no_images.grids)
    with pytest.raises(ConfigError, match="ends with an image"):
        images = ImagePatches(no_images.patches_nc, ((2, 2),))
        options: dict[str, Any] = {"tokens": 1, "key": jax.random.key(0)}
        vlm_model.generate(model, {}, [[1, IMAGE]], images, **options)
    with pytest.raises(UserError, match=r"uint8\[4, 4\], and must be"):
        preprocess_images([np.zeros((4, 4), np.uint8)])
    with pytest.raises(UserError, match="1 x 201"):
        preprocess_images([np.zeros((1, 201, 3), np.uint8)])


@pytest.mark.slow
def test_vision_encoder_honors_remat_and_stores_nothing_quadratic():
    sizes = dataclasses.replace(SIZES, layers=2, full=(1,))

    def count_residuals(remat, grids):
        text = dataclasses.replace(SMALL, remat=remat)
        model = vlm_model.VisionGPT(text, sizes)
        patches = jnp.zeros((sum(rows * columns for rows, columns in grids), 96))

        def forward():
            params = {"vision": vision_encoder.init_params(sizes, jax.random.key(0))}
            encode = functools.partial(vlm_model.encode_images, model, grids=grids)
            return jax.tree.leaves(jax.vjp(encode, params, patches)[1])

        return sum(x.size for x in jax.eval_shape(forward))

    full_hd = ((78, 138),)
    one = count_residuals("none", full_hd)
    assert one < (78 * 138) ** 2 / 10
    assert count_residuals("none", full_hd * 5) < 5.1 * one
    assert count_residuals("block", full_hd) < one / 2
