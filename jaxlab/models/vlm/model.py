"""The vision-language model (VLM): Qwen3-VL, Qwen2.5-VL or SmolVLM.

The vision encoder's outputs replace the embeddings of the image tokens. Qwen uses
multimodal RoPE (M-RoPE): an image's tokens share a time and differ in row and column.

Shape suffixes: b batch, t sequence, n patches, c values per patch, m image tokens, d
width, e RoPE frequencies, k features per image token, s shards. An image token's first
feature replaces its embedding; any others are DeepStack residuals, which are added
after the first layers.
"""

import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, Int

from jaxlab.errors import ConfigError
from jaxlab.models import generate as text
from jaxlab.models import gpt
from jaxlab.models.gpt_config import GPT
from jaxlab.models.vlm import vision_encoder
from jaxlab.models.vlm.image_processing import Grid, ImagePatches
from jaxlab.models.vlm.vision_encoder import VisionSizes, VisionTower
from jaxlab.parallel.mesh import constrain, count_shards


@dataclass(frozen=True)
class VisionGPT:
    """The config of a vision-language model; the defaults are those of Qwen3-VL."""

    text: GPT
    """The resolved language model; the vision encoder has its `dtype` and `remat`."""
    vision: VisionSizes = VisionSizes()
    image_token: int = 151655
    """The id of the image placeholder, which occurs once per block of patches."""
    sections: tuple[int, ...] = (24, 20, 20)
    """The numbers of M-RoPE frequencies for time, row and column; (): plain RoPE."""
    interleaved: bool = True
    """Whether the sections are interleaved, or contiguous as in Qwen2.5-VL."""


def init_params(model: VisionGPT, key: chex.PRNGKey) -> dict[str, Any]:
    """Initializes the parameters, under the keys "text" and "vision"."""
    keys = jax.random.split(key)
    return {
        "text": gpt.init_params(model.text, keys[0]),
        "vision": vision_encoder.init_params(model.vision, keys[1]),
    }


def encode_images(
    model: VisionGPT,
    params: Mapping[str, Any],
    patches_nc: Float[Array, "n c"],
    grids: tuple[Grid, ...],
) -> Float[Array, "k m d"]:
    """Runs the vision encoder; see `vision_encoder.VisionTower`."""
    encoder = VisionTower(model.vision, model.text.dtype)
    encode: Any = functools.partial(
        encoder.apply, {"params": params["vision"]}, remat=model.text.remat
    )
    shards = count_shards("batch", len(grids)) if len(set(grids)) == 1 else 1
    if shards == 1:
        return encode(patches_nc, grids)
    # Encode each shard's images separately. Indexing into the patches of all images
    # would make XLA gather all patches on each device.
    patches_snc = constrain(
        patches_nc.reshape(shards, -1, patches_nc.shape[1]), "batch"
    )
    features_skmd = jax.vmap(lambda x: encode(x, grids[::shards]))(patches_snc)
    features_ksmd = constrain(features_skmd, "batch").swapaxes(0, 1)
    return features_ksmd.reshape(len(features_ksmd), -1, features_ksmd.shape[-1])


