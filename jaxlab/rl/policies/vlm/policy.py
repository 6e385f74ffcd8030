"""The VLM policy: a vision-language model that generates each action as text.

The prompt is the instruction, then the recent screenshots with the responses to them.
`act` decodes with a KV cache; `score` teacher-forces a response after the same prompt,
and `score_shared` several. All take screenshots, or their features from `encode`.
Prompts differ in length, so all padding is moved behind the response, where causal
attention hides it and most of it is skipped. The format `element-name` needs no
decoding; see `score_actions`.

Shape suffixes: b batch, s screenshots, l instruction length, p template tokens, t
sequence, r responses to a prompt, a response tokens, n patches, c patch features, i
images, m image tokens, k features per image token, d width, v vocabulary.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike
from jaxtyping import Array, Bool, Float, Int, UInt8

from jaxlab._compat import cpu_compiler_options
from jaxlab.config import LoRA, Run
from jaxlab.core import lora as core_lora
from jaxlab.core.param_types import merge_params
from jaxlab.data.tokenizer import Tokenizer, byte_tokenizer, load_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.models import gpt, kernels, kv_cache
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.config import load_eos_ids
from jaxlab.models.vlm import hf_checkpoint, vision_encoder
from jaxlab.models.vlm import model as vlm_model
from jaxlab.models.vlm.bicubic import resize_bicubic
from jaxlab.models.vlm.image_processing import (
    Grid,
    ImageConfig,
    load_image_config,
    smart_resize,
    split_into_patches,
)
from jaxlab.models.vlm.model import VisionGPT
from jaxlab.models.vlm.vision_encoder import VisionSizes
from jaxlab.rl.envs.gestures import Gesture, Invalid
from jaxlab.rl.policies import api, choice
from jaxlab.rl.policies.action_formats.parsing import ACTION_FORMATS
from jaxlab.rl.policies.action_formats.types import Size
from jaxlab.rl.policies.vlm import (
    buckets,
    constraint,
    element_format,
    image_adapter,
    label_bonus,
    name_format,
    own_prompt,
    prompts,
    response_tree,
)
from jaxlab.rl.policies.vlm.config import VLMSizes

# Pixel statistics of a new model: a light background maps to about 0.
PIXEL_MEAN_STD = (0.92, 0.92, 0.92), (0.25, 0.25, 0.25)
# At a pretrained model's scale, image content would drown out the vision position
# embeddings, from which a new model must learn to predict coordinates.
POSITION_INIT_SCALE = 25.0
PREFILL_CHUNK = 512  # tokens; bounds the memory use
Images = Array | np.ndarray | api.ObservationHistory


class VLMSpec(NamedTuple):
    """The static configuration that `act` and `score` close over."""

    model: VisionGPT
    preprocessing: ImageConfig
    size: tuple[int, int]
    """Height and width to which screenshots are resized."""
    prompt: prompts.PromptTemplate
    instruction_offset: int
    """Added to the instruction's 1-based ids to obtain token ids."""
    eos: int
    vocab_size: int
    """Responses contain only token ids below this."""
    max_tokens: int
    """Maximum response length in tokens."""
    labels: label_bonus.LabelSyntax | None = None
    """For a pretrained model that acts by label."""
    prompt_length: int | None = None
    """With actions by element, where an instruction's valid responses begin."""
    max_screens: int | None = None
    """As in `Policy`."""
    exact: bool = False
    """Whether the inputs equal those of transformers' processor, as with
    `policy.prompt`. Other runs keep what they were trained on: pixels that are rounded
    differently, and no end-of-turn token after a truncated response."""
    other_stops: tuple[int, ...] = ()
    """The tokens beside `eos` that end a response, from generation_config.json."""

    @property
    def stops(self) -> tuple[int, ...]:
        """All tokens that end a response."""
        return self.eos, *self.other_stops

    @property
    def image_tokens(self) -> int:
        """The number of tokens that a screenshot takes."""
        return math.prod(self.grid) // self.preprocessing.merge**2

    @property
    def grid(self) -> Grid:
        """The rows and columns of patches in an image."""
        patch = self.preprocessing.patch
        return self.size[0] // patch, self.size[1] // patch


