"""Image preprocessing for the vision encoder: resize, normalize, patchify.

The output matches `transformers.Qwen2VLImageProcessorPil`: blocks of merge x merge
patches in row-major order, and row-major patches within each block. For SmolVLM,
whose images are split into tiles, each tile counts as an image.

Shape suffixes: n patches, c values per patch (channel, time, row, column).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.models.vlm import tiling
from jaxlab.storage import AnyPath
from jaxlab.system.files import normalize_path

Grid = tuple[int, int]
"""The numbers of patch rows and columns in an image."""


class ImagePatches(NamedTuple):
    """The concatenated float32 patches of several images, and each image's grid."""

    patches_nc: np.ndarray
    grids: tuple[Grid, ...]


@dataclass(frozen=True)
class ImageConfig:
    """Image preprocessing settings; the defaults are those of Qwen3-VL."""

    patch: int = 16
    """Patch size, in pixels."""
    merge: int = 2
    """Spatial merge size: merge x merge patches become one token."""
    frames: int = 2
    """Temporal patch size; a still image is repeated this many times."""
    min_pixels: int = 256 * 256
    """Smaller images are upscaled to this area."""
    max_pixels: int = 4096 * 4096
    """Larger images are downscaled to this area."""
    mean: tuple[float, float, float] = (0.5, 0.5, 0.5)
    """Normalization mean of each RGB channel, on a scale of 0 to 1."""
    deviation: tuple[float, float, float] = (0.5, 0.5, 0.5)
    """Normalization standard deviation of each RGB channel."""
    tile: int | None = None
    """SmolVLM's square input size, in pixels. It replaces the limits on the area."""
    split: bool = True
    """With `tile`: whether a larger image gets tiles in addition to its overview."""
    longest_edge: int | None = None
    """With `tile`: the longer side is first scaled to this; None: it is kept."""


def read_image(path: str | Path) -> np.ndarray:
    """Reads any image file that Pillow supports as uint8[height, width, 3].

    Raises:
        UserError: the file is unreadable or is not an image.

    Examples:
        >>> from PIL import Image
        >>> from jaxlab.models import vlm
        >>> Image.new("L", (40, 30)).save("screen.png")
        >>> vlm.read_image("screen.png").shape
        (30, 40, 3)
    """
    from PIL import Image, ImageOps  # a dependency of tensorboard

    try:
        with Image.open(normalize_path(path)) as image:
            return np.asarray(ImageOps.exif_transpose(image).convert("RGB"))
    except (OSError, ValueError, Image.DecompressionBombError) as error:
        reason = getattr(error, "strerror", None) or "it is not an image, or is corrupt"
        raise UserError(f"cannot read {path}: {reason}") from None


def preprocess_images(
    images: Sequence[Any], config: ImageConfig | None = None
) -> ImagePatches:
    """Resizes, normalizes and patchifies images.

    Args:
        images: RGB images, each uint8[height, width, 3], of any sizes.
        config: the preprocessing settings; None: those of Qwen3-VL.

    Raises:
        UserError: an image has the wrong dtype or shape, or an aspect ratio above 200.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.models import vlm
        >>> vlm.preprocess_images([np.zeros((256, 512, 3), np.uint8)]).grids
        ((16, 32),)
    """
    config = config or ImageConfig()
    resized = (x for image in images for x in _resize(np.asarray(image), config))
    patchified = [_patchify(image, config) for image in resized]
    size = 3 * config.frames * config.patch**2
    empty = np.zeros((0, size), np.float32)
    patches_nc = np.concatenate([empty, *(patches for patches, _ in patchified)])
    return ImagePatches(patches_nc, tuple(grid for _, grid in patchified))


def format_image_tokens(image: Any, config: ImageConfig) -> str:
    """Returns the text that stands for an image in a prompt.

    It has one image token for each grid of `preprocess_images`.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.models import vlm
        >>> from jaxlab.models.vlm.image_processing import ImageConfig
        >>> image = np.zeros((64, 64, 3), np.uint8)
        >>> vlm.format_image_tokens(image, ImageConfig(tile=512))
        '<fake_token_around_image><global-img><image><fake_token_around_image>'
    """
    if config.tile is None:
        return "<|vision_start|><|image_pad|><|vision_end|>"
    settings = config.tile, config.longest_edge, config.split
    return tiling.format_tiles(*tiling.count_tiles(np.shape(image)[:2], *settings))