def merge_image_features(
    model: VisionGPT,
    params: Mapping[str, Any],
    tokens_bt: Int[Array, "b t"],
    features_kmd: Float[Array, "k m d"],
    grids: tuple[Grid, ...],
) -> dict[str, Array]:
    """Returns the keyword arguments that pass the images to `gpt.GPT`.

    Args:
        model: the config.
        params: see `init_params`.
        tokens_bt: ids after `expand_image_tokens`; images fill the placeholders in
            row-major order. If the number of placeholders differs from m, the logits
            are NaN from the first placeholder on.
        features_kmd: from `encode_images`.
        grids: from `preprocess_images`; static under `jax.jit`.
    """
    is_image = tokens_bt.ravel() == model.image_token
    (index_m,) = jnp.nonzero(
        is_image, size=features_kmd.shape[1], fill_value=is_image.size
    )
    # The count is traced under `jit`, so a mismatch cannot raise an error.
    features_kmd = jnp.where(is_image.sum() == len(index_m), features_kmd, jnp.nan)

    def put(x_btd: Array, features_md: Array) -> Array:
        return x_btd.reshape(-1, x_btd.shape[-1]).at[index_m].set(features_md)

    x_btd = gpt.embed(model.text, params["text"], tokens_bt)
    added = [put(jnp.zeros_like(x_btd), extra_md) for extra_md in features_kmd[1:]]
    kwargs = {"embeddings_btd": put(x_btd, features_kmd[0]).reshape(x_btd.shape)}
    if model.sections:
        positions_3bt = mrope_positions(model, tokens_bt, index_m, grids)
        positions_bt3 = jnp.moveaxis(positions_3bt, 0, -1)
        kwargs["places_bte"] = positions_bt3[..., _mrope_axes(model)]
    if added:
        kwargs["added_nbtd"] = jnp.stack(added).reshape(-1, *x_btd.shape)
    return kwargs