def build(config: VLMSizes, space: Any) -> api.Policy:
    """Builds the policy for an observation space of `envs.api`.

    With a pretrained model, instructions must come from `TokenizeInstruction`, and
    `init` loads the weights. Under tracing, only their shapes are meaningful. Raises
    ConfigError for incompatible sizes, and UserError for an unreadable model folder.
    """
    height, width, _ = space["image"].shape
    screen = (width, height)
    by_name = config.action_format == name_format.NAME
    max_word_id = int(space["instruction"].high.max())
    if by_name:  # its space also holds actions; a new model's words are bytes
        max_word_id = byte_tokenizer().vocab_size
    spec, codec, tokenizer = _configure_random(config, screen, max_word_id)
    if config.model is not None:
        spec, codec, tokenizer = _configure_pretrained(config, config.model, screen)
    _check_config(config, spec.model)
    _check_prompt(config, spec.model)
    if config.prompt is not None:
        assert not isinstance(tokenizer, prompts.PieceTokenizer)  # it has a model
        template = prompts.chatml_template(tokenizer)
        screens = config.history_length
        spec = spec._replace(prompt=template, max_screens=screens, exact=True)
    if config.action_format == element_format.NAME:
        spec = spec._replace(prompt_length=space["instruction"].prompt_length)

    def action(tokens: np.ndarray) -> Gesture:
        ids = [int(token) for token in tokens if token not in (-1, *spec.stops)]
        gesture = codec.parse(tokenizer.decode(ids))
        if isinstance(gesture, Invalid) and len(ids) == config.max_new_tokens:
            reason = f"it was truncated at policy.max_new_tokens {len(ids)}"
            return dataclasses.replace(gesture, reason=reason)
        return gesture

    def tokens(gesture: Gesture) -> np.ndarray:
        ids = [*tokenizer.encode(codec.format(gesture)), spec.eos]
        if len(ids) > config.max_new_tokens:
            raise ConfigError(
                f"policy.max_new_tokens is {config.max_new_tokens}, but {gesture} "
                f"takes {len(ids)} tokens; increase it"
            )
        return np.array(ids + [-1] * (config.max_new_tokens - len(ids)), np.int32)

    def export(params: Mapping[str, Any]) -> hf_checkpoint.Checkpoint:
        assert config.model is not None
        request = codec.describe(config.thoughts)
        prompt = f"{{instruction}} {request}" if spec.model.vision.siglip else request
        if config.prompt is not None:
            prompt = own_prompt.load_prompt(config.prompt)
        weights = image_adapter.merge_adapter(params)
        return hf_checkpoint.Checkpoint(
            spec.model, weights, spec.preprocessing, config.model, prompt
        )

    calibrate = partial(image_adapter.calibrate_adapter, config.image_adapter)
    # A small model encodes a screenshot faster than it reads the result from a file.
    is_worth_reuse = config.model is not None and config.history_length > 1
    policy = api.Policy(
        partial(_init_params, config, spec),
        api.build_act(partial(prefill, spec), partial(decode, spec)),
        partial(score, spec),
        action,
        tokens,
        history_length=count_history_steps(config),
        max_screens=spec.max_screens,
        length=config.max_new_tokens,
        gestures=True,
        micro_batch_size=config.micro_batch_size,
        encode=_build_encoder(spec) if config.cache_features else None,
        calibrate=calibrate if config.image_adapter else None,
        export=None if config.model is None else export,
        encode_version=_build_encoder(spec) if is_worth_reuse else None,
    )
    if by_name:
        return policy._replace(
            action=name_format.decode_action,
            tokens=name_format.encode_demonstration,
            length=1,
            responses_per_prompt=config.responses_per_prompt,
            **choice.build_functions(
                partial(score_actions, spec, space["instruction"])
            ),
        )
    if config.responses_per_prompt == 1:
        return policy._replace(find_bucket=partial(find_bucket, spec))
    return policy._replace(
        responses_per_prompt=config.responses_per_prompt,
        score_shared=partial(score_shared, spec),
        prefill=partial(prefill, spec),
        decode=partial(decode, spec),
    )


def count_history_steps(config: VLMSizes) -> int:
    """Returns the number of steps in a prompt, the current one included."""
    if config.history_responses is None:
        return config.history_length
    return config.history_responses + 1


def _check_prompt(config: VLMSizes, model: VisionGPT) -> None:
    responses = config.history_responses
    if config.prompt is None:
        if responses is not None:
            raise ConfigError(
                f"policy.history_responses {responses} requires policy.prompt; set "
                "that, or leave it unset"
            )
        return
    is_qwen = config.model is not None and not model.vision.siglip
    if not is_qwen or config.action_format not in ACTION_FORMATS:
        raise ConfigError(
            f"policy.prompt {config.prompt} requires a Qwen-VL as policy.model, and a "
            "policy.action_format that acts on pixels; leave it unset"
        )
    if not config.thoughts:
        raise ConfigError(
            "policy.thoughts is off, which changes only jaxlab's own prompt; leave it "
            "on, and edit the text of policy.prompt instead"
        )
    if count_history_steps(config) < config.history_length:
        raise ConfigError(
            f"policy.history_responses is {responses}, but each earlier screenshot has "
            f"its response; set it to at least {config.history_length - 1}"
        )
    own_prompt.load_prompt(config.prompt)  # fails before any environment is reset


