"""Loading and saving vision-language checkpoints, in all known layouts."""

import json
from typing import Any

import chex
import jax
import numpy as np
import pytest

from jaxlab.models import hf
from jaxlab.models.vlm import hf_checkpoint, vision_encoder
from jaxlab.models.vlm.image_processing import load_image_config, preprocess_images
from jaxlab.models.vlm.vision_encoder import (
    patch_coordinates,
    window_indices,
)
from tests.models.support.vlm import (
    ARCHITECTURES,
    SIZES,
    random_images,
    reference,  # noqa: F401
    requires_transformers,
)


@pytest.mark.slow
@requires_transformers
def test_saved_model_loads_in_transformers(reference, tmp_path):  # noqa: F811
    import torch
    import transformers

    model, folder = reference
    ours, params = hf_checkpoint.load_params(folder)
    limits: dict[str, Any] = {"dtype": "float32", "max_shard_size": 20_000}
    hf_checkpoint.save(tmp_path / "new", ours, params, folder, **limits)
    assert (tmp_path / "new" / "model.safetensors.index.json").exists()
    reloaded, report = type(model).from_pretrained(
        tmp_path / "new", output_loading_info=True
    )
    assert isinstance(reloaded, transformers.PreTrainedModel)
    assert not any(report.values())
    for name, x in model.state_dict().items():
        assert torch.equal(x, reloaded.state_dict()[name]), name
    for part in ("text_config", "vision_config"):
        got, expected = (getattr(x.config, part).to_dict() for x in (reloaded, model))
        keys = {*expected} - {"dtype", "initializer_range", "architectures"}
        assert {k: got[k] for k in keys} == {k: expected[k] for k in keys}
    assert reloaded.config.vision_start_token_id == 37
    again, copied = hf_checkpoint.load_params(tmp_path / "new")
    assert again == ours
    chex.assert_trees_all_equal(copied, params)


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize("reference", ["Qwen2_5_VL"], indirect=True)
def test_legacy_qwen25_layout_loads(reference, tmp_path):  # noqa: F811
    from safetensors.numpy import load_file, save_file

    _, folder = reference
    old = {
        name.replace("model.language_model.", "model.").replace(
            "model.visual", "visual"
        ): x
        for name, x in load_file(folder / "model.safetensors").items()
    }
    names = sorted(old)
    files = {"a.safetensors": names[::2], "b.safetensors": names[1::2]}
    for file, shard in files.items():
        save_file(
            {name: old[name] for name in shard}, tmp_path / file, {"format": "pt"}
        )
    index = {name: file for file, shard in files.items() for name in shard}
    (tmp_path / "model.safetensors.index.json").write_text(
        json.dumps({"weight_map": index})
    )
    config = json.loads((folder / "config.json").read_text())
    text = config.pop("text_config")
    rope = text.pop("rope_parameters")
    rope |= {"type": "mrope", "rope_type": None}
    text["rope_theta"] = rope.pop("rope_theta")
    text["rope_scaling"] = {k: v for k, v in rope.items() if v is not None}
    (tmp_path / "config.json").write_text(json.dumps(text | config))
    expected, got = (hf_checkpoint.load_params(x) for x in (folder, tmp_path))
    assert got[0] == expected[0]
    chex.assert_trees_all_equal(got[1], expected[1])


