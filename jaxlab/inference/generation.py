"""Text generation and chat from a run folder or a Hugging Face checkpoint."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import jax

from jaxlab import config, models
from jaxlab.core import sampling
from jaxlab.core.model import build_model
from jaxlab.core.state import weight_shardings
from jaxlab.data import ChatText, Tokenizer, hub, load_tokenizer
from jaxlab.data.chat import Template, list_stop_ids
from jaxlab.data.tokenizer import bos_ids, split_prompt, stream_decoder
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import gpt, hf
from jaxlab.models.generate import choose_param_dtype
from jaxlab.models.hf.base_model import fit_vocab, read_base
from jaxlab.models.hf.config import find_config, read_json_object
from jaxlab.parallel.mesh import make_mesh
from jaxlab.storage import AnyPath
from jaxlab.system.device_specs import choose_dtype

if TYPE_CHECKING:
    from jaxlab.training import trained  # slow to import; only run folders need it


def load_hf_as_trained(folder: str | AnyPath) -> "trained.TrainedModel":
    """Loads a Hugging Face checkpoint in the form of a trained run.

    Raises:
        UserError: the folder has no readable model.
    """
    from jaxlab.training import trained

    model = hf.load_config(folder)
    tokenizer = load_tokenizer(folder)
    model, params = _load_sharded(folder, fit_vocab(model, tokenizer.vocab_size))
    run = config.Run(
        model=model,
        seq_len=512,
        init=config.Init(str(folder)),
        data=config.Data(tokenizer=str(folder)),
    )
    return trained.TrainedModel(run, model, params, tokenizer, 0)


def _load_sharded(folder: str | AnyPath, model: config.GPT) -> tuple[config.GPT, Any]:
    """Loads a Hugging Face checkpoint, sharded over all devices as in FSDP."""
    shardings = None
    if jax.device_count() > 1:
        mesh = make_mesh(config.MeshShape(data=1, fsdp=jax.device_count()))
        shapes = models.param_shapes(model)
        names = gpt.param_axis_names(model)
        shardings = weight_shardings(shapes, names, mesh)
    dtype_fn = partial(choose_param_dtype, matrix_dtype=model.dtype)
    return hf.load_params(folder, model, shardings, dtype_fn=dtype_fn)


def _choose_checkpoint_dtype(folder: str | AnyPath) -> str:
    """Returns bfloat16 if transformers would use it, and it is the device's fastest."""
    values = read_json_object(find_config(folder))
    if values.get("dtype", values.get("torch_dtype")) == "bfloat16":
        return choose_dtype(jax.devices()[0])
    return "float32"


def _narrow_params(params: Any, dtype: str) -> Any:
    """Casts a GPT's parameters as sampling would at each step, and frees the others."""

    def narrow(path: Any, x: jax.Array) -> jax.Array:
        target = choose_param_dtype(path, dtype)
        if x.dtype == target:
            return x
        narrowed = x.astype(target)
        x.delete()
        return narrowed

    return jax.tree.map_with_path(narrow, params)


def reject_run_options(checkpoint: str | AnyPath, base: object, step: object) -> None:
    """Raises `ConfigError` if a Hugging Face checkpoint has a run's options."""
    if base is not None:
        raise ConfigError(f"{checkpoint} is no run with a base model; remove --base")
    if step is not None:
        raise ConfigError(f"{checkpoint} is no run with checkpoints; remove --step")


class TextGenerator(NamedTuple):
    """A loaded model and its tokenizer, ready to generate."""

    tokenizer: Tokenizer
    encode_prompt: Callable[[str], tuple[list[int], str]]
    """Maps a prompt to its ids and the trailing space that they omit."""
    generate: Callable[..., Iterator[Any]]
    """`sampling.generate` with the model and its parameters bound."""


