"""Saves LoRA adapters in the format of Hugging Face `peft`."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.tree_util import DictKey

from jaxlab.core.lora import weight_name
from jaxlab.core.param_types import LowRank, TokenRows
from jaxlab.errors import UserError
from jaxlab.models import gpt
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.base_model import BaseModel
from jaxlab.models.hf.config import is_checkpoint
from jaxlab.models.hf.export import write_json
from jaxlab.models.hf.families import FAMILIES
from jaxlab.models.hf.token_rows import read_token_rows
from jaxlab.models.hf.weight_map import get_tensor_mapping, multimodal_tensor_name


def convert_adapters(
    model: GPT, tuned: Mapping[str, Any], base: BaseModel
) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Returns peft's tensors and config, for `write_adapter`.

    Args:
        model: the resolved config.
        tuned: the trainable parameters by name.
        base: the base model.

    Raises:
        UserError: peft cannot express what the run trained.
    """
    adapters = [x for x in tuned.values() if isinstance(x, LowRank)]
    if not adapters:
        raise UserError("the run has no adapters (--lora.rank); export the whole model")
    if model.blocks and any(_is_expert(model, name) for name in tuned):
        raise UserError(
            "the run has trained experts, which this family's adapters cannot hold; "
            "export the whole model"
        )
    rank = adapters[0].a.shape[-1]
    scale = adapters[0].scale
    architecture = base.multimodal_architecture
    tensors: dict[str, np.ndarray] = {}
    targets = []
    expert_targets = set()
    saved_modules = set()
    token_ids = {}
    for name, value in _complete_experts(model, tuned, rank).items():
        _check_expressible(model, tuned, name)
        mapping = get_tensor_mapping(tuple(map(DictKey, name.split("/"))), model)
        value = jax.device_get(value)
        for position, tensor in np.ndenumerate(mapping.names):
            module, _, kind = str(tensor).rpartition(".")
            if architecture:
                module = multimodal_tensor_name(module, architecture)
            if isinstance(value, TokenRows):
                token_ids[module] = [*map(int, value.deltas)]
                arrays = _convert_token_rows(value, base, str(tensor))
            elif isinstance(value, LowRank):
                is_table = name.endswith("embedding")
                key = "lora_embedding_{}" if is_table else "lora_{}.weight"
                a = value.a[position]
                b = value.b[position]
                arrays = {key.format("A"): a.T, key.format("B"): b.T}
                if _is_expert(model, name):
                    expert_targets.add(module.rpartition(".")[2])
                else:
                    targets.append(module)
            else:
                saved_modules.add(module)
                array = value[position] - np.float32(mapping.offset)
                array = array.T if mapping.transposed else array
                arrays = {kind: array.reshape(mapping.shape or array.shape)}
            for key, array in arrays.items():
                key = f"base_model.model.{module}.{key}"
                tensors[key] = np.ascontiguousarray(array, np.float32)
    if not architecture:  # short names would match a vision encoder's modules too
        targets = _target_modules(targets, model.layers)
    optional: dict[str, Any] = {
        "modules_to_save": sorted(saved_modules),
        "trainable_token_indices": token_ids,
    }
    if model.tied and "embedding" in tuned and not token_ids:
        optional["ensure_weight_tying"] = True
        embedding = np.array(tuned["embedding"], np.float32)
        tensors["base_model.model.lm_head.weight"] = embedding
    return tensors, {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.name or base.path or "",
        "revision": base.revision,
        "r": rank,
        "lora_alpha": scale * rank,
        "lora_dropout": 0.0,
        "target_modules": sorted({*targets, *expert_targets}),
        "bias": "none",
        "fan_in_fan_out": False,
        "inference_mode": True,
        **{name: value for name, value in optional.items() if value},
    }


def _is_expert(model: GPT, name: str) -> bool:
    """Returns whether a weight belongs to a mixture of experts or its router."""
    return model.has_experts and "/mlp/" in name


def _is_bare_tensor(family: str, name: str) -> bool:
    return name.endswith(tuple(FAMILIES[family].tensors))


def _list_shapes(model: GPT) -> dict[str, tuple[int, ...]]:
    leaves = jax.tree.leaves_with_path(gpt.param_shapes(model))
    return {weight_name(path): x.shape for path, x in leaves}


def _complete_experts(
    model: GPT, tuned: Mapping[str, Any], rank: int
) -> dict[str, Any]:
    """Adds zero adapters, since peft needs all three expert matrices in every layer.

    Each expert's adapter is stored on its own, like its weights in a checkpoint. peft
    fuses them on loading, as transformers 5 does with the weights.
    """
    kinds = {name.split("/")[2] for name in tuned if _is_expert(model, name)}
    if kinds - {"router"}:
        kinds |= {"gate", "up", "down"}
    completed = dict(tuned)
    for name, shape in _list_shapes(model).items() if kinds else ():
        if (
            name not in tuned
            and _is_expert(model, name)
            and name.split("/")[2] in kinds
        ):
            a = (*shape[:-1], rank)
            b = (*shape[:-2], rank, shape[-1])
            completed[name] = LowRank(np.zeros(a), np.zeros(b), 1.0)
    return completed


def _check_expressible(model: GPT, tuned: Mapping[str, Any], name: str) -> None:
    """Raises `UserError` if peft has no equivalent of how a weight was trained."""

    def is_trained(name: str) -> bool:
        return isinstance(tuned.get(name), jax.Array | np.ndarray)

    module = name.rpartition("/")[0]
    problem = None
    if name == "embedding" and model.tied and isinstance(tuned[name], LowRank):
        problem = "LoRA on a tied embedding"
    elif is_trained(name) and _is_expert(model, name):
        problem = "fully trained experts or routers"
    elif is_trained(name) and model.family and _is_bare_tensor(model.family, name):
        problem = "a tensor outside a module"
    elif is_trained(name) and f"{module}/bias" in _list_shapes(model):
        if not (is_trained(f"{module}/bias") and is_trained(f"{module}/kernel")):
            problem = "only one of a layer's matrix and bias"
    if problem:
        raise UserError(
            f"a peft adapter cannot hold {problem}, but the run has trained {name}; "
            "export the whole model"
        )


def _convert_token_rows(
    rows: TokenRows, base: BaseModel, tensor: str
) -> dict[str, np.ndarray]:
    """Returns peft's tensor, which despite its name holds the rows' new values."""
    if not (base.spec and is_checkpoint(base.spec)):
        raise UserError(
            "an adapter with trainable_tokens needs its base as a Hugging Face model, "
            f"but {base.spec or 'the run'} has none; pass --base if it has moved, or "
            "export the whole model"
        )
    before_nd = read_token_rows(base.spec, tensor, [*map(int, rows.deltas)])
    after_nd = before_nd + np.stack([*rows.deltas.values()])
    return {"token_adapter.trainable_tokens_delta": after_nd}


def find_vllm_obstacle(config: Mapping[str, Any]) -> str | None:
    """Returns a warning if vLLM would reject an adapter with this config.

    Its loader raises for any tensor that is no LoRA factor (vllm/lora/utils.py), and
    for `modules_to_save` (vllm/lora/peft_helper.py).
    """
    fields = {
        "trainable_token_indices": "token rows",
        "modules_to_save": "fully trained weights",
    }
    parts = [f"{text} ({name})" for name, text in fields.items() if config.get(name)]
    if not parts:
        return None
    return (
        f"the adapter holds {' and '.join(parts)}, which peft loads but vLLM rejects; "
        "for vLLM, export the whole model"
    )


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