def _check_config(config: VLMSizes, model: VisionGPT) -> None:
    if config.responses_per_prompt < 1:
        raise ConfigError(
            f"policy.responses_per_prompt is {config.responses_per_prompt}; "
            "it must be at least 1"
        )
    if config.action_format == name_format.NAME:
        for name in ("history_length", "max_new_tokens"):
            if (value := getattr(config, name)) != getattr(VLMSizes(), name):
                raise ConfigError(
                    f"policy.{name} is {value}, but policy.action_format element-name "
                    "scores all actions on the current screen; leave it unset"
                )
    elif (
        config.responses_per_prompt > 1
        and config.max_new_tokens > 1
        and config.remat != "none"
    ):
        if not config.scan:
            raise ConfigError(
                f"policy.responses_per_prompt {config.responses_per_prompt} trains "
                f"through a KV cache, where policy.remat {config.remat} needs "
                "policy.scan; set that too"
            )
    needed = element_format.RESPONSE_TOKENS
    if config.action_format == element_format.NAME and config.max_new_tokens < needed:
        raise ConfigError(
            f"policy.max_new_tokens is {config.max_new_tokens}, which could truncate "
            f"an action of policy.action_format element; set it to {needed}"
        )
    if config.cache_features and not config.lora.rank:
        raise ConfigError(
            "policy.cache_features needs a frozen vision encoder; set policy.lora.rank"
        )
    if config.image_adapter and not (model.vision.siglip and config.cache_features):
        raise ConfigError(
            f"policy.image_adapter {config.image_adapter} requires SmolVLM and "
            "policy.cache_features; set it to 0"
        )


def _init_params(config: VLMSizes, spec: VLMSpec, key: jax.Array) -> Any:
    """Implements `Policy.init`. With LoRA, frozen matrices have the compute dtype."""
    model = spec.model
    dtype = config.dtype if config.lora.rank else "float32"

    def store(path: Any, x: jax.Array) -> jax.Array:
        return x.astype(dtype if x.ndim > 1 else "float32")

    if config.model is None or isinstance(key, jax.core.Tracer):
        init = _init_random if config.model is None else vlm_model.init_params
        params = jax.tree.map_with_path(store, jax.jit(partial(init, model))(key))
    else:
        params = hf_checkpoint.read_params(config.model, model, store)
    if model.vision.siglip:
        params["vision"] = vision_encoder.use_corner_positions(
            model.vision, params["vision"], spec.grid[0]
        )
    if config.lora.rank:
        key = jax.random.fold_in(key, 1)
        params["text"] = add_lora(model.text, params["text"], config.lora, key)
    if config.image_adapter:
        params[image_adapter.KEY] = image_adapter.init_adapter(model.text.width)
    return params


def _build_encoder(spec: VLMSpec) -> Callable[[Any, np.ndarray], np.ndarray]:
    """Returns `Policy.encode`, which compiles once and returns [i, k, m, d]."""

    def encode_one(vision: Any, image: Array) -> Array:
        patches_nc = _preprocess(spec, image[None])
        params = {"vision": vision}
        grids = (spec.grid,)
        features_kmd = vlm_model.encode_images(spec.model, params, patches_nc, grids)
        return features_kmd.astype(jnp.float32)

    @functools.cache
    def jitted() -> Any:  # late, because choosing the options starts JAX's backend
        options = cpu_compiler_options(spec.model.text.dtype)
        return jax.jit(encode_one, compiler_options=options)

    return lambda params, images: np.stack(
        [np.asarray(jitted()(params["vision"], image)) for image in images]
    )


_Setup = tuple[VLMSpec, prompts.ResponseCodec, Tokenizer | prompts.PieceTokenizer]


def _configure_random(config: VLMSizes, screen: Size, max_word_id: int) -> _Setup:
    prep = ImageConfig(config.patch, config.merge, 1, 1, config.pixels, *PIXEL_MEAN_STD)
    size = smart_resize(screen[1], screen[0], prep)
    codec = _make_codec(config.action_format, screen, size)
    by_element = config.action_format in (element_format.NAME, name_format.NAME)
    tokenizer = byte_tokenizer() if by_element else prompts.build_piece_tokenizer(codec)
    eos = tokenizer.eos
    vocab = tokenizer.vocab_size
    sizes = GPT(
        layers=config.layers,
        width=config.width,
        heads=config.heads,
        qk_norm=True,
        dtype=config.dtype,
        remat=config.remat,
        scan=config.scan,
    )
    text = sizes.resolved(vocab + max_word_id + 1)
    vision = VisionSizes(
        layers=config.vision_layers,
        width=config.vision_width,
        heads=config.vision_heads,
        mlp=4 * config.vision_width,
        out=config.width,
        patch=config.patch,
        frames=1,
        merge=config.merge,
        places=max(size) // config.patch,
        deep=(),
    )
    if config.vision_width % (4 * config.vision_heads):
        raise ConfigError(
            f"policy.vision_width {config.vision_width} is not a multiple of 4 times "
            f"policy.vision_heads {config.vision_heads}"
        )
    assert text.head_dim
    third = text.head_dim // 2 // 3
    sections = text.head_dim // 2 - 2 * third, third, third
    model = VisionGPT(text, vision, vocab + max_word_id, sections)
    prompt = prompts.minimal_template(eos)
    spec = VLMSpec(
        model, prep, size, prompt, vocab - 1, eos, vocab, config.max_new_tokens
    )
    return spec, codec, tokenizer