YARN = {"factor": 4.0, "original_max_position_embeddings": 64}


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize("name", ARCHITECTURES)
@pytest.mark.parametrize(
    "rope_fields",
    [
        {"rope_parameters": {"rope_type": "default", "rope_theta": 7.0}},
        {"rope_theta": 7.0, "rope_scaling": {"type": "default"}},
        {"rope_theta": 7.0, "rope_scaling": YARN | {"type": "yarn"}},
        {"rope_parameters": YARN | {"rope_type": "yarn", "rope_theta": 7.0}},
    ],
)
def test_rope_config_matches_transformers(name, rope_fields, tmp_path):
    import transformers

    text, vision = ARCHITECTURES[name]
    for field in ("rope_parameters", "rope_scaling"):
        if rope := rope_fields.get(field):
            rope_fields = rope_fields | {field: rope | {"mrope_section": [2, 3, 3]}}
    kind = getattr(transformers, f"{name}Config").model_type
    config = {
        "architectures": [f"{name}ForConditionalGeneration"],
        "model_type": kind,
        "text_config": text | rope_fields,
        "vision_config": vision,
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    expected = transformers.AutoConfig.from_pretrained(tmp_path).text_config
    expected = expected.rope_parameters
    got = hf_checkpoint.load_config(tmp_path)
    assert [*got.sections] == expected["mrope_section"] == [2, 3, 3]
    assert got.text.rope_theta == expected["rope_theta"] == 7
    scaling = got.text.rope_scaling
    assert (scaling.kind if scaling else "default") == expected["rope_type"]
    assert (scaling.factor if scaling else None) == expected.get("factor")


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize("name", ARCHITECTURES)
@pytest.mark.parametrize("top_level", [None, False, True])
@pytest.mark.parametrize("nested", [False, True])
def test_weight_tying_is_read_from_either_config_level(
    name, top_level, nested, tmp_path
):
    import transformers

    text, vision = ARCHITECTURES[name]
    config = {
        "architectures": [f"{name}ForConditionalGeneration"],
        "model_type": getattr(transformers, f"{name}Config").model_type,
        "text_config": text | {"tie_word_embeddings": nested},
        "vision_config": vision,
    }
    if top_level is not None:
        config["tie_word_embeddings"] = top_level
    (tmp_path / "config.json").write_text(json.dumps(config))
    expected = transformers.AutoConfig.from_pretrained(tmp_path).tie_word_embeddings
    if name == "Qwen3VL" and top_level is None:
        expected = nested  # transformers would initialize a random head
    assert hf_checkpoint.load_config(tmp_path).text.tied == expected
    assert hf.load_config(tmp_path).tied == expected


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"min_pixels": 3136, "max_pixels": 20000},
        {"size": {"shortest_edge": 3136, "longest_edge": 20000}},
        {
            "size": {"min_pixels": 1, "max_pixels": 2},
            "min_pixels": 3136,
            "max_pixels": 20000,
        },
        {"patch_size": 16, "image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0.5, 0.5]},
    ],
)
@pytest.mark.parametrize("nested", [False, True])
def test_image_config_matches_transformers(fields, nested, tmp_path):
    from transformers.models.qwen2_vl import image_processing_pil_qwen2_vl as peers

    fields = {"image_processor_type": "Qwen2VLImageProcessor", **fields}
    path = tmp_path / "preprocessor_config.json"
    if nested:  # the layout of transformers 5; a legacy file may still exist
        path.write_text(json.dumps({"patch_size": 2}))
        path, fields = tmp_path / "processor_config.json", {"image_processor": fields}
    path.write_text(json.dumps(fields))
    processor = peers.Qwen2VLImageProcessorPil.from_pretrained(tmp_path)
    (image,) = random_images((150, 200))
    expected = processor(image, return_tensors="np", input_data_format="channels_last")
    got = preprocess_images([image], load_image_config(tmp_path))
    assert [(1, *grid) for grid in got.grids] == [
        *map(tuple, expected["image_grid_thw"])
    ]
    np.testing.assert_allclose(got.patches_nc, expected["pixel_values"], atol=1e-5)


@pytest.mark.slow
def test_chunked_attention_matches_unchunked(monkeypatch):
    qkv = jax.random.normal(jax.random.key(0), (3, 2 * 28, 2, 4))
    grids = ((4, 7), (4, 7))

    def score(qkv):
        out_nhe = vision_encoder._per_image_attention(grids, *qkv)
        return (out_nhe**2).sum(), out_nhe

    expected = jax.jit(jax.grad(score, has_aux=True))(qkv)
    monkeypatch.setattr("jaxlab.models.kernels.plain.MAX_LOGITS", 300)  # 6 chunks
    got = jax.jit(jax.grad(lambda x: score(x), has_aux=True))(qkv)
    chex.assert_trees_all_close(got, expected, rtol=1e-7, atol=1e-5)


def test_windows_partition_the_patches():
    grids = [(4, 6), (2, 10), (4, 4)]
    patch_ws, slot_n = window_indices(grids, SIZES)
    assert patch_ws.shape == (2 + 3 + 1, 16)
    assert (np.sort(patch_ws.ravel())[:60] == np.arange(60)).all()
    np.testing.assert_array_equal(patch_ws.ravel()[slot_n], np.arange(60))
    row_n, column_n = patch_coordinates(grids[0], 2)
    second = patch_ws[1][patch_ws[1] < 60]
    assert {*zip(row_n[second], column_n[second], strict=True)} == {
        (row, column) for row in range(4) for column in (4, 5)
    }