def load_generator(
    folder: str | AnyPath,
    code: str | Path | None = None,
    base: str | None = None,
    step: int | Literal["best"] | None = None,
) -> TextGenerator:
    """Loads a language model and its tokenizer for repeated generation.

    Args:
        folder: a run or a Hugging Face checkpoint: a folder, bucket URL or Hub name.
        code: the Python file that defines a custom model or optimizer; it is executed.
        base: a run's base model, if it has moved.
        step: a run's checkpoint; see `jaxlab.training.load_trained`.

    Raises:
        UserError: the folder has no readable model.
    """
    if hf.is_checkpoint(folder):
        reject_run_options(folder, base, step)
        model = hf.load_config(folder)
        model = dataclasses.replace(model, dtype=_choose_checkpoint_dtype(folder))
        # Download in this thread, where Ctrl-C interrupts it.
        hub.resolve(folder, files=hub.TOKENIZER + hub.WEIGHTS)
        models.param_shapes(model)  # cached; both loading and compilation need them
        loading = ThreadPoolExecutor(1).submit(_load_sharded, folder, model)
        tokenizer = load_tokenizer(folder)
        if loading.done():  # finishing this early means an error: raise it now
            loading.result()
        stop_ids = hf.load_eos_ids(folder) or tokenizer.eos
        size = model.vocab or 0

        def encode_prompt(prompt: str) -> tuple[list[int], str]:
            ids = tokenizer.encode(ChatText(prompt)).tolist()
            return [*bos_ids(tokenizer), *ids], ""

        def generate_fn(prompts, *, key, eos, **options):
            if jax.device_count() == 1:  # it compiles for unsharded parameters
                options["programs"] = models.compile_generation(
                    model, prompts, matrix_dtype=model.dtype, **options
                )
            options |= {"key": key, "eos": eos}
            return models.generate_tokens(
                model, loading.result()[1], prompts, **options
            )
    else:
        from jaxlab.training import trained

        run, model, params, tokenizer, _ = trained.load_trained(
            folder, code, base, sharded=True, step=step
        )
        if isinstance(model, config.GPT):
            params = _narrow_params(params, model.dtype)
        inherited = read_base(folder, run.init.path, run.out, base).stop_ids
        stop_ids = list_stop_ids(tokenizer, inherited)
        size = tokenizer.vocab_size
        generate_fn = partial(
            sampling.get_generate_fn(build_model(model, size), run.seq_len), params
        )
        encode_prompt = partial(split_prompt, tokenizer)
    size = min(tokenizer.vocab_size, size)
    bound = partial(generate_fn, eos=stop_ids, vocab=size)
    return TextGenerator(tokenizer, encode_prompt, bound)


def load_vlm_generator(
    folder: str | AnyPath, image_files: Sequence[str | Path], tiles: bool = True
) -> TextGenerator:
    """Loads a vision-language model together with the images to prompt it with.

    `image_files` are in prompt order. Without `tiles`, SmolVLM sees only the overview
    of each. Raises `UserError` if `folder` is not a Hugging Face checkpoint of such a
    model, or a file is not an image.
    """
    from jaxlab.models import vlm

    if (hub.resolve(folder).folder / "adapter_config.json").exists():
        raise UserError(f"{folder} is an adapter; export the run without --adapter")
    if find_config(folder).is_file() and not hf.is_checkpoint(folder):
        raise UserError(f"{folder} is a run; --image needs its `jaxlab export`")
    model = vlm.load_config(folder)
    tokenizer = load_tokenizer(folder)
    pixels = [*map(vlm.read_image, image_files)]
    settings = vlm.load_image_config(folder)
    settings = dataclasses.replace(settings, split=settings.split and tiles)
    images = vlm.preprocess_images(pixels, settings)
    model, params = vlm.load_params(folder, choose_dtype(jax.devices()[0]))

    def add_tiles(prompt: Sequence[int]) -> list[int]:
        """Replaces the chat template's token for each image by those of its tiles."""
        texts = (vlm.format_image_tokens(image, settings) for image in pixels)
        ids = []
        for token in prompt:
            text = next(texts, None) if token == model.image_token else None
            ids += encode_prompt(text)[0] if text else [token]
        return ids

    def generate_fn(prompts: Sequence[Sequence[int]], **options: Any) -> Iterator[Any]:
        prompts = [*map(add_tiles, prompts)] if settings.tile else prompts
        return vlm.generate(model, params, prompts, images, **options)

    def encode_prompt(prompt: str) -> tuple[list[int], str]:
        return tokenizer.encode(ChatText(prompt)).tolist(), ""

    stop_ids = hf.load_eos_ids(folder) or tokenizer.eos
    size = min(tokenizer.vocab_size, model.text.vocab or 0)
    bound = partial(generate_fn, eos=stop_ids, vocab=size)
    return TextGenerator(tokenizer, encode_prompt, bound)


