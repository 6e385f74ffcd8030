"""Saves LoRA adapters in the format of Hugging Face `peft`."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from jax.tree_util import DictKey

from jaxlab.core.param_types import LowRank
from jaxlab.data.tokenizer import Tokenizer
from jaxlab.errors import UserError
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.architectures import MULTIMODAL_TEXT_DEFAULTS
from jaxlab.models.hf.base_model import BaseModel, inspect_model
from jaxlab.models.hf.export import atomic_folder, write_json
from jaxlab.models.hf.weight_map import get_tensor_mapping, multimodal_tensor_name
from jaxlab.storage import AnyPath


def save_adapter(
    folder: str | AnyPath,
    model: GPT,
    tuned: Mapping[str, Any],
    base: str | BaseModel,
    tokenizer: Tokenizer | None = None,
) -> None:
    """Writes adapter_config.json and adapter_model.safetensors.

    Args:
        folder: a new or empty folder.
        model: the resolved config.
        tuned: the trainable parameters by name.
        base: the base model, or its path or Hub name.
        tokenizer: saved too, if given. If it has more tokens than the base's embedding
            has rows, peft's `AutoPeftModel` adds the mean row for each, as jaxlab does.

    Raises:
        UserError: the run trained more than adapters, or `folder` is not empty or not
            writable.
    """
    if not any(isinstance(x, LowRank) for x in tuned.values()):
        raise UserError("the run has no adapters (--lora.rank); export the whole model")
    if isinstance(base, str):
        base = inspect_model(base)._replace(path=base) if base else BaseModel()
    tensors, config = convert_adapters(model, tuned, base)
    with atomic_folder(folder) as staging:
        write_adapter(staging, tensors, config)
        if tokenizer is not None:
            tokenizer.save(staging / "tokenizer.json")


def convert_adapters(
    model: GPT, tuned: Mapping[str, Any], base: BaseModel
) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Returns peft's tensors and config; see `save_adapter`."""
    architecture, *_ = base.config.get("architectures") or [""]
    is_multimodal = architecture in MULTIMODAL_TEXT_DEFAULTS
    tensors: dict[str, np.ndarray] = {}
    modules: list[str] = []
    rank, scale = 0, 1.0
    for name, adapter in tuned.items():
        if not isinstance(adapter, LowRank) or not name.endswith("/kernel"):
            raise UserError(
                f"a peft adapter can hold only low-rank adapters of linear layers, "
                f"but the run has trained {name}; export the whole model"
            )
        path = tuple(map(DictKey, name.split("/")))
        a, b = np.asarray(adapter.a), np.asarray(adapter.b)
        rank, scale = a.shape[-1], adapter.scale
        for position, tensor in np.ndenumerate(get_tensor_mapping(path, model).names):
            module = str(tensor).removesuffix(".weight")
            if is_multimodal:
                module = multimodal_tensor_name(module, architecture)
            modules.append(module)
            for letter, matrix in (("A", a[position]), ("B", b[position])):
                key = f"base_model.model.{module}.lora_{letter}.weight"
                tensors[key] = np.ascontiguousarray(matrix.T, np.float32)
    return tensors, {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.name or base.path or "",
        "revision": base.revision,
        "r": rank,
        "lora_alpha": scale * rank,
        "lora_dropout": 0.0,
        # Short names would match the vision encoder's modules too.
        "target_modules": sorted(modules)
        if is_multimodal
        else _target_modules(modules, model.layers),
        "bias": "none",
        "fan_in_fan_out": False,
        "inference_mode": True,
    }


def write_adapter(
    folder: Path, tensors: dict[str, np.ndarray], config: dict[str, Any]
) -> None:
    """Writes the result of `convert_adapters` into an existing folder."""
    from safetensors.numpy import save_file

    save_file(tensors, folder / "adapter_model.safetensors", metadata={"format": "pt"})
    write_json(folder / "adapter_config.json", config)


def _target_modules(modules: list[str], layers: int) -> list[str]:
    """Returns short module names if every layer has them, else full names."""
    short = [re.sub(r".*\.", "", module) for module in modules]
    in_all_layers = all(short.count(name) == layers for name in short)
    return sorted({*(short if in_all_layers else modules)})
