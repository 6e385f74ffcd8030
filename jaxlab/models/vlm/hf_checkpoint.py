"""Loads and saves Hugging Face checkpoints of vision-language models.

`jaxlab.models.hf` loads only the language model of such a checkpoint.
"""

import dataclasses
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
import optax
from jax.tree_util import DictKey, KeyPath

from jaxlab.core.param_types import AdaptedMatrix
from jaxlab.data import hub
from jaxlab.errors import ConfigError
from jaxlab.models.hf import loader
from jaxlab.models.hf.base_files import SIDE_FILES, copy_files, fetch_side_files
from jaxlab.models.hf.config import read_json_object
from jaxlab.models.hf.export import (
    atomic_folder,
    list_tensors,
    write_json,
    write_safetensors,
)
from jaxlab.models.hf.fields import read_section
from jaxlab.models.hf.weight_map import (
    TensorMapping,
    get_tensor_mapping,
    multimodal_tensor_name,
    text_tensor_name,
)
from jaxlab.models.vlm import idefics3, vision_encoder
from jaxlab.models.vlm.hf_config import get_module_name, load_config, to_json
from jaxlab.models.vlm.image_processing import ImageConfig, write_image_config
from jaxlab.models.vlm.model import VisionGPT
from jaxlab.models.vlm.vision_encoder import VisionSizes
from jaxlab.storage import AnyPath


class Checkpoint(NamedTuple):
    """A fine-tuned model, with all that `jaxlab export` writes."""

    model: VisionGPT
    params: Any
    """As from `load_params`; matrices may have LoRA adapters."""
    image_config: ImageConfig
    base: str
    """The Hub name or folder of the pretrained model."""
    prompt: str = ""
    """The prompt that it was trained on, with placeholders, for the model card."""


def load_params(
    folder: str | AnyPath,
    dtype: Literal["float32", "bfloat16"] = "float32",
    *,
    scan: bool = False,
) -> tuple[VisionGPT, dict[str, Any]]:
    """Loads a SmolVLM, Qwen3-VL or Qwen2.5-VL checkpoint, such as UI-TARS-1.5-7B.

    Args:
        folder: see `jaxlab.models.hf.load_params`.
        dtype: both the storage and the compute dtype.
        scan: stack the language model's layers, which then compiles faster.

    Returns:
        The config, and the parameters under the keys "text" and "vision".

    Raises:
        UserError: the checkpoint is unsupported or corrupt.
    """
    model = load_config(folder)
    model = dataclasses.replace(
        model, text=dataclasses.replace(model.text, dtype=dtype, scan=scan)
    )
    return model, read_params(folder, model, lambda path, x: x, dtype)


def read_params(
    folder: str | AnyPath,
    model: VisionGPT,
    keep: Callable[[KeyPath, jax.Array], Any],
    dtype: str = "float32",
) -> dict[str, Any]:
    """Reads the parameters in `dtype`; `keep` maps each, given its path and value."""

    def keep_in(part: str) -> Callable[[KeyPath, jax.Array], Any]:
        return lambda path, x: keep((DictKey(part), *path), x)

    _, text = loader.load_params(
        folder, model.text, keep=keep_in("text"), dtype_fn=lambda _: dtype
    )
    folder = hub.resolve(folder, files=hub.WEIGHTS).folder
    shapes = jax.eval_shape(
        partial(vision_encoder.init_params, model.vision), jax.random.key(0)
    )
    tensors = loader.open_tensors(folder, _vision_tensor_name)
    mapping_fn = partial(_vision_mapping, model=model.vision)
    vision = loader.read_param_tree(
        folder,
        tensors,
        mapping_fn,
        shapes,
        keep=keep_in("vision"),
        dtype_fn=lambda _: dtype,
    )
    return {"text": text, "vision": vision}


