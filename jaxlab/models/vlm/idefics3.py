"""The config.json and the tensor names of Idefics3, the architecture of SmolVLM."""

from typing import Any

from jaxlab.errors import UserError
from jaxlab.models.hf.config import from_hf_config, get_text_config
from jaxlab.models.hf.fields import read_integer, read_section, unsupported
from jaxlab.models.vlm.model import VisionGPT
from jaxlab.models.vlm.vision_encoder import VisionSizes
from jaxlab.storage import AnyPath

ARCHITECTURE = "Idefics3ForConditionalGeneration"

# `VisionSizes` field -> vision_config field, and its default in transformers.
_INTEGER_FIELDS = {
    "layers": ("num_hidden_layers", 12),
    "width": ("hidden_size", 1152),
    "heads": ("num_attention_heads", 16),
    "mlp": ("intermediate_size", 3072),
    "patch": ("patch_size", 32),
}
# The only supported value of these fields of vision_config.
_FIXED_FIELDS = {
    "hidden_act": "gelu_pytorch_tanh",
    "layer_norm_eps": 1e-6,
    "num_channels": 3,
}
# jaxlab module -> Hugging Face module.
_TOP_LEVEL = {
    "patches": "vision_model.embeddings.patch_embedding",
    "positions": "vision_model.embeddings.position_embedding",
    "norm": "vision_model.post_layernorm",
    "connector": "connector.modality_projection.proj",
}
_LAYER = {
    "norm1": "layer_norm1",
    "q": "self_attn.q_proj",
    "k": "self_attn.k_proj",
    "v": "self_attn.v_proj",
    "out": "self_attn.out_proj",
    "norm2": "layer_norm2",
    "up": "mlp.fc1",
    "down": "mlp.fc2",
}


def parse_config(values: dict[str, Any], path: AnyPath) -> VisionGPT:
    """Converts the contents of a config.json, or raises `UserError`."""
    text = from_hf_config(get_text_config(values, path), path)
    vision = read_section(values, path, "vision_config")
    for field, supported in _FIXED_FIELDS.items():
        if vision.get(field) not in (supported, None):
            raise unsupported(path, field, vision[field])
    fields: dict[str, Any] = {
        name: read_integer(vision, path, *x) for name, x in _INTEGER_FIELDS.items()
    }
    sizes = VisionSizes(
        **fields,
        out=text.width,
        frames=1,
        merge=read_integer(values, path, "scale_factor", 2),
        places=read_integer(vision, path, "image_size", 224) // fields["patch"],
        deep=(),
        siglip=True,
    )
    if sizes.width % sizes.heads or not sizes.places:
        raise UserError(
            f"{path}: in vision_config, hidden_size must be a multiple of "
            "num_attention_heads, and image_size at least patch_size"
        )
    token = read_integer(values, path, "image_token_id", 128257)
    return VisionGPT(text, sizes, token, sections=())


def format_config(model: VisionGPT, language: dict[str, Any]) -> dict[str, Any]:
    """Expresses `model` as closely as Idefics3 can, given its text_config."""
    sizes = model.vision
    return {
        "architectures": [ARCHITECTURE],
        "model_type": "idefics3",
        "image_token_id": model.image_token,
        "scale_factor": sizes.merge,
        "tie_word_embeddings": model.text.tied,
        "torch_dtype": language["torch_dtype"],
        "text_config": {k: v for k, v in language.items() if k != "architectures"},
        "vision_config": {
            **{field: getattr(sizes, x) for x, (field, _) in _INTEGER_FIELDS.items()},
            **_FIXED_FIELDS,
            "image_size": sizes.places * sizes.patch,
        },
    }


def get_module_name(first: str, rest: list[str]) -> str:
    """Returns the module of the vision encoder's parameter that has these keys."""
    if first.startswith("layer_"):
        return f"vision_model.encoder.layers.{first[6:]}.{_LAYER[rest[0]]}"
    return _TOP_LEVEL[first]