def _resize(image: np.ndarray, config: ImageConfig) -> list[np.ndarray]:
    """Returns the resized image, or its tiles."""
    from PIL import Image

    if image.dtype != np.uint8 or image.ndim != 3 or image.shape[2] != 3:
        raise UserError(
            f"an image is {image.dtype}{list(image.shape)}, and must be "
            "uint8[height, width, 3]; Pillow's convert('RGB') makes one"
        )
    if not image.size:
        raise UserError(f"an image is {image.shape[0]} x {image.shape[1]}, so empty")
    if config.tile is not None:
        return tiling.split_image(image, config.tile, config.longest_edge, config.split)
    height, width = smart_resize(image.shape[0], image.shape[1], config)
    resized = Image.fromarray(image).resize((width, height), Image.Resampling.BICUBIC)
    return [np.asarray(resized)]


def _patchify(image: np.ndarray, config: ImageConfig) -> tuple[np.ndarray, Grid]:
    height, width, _ = image.shape
    mean, deviation = (np.array(x, np.float32) for x in (config.mean, config.deviation))
    x = (image.astype(np.float32) / 255 - mean[None, None]) / deviation[None, None]
    rows = height // config.patch
    columns = width // config.patch
    return split_into_patches(x[None], config), (rows, columns)


def split_into_patches(images: Any, config: ImageConfig) -> Any:
    """Rearranges images [image, height, width, 3] as patches [n, c].

    It uses only array methods, so it takes and returns NumPy or JAX arrays.
    """
    count, height, width, channels = images.shape
    merge = config.merge
    patch = config.patch
    block = merge * patch
    x = images.reshape(
        count, height // block, merge, patch, width // block, merge, patch, channels
    )
    # To: image, block, patch in the block, channel, pixel in the patch.
    x = x.transpose(0, 1, 4, 2, 5, 7, 3, 6)
    # The encoder reads video, so an image is repeated as each frame of a patch.
    x = x[..., None, :, :].repeat(config.frames, axis=-3)
    return x.reshape(-1, channels * config.frames * patch**2)


def smart_resize(height: int, width: int, config: ImageConfig) -> tuple[int, int]:
    """Returns the height and width to resize to, as Qwen's `smart_resize` does.

    Both are multiples of the block size, within the pixel limits, and keep the aspect
    ratio as nearly as possible.

    Raises:
        UserError: the image is empty, or its aspect ratio is above 200.
    """
    if not min(height, width) or max(height, width) > 200 * min(height, width):
        raise UserError(
            f"an image is {height} x {width}; one side may be at most 200 times the "
            "other"
        )
    block = config.patch * config.merge
    area = height * width
    fit = [round(side / block) * block for side in (height, width)]
    if math.prod(fit) > config.max_pixels:
        shrink = math.sqrt(area / config.max_pixels)
        fit = [
            max(math.floor(side / shrink / block), 1) * block
            for side in (height, width)
        ]
    elif math.prod(fit) < config.min_pixels:
        grow = math.sqrt(config.min_pixels / area)
        fit = [math.ceil(side * grow / block) * block for side in (height, width)]
    return fit[0], fit[1]


# The only supported value of these fields of preprocessor_config.json.
_FIXED_FIELDS = {
    "do_resize": True,
    "do_rescale": True,
    "do_normalize": True,
    "rescale_factor": 1 / 255,
    "resample": 3,  # bicubic
}
_TILED_FIXED_FIELDS = {
    "do_rescale": True,
    "do_normalize": True,
    "rescale_factor": 1 / 255,
    "resample": 1,  # Lanczos
}
# The defaults of transformers.
_DEFAULTS = {
    "patch_size": 14,
    "merge_size": 2,
    "temporal_patch_size": 2,
    "size": {"shortest_edge": 56 * 56, "longest_edge": 28 * 28 * 1280},
    "image_mean": [0.48145466, 0.4578275, 0.40821073],
    "image_std": [0.26862954, 0.26130258, 0.27577711],
}
_TILED_DEFAULTS = {
    "do_resize": True,
    "do_image_splitting": True,
    "size": {"longest_edge": 4 * 364},
    "max_image_size": {"longest_edge": 364},
    "image_mean": [0.5] * 3,
    "image_std": [0.5] * 3,
}


