"""Maps parameter paths to the names and layouts of Hugging Face tensors."""

from typing import NamedTuple

import numpy as np
from jax.tree_util import KeyPath

from jaxlab.core import stacks
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.hf.families import FAMILIES
from jaxlab.models.layer_sizes import DeltaSizes, LayerSizes

# jaxlab module -> Hugging Face module, within a layer.
_LAYER = {
    "attention_norm": "input_layernorm",
    "attention/q": "self_attn.q_proj",
    "attention/k": "self_attn.k_proj",
    "attention/v": "self_attn.v_proj",
    "attention/out": "self_attn.o_proj",
    "attention/q_norm": "self_attn.q_norm",
    "attention/k_norm": "self_attn.k_norm",
    "attention_out_norm": "post_attention_layernorm",
    "mlp_norm": "post_attention_layernorm",
    "mlp/gate": "mlp.gate_proj",
    "mlp/up": "mlp.up_proj",
    "mlp/down": "mlp.down_proj",
    "mlp_out_norm": "post_feedforward_layernorm",
}
# With sandwich norms (Gemma), the MLP's input norm has another name.
_SANDWICH_LAYER = _LAYER | {"mlp_norm": "pre_feedforward_layernorm"}
# MoE modules of Qwen and of Mixtral; {} is the expert index.
_QWEN_MOE = {
    "mlp/router": "mlp.gate",
    "mlp/gate": "mlp.experts.{}.gate_proj",
    "mlp/up": "mlp.experts.{}.up_proj",
    "mlp/down": "mlp.experts.{}.down_proj",
}
_MIXTRAL_MOE = {
    "mlp/router": "block_sparse_moe.gate",
    "mlp/gate": "block_sparse_moe.experts.{}.w1",
    "mlp/up": "block_sparse_moe.experts.{}.w3",
    "mlp/down": "block_sparse_moe.experts.{}.w2",
}
_TOP_LEVEL = {
    "embedding": "model.embed_tokens",
    "norm": "model.norm",
    "output": "lm_head",
}


# Tensor name prefixes in multimodal checkpoints: language model, then other parts.
_TEXT_PREFIXES = {
    "language_model.model.": "model.",
    "language_model.lm_head.": "lm_head.",
    "model.language_model.": "model.",
    "model.text_model.": "model.",
}
_OTHER_PREFIXES = (
    "vision_tower.",
    "multi_modal_projector.",
    "visual.",
    "vision_model.",
    "connector.",
    "embed_vision.",
    "vision_embedder.",
    "audio_tower.",
    "embed_audio.",
    "mtp.",  # predicts further tokens, for speculative decoding
)


def text_tensor_name(name: str) -> str | None:
    """Returns a tensor's name in a text-only model, or None for another part's."""
    if name.removeprefix("model.").startswith(_OTHER_PREFIXES):
        return None
    for prefix, replacement in _TEXT_PREFIXES.items():
        if name.startswith(prefix):
            return replacement + name.removeprefix(prefix)
    return name


def multimodal_tensor_name(name: str, architecture: str) -> str:
    """Inverts `text_tensor_name`, with the names of transformers 5."""
    module = "text_model" if architecture.startswith("Idefics3") else "language_model"
    return name.replace("model.", f"model.{module}.", 1)


class TensorMapping(NamedTuple):
    """The checkpoint tensors that make up one parameter."""

    names: np.ndarray
    """Tensor names, indexed by the parameter's leading axes; a scalar for one tensor.
    """
    transposed: bool
    """Whether the tensor is [out, in] and the parameter [in, out]."""
    offset: float
    """Parameter minus tensor: Gemma's norms scale by 1 + weight."""
    shape: tuple[int, ...] = ()
    """The tensor's shape in the file, if its rank is above 2."""


def get_tensor_mapping(path: KeyPath, model: GPTSizes) -> TensorMapping:
    """Returns the tensors of the parameter at `path` in `gpt.init_params`'s tree."""
    name = "/".join(entry.key for entry in path)
    leaf = name.rpartition("/")[2]
    separate = list(stacks.unstack_name(name, model.layers, model.period))
    names = [_name_tensors(x, model) for x in separate]
    family = FAMILIES.get(model.family or "")
    is_less_one = (
        family.stores_norms_less_one(name) if family else model.norms == "both"
    )
    layer = _find_layer(separate[0], model)
    shape = ()
    if leaf == "conv" and layer and isinstance(layer.mixer, DeltaSizes):
        shape = (layer.mixer.channels, 1, layer.mixer.conv)
    return TensorMapping(
        names=np.array(names[0] if name in separate else names, object),
        transposed=leaf not in ("embedding", "scale", "bias"),
        offset=1.0 if leaf == "scale" and is_less_one else 0.0,
        shape=shape,
    )


def _find_layer(name: str, model: GPTSizes) -> LayerSizes | None:
    """Returns the layer that has a weight of an unscanned model, if any has."""
    match = stacks.SEPARATE.fullmatch(name)
    return match and model.list_layers()[int(match["layer"])]


def _name_tensors(name: str, model: GPTSizes) -> str | list[str]:
    """Returns the tensor name of an unscanned weight, or one for each expert."""
    match = stacks.SEPARATE.fullmatch(name)
    prefix = f"model.layers.{match['layer']}." if match else ""
    name = match["rest"] if match else name
    layer = match and _find_layer(match[0], model)
    experts = layer.experts if layer else None
    family = FAMILIES.get(model.family or "")
    modules = _TOP_LEVEL | (_SANDWICH_LAYER if model.norms == "both" else _LAYER)
    if experts:
        modules |= _QWEN_MOE if model.qk_norm or family else _MIXTRAL_MOE
    if family:
        modules |= family.modules
    module, _, leaf = name.rpartition("/")
    if family and name in family.tensors:
        tensor = family.tensors[name]
    elif leaf in ("kernel", "scale", "bias"):
        tensor = modules[module] + (".bias" if leaf == "bias" else ".weight")
    else:  # a weight without a module of its own, such as those of `Experts`
        tensor = f"{modules[name]}.weight"
    if experts and "{}" in tensor:
        return [prefix + tensor.format(expert) for expert in range(experts.count)]
    return prefix + tensor
