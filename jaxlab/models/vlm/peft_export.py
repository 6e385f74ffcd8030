"""Saves a fine-tuned vision-language model as a `peft` adapter of its base."""

from functools import partial
from typing import Any

import jax
import numpy as np
from jax.tree_util import KeyPath

from jaxlab.core.lora import weight_name
from jaxlab.core.param_types import AdaptedMatrix
from jaxlab.errors import UserError
from jaxlab.models.hf.base_model import inspect_model
from jaxlab.models.hf.export import atomic_folder, list_tensors
from jaxlab.models.hf.peft_export import (
    convert_adapters,
    find_vllm_obstacle,
    write_adapter,
)
from jaxlab.models.vlm import hf_checkpoint
from jaxlab.storage import AnyPath
from jaxlab.system.logs import Sink, get_logger

logger = get_logger(__name__)


def save_adapter(
    folder: str | AnyPath,
    checkpoint: hf_checkpoint.Checkpoint,
    card: str = "",
    warn: Sink = logger.warning,
) -> None:
    """Atomically writes the adapter, the processor, and `card` as README.md.

    The adapter holds the language model's LoRA matrices, and in `modules_to_save` each
    module of the vision encoder that differs from the base's. `warn` receives a message
    if vLLM would reject it.

    Raises:
        UserError: the language model has no LoRA matrices or differs in other weights,
            or `folder` is not empty or not writable.
    """
    model = checkpoint.model
    params = checkpoint.params
    leaves = jax.tree.leaves_with_path(params["text"], is_leaf=_is_adapted)
    tuned = {weight_name(path): x.adapter for path, x in leaves if _is_adapted(x)}
    if not tuned:
        raise UserError(
            "the run has no adapters (--policy.lora.rank); export the whole model"
        )
    params = {**params, "vision": hf_checkpoint.merge_adapters(params["vision"])}
    differs = hf_checkpoint.read_params(
        checkpoint.base, model, partial(_differs, params)
    )
    for path, changed in jax.tree.leaves_with_path(differs["text"]):
        if changed:
            raise UserError(
                f"{weight_name(path)} differs from that of {checkpoint.base}, which "
                "an adapter cannot express; export the whole model"
            )
    base = inspect_model(checkpoint.base)
    tensors, config = convert_adapters(model.text, tuned, base)

    mapping_fn = partial(hf_checkpoint.get_export_mapping, model=model)
    modules = {
        str(mapping_fn(path).names).rpartition(".")[0]
        for path, changed in jax.tree.leaves_with_path(differs)
        if changed
    }
    vision = {"vision": params["vision"]}
    for name, _, fetch in list_tensors(vision, mapping_fn, "float32"):
        if name.rpartition(".")[0] in modules:
            tensors[f"base_model.model.{name}"] = fetch()
    config["modules_to_save"] = sorted(modules) or None
    # peft has no task type for these models, so AutoPeftModel needs the class.
    config["task_type"] = None
    config["auto_mapping"] = {
        "base_model_class": base.config["architectures"][0],
        "parent_library": "transformers",
    }
    with atomic_folder(folder) as staging:
        hf_checkpoint.copy_processor(checkpoint.base, staging, checkpoint.image_config)
        if card:
            (staging / "README.md").write_text(card, encoding="utf-8")
        write_adapter(staging, tensors, config)
    if message := find_vllm_obstacle(config):
        warn(message)


def _differs(params: Any, path: KeyPath, stored: jax.Array) -> bool:
    """Returns whether a parameter, without its adapter, differs from the base's."""
    for key in path:
        params = params[key.key]
    weight = params.base if _is_adapted(params) else params
    return not np.array_equal(weight, np.asarray(stored).astype(weight.dtype))


def _is_adapted(x: object) -> bool:
    return isinstance(x, AdaptedMatrix)