def load_image_config(folder: str | AnyPath) -> ImageConfig:
    """Reads the image preprocessing settings of a Hugging Face checkpoint.

    Raises:
        UserError: the settings are missing or unsupported.
    """
    from jaxlab.models.hf.config import find_config, read_optional_json

    path, stored = _read_processor_config(folder)
    model = read_optional_json(find_config(folder))
    tiled = "Idefics3" in str(model.get("architectures"))
    values = _TILED_DEFAULTS if tiled else _DEFAULTS
    values = values | {field: x for field, x in stored.items() if x is not None}
    for field, supported in (_TILED_FIXED_FIELDS if tiled else _FIXED_FIELDS).items():
        if values.get(field) not in (supported, None):
            raise UserError(f"{path}: {field} {values[field]} is not supported")
    try:
        if tiled:
            return _parse_tiled(values, model)
        return ImageConfig(
            patch=int(values["patch_size"]),
            merge=int(values["merge_size"]),
            frames=int(values["temporal_patch_size"]),
            min_pixels=_pixel_limit(values, "min_pixels", "shortest_edge"),
            max_pixels=_pixel_limit(values, "max_pixels", "longest_edge"),
            mean=_parse_rgb(values["image_mean"]),
            deviation=_parse_rgb(values["image_std"]),
        )
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        kind = "an Idefics3" if tiled else "a Qwen-VL"
        raise UserError(f"{path} is not {kind} config: {error!r}") from None


def _parse_tiled(values: dict[str, Any], model: dict[str, Any]) -> ImageConfig:
    """Converts the settings of Idefics3, whose patch sizes are in config.json."""
    patch = int(model["vision_config"].get("patch_size") or 32)
    merge = int(model.get("scale_factor") or 2)
    tile = int(values["max_image_size"]["longest_edge"])
    if tile < 1 or tile % (patch * merge):
        raise ValueError(f"max_image_size must be a multiple of {patch * merge}")
    edge = int(values["size"]["longest_edge"]) if values["do_resize"] else None
    if edge is not None and edge < 1:
        raise ValueError("size must be positive")
    return ImageConfig(
        patch,
        merge,
        frames=1,
        mean=_parse_rgb(values["image_mean"]),
        deviation=_parse_rgb(values["image_std"]),
        tile=tile,
        split=bool(values["do_image_splitting"]),
        longest_edge=edge,
    )


def write_image_config(folder: Path, config: ImageConfig) -> None:
    """Updates the processor's files in `folder`, so that they load as `config`."""
    from jaxlab.models.hf.config import read_optional_json
    from jaxlab.models.hf.export import write_json

    fields: dict[str, Any] = {"image_mean": config.mean, "image_std": config.deviation}
    processor = read_optional_json(folder / "processor_config.json")
    if config.tile is None:
        least = config.min_pixels
        most = config.max_pixels
        fields["size"] = {"shortest_edge": least, "longest_edge": most}
        fields |= {"min_pixels": least, "max_pixels": most}
    else:
        fields["do_resize"] = config.longest_edge is not None
        fields["size"] = {"longest_edge": config.longest_edge or config.tile}
        fields["do_image_splitting"] = config.split
        fields["max_image_size"] = {"longest_edge": config.tile}
        processor["image_seq_len"] = (config.tile // config.patch // config.merge) ** 2
    if "image_processor" in processor:
        processor["image_processor"] |= fields
    if processor:
        write_json(folder / "processor_config.json", processor)
    if (path := folder / "preprocessor_config.json").exists():
        write_json(path, read_optional_json(path) | fields)


def _read_processor_config(
    name_or_path: str | AnyPath,
) -> tuple[AnyPath, dict[str, Any]]:
    """Returns the image processor's config file (it varies by version) and values."""
    # Imported here because it needs JAX, unlike the rest of this module.
    from jaxlab.data import hub
    from jaxlab.models.hf.config import read_json_object

    folder = hub.resolve(name_or_path, files=hub.PROCESSOR).folder
    for name, field in (("processor", "image_processor"), ("preprocessor", None)):
        path = folder / f"{name}_config.json"
        if path.exists():
            values = read_json_object(path)
            values = values.get(field) if field else values
            if isinstance(values, dict):
                return path, values
    raise UserError(f"{name_or_path} has no preprocessor_config.json")


def _pixel_limit(values: dict[str, Any], field: str, edge: str) -> int:
    """Returns a pixel limit: a top-level field in older files, else part of `size`."""
    size = values["size"]
    return int(values.get(field) or size.get(edge) or size[field])


def _parse_rgb(values: list) -> tuple[float, float, float]:
    red, green, blue = map(float, values)
    return red, green, blue
