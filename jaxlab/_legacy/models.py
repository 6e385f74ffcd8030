"""Wrappers that combine functions which the commands call separately."""

from collections.abc import Mapping
from typing import Any

from jaxtyping import Array, Float, Int

from jaxlab.models import gpt
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.base_model import BaseModel, inspect_model
from jaxlab.models.hf.export import atomic_folder
from jaxlab.models.hf.peft_export import convert_adapters, write_adapter
from jaxlab.models.vlm.image_processing import Grid
from jaxlab.models.vlm.model import VisionGPT, encode_images, merge_image_features
from jaxlab.storage import AnyPath


def apply(
    model: VisionGPT,
    params: Mapping[str, Any],
    tokens_bt: Int[Array, "b t"],
    patches_nc: Float[Array, "n c"],
    grids: tuple[Grid, ...],
    **options: Any,
) -> Any:
    """Computes next-token logits, float32[b, t, v].

    Args:
        model: the config.
        params: see `init_params`.
        tokens_bt: ids after `expand_image_tokens`; images fill the placeholders in
            row-major order. If their number is wrong, logits are NaN from the first on.
        patches_nc: from `preprocess_images`.
        grids: from `preprocess_images`; static under `jax.jit`.
        options: `features` or `segments_bt` of `gpt.GPT`.
    """
    options |= multimodal_inputs(model, params, tokens_bt, patches_nc, grids)
    return gpt.GPT(model.text).apply({"params": params["text"]}, tokens_bt, **options)


def multimodal_inputs(
    model: VisionGPT,
    params: Mapping[str, Any],
    tokens_bt: Int[Array, "b t"],
    patches_nc: Float[Array, "n c"],
    grids: tuple[Grid, ...],
) -> dict[str, Array]:
    """Returns the keyword arguments that pass the images to `gpt.GPT`."""
    if not grids:
        return {}
    features_kmd = encode_images(model, params, patches_nc, grids)
    return merge_image_features(model, params, tokens_bt, features_kmd, grids)


def save_adapter(
    folder: str | AnyPath,
    model: GPT,
    tuned: Mapping[str, Any],
    base: str | BaseModel,
) -> None:
    """Writes adapter_config.json and adapter_model.safetensors.

    Args:
        folder: a new or empty folder.
        model: the resolved config.
        tuned: the trainable parameters by name.
        base: the base model, or its path or Hub name.

    Raises:
        UserError: peft cannot express what the run trained, or `folder` is not empty
            or not writable.
    """
    if isinstance(base, str):
        base = inspect_model(base)._replace(path=base) if base else BaseModel()
    tensors, config = convert_adapters(model, tuned, base)
    with atomic_folder(folder) as staging:
        write_adapter(staging, tensors, config)
