from .hf_checkpoint import load_params, save
from .hf_config import load_config
from .image_processing import (
    format_image_tokens,
    load_image_config,
    preprocess_images,
    read_image,
)
from .model import VisionGPT, generate

__all__ = [
    "VisionGPT",
    "format_image_tokens",
    "generate",
    "load_config",
    "load_image_config",
    "load_params",
    "preprocess_images",
    "read_image",
    "save",
]