def _init_random(model: VisionGPT, key: jax.Array) -> Any:
    params = vlm_model.init_params(model, key)
    positions = POSITION_INIT_SCALE * params["vision"]["positions"]
    return params | {"vision": params["vision"] | {"positions": positions}}


def add_lora(text: GPT, params: Mapping[str, Any], lora: LoRA, key: jax.Array) -> Any:
    """Adds LoRA adapters to the language model, as `jaxlab train` does."""
    run = Run(model=text, lora=lora, frozen_dtype=text.dtype)
    plan = core_lora.plan_tuning(run, text.build(text.vocab or 0), params)
    return merge_params(*core_lora.split_params(plan, params, key))


def _configure_pretrained(config: VLMSizes, folder: str, screen: Size) -> _Setup:
    model = hf_checkpoint.load_config(folder)
    prep = load_image_config(folder)
    text = dataclasses.replace(
        model.text, dtype=config.dtype, remat=config.remat, scan=config.scan
    )
    model = dataclasses.replace(model, text=text)
    if prep.tile is None:
        max_pixels = max(min(prep.max_pixels, config.pixels), prep.min_pixels)
        prep = dataclasses.replace(prep, max_pixels=max_pixels)
        size = smart_resize(screen[1], screen[0], prep)
        template = prompts.chatml_template
    else:
        block = prep.patch * prep.merge
        side = min(max(math.isqrt(config.pixels) // block, 1) * block, prep.tile)
        prep = dataclasses.replace(prep, tile=side, split=False, longest_edge=None)
        size = (side, side)
        template = prompts.smolvlm_template
    codec = _make_codec(config.action_format, screen, size)
    tokenizer = load_tokenizer(folder)
    prompt = template(tokenizer, codec.describe(config.thoughts))
    eos = tokenizer.eos
    vocab = tokenizer.vocab_size
    spec = VLMSpec(model, prep, size, prompt, -1, eos, vocab, config.max_new_tokens)
    spec = spec._replace(other_stops=tuple(sorted(set(load_eos_ids(folder)) - {eos})))
    if config.action_format == prompts.LABEL_FORMAT:
        spec = spec._replace(labels=label_bonus.find_syntax(tokenizer))
    return spec, codec, tokenizer


def _make_codec(name: str, screen: Size, size: Size) -> prompts.ResponseCodec:
    """Returns a codec for 0-1000 coordinates, or for pixels of (height, width)."""
    if name in (prompts.LABEL_FORMAT, element_format.NAME, name_format.NAME):
        return prompts.ResponseCodec(name, screen)
    relative = ACTION_FORMATS[name].model_size(screen) == (1000, 1000)
    return prompts.ResponseCodec(name, screen, None if relative else (size[1], size[0]))


class PromptBatch(NamedTuple):
    """A batch of right-padded prompts and their image patches."""

    tokens_bt: Int[Array, "b t"]
    length_b: Int[Array, " b"]
    """Number of tokens before the padding."""
    patches_nc: Float[Array, "n c"] | None
    grids: tuple[Grid, ...]
    features_ikmd: Float[Array, "i k m d"] | None = None
    """Replaces `patches_nc` if the images are already encoded."""


def build_prompts(
    spec: VLMSpec,
    images: Images,
    instruction_bl: Int[Array, "b l"],
    response_ba: Int[Array, "b a"] | None = None,
) -> PromptBatch:
    """Assembles prompts, optionally followed by responses that are padded with -1."""
    if not isinstance(images, api.ObservationHistory):
        no_history = jnp.zeros((len(images), 0, spec.max_tokens), jnp.int32)
        images = api.ObservationHistory(images[:, None], no_history)
    screens_bshwc, history_bsa = (jnp.asarray(x) for x in images)
    if spec.max_screens is not None:
        screens_bshwc = screens_bshwc[:, -spec.max_screens :]
    batch, screens = screens_bshwc.shape[:2]
    for stop in spec.other_stops:  # a chat template ends every turn alike
        history_bsa = jnp.where(history_bsa == stop, spec.eos, history_bsa)
    if spec.exact:
        history_bsa = _end_turns(history_bsa, spec.eos)
    num_older = history_bsa.shape[1] - (screens - 1)
    older_bsa, history_bsa = jnp.split(history_bsa, [num_older], axis=1)
    prompt = spec.prompt
    grid = spec.grid
    current_b1 = jnp.ones((batch, 1), bool)
    present_bs = jnp.concatenate([(history_bsa >= 0).any(2), current_b1], 1)
    placeholders = np.full(spec.image_tokens, spec.model.image_token)
    image_p = np.concatenate([prompt.image_prefix, placeholders, prompt.image_suffix])
    segments = []
    masks = []

    def append(tokens: Array | np.ndarray, valid: ArrayLike) -> None:
        shape = batch, tokens.shape[-1]
        segments.append(jnp.broadcast_to(jnp.asarray(tokens, jnp.int32), shape))
        masks.append(jnp.broadcast_to(valid, shape))

    append(prompt.head[None], True)
    instruction_bl = jnp.asarray(instruction_bl)[:, : spec.prompt_length]
    instruction = instruction_bl + spec.instruction_offset, instruction_bl > 0
    if prompt.request is None:
        append(*instruction)
    if num_older:  # their turns come between the instruction and the oldest screenshot
        is_older_bs = (older_bsa >= 0).any(2)
        has_older_b1 = is_older_bs.any(1, keepdims=True)
        append(np.array([[spec.eos]]), has_older_b1)
        for i in range(num_older):
            append(prompt.older_response_prefix[None], is_older_bs[:, i, None])
            append(older_bsa[:, i], older_bsa[:, i] >= 0)
        append(prompt.turn_separator[None], has_older_b1)
    for i in range(screens):
        append(image_p[None], present_bs[:, i, None])
        if prompt.request is not None and i == screens - 1:
            append(*instruction)
            append(prompt.request[None], True)
        append(prompt.response_prefix[None], present_bs[:, i, None])
        if i < screens - 1:
            append(history_bsa[:, i], history_bsa[:, i] >= 0)
            append(prompt.turn_separator[None], present_bs[:, i, None])
    if response_ba is not None:
        append(response_ba, response_ba >= 0)
    tokens_bt = jnp.concatenate(segments, 1)
    valid_bt = jnp.concatenate(masks, 1)
    order_bt = jnp.argsort(~valid_bt, axis=1, stable=True)
    tokens_bt = jnp.take_along_axis(jnp.maximum(tokens_bt, 0), order_bt, 1)
    order_bs = jnp.argsort(~present_bs, axis=1, stable=True)
    frames = jnp.take_along_axis(screens_bshwc, order_bs[..., None, None, None], 1)
    frames = frames.reshape(-1, *frames.shape[2:])
    grids = (grid,) * (batch * screens)
    if jnp.issubdtype(frames.dtype, jnp.floating):
        return PromptBatch(tokens_bt, valid_bt.sum(1), None, grids, frames)
    patches_nc = _preprocess(spec, frames)
    return PromptBatch(tokens_bt, valid_bt.sum(1), patches_nc, grids)


def _end_turns(history_bsa: Array, eos: int) -> Array:
    """Appends a token to each response: EOS if it was truncated, and else padding."""
    last_bs1 = history_bsa[..., -1:]
    is_truncated_bs1 = (last_bs1 >= 0) & (last_bs1 != eos)
    return jnp.concatenate([history_bsa, jnp.where(is_truncated_bs1, eos, -1)], 2)


def _preprocess(spec: VLMSpec, images: Array) -> Array:
    """Returns the patches of screenshots."""
    if spec.exact:
        images = resize_bicubic(images, spec.size)
    return patchify(images, spec.preprocessing, spec.size)


def patchify(
    images: UInt8[ArrayLike, "i h w 3"], prep: ImageConfig, size: tuple[int, int]
) -> Float[Array, "n c"]:
    """Resizes to `size`, normalizes and patchifies on device, like the host version."""
    width = size[1]
    method = "cubic" if prep.tile is None else "lanczos3"
    x = jnp.asarray(images).astype(jnp.float32)
    if x.shape[1:3] != size:
        for shape in ((x.shape[1], width), size):  # Pillow rounds after each side
            x = jax.image.resize(x, (len(x), *shape, 3), method)
            x = jnp.clip(jnp.round(x), 0, 255)
    mean, std = (jnp.array(v) for v in (prep.mean, prep.deviation))
    x = (x / 255 - mean[None, None, None]) / std[None, None, None]
    return split_into_patches(x, prep)


def _embed_prompts(
    spec: VLMSpec, params: Mapping[str, Any], prompt_batch: PromptBatch
) -> dict[str, Array]:
    """Returns the keyword arguments that pass the images to `gpt.GPT`."""
    model = spec.model
    (tokens_bt, _, patches_nc, grids, features_ikmd) = prompt_batch
    if features_ikmd is None:
        assert patches_nc is not None
        features_kmd = vlm_model.encode_images(model, params, patches_nc, grids)
    else:
        _, k, _, d = features_ikmd.shape
        features_kmd = features_ikmd.swapaxes(0, 1).reshape(k, -1, d)
    features_kmd = image_adapter.apply_adapter(params, features_kmd)
    features_kmd = features_kmd.astype(model.text.dtype)
    return vlm_model.merge_image_features(model, params, tokens_bt, features_kmd, grids)


def score(
    spec: VLMSpec,
    params: Mapping[str, Any],
    images: Images,
    instruction: Array,
    tokens: Int[Array, "b a"],
    mask: Bool[Array, "b a"],
    temperature: ArrayLike | None = None,
    length: int | None = None,
) -> api.Scores:
    """Implements `Policy.score` with one teacher-forced forward pass.

    It computes the first `length` tokens, which must hold each prompt and its response.
    """
    response_ba = jnp.where(mask, tokens, -1)
    if length is not None:
        images = _keep_last_screens(images, length // spec.image_tokens)
    prompt_batch = build_prompts(spec, images, instruction, response_ba)
    first_b = prompt_batch.length_b - jnp.sum(mask, 1) - 1
    position_ba = first_b[:, None] + jnp.arange(mask.shape[1])[None]
    logits_bav = _compute_logits_at(spec, params, prompt_batch, position_ba, length)
    return _score_tokens(spec, instruction, logits_bav, response_ba, temperature)


def find_bucket(
    spec: VLMSpec,
    images: Images,
    instruction: Array,
    tokens: Int[Array, "b a"],
    mask: Bool[Array, "b a"],
) -> tuple[list[int], Array]:
    """Implements `Policy.find_bucket`; steps without a response are padding."""
    prompt_batch = build_prompts(spec, images, instruction, jnp.where(mask, tokens, -1))
    lengths = buckets.list_lengths(prompt_batch.tokens_bt.shape[1])
    needed = jnp.where(mask.any(1), prompt_batch.length_b, 0).max()
    return lengths, jnp.sum(jnp.array(lengths) < needed)


def _keep_last_screens(images: Images, count: int) -> Images:
    """Cuts the padding off a history whose episodes have at most `count` steps."""
    if not isinstance(images, api.ObservationHistory):
        return images
    screens, answers = images
    if count >= screens.shape[1]:
        return images
    count = max(count, 1)
    first_answer = answers.shape[1] - (count - 1)
    return api.ObservationHistory(screens[:, -count:], answers[:, first_answer:])


def score_shared(
    spec: VLMSpec,
    params: Mapping[str, Any],
    images: Images,
    instruction: Array,
    tokens: Int[Array, "b r a"],
    mask: Bool[Array, "b r a"],
    temperature: ArrayLike | None = None,
) -> api.Scores:
    """Implements `Policy.score_shared`: responses attend to their prompt's KV cache."""
    response_bra = jnp.where(mask, tokens, -1)
    batch, responses, length = response_bra.shape
    state = prefill(spec, params, images, instruction, differentiable=True)
    logits_brav = jnp.repeat(state.logits_bv[:, None, None], responses, 1)
    if length > 1:
        state = jax.tree.map(lambda x: jnp.repeat(x, responses, 0), state)
        inputs = jnp.maximum(response_bra[..., :-1], 0).reshape(-1, length - 1)
        later, _ = _extend(spec, params, state, _swap_cache(state.cache), inputs, 0)
        later = later.reshape(batch, responses, length - 1, -1)
        logits_brav = jnp.concatenate([logits_brav, later], 2)
    return _score_tokens(spec, instruction, logits_brav, response_bra, temperature)


def score_actions(
    spec: VLMSpec,
    space: name_format.TreeSpace,
    params: Mapping[str, Any],
    images: Images,
    instruction: Array | np.ndarray,
) -> choice.Choices:
    """Scores all actions of `element-name` in one pass; see `response_tree`."""
    prompt_bl, actions_bn2, tree = space.unpack(jnp.asarray(instruction))
    nodes_ba = tree.nodes_m2[..., 0]
    prompt_batch = build_prompts(spec, images, prompt_bl, nodes_ba)
    prompt_length_b = prompt_batch.length_b - (nodes_ba >= 0).sum(1)
    # The nodes fit in the prompt's padding, so nothing is lost.
    tokens_bt = prompt_batch.tokens_bt[:, : -nodes_ba.shape[1]]
    length = tokens_bt.shape[1]
    inputs = _embed_prompts(spec, params, prompt_batch._replace(tokens_bt=tokens_bt))
    mask_btt = response_tree.build_attention_mask(tree, prompt_length_b, length)
    # A node has the position that it would have in a response of its own.
    index_1t1 = jnp.arange(length)[None, :, None]
    hidden_bt1 = index_1t1 + 1 - mask_btt.sum(2, keepdims=True)
    inputs["places_bte"] = inputs.get("places_bte", index_1t1) - hidden_bt1
    x_btd = _run_text_model(
        spec, params, tokens_bt, features=True, mask_bts=mask_btt, **inputs
    )
    head_dv = gpt.output_matrix(spec.model.text, params["text"])
    logp_bn = response_tree.compute_log_probs(
        tree, prompt_length_b, x_btd, head_dv, actions_bn2.shape[1]
    )
    return choice.Choices(actions_bn2, logp_bn)


def _compute_logits_at(
    spec: VLMSpec,
    params: Mapping[str, Any],
    prompt_batch: PromptBatch,
    position_ba: Int[Array, "b a"],
    length: int | None = None,
) -> Float[Array, "b a v"]:
    """Runs `length` tokens without a cache; returns the logits at some positions."""
    inputs = _embed_prompts(spec, params, prompt_batch)
    inputs = {name: x[..., :length, :] for name, x in inputs.items()}
    tokens_bt = prompt_batch.tokens_bt[:, :length]
    x_btd = _run_text_model(spec, params, tokens_bt, features=True, **inputs)
    position_ba = jnp.minimum(position_ba, x_btd.shape[1] - 1)
    x_bad = jnp.take_along_axis(x_btd, position_ba[..., None], 1)
    return _project(spec, params, x_bad)


def _project(spec: VLMSpec, params: Mapping[str, Any], x_btd: Array) -> Array:
    """Returns the masked logits of final hidden states."""
    head_dv = gpt.output_matrix(spec.model.text, params["text"])
    return _mask_logits(spec, gpt.compute_logits(spec.model.text, x_btd, head_dv))


def _read_valid_responses(spec: VLMSpec, instruction_bl: Array) -> Array | None:
    """Returns int32 [b, responses, a], padded with -1; None: any response is valid."""
    if spec.prompt_length is None:
        return None
    length = element_format.RESPONSE_TOKENS
    ids = instruction_bl[:, spec.prompt_length :].reshape(
        len(instruction_bl), -1, length
    )
    return jnp.pad(ids, ((0, 0), (0, 0), (0, spec.max_tokens - length))) - 1


def _score_tokens(
    spec: VLMSpec,
    instruction_bl: Array,
    logits: Array,
    tokens: Array,
    temperature: ArrayLike | None,
) -> api.Scores:
    """Scores responses; `temperature` is a scalar, or has one value per response."""
    if (valid := _read_valid_responses(spec, instruction_bl)) is not None:
        logits = jax.vmap(constraint.mask_responses)(logits, valid, tokens)
    if temperature is not None:
        inverse = jnp.broadcast_to(
            1 / jnp.maximum(temperature, 1e-6), tokens.shape[:-1]
        )
        logits *= inverse[..., None, None]
    scores = api.ActionScores(*_logp_and_entropy(logits, jnp.maximum(tokens, 0)))
    if spec.labels is None:
        return scores
    logp_bv = jax.nn.log_softmax(logits[..., 0, :]).reshape(-1, logits.shape[-1])
    ids_bl = jnp.repeat(instruction_bl - 1, len(logp_bv) // len(instruction_bl), 0)
    first = label_bonus.compute_bonus(spec.labels, ids_bl, logp_bv)
    bonus = jnp.zeros(tokens.shape).at[..., 0].set(first.reshape(tokens.shape[:-1]))
    return api.ScoresWithBonus(*scores, bonus)


class PrefillState(NamedTuple):
    """All that decoding needs of a batch of prompts."""

    logits_bv: Float[Array, "b v"]
    """Logits of the response's first token; a one-token response needs no more."""
    cache: Any = None
    """The KV cache, with the batch axis before the layers."""
    length_b: Any = None
    shift_b: Any = None
    """The RoPE position of the response's tokens, minus their index."""
    valid_responses: Any = None
    """The result of `_read_valid_responses`."""


def prefill(
    spec: VLMSpec,
    params: Mapping[str, Any],
    images: Images,
    instruction: Array,
    differentiable: bool = False,
) -> PrefillState:
    """Implements `Policy.prefill`, in chunks of at most `PREFILL_CHUNK` tokens.

    It stops after the longest prompt, unless it must be `differentiable`.
    """
    prompt_batch = build_prompts(spec, images, instruction)
    text = spec.model.text
    (batch, length) = prompt_batch.tokens_bt.shape
    last_b1 = prompt_batch.length_b[:, None] - 1
    if spec.max_tokens == 1:
        logits_b1v = _compute_logits_at(spec, params, prompt_batch, last_b1)
        return PrefillState(logits_b1v[:, 0])
    chunks = -(-length // PREFILL_CHUNK)
    size = -(-length // chunks)
    tokens_bt = jnp.pad(prompt_batch.tokens_bt, ((0, 0), (0, chunks * size - length)))
    inputs = _embed_prompts(spec, params, prompt_batch._replace(tokens_bt=tokens_bt))

    def step(i: ArrayLike, carry: tuple[Array, Any]) -> tuple[Array, Any]:
        def take_chunk(x: Array, axis: int = -2) -> Array:
            return jax.lax.dynamic_slice_in_dim(x, i * size, size, axis)

        index_bt = jnp.broadcast_to(i * size + jnp.arange(size)[None], (batch, size))
        chunk = {name: take_chunk(x) for name, x in inputs.items()} | {"features": True}
        chunk |= {"positions_bt": index_bt, "cache": carry[1]}
        x_btd, cache = _run_text_model(spec, params, take_chunk(tokens_bt, 1), **chunk)
        last_btd = jnp.where((index_bt == last_b1)[..., None], x_btd, 0)
        return carry[0] + last_btd.sum(1, keepdims=True), cache

    cache = kv_cache.empty_sampling_cache(text, batch, chunks * size + spec.max_tokens)
    carry = jnp.zeros((batch, 1, text.width), text.dtype), cache
    needed = chunks if differentiable else last_b1.max() // size + 1
    x_b1d, cache = (
        jax.lax.fori_loop(0, needed, step, carry) if chunks > 1 else step(0, carry)
    )
    rope_b1 = last_b1
    if "places_bte" in inputs:  # for text tokens, all M-RoPE coordinates are equal
        rope_b1 = jnp.take_along_axis(inputs["places_bte"][..., 0], last_b1, 1)
    logits_bv = _project(spec, params, x_b1d)[:, 0]
    shift_b = (rope_b1 - last_b1)[:, 0]
    cache = _swap_cache(cache)
    valid = _read_valid_responses(spec, instruction)
    return PrefillState(logits_bv, cache, prompt_batch.length_b, shift_b, valid)


def decode(
    spec: VLMSpec,
    params: Mapping[str, Any],
    state: PrefillState,
    keys: Array,
    temperature: ArrayLike,
) -> api.SampledActions:
    """Implements `Policy.decode`: samples until every response has ended."""
    inv_temperature = 1 / jnp.maximum(temperature, 1e-6)

    def sample(i: ArrayLike, logits_bv: Array, ended_b: Array, sampled: Any) -> Any:
        if state.valid_responses is not None:
            mask = jax.vmap(constraint.mask_next_token, (0, 0, 0, None))
            logits_bv = mask(logits_bv, state.valid_responses, sampled.tokens, i)
        logits_bv *= inv_temperature
        keys_b = jax.vmap(jax.random.fold_in, (0, None))(keys, i)
        next_b = jax.vmap(jax.random.categorical)(keys_b, logits_bv).astype(jnp.int32)
        outputs = next_b, *_logp_and_entropy(logits_bv, next_b)
        sampled = api.SampledActions._make(
            buffer.at[:, i].set(jnp.where(ended_b, buffer[:, i], new))
            for buffer, new in zip(sampled, outputs, strict=True)
        )
        return next_b, ended_b | jnp.isin(next_b, np.array(spec.stops)), sampled

    def step(carry: tuple[Any, ...]) -> tuple[Any, ...]:
        i, cache, token_b, ended_b, sampled = carry
        logits_b1v, cache = _extend(spec, params, state, cache, token_b[:, None], i - 1)
        return i + 1, cache, *sample(i, logits_b1v[:, 0], ended_b, sampled)

    shape = len(keys), spec.max_tokens
    empty = api.SampledActions(jnp.full(shape, -1), jnp.zeros(shape), jnp.zeros(shape))
    first = sample(0, state.logits_bv, jnp.zeros(len(keys), bool), empty)
    if spec.max_tokens == 1:
        return first[2]
    return jax.lax.while_loop(
        lambda carry: (carry[0] < spec.max_tokens) & ~carry[3].all(),
        step,
        (1, _swap_cache(state.cache), *first),
    )[4]


def _extend(
    spec: VLMSpec,
    params: Mapping[str, Any],
    state: PrefillState,
    cache: kv_cache.Caches,
    tokens_bt: Array,
    start: ArrayLike,
) -> tuple[Array, kv_cache.Caches]:
    """Feeds a response's tokens from index `start`; returns their logits and cache."""
    index_bt = state.length_b[:, None] + start + jnp.arange(tokens_bt.shape[1])[None]
    rope = (index_bt + state.shift_b[:, None])[..., None]
    logits_btv, cache = _run_text_model(
        spec, params, tokens_bt, positions_bt=index_bt, cache=cache, places_bte=rope
    )
    return _mask_logits(spec, logits_btv), cache


def _swap_cache(cache: kv_cache.Caches) -> kv_cache.Caches:
    """Swaps the layer and batch axes of a stacked cache."""
    if not isinstance(cache, kv_cache.KVCache):
        return cache
    return jax.tree.map(lambda x: x.swapaxes(0, 1), cache)


def _run_text_model(
    spec: VLMSpec, params: Mapping[str, Any], tokens_bt: Array, **inputs: Any
) -> Any:
    """Returns the logits or features of some tokens, and with a KV cache its update."""
    model = gpt.GPT(spec.model.text)
    return model.apply({"params": params["text"]}, tokens_bt, **inputs)


def _mask_logits(spec: VLMSpec, logits: Array) -> Array:
    """Masks the image token, and ids that the tokenizer cannot decode."""
    token_v = jnp.arange(logits.shape[-1])
    allowed_v = (token_v < spec.vocab_size) & (token_v != spec.model.image_token)
    return jnp.where(allowed_v, logits, kernels.MASKED)


def _logp_and_entropy(logits: Array, tokens: Array) -> tuple[Array, Array]:
    log_probs = jax.nn.log_softmax(logits)
    logp = jnp.take_along_axis(log_probs, tokens[..., None], -1)[..., 0]
    return logp, -(jnp.exp(log_probs) * log_probs).sum(-1)