def mrope_positions(
    model: VisionGPT,
    tokens_bt: Int[Array, "b t"],
    index_m: Int[Array, " m"],
    grids: tuple[Grid, ...],
) -> Int[Array, "3 b t"]:
    """Returns the M-RoPE position (time, row, column) of each token.

    Text tokens advance all three by one. An image's tokens are offsets from the current
    position, which then advances by the image's longer side. `index_m` has the indices
    of the image tokens in the flattened batch.
    """
    offsets = []
    steps = []
    for grid in grids:
        rows, columns = (side // model.vision.merge for side in grid)
        row_m, column_m = np.indices((rows, columns)).reshape(2, -1)
        offsets.append(np.stack([0 * row_m, row_m, column_m]))
        steps.append([0] * (rows * columns - 1) + [max(rows, columns)])
    step_m = np.concatenate(steps)
    offset_3m = np.concatenate(offsets, axis=1)
    b, t = tokens_bt.shape
    step_bt = jnp.ones(b * t, jnp.int32).at[index_m].set(step_m).reshape(b, t)
    start_bt = jnp.cumsum(step_bt, axis=1) - step_bt
    position_3n = jnp.broadcast_to(start_bt.reshape(1, -1), (3, b * t))
    return position_3n.at[:, index_m].add(offset_3m).reshape(3, b, t)


def _mrope_axes(model: VisionGPT) -> np.ndarray:
    """Returns the axis of each RoPE frequency: 0 time, 1 row, 2 column."""
    assert model.text.head_dim
    if not model.interleaved:
        return np.repeat(np.arange(3), model.sections)
    axis_e = np.zeros(model.text.head_dim // 2, int)
    for axis in (1, 2):
        axis_e[axis : 3 * model.sections[axis] : 3] = axis
    return axis_e


def expand_image_tokens(
    model: VisionGPT, prompts: Sequence[Sequence[int]], grids: Sequence[Grid]
) -> list[list[int]]:
    """Repeats each image's placeholder token once per block of patches.

    Prompts that are already expanded, as by the processors of transformers, are
    unchanged.

    Raises:
        ConfigError: the number of placeholders does not match `grids`.
    """
    tokens_per_image = [math.prod(grid) // model.vision.merge**2 for grid in grids]
    id_lists = [list(map(int, prompt)) for prompt in prompts]
    num_placeholders = sum(ids.count(model.image_token) for ids in id_lists)
    if num_placeholders == sum(tokens_per_image):  # already expanded
        return id_lists
    if num_placeholders != len(grids):
        hint = ", by `format_image_tokens`" if model.vision.siglip else ""
        raise ConfigError(
            f"the prompts have {num_placeholders} image tokens ({model.image_token}) "
            f"for {len(grids)} images; use one for each{hint}"
        )

    remaining = iter(tokens_per_image)

    def expand(token: int) -> list[int]:
        return [token] * next(remaining) if token == model.image_token else [token]

    return [[x for token in ids for x in expand(token)] for ids in id_lists]


_encode_jit = jax.jit(encode_images, static_argnames=("model", "grids"))
_merge_jit = jax.jit(merge_image_features, static_argnames=("model", "grids"))


def _encode_separately(
    model: VisionGPT, params: optax.Params, images: ImagePatches
) -> Array:
    """Encodes images one by one, to compile per image size and not per combination."""
    ends = np.cumsum([math.prod(grid) for grid in images.grids])[:-1]
    per_image = zip(np.split(images.patches_nc, ends), images.grids, strict=True)
    features = [_encode_jit(model, params, x_nc, (grid,)) for x_nc, grid in per_image]
    return jnp.concatenate(features, axis=1)


def generate(
    model: VisionGPT,
    params: Mapping[str, Any],
    prompts: Sequence[Sequence[int]],
    images: ImagePatches,
    *,
    tokens: int,
    key: chex.PRNGKey,
    eos: int | Sequence[int] | None = None,
    **sampling: Any,
) -> Iterator[np.ndarray]:
    """Generates continuations of prompts that contain images, one step at a time.

    Args:
        model: the config.
        params: its parameters.
        prompts: token ids, with `format_image_tokens` for each image, or already
            expanded.
        images: from `preprocess_images`, in the order of the prompts.
        tokens: maximum number of new tokens.
        key: the PRNG key for sampling.
        eos: stop token(s).
        sampling: `temperature`, `top_k`, `top_p`, `vocab` of `models.generate_tokens`.

    Yields:
        The next token of each sequence, int32[b].

    Raises:
        ConfigError: the prompts do not match the images, or one ends with an image;
            also as in `models.generate_tokens`.
    """
    prompts = expand_image_tokens(model, prompts, images.grids)
    for row, prompt in enumerate(prompts):
        if prompt[-1:] == [model.image_token]:
            raise ConfigError(
                f"prompt {row} ends with an image; append a token, such as "
                "<|vision_end|>"
            )
    options: dict[str, Any] = {"tokens": tokens, "key": key, "eos": eos}
    if images.grids:
        options["programs"] = _multimodal_programs(
            model, params, prompts, images, tokens, sampling
        )
    return text.generate_tokens(
        model.text, params["text"], prompts, **options, **sampling
    )


class _ImageInputs(NamedTuple):
    """The inputs that the prompts' images add to `prefill` and `decode`."""

    prefill_kwargs: dict[str, Array]
    """The result of `merge_image_features` for the padded prompts."""
    shift_b: Array | None
    """A generated token's RoPE position less its index; None without M-RoPE."""


def _multimodal_programs(
    model: VisionGPT,
    params: Mapping[str, Any],
    prompts: Sequence[Sequence[int]],
    images: ImagePatches,
    tokens: int,
    sampling: dict[str, Any],
) -> text.Programs:
    """Returns `prefill` and `decode` functions that pass the image inputs along.

    The images are encoded on the first call of either function, because only then has
    the input been validated and the mesh been set.
    """
    sampling = {"temperature": 1.0} | sampling

    @functools.cache
    def image_inputs() -> _ImageInputs:
        padded = text.choose_shapes(prompts, tokens).padded
        tokens_bt, _ = text.pad_prompts(prompts, padded)
        features_kmd = _encode_separately(model, params, images)
        kwargs = _merge_jit(model, params, tokens_bt, features_kmd, images.grids)
        if not model.sections:
            return _ImageInputs(kwargs, None)
        # No prompt ends with an image, so all three axes agree from there on.
        return _ImageInputs(kwargs, kwargs["places_bte"][:, -1, 0] - padded)

    def prefill(params, cache, tokens_bt, start):
        end = start + tokens_bt.shape[1]
        kwargs = image_inputs().prefill_kwargs
        chunk = {name: x[..., start:end, :] for name, x in kwargs.items()}
        return text.prefill(model.text, params, cache, tokens_bt, start, **chunk)

    def decode(*args, **options):
        options |= sampling
        return text.decode(model.text, *args, shift_b=image_inputs().shift_b, **options)

    return text.Programs(prefill, decode)
