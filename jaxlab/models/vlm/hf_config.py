"""Converts between `VisionGPT` and the `config.json` of a checkpoint."""

import dataclasses
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.errors import UserError
from jaxlab.models.hf.config import (
    EXECUTION_FIELDS,
    find_config,
    from_hf_config,
    get_text_config,
    read_json_object,
    to_hf_config,
)
from jaxlab.models.hf.fields import (
    format_value,
    read_float,
    read_integer,
    read_section,
    unsupported,
)
from jaxlab.models.vlm import idefics3
from jaxlab.models.vlm.model import VisionGPT
from jaxlab.models.vlm.vision_encoder import VisionSizes
from jaxlab.storage import AnyPath


class VLMArchitecture(NamedTuple):
    """The features that distinguish one of Qwen's vision-language architectures."""

    model_type: str
    defaults: dict[str, Any]
    """The defaults of vision_config in transformers."""
    sections: list[int]
    """The default of mrope_section."""
    names: dict[str, str]
    """jaxlab module -> Hugging Face module, within the vision encoder."""
    vision: dict[str, Any] = {}
    """`VisionSizes` field values that the architecture implies."""


_COMMON_DEFAULTS = {
    "num_heads": 16,
    "in_channels": 3,
    "spatial_merge_size": 2,
    "temporal_patch_size": 2,
    "out_hidden_size": 3584,
}
_COMMON_NAMES = {
    "patches": "patch_embed.proj",
    "layer/norm1": "norm1",
    "layer/qkv": "attn.qkv",
    "layer/out": "attn.proj",
    "layer/norm2": "norm2",
}
VLM_ARCHITECTURES = {
    "Qwen3VLForConditionalGeneration": VLMArchitecture(
        "qwen3_vl",
        {
            **_COMMON_DEFAULTS,
            "depth": 27,
            "hidden_size": 1152,
            "hidden_act": "gelu_pytorch_tanh",
            "intermediate_size": 4304,
            "patch_size": 16,
            "num_position_embeddings": 2304,
            "deepstack_visual_indexes": [8, 16, 24],
        },
        [24, 20, 20],
        {
            **_COMMON_NAMES,
            "positions": "pos_embed",
            "layer/up": "mlp.linear_fc1",
            "layer/down": "mlp.linear_fc2",
            "merger/norm": "norm",
            "merger/up": "linear_fc1",
            "merger/down": "linear_fc2",
        },
    ),
    "Qwen2_5_VLForConditionalGeneration": VLMArchitecture(
        "qwen2_5_vl",
        {
            **_COMMON_DEFAULTS,
            "depth": 32,
            "hidden_size": 3584,
            "hidden_act": "silu",
            "intermediate_size": 3420,
            "patch_size": 14,
            "window_size": 112,
            "fullatt_block_indexes": [7, 15, 23, 31],
        },
        [16, 24, 24],
        {
            **_COMMON_NAMES,
            "layer/gate": "mlp.gate_proj",
            "layer/up": "mlp.up_proj",
            "layer/down": "mlp.down_proj",
            "merger/norm": "ln_q",
            "merger/up": "mlp.0",
            "merger/down": "mlp.2",
        },
        {"places": 0, "deep": (), "norm": "rms", "activation": "swiglu"},
    ),
}


def get_module_name(first: str, rest: list[str], model: VisionSizes) -> str:
    """Returns the module of the parameter of Qwen's vision encoder with these keys."""
    default = VisionSizes.activation
    names = next(
        architecture.names
        for architecture in VLM_ARCHITECTURES.values()
        if architecture.vision.get("activation", default) == model.activation
    )
    kind, _, index = first.partition("_")
    if kind == "layer":
        return f"blocks.{index}.{names[f'layer/{rest[0]}']}"
    if kind == "deep":
        return f"deepstack_merger_list.{index}.{names[f'merger/{rest[0]}']}"
    if kind == "merger":
        return f"merger.{names[f'merger/{rest[0]}']}"
    return names[first]


# `VisionSizes` field -> vision_config field.
_INTEGER_FIELDS = {
    "layers": "depth",
    "width": "hidden_size",
    "heads": "num_heads",
    "mlp": "intermediate_size",
    "out": "out_hidden_size",
    "patch": "patch_size",
    "frames": "temporal_patch_size",
    "merge": "spatial_merge_size",
    "window": "window_size",
}
_LIST_FIELDS = {"deep": "deepstack_visual_indexes", "full": "fullatt_block_indexes"}


def load_config(folder: str | AnyPath) -> VisionGPT:
    """Reads a vision-language checkpoint's config.json.

    Raises:
        UserError: the architecture or one of its features is not supported.
    """
    path = find_config(folder)
    return _parse_config(read_json_object(path), path)