def save(
    folder: str | AnyPath,
    model: VisionGPT,
    params: optax.Params,
    base: str | AnyPath | None = None,
    *,
    dtype: Literal["float32", "bfloat16"] = "float32",
    context: int = 32768,
    max_shard_size: int = 5_000_000_000,
    image_config: ImageConfig | None = None,
    card: str = "",
) -> None:
    """Atomically writes a vision-language checkpoint that `transformers` can load.

    Args:
        folder: a new or empty folder.
        model: the config.
        params: its parameters, fully addressable by this process. LoRA adapters are
            merged.
        base: the original checkpoint, whose tokenizer, image processor config and
            special token ids are copied.
        dtype: dtype of the saved tensors.
        context: see `jaxlab.models.hf.save`; the value of `base` takes precedence.
        max_shard_size: see `jaxlab.models.hf.save`.
        image_config: replaces the image processor settings of `base`.
        card: the text of README.md, if any.

    Raises:
        UserError: transformers has no equivalent architecture, or the folder is not
            empty or not writable.
    """
    config = to_json(model, dtype, context)
    if image_config is not None and base is None:
        raise ConfigError("image_config changes the processor of base; pass base too")
    params = merge_adapters(params, dtype)
    with atomic_folder(folder) as target:
        if base is not None:
            _inherit_config(hub.resolve(base).folder, config)
            copy_processor(base, target, image_config)
        if card:
            (target / "README.md").write_text(card, encoding="utf-8")
        mapping_fn = partial(get_export_mapping, model=model)
        tensors = list_tensors(params, mapping_fn, dtype)
        write_safetensors(target, tensors, dtype, max_shard_size)
        write_json(target / "config.json", config)


def merge_adapters(params: Any, dtype: str = "float32") -> Any:
    """Merges each LoRA adapter into a matrix of `dtype`; keeps the other arrays."""
    is_adapted = lambda x: isinstance(x, AdaptedMatrix)  # noqa: E731
    return jax.tree.map(
        lambda x: x.astype(dtype) if is_adapted(x) else x, params, is_leaf=is_adapted
    )


def _inherit_config(base: AnyPath, config: dict[str, Any]) -> None:
    """Copies the base's token ids and context length into `config`."""
    base_config = read_json_object(base / "config.json")
    text = base_config.get("text_config") or base_config
    vision = read_section(base_config, base, "vision_config")
    vision = {k: x for k, x in vision.items() if k not in ("dtype", "torch_dtype")}
    config["vision_config"] = vision | config["vision_config"]
    for field, value in base_config.items():
        if field.endswith("_token_id"):
            config.setdefault(field, value)
    for field in ("bos_token_id", "eos_token_id", "max_position_embeddings"):
        if text.get(field) is not None:
            config["text_config"][field] = text[field]


def copy_processor(
    base: str | AnyPath, target: Path, image_config: ImageConfig | None
) -> None:
    """Copies a checkpoint's tokenizer, image processor and generation config."""
    source = fetch_side_files(base)
    copy_files(source, target, SIDE_FILES)
    for path in source.iterdir():
        rewritten = path.name in ("config.json", "model.safetensors.index.json")
        if path.suffix in (".json", ".jinja", ".txt") and not rewritten:
            (target / path.name).write_bytes(path.read_bytes())
    if image_config is not None:
        write_image_config(target, image_config)


def get_export_mapping(path: KeyPath, model: VisionGPT) -> TensorMapping:
    """Returns the tensors of any parameter, with the names of transformers 5."""
    if path[0].key == "vision":
        return _vision_mapping(path[1:], model.vision)
    mapping = get_tensor_mapping(path[1:], model.text)
    architecture = idefics3.ARCHITECTURE if model.vision.siglip else "Qwen"
    names = np.vectorize(multimodal_tensor_name, [object])(mapping.names, architecture)
    return mapping._replace(names=np.array(names, object))


def _vision_tensor_name(name: str) -> str | None:
    return None if text_tensor_name(name) else "model." + name.removeprefix("model.")


def _vision_mapping(path: KeyPath, model: VisionSizes) -> TensorMapping:
    """Returns the tensor of a parameter of the vision encoder."""
    first, *rest = (key.key for key in path)
    if model.siglip:
        module = idefics3.get_module_name(first, rest)
        shape = (model.width, 3, model.patch, model.patch)
    else:
        module = f"visual.{get_module_name(first, rest, model)}"
        shape = (model.width, 3, model.frames, model.patch, model.patch)
    suffix = "bias" if rest[-1:] == ["bias"] else "weight"
    is_kernel = rest[-1:] == ["kernel"]
    is_convolution = is_kernel and first == "patches"
    names = np.array(f"model.{module}.{suffix}", object)
    return TensorMapping(names, is_kernel, 0.0, shape if is_convolution else ())
