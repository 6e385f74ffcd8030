"""Maps parameter paths to the names and layouts of Hugging Face tensors."""

from typing import NamedTuple

import numpy as np
from jax.tree_util import KeyPath

from jaxlab.models.gpt_sizes import GPTSizes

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
    "norm/scale": "model.norm",
    "output": "lm_head",
}


# Tensor name prefixes in multimodal checkpoints: language model, then vision encoder.
_TEXT_PREFIXES = {
    "language_model.model.": "model.",
    "language_model.lm_head.": "lm_head.",
    "model.language_model.": "model.",
    "model.text_model.": "model.",
}
_VISION_PREFIXES = (
    "vision_tower.",
    "multi_modal_projector.",
    "visual.",
    "vision_model.",
    "connector.",
)


def text_tensor_name(name: str) -> str | None:
    """Returns a tensor's name in a text-only model, or None for a vision tensor."""
    if name.removeprefix("model.").startswith(_VISION_PREFIXES):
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
    keys = [entry.key for entry in path]
    first = keys[0]
    leaf = keys[-1]
    if first == "layers":  # scanned: one array stacks all layers
        names = [_name_in_layer(keys[1:], i, model) for i in range(model.layers)]
    elif first.startswith("layer_"):
        names = _name_in_layer(keys[1:], first.removeprefix("layer_"), model)
    else:
        names = _TOP_LEVEL["/".join(keys)] + ".weight"
    is_gemma_norm = leaf == "scale" and model.norms == "both"
    return TensorMapping(
        names=np.array(names, object),
        transposed=leaf not in ("embedding", "scale", "bias"),
        offset=1.0 if is_gemma_norm else 0.0,
    )


def _name_in_layer(
    keys: list[str], layer: int | str, model: GPTSizes
) -> str | list[str]:
    """Returns the tensor name of a layer's parameter, or one name for each expert."""
    modules = _SANDWICH_LAYER if model.norms == "both" else _LAYER
    if model.experts:
        modules = modules | (_QWEN_MOE if model.qk_norm else _MIXTRAL_MOE)
    leaf = keys[-1]
    # The weights of `Experts` have no module of their own, so their key names it.
    module_keys = keys[:-1] if leaf in ("kernel", "scale", "bias") else keys
    module = modules["/".join(module_keys)]
    kind = "bias" if leaf == "bias" else "weight"
    name = f"model.layers.{layer}.{module}.{kind}"
    if "{}" not in name:
        return name
    return [name.format(expert) for expert in range(model.experts)]