def _parse_config(values: dict[str, Any], path: AnyPath) -> VisionGPT:
    names = values.get("architectures")
    name = str(names[0]) if isinstance(names, list) and names else ""
    if name == idefics3.ARCHITECTURE:
        return idefics3.parse_config(values, path)
    if name not in VLM_ARCHITECTURES:
        raise UserError(
            f"{path}: architectures {format_value(names)} is not a supported "
            f"vision-language model; {', '.join(VLM_ARCHITECTURES)} and "
            f"{idefics3.ARCHITECTURE} are"
        )
    architecture = VLM_ARCHITECTURES[name]
    language = get_text_config(values, path)
    text = from_hf_config(language, path)
    rope = language.get("rope_scaling") or language.get("rope_parameters") or {}
    default = {"mrope_section": architecture.sections}
    sections = _read_integers(default | rope, path, "mrope_section")
    interleaved = name.startswith("Qwen3")
    covers_head = interleaved or 2 * sum(sections) == text.head_dim
    if len(sections) != 3 or not covers_head:
        raise unsupported(path, "mrope_section", [*sections])
    if not interleaved and text.head_dim != text.width / text.heads:
        raise unsupported(path, "head_dim", text.head_dim)
    vision_config = read_section(values, path, "vision_config")
    sizes = _parse_vision_config(architecture, vision_config, path)
    if sizes.out != text.width or len(sizes.deep) > text.layers:
        raise UserError(
            f"{path}: vision_config is for a language model of width {sizes.out} and "
            f"at least {len(sizes.deep)} layers, and text_config has {text.width} and "
            f"{text.layers}"
        )
    token = read_integer(values, path, "image_token_id", 151655)
    time, row, column = sections
    return VisionGPT(text, sizes, token, (time, row, column), interleaved)


def _parse_vision_config(
    architecture: VLMArchitecture, vision_config: Mapping[str, Any], path: AnyPath
) -> VisionSizes:
    """Converts a vision_config to `VisionSizes`."""
    known = {*architecture.defaults, "rope_parameters"}
    values = architecture.defaults | {
        field: x
        for field, x in vision_config.items()
        if field in known and x is not None
    }
    rope = values.get("rope_parameters", {})
    positions_key = "num_position_embeddings"
    fields: dict[str, Any] = {
        attribute: read_integer(values, path, field)
        for attribute, field in _INTEGER_FIELDS.items()
        if field in values
    }
    for attribute, field in _LIST_FIELDS.items():
        if field in values:
            fields[attribute] = _read_integers(values, path, field)
    if positions_key in values:
        fields["places"] = math.isqrt(read_integer(values, path, positions_key))
    theta = read_float(rope, path, "rope_theta", 10000.0)
    sizes = VisionSizes(**architecture.vision | fields, rope_theta=theta)
    deep = {*sizes.deep}
    for field, supported in {
        "hidden_act": values["hidden_act"] == architecture.defaults["hidden_act"],
        "in_channels": values["in_channels"] == 3,
        "num_heads": sizes.width % (4 * sizes.heads) == 0,
        positions_key: sizes.places**2 == values.get(positions_key, 0),
        "window_size": (sizes.window or math.inf) >= sizes.patch * sizes.merge,
        "deepstack_visual_indexes": len(deep) == len(sizes.deep)
        and deep <= {*range(sizes.layers)},
        "rope_parameters": rope.get("rope_type", "axial") in ("axial", "default"),
    }.items():
        if not supported:
            raise unsupported(path, field, values[field])
    return sizes


def _read_integers(
    values: Mapping[str, Any], path: AnyPath, field: str
) -> tuple[int, ...]:
    value = values[field]
    if isinstance(value, list) and all(type(x) is int for x in value):
        return tuple(value)
    raise unsupported(path, field, value)


def to_json(model: VisionGPT, dtype: str, context: int) -> dict[str, Any]:
    """Returns the config.json of a model; see `hf.config.to_hf_config`."""
    language = to_hf_config(model.text, None, dtype, context)
    path = Path("config.json")
    candidates = [idefics3.format_config(model, language)]
    if not model.vision.siglip:
        candidates = [
            _config_for_architecture(model, name, architecture, language)
            for name, architecture in VLM_ARCHITECTURES.items()
        ]
    for values in candidates:
        if get_text_config(values, path)["architectures"] == language["architectures"]:
            if _same_architecture(_parse_config(values, path), model):
                return values
    raise UserError(
        "transformers has no such vision-language model: it is not Qwen3-VL, "
        "Qwen2.5-VL or Idefics3, and cannot be exported to Hugging Face"
    )


def _same_architecture(parsed: VisionGPT, model: VisionGPT) -> bool:
    execution = {field: getattr(model.text, field) for field in EXECUTION_FIELDS}
    text = dataclasses.replace(parsed.text, **execution)
    return dataclasses.replace(parsed, text=text) == model


def _config_for_architecture(
    model: VisionGPT, name: str, architecture: VLMArchitecture, language: dict[str, Any]
) -> dict[str, Any]:
    """Expresses `model` as closely as the given architecture can."""
    sizes = vars(model.vision)
    vision = {field: sizes[name] for name, field in _INTEGER_FIELDS.items()}
    vision |= {field: list(sizes[name]) for name, field in _LIST_FIELDS.items()}
    vision["num_position_embeddings"] = model.vision.places**2
    rope = language["rope_scaling"] or {"rope_type": "default"}
    text = {k: v for k, v in language.items() if k != "architectures"}
    return {
        "architectures": [name],
        "model_type": architecture.model_type,
        "image_token_id": model.image_token,
        "tie_word_embeddings": model.text.tied,
        "torch_dtype": language["torch_dtype"],
        "text_config": text
        | {
            "model_type": f"{architecture.model_type}_text",
            "rope_scaling": rope | {"mrope_section": [*model.sections]},
        },
        "vision_config": architecture.defaults
        | {field: x for field, x in vision.items() if field in architecture.defaults}
        | {
            "model_type": f"{architecture.model_type}_vision",
            "rope_parameters": {
                "rope_type": "axial",
                "rope_theta": model.vision.rope_theta,
            },
        },
    }