def stream_completion(
    generator: TextGenerator,
    ids: Sequence[int],
    space: str = "",
    *,
    seed: int = 0,
    continues: bool = True,
    **options: Any,
) -> Iterator[str]:
    """Streams the completion of a tokenized prompt as text fragments.

    Empty `ids` start a new document. `space` is the prompt's trailing space, if `ids`
    omit it. `continues`: the text is appended to the prompt, and keeps its first space.
    `options` are `tokens` and the sampling options of `stream_text`.
    """
    prompt = [list(ids) or [generator.tokenizer.eos]]
    decode_next = stream_decoder(generator.tokenizer, ids if continues else ())
    for token_b in generator.generate(prompt, key=jax.random.key(seed), **options):
        text = decode_next(int(token_b[0]))
        yield text.removeprefix(space)
        space = "" if text else space


def stream_chat(
    generator: TextGenerator,
    questions: Iterable[str],
    *,
    num_images: int = 0,
    system: str | None = None,
    **options: Any,
) -> Iterator[Iterator[str]]:
    """Runs a multi-turn chat, yielding a stream of text for each question.

    Args:
        generator: from `load_generator`.
        questions: the user's turns. Consume each response before advancing.
        num_images: images attached to the first turn, see `load_vlm_generator`.
        system: the system prompt; None: the template's default, if it has one.
        options: `tokens`, `seed` and the sampling options of `stream_text`.

    Raises:
        UserError: the tokenizer has no chat template, or that takes no system prompt.
    """
    template = Template(generator.tokenizer)
    history = []

    def add_turn(role: str, text: str) -> None:
        # Some templates of vision-language models drop content that is not a list.
        has_question = any(turn["role"] == "user" for turn in history)
        is_first_question = role == "user" and not has_question
        images = [{"type": "image"}] * (num_images if is_first_question else 0)
        content = [*images, {"type": "text", "text": text}] if num_images else text
        history.append({"role": role, "content": content})

    def answer() -> Iterator[str]:
        pieces = []
        text = template.text(history, ask=True)
        # A template may rewrite the system prompt, as SmolLM3's does with /think.
        if system is not None and system.strip() not in text:
            if text == template.text(history[1:], ask=True):
                raise UserError(
                    "the chat template drops the system prompt; put it in the question"
                )
        ids = generator.tokenizer.encode(text).tolist()
        for piece in stream_completion(generator, ids, continues=False, **options):
            pieces.append(piece)
            yield piece
        add_turn("assistant", "".join(pieces).strip())

    if system is not None:
        add_turn("system", system)
    for question in questions:
        add_turn("user", question)
        yield answer()


def stream_text(
    folder: str | AnyPath,
    prompt: str,
    *,
    tokens: int = 200,
    temperature: float = 0.8,
    top_k: int = 0,
    top_p: float = 0.95,
    seed: int = 0,
    code: str | Path | None = None,
    step: int | Literal["best"] | None = None,
) -> Iterator[str]:
    """Loads a model and streams its completion of a prompt.

    Args:
        folder: a run or a Hugging Face checkpoint: a folder, bucket URL or Hub name.
        prompt: the start of the text; if empty, a new document starts.
        tokens: maximum number of new tokens; generation also stops at EOS.
        temperature: sampling temperature; 0 is greedy.
        top_k: sample from the k most probable tokens; 0: from all.
        top_p: nucleus sampling threshold.
        seed: the sampling seed.
        code: see `load_generator`.
        step: see `load_generator`.

    Yields:
        Text fragments. An incomplete UTF-8 character is held back until it is complete.

    Raises:
        UserError: the folder has no readable model.

    Examples:
        >>> import jax
        >>> from jaxlab import config, data, inference, models
        >>> from jaxlab.models import hf
        >>> sizes = config.GPT(layers=1, width=16, heads=2).resolved(vocab=257)
        >>> params = models.init_params(sizes, jax.random.key(0))
        >>> hf.save("model", sizes, params, data.byte_tokenizer())
        >>> text = "".join(inference.stream_text("model", "hi", tokens=4))
    """
    generator = load_generator(folder, code, step=step)
    ids, space = generator.encode_prompt(prompt)
    options: dict[str, Any] = dict(
        tokens=tokens, temperature=temperature, top_k=top_k, top_p=top_p
    )
    yield from stream_completion(generator, ids, space, seed=seed, **options)
