"""Tiny vision-language models, their inputs, and transformers' versions of them."""

from typing import Any

import numpy as np
import pytest

from jaxlab.models import gpt
from jaxlab.models.vlm import model as vlm_model
from jaxlab.models.vlm.image_processing import (
    ImageConfig,
    preprocess_images,
)
from jaxlab.models.vlm.vision_encoder import (
    VisionSizes,
)

requires_transformers = pytest.mark.requires("torch", "transformers")
IMAGE = 35
TEXT = {
    "vocab_size": 40,
    "hidden_size": 32,
    "intermediate_size": 24,
    "num_hidden_layers": 3,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "initializer_range": 0.3,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 100.0,
        "mrope_section": [4, 2, 2],
    },
}
VISION = {
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_heads": 2,
    "patch_size": 4,
    "out_hidden_size": 32,
    "initializer_range": 0.3,
}
ARCHITECTURES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "Qwen3VL": (
        TEXT | {"head_dim": 16},
        {
            **VISION,
            "depth": 2,
            "num_position_embeddings": 25,
            "deepstack_visual_indexes": [0, 1],
        },
    ),
    "Qwen2_5_VL": (  # its windows are 2 x 2 blocks of patches
        TEXT | {"bos_token_id": 1, "eos_token_id": 2},
        VISION | {"depth": 3, "window_size": 16, "fullatt_block_indexes": [1]},
    ),
}
IMAGE_CONFIG = ImageConfig(patch=4, min_pixels=192, max_pixels=1024)


@pytest.fixture(scope="module", params=ARCHITECTURES)
def reference(request, tmp_path_factory):
    """Returns a transformers model with random weights, and its checkpoint folder."""
    import torch
    import transformers

    torch.set_num_threads(1)  # the model is tiny, and the machine is shared
    torch.manual_seed(0)
    text, vision = ARCHITECTURES[request.param]
    config = getattr(transformers, f"{request.param}Config")(
        text_config=text,
        vision_config=vision,
        image_token_id=IMAGE,
        video_token_id=36,
        vision_start_token_id=37,
        vision_end_token_id=38,
    )
    name = f"{request.param}ForConditionalGeneration"
    model = getattr(transformers, name)(config).eval()
    with torch.no_grad():  # move norms and biases off 1 and 0
        for key, x in model.named_parameters():
            if "norm" in key or "bias" in key:
                x.add_(0.2 * torch.randn_like(x))
    folder = tmp_path_factory.mktemp("reference")
    model.save_pretrained(folder)
    return model, folder


def random_images(*sizes):
    rng = np.random.default_rng(0)
    return [rng.integers(0, 256, (*size, 3), np.uint8) for size in sizes]


def batch(model):
    """Returns two sequences of text and images; the first has two images."""
    images = preprocess_images(random_images((16, 24), (9, 40), (16, 24)), IMAGE_CONFIG)
    rows = [[3, 4, 5, 37, IMAGE, 38, 6, 37, IMAGE, 38, 7], [37, IMAGE, 38, 8, 9]]
    rows = vlm_model.expand_image_tokens(model, rows, images.grids)
    longest = max(map(len, rows))
    return np.array([row + [1] * (longest - len(row)) for row in rows]), images


def torch_inputs(tokens_bt, images):
    import torch

    grids = [(1, *grid) for grid in images.grids]
    return {
        "input_ids": torch.tensor(tokens_bt).long(),
        "mm_token_type_ids": torch.tensor(tokens_bt == IMAGE).int(),
        "pixel_values": torch.tensor(images.patches_nc),
        "image_grid_thw": torch.tensor(grids),
    }


SIZES = VisionSizes(
    layers=1,
    width=8,
    heads=2,
    mlp=8,
    out=8,
    patch=4,
    places=0,
    deep=(),
    norm="rms",
    activation="swiglu",
    window=16,
)


def compute_logits(model, params, tokens_bt, patches_nc, grids):
    """Runs the vision encoder and the language model, as the VLM policy does."""
    features_kmd = vlm_model.encode_images(model, params, patches_nc, grids)
    inputs = vlm_model.merge_image_features(
        model, params, tokens_bt, features_kmd, grids
    )
    return gpt.GPT(model.text).apply({"params": params["text"]}, tokens_bt, **inputs)
